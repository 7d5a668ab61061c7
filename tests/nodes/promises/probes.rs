//! The probes that end every case. Most faults are silent until somebody needs a restart, a rollback or a restore.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};

use super::application::{BACKUPS_KEPT, SITE, SPARE_SECRET, VOLUME};
use super::checker::{self, Rule};
use super::commands;
use super::history::{Event, Moment, Observation, Request, Role, Task};
use super::machines::Power;
use super::operator::PATIENT_SECONDS;
use super::world::{FIRST, RECOVERY_TIME, World};
use crate::support::dns;

/// A cluster that keeps all promises has settled if no task has started or stopped for this long.
const QUIET_IF_RIGHT: Duration = Duration::from_secs(2);
/// A cluster that serves, but breaks a promise, gets this long after each change to correct itself.
const QUIET_IF_WRONG: Duration = Duration::from_secs(20);

pub(super) fn run(world: &mut World) -> Result<()> {
    world.operator = FIRST;
    world.wait_for_agreement(FIRST);
    if world.has_lost_database {
        commands::restore_rows(world)?;
    }
    if let Some(line) = world.postponed.take() {
        world.require(&line, Request::Other)?;
    }
    settle(world, Moment::Healed)?;
    world.record_backups()?;

    keep_backing_up(world)?;
    settle(world, Moment::BackedUp)?;

    world.history.note("all tasks are killed".to_owned());
    world.tasks.kill_all()?;
    settle(world, Moment::TasksKilled)?;

    for machine in world.machines.with_power(Power::On) {
        world.terminal_of(machine).start("shoal image prune --force", Request::Other, true, PATIENT_SECONDS).wait()?;
    }
    commands::roll_back_stack(world)?;
    settle(world, Moment::RolledBack)?;
    start_images(world);

    restore_into_new_cluster(world)?;
    for panic in world.machines.panics() {
        world.history.record(Event::Outage(panic));
    }
    Ok(())
}

/// Makes enough backups for the retention to remove all earlier backups.
fn keep_backing_up(world: &mut World) -> Result<()> {
    for _ in 0..BACKUPS_KEPT {
        world.write_row()?;
        world.back_up_rows()?;
    }
    world.record_backups()?;

    // If the command has backed up the cluster, that backup stays the newest.
    let events = world.history.events();
    let fault_began = events.iter().rposition(|event| matches!(event, Event::FaultBegins)).unwrap_or_default();
    let mut recent = checker::commands(&events[fault_began..]);
    if !recent.any(|(_, command)| command.request == Request::BackUpCluster && command.has_succeeded) {
        world.back_up_cluster()?;
    }
    world.require(&format!("shoal backup verify --cluster {VOLUME}"), Request::Other).map(drop)
}

fn start_images(world: &World) {
    let machines = world.machines.with_power(Power::On);
    let mut startable = BTreeSet::new();

    for (number, id) in &world.images {
        let line = format!("shoal run --rm --pull never --network none {id} version");
        let starts =
            |machine: &usize| world.terminal_of(*machine).ask(&line).is_ok_and(|out| out == format!("{number}\n"));
        if machines.iter().any(starts) {
            startable.insert(*number);
        }
    }
    world.history.record(Event::Images(startable));
}

fn restore_into_new_cluster(world: &mut World) -> Result<()> {
    for machine in world.machines.with_power(Power::On) {
        world.machines.retire(machine)?;
    }
    world.history.note("all machines are lost".to_owned());
    ensure!(world.wait(|world| world.tasks.serving().is_empty()), "tasks have outlived their machines");

    world.operator = world.machines.add("node1", &world.program, &[])?;
    world.add_backup_target()?;
    // The checker decides whether a refusal is justified.
    let terminal = world.terminal()?;
    if terminal
        .start("shoal backup restore --cluster --detach", Request::RestoreCluster, false, PATIENT_SECONDS)
        .wait()?
    {
        settle(world, Moment::Restored)?;
    }
    Ok(())
}

/// Waits until the cluster keeps its promises, or has had enough time, and records what a user sees then.
fn settle(world: &World, moment: Moment) -> Result<()> {
    let began = Instant::now();
    loop {
        let is_late = began.elapsed() > RECOVERY_TIME;
        let quiet_time = world.tasks.quiet_time().min(began.elapsed() + QUIET_IF_RIGHT / 2);
        let mut events = world.history.events();

        if is_late
            || (quiet_time >= QUIET_IF_RIGHT && checker::missing_tasks(&events, &world.tasks.serving()).is_empty())
        {
            let observation = observe(world, moment)?;
            let position = events.len();
            events.push(Event::Observed(observation.clone()));

            // A violation that an earlier observation has shown has already had its time.
            let mut violations = checker::first_of_each_kind(checker::check(&events));
            violations.retain(|violation| violation.position == position);
            let is_serving = violations.iter().all(|violation| violation.rule != Rule::Available);
            let has_settled = violations.is_empty() || (is_serving && quiet_time >= QUIET_IF_WRONG);

            if is_late || (has_settled && world.tasks.quiet_time() >= QUIET_IF_RIGHT) {
                world.history.record(Event::Observed(observation));
                return Ok(());
            }
            thread::sleep(QUIET_IF_RIGHT);
        }
        thread::sleep(Duration::from_millis(200));
    }
}

fn observe(world: &World, moment: Moment) -> Result<Observation> {
    let terminal = world.terminal_of(world.operator);
    let tasks = world.tasks.read()?;

    let status = world.status_of(world.operator)?;
    let problems = status["problems"].as_array().context("expected a list of problems")?;
    let effects = problems.iter().filter_map(|problem| problem["effects"].as_array()).flatten();
    let problems =
        problems.iter().chain(effects).filter_map(|problem| problem["summary"].as_str()).map(str::to_owned).collect();
    let label =
        terminal.ask(&format!("shoal service inspect --format {{{{.Spec.Labels.release}}}} {}", Role::Web.service()));

    Ok(Observation {
        moment,
        label: label.ok().and_then(|label| label.trim().parse().ok()),
        has_spare_secret: terminal.ask(&format!("shoal secret inspect {SPARE_SECRET}")).is_ok(),
        problems,
        conflicts: terminal.ask("shoal conflicts")?,
        failed_requests: send_requests(world, &tasks)?,
        tasks,
    })
}

/// Requests the site and resolves its tasks on every node. Returns what went wrong.
fn send_requests(world: &World, tasks: &[Task]) -> Result<Vec<String>> {
    let web: Vec<&Task> = tasks.iter().filter(|task| task.role == Role::Web).collect();
    let root = world.terminal_of(world.operator).ask("shoal cert ca export").unwrap_or_default();
    fs::write(world.machines.directory().join("root.crt"), root)?;
    let mut failures = Vec::new();

    for machine in world.machines.with_power(Power::On) {
        let node = &world.machines.host(machine).node;
        let options = format!("--noproxy * --max-time 10 --cacert root.crt --resolve {SITE}:443:{}", node.address);
        match world.terminal_of(machine).ask(&format!("curl -fsS {options} https://{SITE}/")) {
            Ok(page) if web.iter().any(|task| page.trim() == task.version.image.to_string()) => {}
            Ok(page) => failures.push(format!("{} serves the page {page:?}, which no task has", node.name)),
            Err(error) => {
                let error = error.to_string();
                let reason = error.split("curl: ").nth(1).unwrap_or(&error).lines().next().unwrap_or_default();
                failures.push(format!("HTTPS fails on {}: {reason}", node.name));
            }
        }

        let addresses = dns::ask(node, &format!("{}.shoal.internal", Role::Web.service())).map(|found| found.addresses);
        if !addresses.as_ref().is_ok_and(|addresses| addresses.len() == web.len()) {
            failures.push(format!("DNS on {} returns {addresses:?} for {} web tasks", node.name, web.len()));
        }
    }
    Ok(failures)
}

//! The probes during a fault and after it. Most faults are silent until somebody needs a restart, a rollback or a
//! restore.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::application::{BACKUPS_KEPT, LISTED_PORT, PRIVATE_PORT, REPLICAS, SITE, SPARE_SECRET, VOLUME};
use super::checker::{self, Rule};
use super::history::{Event, Moment, Number, Observation, Request, Role, Task, Version};
use super::machines::Power;
use super::operator::PATIENT_SECONDS;
use super::world::{FIRST, RECOVERY_TIME, World};
use super::{commands, receiver, writers};
use crate::support::dns;

/// A cluster that keeps all promises has settled if no task has started or stopped for this long.
const QUIET_IF_RIGHT: Duration = Duration::from_secs(2);
/// A cluster that serves, but breaks a promise, gets this long after each change to correct itself.
const QUIET_IF_WRONG: Duration = Duration::from_secs(20);

/// Checks the nodes that the operator reaches while something is still broken.
pub(super) fn run_during_fault(world: &mut World) -> Result<()> {
    // A node that has booted alone from an old disk waits for five minutes, which is longer than a case may take.
    let is_waiting = world.tasks_during_fault < REPLICAS as usize;
    if is_waiting || (world.is_well() && !world.has_lost_database) {
        return Ok(());
    }

    // The fault lasts until each outage has sent its alert, or is old enough for the checker to demand the alert.
    world.wait(|world| !checker::alerts::is_alert_pending(&world.history.entries(), world.history.elapsed()));
    settle(world, Moment::Faulty)?;

    let reachable = world.machines.reachable_from(world.operator);
    let is_node_missing = reachable.len() < world.machines.members();
    if is_node_missing && world.storage.is_readable() && world.managers.iter().all(|node| reachable.contains(node)) {
        let line = world.line_to_back_up_state()?;
        world.require_if(false, line, Request::BackUpWithoutWorkers)?;
    }
    Ok(())
}

/// Checks the cluster after everything has been repaired.
pub(super) fn run(world: &mut World) -> Result<()> {
    world.operator = FIRST;
    world.wait_for_agreement(FIRST);
    if world.has_lost_database {
        commands::restore_rows(world)?;
        if world.has_writers_on_last {
            writers::give_up_data(world)?;
        }
    }
    if let Some(line) = world.postponed.take() {
        world.require(&line, Request::RestoreDatabase)?;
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
    world.history.record(Event::AllMachinesLost);
    for machine in world.machines.with_power(Power::On) {
        world.machines.retire(machine)?;
    }
    ensure!(world.wait(|world| world.tasks.serving().is_empty()), "tasks have outlived their machines");

    world.operator = world.machines.add("node1", &world.program, &[])?;
    world.add_backup_targets()?;
    // The checker decides whether a refusal is justified.
    let terminal = world.terminal()?;
    // The image's volume has no backup. The option does not affect the database, whose volume has backups.
    let line = "shoal backup restore --cluster --detach --empty-volumes";
    if terminal.start(line, Request::RestoreCluster, false, PATIENT_SECONDS).wait()? {
        writers::accept_empty_directories(world)?;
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
        let tasks = on_reachable_nodes(world, world.tasks.serving());
        let has_tasks = checker::missing_tasks(&world.history.events(), moment, &tasks).is_empty();

        if is_late || (quiet_time >= QUIET_IF_RIGHT && has_tasks) {
            let observation = observe(world, moment)?;
            let mut entries = world.history.entries();
            let position = entries.len();
            entries.push((world.history.elapsed(), Event::Observed(observation.clone())));

            // A violation that an earlier observation has shown has already had its time.
            let mut violations = checker::first_of_each_kind(checker::check(&entries));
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

fn on_reachable_nodes(world: &World, mut tasks: Vec<Task>) -> Vec<Task> {
    // Without a fault, a task on any other node is a task too many, which the checker must see.
    if !world.machines.are_all_well() {
        let nodes = world.machines.names_reachable_from(world.operator);
        tasks.retain(|task| nodes.contains(&task.node));
    }
    tasks
}

fn observe(world: &World, moment: Moment) -> Result<Observation> {
    let terminal = world.terminal_of(world.operator);
    let tasks = on_reachable_nodes(world, world.tasks.read()?);

    let status = world.status_of(world.operator)?;
    let problems = status["problems"].as_array().context("expected a list of problems")?;
    let effects = problems.iter().filter_map(|problem| problem["effects"].as_array()).flatten();
    let problems = problems.iter().chain(effects).map(receiver::parse_problem).collect::<Result<_>>()?;
    let label =
        terminal.ask(&format!("shoal service inspect --format {{{{.Spec.Labels.release}}}} {}", Role::Web.service()));

    let mut failed_requests = send_requests(world, &tasks)?;
    let mut intrusions = Vec::new();
    // During a fault, the clients outside may reach no node.
    if moment != Moment::Faulty {
        failed_requests.extend(visit_as_friend(world)?);
        intrusions = try_restricted_ports(world)?;
    }

    Ok(Observation {
        moment,
        cut_off_at: terminal.cut_off_at,
        label: label.ok().and_then(|label| label.trim().parse().ok()),
        has_spare_secret: terminal.ask(&format!("shoal secret inspect {SPARE_SECRET}")).is_ok(),
        problems,
        conflicts: parse_conflicts(&terminal.ask("shoal conflicts --json")?)?,
        failed_requests,
        intrusions,
        tasks,
    })
}

/// Returns the versions of the web service that are in conflict.
fn parse_conflicts(json: &str) -> Result<Vec<Version>> {
    let conflicts: Vec<Value> = serde_json::from_str(json).context("expected a list of conflicts")?;
    let is_web = |conflict: &&Value| conflict["kind"] == "service" && conflict["name"] == Role::Web.service();
    let writes = conflicts.iter().filter(is_web).filter_map(|conflict| conflict["versions"].as_array()).flatten();
    writes.map(|write| parse_version(&write["spec"]).with_context(|| format!("unexpected write: {write}"))).collect()
}

fn parse_version(spec: &Value) -> Option<Version> {
    let number_after = |prefix: &str, text: &Value| -> Option<Number> {
        text.as_str()?.split_once(prefix)?.1.split('@').next()?.parse().ok()
    };
    let container = &spec["TaskTemplate"]["ContainerSpec"];
    Some(Version {
        image: number_after("app:", &container["Image"])?,
        // A spec does not show the contents of its config, but the label has the same number.
        config: spec["Labels"]["release"].as_str()?.parse().ok()?,
        setting: container["Env"].as_array()?.iter().find_map(|variable| number_after("SETTING=", variable))?,
    })
}

/// Requests the site and resolves its tasks on every node that the operator reaches. Returns what went wrong.
fn send_requests(world: &World, tasks: &[Task]) -> Result<Vec<String>> {
    let web: Vec<&Task> = tasks.iter().filter(|task| task.role == Role::Web).collect();
    let root = world.terminal_of(world.operator).ask("shoal cert ca export").unwrap_or_default();
    fs::write(world.machines.directory().join("root.crt"), root)?;
    let mut failures = Vec::new();

    for machine in world.machines.reachable_from(world.operator) {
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

/// Requests the published port from an allowed address, which shows that a closed port is not just broken.
fn visit_as_friend(world: &World) -> Result<Vec<String>> {
    let machines = &world.machines;
    let mut failures = Vec::new();
    for machine in machines.with_power(Power::On) {
        if !machines.answers(&machines.friend, machine, LISTED_PORT, 10.0)? {
            failures.push(format!("port {LISTED_PORT} of {} fails an allowed client", machines.name(machine)));
        }
    }
    Ok(failures)
}

/// Sends the requests that each restriction must keep out. Returns the requests that got an answer.
fn try_restricted_ports(world: &World) -> Result<Vec<String>> {
    let machines = &world.machines;
    let mut intrusions = Vec::new();
    for machine in machines.with_power(Power::On) {
        for (client, port) in [(&machines.stranger, LISTED_PORT), (&machines.friend, PRIVATE_PORT)] {
            if machines.answers(client, machine, port, 0.3)? {
                intrusions.push(format!("port {port} of {} answers {client}", machines.name(machine)));
            }
        }
    }
    Ok(intrusions)
}

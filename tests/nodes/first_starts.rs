//! Tests that first starts and one-off commands neither damage nor miss existing data.

use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::{Host, Hosts};
use crate::support::office::{IDLE, IMAGE};
use crate::support::scripted::{in_state, run, tasks};
use crate::support::{PROGRAM, dns, text, tools, until};

const TESTS: &[(&str, harness::Test<Hosts>)] = named_by_function![
    health_check_spares_a_first_import,
    longer_start_period_lets_the_import_finish,
    untouched_anonymous_volume_spares_no_task,
    update_fails_but_spares_a_task_with_data,
    one_off_command_sees_the_volumes,
    service_takes_over_a_local_volume,
];

/// The check fails as long as `/data/ready` is missing.
const CHECK: [&str; 6] = ["--health-cmd", "test -e /data/ready", "--health-interval", "200ms", "--health-retries", "2"];
/// How long a test watches a task that must not be stopped.
const QUIET: Duration = Duration::from_secs(3);
const ON_FIRST: &str = "--constraint node.hostname==node1";
const ON_SECOND: &str = "--constraint node.hostname==node2";

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, create_cluster)
}

fn create_cluster() -> Result<Hosts> {
    let mut hosts = Hosts::create(Path::new(PROGRAM))?;
    hosts.create_cluster()?;
    let archive = tools::archive(&hosts.path(""), IMAGE, &json!({}))?;
    for host in &hosts.hosts {
        host.ok(&format!("image load {}", archive.display()))?;
    }
    Ok(hosts)
}

/// Creates an idle service that mounts the volume of the same name at `/data`.
fn create(host: &Host, name: &str, options: &str, check: &[&str]) -> Result<String> {
    let line = format!("service create --name {name} --mount source={name},target=/data {options}");
    run(&host.node, &line, &[check, &[IMAGE, "sh", "-c", IDLE][..]].concat())
}

fn ensure_fails(result: Result<String>, parts: &[&str]) -> Result<()> {
    let Err(error) = &result else { anyhow::bail!("the command succeeded: {result:?}") };
    let printed = format!("{error:#}");
    ensure!(parts.iter().all(|part| printed.contains(part)), "expected {parts:?} in: {printed}");
    Ok(())
}

/// Waits until a service has an overdue task other than `earlier`, and returns its ID.
fn overdue_task(host: &Host, service: &str, earlier: &str) -> Result<String> {
    until(&format!("{service} has an overdue task"), || {
        let tasks = tasks(&host.node, service)?;
        let is_overdue = |task: &&Value| task["Labels"]["shoal.task.condition"] == "overdue" && task["ID"] != earlier;
        let found = in_state(&tasks, "starting").into_iter().find(is_overdue);
        let Some(id) = found.and_then(|task| task["ID"].as_str()) else { anyhow::bail!("{tasks:#?}") };
        Ok(id.to_owned())
    })
}

fn starting_task(host: &Host, service: &str) -> Result<String> {
    until(&format!("{service} has a starting task"), || {
        let tasks = tasks(&host.node, service)?;
        let found = in_state(&tasks, "starting").into_iter().find_map(|task| task["ID"].as_str());
        found.map(str::to_owned).with_context(|| format!("{tasks:#?}"))
    })
}

fn wait_for_text(host: &Host, line: &str, part: &str) -> Result<()> {
    until(&format!("`shoal {line}` prints {part:?}"), || {
        let printed = text(&host.node.command(line)?);
        ensure!(printed.contains(part), "{printed}");
        Ok(())
    })
}

fn health_check_spares_a_first_import(hosts: &mut Hosts) -> Result<()> {
    // A service that is never restarted gets no second chance, so the command does not wait for it.
    let options = format!("--timeout 80s --restart-condition none {ON_SECOND}");
    ensure_fails(create(&hosts.hosts[0], "import", &options, &CHECK), &["keeps running", "start_period"])?;
    let task = overdue_task(&hosts.hosts[0], "import", "")?;
    wait_for_text(&hosts.hosts[0], "status", "start_period")?;
    ensure!(dns::ask(&hosts.hosts[0].node, "import")?.addresses.is_empty(), "the task is in DNS");

    hosts.hosts[1].restart(Path::new(PROGRAM))?;
    hosts.ready()?;
    let second = &hosts.hosts[1];
    ensure!(overdue_task(second, "import", "")? == task, "the task was replaced");

    run(&second.node, &format!("run --rm --volume import:/data {IMAGE} touch /data/ready"), &[])?;
    ensure!(hosts.settle("import", 1)? == [task], "the task was replaced");
    let running = second.node.running("import")?;
    ensure!(running[0]["Status"]["Err"].as_str().is_none_or(str::is_empty), "{running:#?}");
    second.ok("service rm import").map(drop)
}

fn longer_start_period_lets_the_import_finish(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    create(first, "late", "--detach", &CHECK)?;
    create(first, "early", "--detach --health-start-period 4m --health-start-interval 200ms", &CHECK)?;
    let importers = [("late", overdue_task(first, "late", "")?), ("early", starting_task(first, "early")?)];

    for (service, _) in &importers {
        first.ok(&format!("service update --detach --health-start-period 5m {service}"))?;
    }
    thread::sleep(QUIET);

    for (service, importer) in importers {
        ensure!(starting_task(first, service)? == importer, "the update has stopped the import of {service}");
        first.ok(&format!("exec {service}.1 touch /data/ready"))?;
        until("the update has replaced the healthy task", || {
            let tasks = tasks(&first.node, service)?;
            ensure!(in_state(&tasks, "running").iter().any(|task| task["ID"] != importer), "{tasks:#?}");
            Ok(())
        })?;
    }
    first.ok("service rm early late").map(drop)
}

fn untouched_anonymous_volume_spares_no_task(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let line = "service create --detach --name hung --mount type=volume,target=/data";
    run(&first.node, line, &[&CHECK[..], &[IMAGE, "sh", "-c", IDLE][..]].concat())?;
    wait_for_text(first, "service ps --no-trunc hung", "unhealthy container")?;
    first.ok("service rm hung").map(drop)
}

fn update_fails_but_spares_a_task_with_data(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let state = "service inspect --format {{.UpdateStatus.State}} slow";
    create(first, "slow", &format!("--timeout 80s --update-monitor 200ms --rollback-monitor 200ms {ON_FIRST}"), &[])?;

    let update = [&CHECK[..], &["slow"][..]].concat();
    ensure_fails(run(&first.node, "service update --timeout 80s", &update), &["paused", "start_period"])?;
    let paused = overdue_task(first, "slow", "")?;

    // The next update replaces the task, and so does the rollback of that update.
    first.ok("service update --detach --update-failure-action rollback --env-add AGAIN=1 slow")?;
    wait_for_text(first, state, "rollback_completed")?;
    ensure!(hosts.settle("slow", 1)? != [paused], "the task was not replaced");
    wait_for_text(first, "service ps --no-trunc slow", "stopped before it had become healthy")?;
    first.ok("service rm slow").map(drop)
}

fn one_off_command_sees_the_volumes(hosts: &mut Hosts) -> Result<()> {
    let [first, second, _] = &hosts.hosts[..] else { anyhow::bail!("expected three hosts") };
    let mounts = "--mount source=part-{{.Task.Slot}},target=/part --mount type=volume,target=/own";
    create(first, "media", &format!("--detach {mounts} {ON_SECOND}"), &[])?;
    hosts.settle("media", 1)?;
    run(&second.node, "exec media sh -c", &["echo invoice >/data/a; echo first >/part/a; echo private >/own/a"])?;

    let like = "run --rm --like media sh -c";
    let printed = run(&second.node, like, &["cat /data/a /part/a && test -d /own && test ! -e /own/a"])?;
    ensure!(printed.contains("invoice\nfirst"), "{printed}");
    ensure_fails(run(&first.node, like, &[":"]), &["on node node2", "shoal exec media"])?;

    // The command's own mounts replace those of the service.
    run(&first.node, "run --rm --tmpfs /data --tmpfs /part --like media sh -c", &["test ! -e /data/a"])?;

    create(first, "unborn", "--detach --replicas 0", &[])?;
    ensure_fails(run(&first.node, "run --rm --like unborn sh -c :", &[]), &["shoal volume place unborn NODE"])?;
    first.ok("service rm media unborn").map(drop)
}

fn service_takes_over_a_local_volume(hosts: &mut Hosts) -> Result<()> {
    let [first, second, third] = &hosts.hosts[..] else { anyhow::bail!("expected three hosts") };
    let fill = |host: &Host, volume: &str| {
        run(&host.node, &format!("run --rm --volume {volume}:/data {IMAGE} sh -c"), &["echo orders >/data/a"])
    };

    fill(second, "twice")?;
    fill(third, "twice")?;
    ensure_fails(create(first, "twice", "--detach", &[]), &["node2, node3", "shoal volume place twice NODE"])?;

    fill(third, "books")?;
    run(&third.node, &format!("run --detach --name clerk --volume books:/data {IMAGE} sh -c"), &[IDLE])?;
    ensure_fails(create(first, "books", "--detach", &[]), &["a running container on node3"])?;
    third.ok("rm --force clerk")?;

    let elsewhere = format!("--detach {ON_FIRST}");
    ensure_fails(create(first, "books", &elsewhere, &[]), &["does not meet the constraint", "volume move books"])?;

    let printed = create(first, "books", "--detach", &[])?;
    ensure!(printed.contains("local volume books on node3"), "{printed}");
    hosts.settle("books", 1)?;
    ensure!(first.ok("exec books cat /data/a")? == "orders\n", "the service has started without the data");
    first.ok("service rm books").map(drop)
}

//! Tests that logs, exit reasons and events outlive their tasks, that no read hurts the cluster, and `shoal debug`.
//!
//! The tests share a manager and a worker. Most tasks run on the worker, so that their logs cross the network.

mod figures;
pub(crate) mod power_loss;
mod readers;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::{Host, Hosts};
use crate::support::office::{IDLE, IMAGE};
use crate::support::{PROGRAM, docker, shoal, text, tools, until};

const TESTS: &[(&str, harness::Test<Hosts>)] = named_by_function![
    first_crash_outlives_the_task_history,
    history_limit_sets_the_number_of_listed_tasks,
    nodes_filter_lines_and_times,
    long_lines_stay_whole,
    debug_reaches_a_task_without_a_shell,
    worker_reaches_no_other_archive_or_task,
    noisy_service_evicts_only_its_own_logs,
    logs_and_events_survive_a_clean_stop,
    readers::no_read_hurts_the_cluster,
    readers::no_flood_of_reads_hurts_the_cluster,
];

const MANAGER: usize = 0;
const WORKER: usize = 1;
const ON_WORKER: &str = "--constraint node.role==worker";
const WORKER_FLAGS: [&str; 2] = ["--log-max-size", "4m"];

pub(crate) fn tests() -> Vec<harness::Trial> {
    let mut trials = harness::sharing(TESTS, create_cluster);
    trials.push(harness::trial("figures_of_log_searches", figures::log_searches));
    trials
}

fn create_cluster() -> Result<Hosts> {
    let mut hosts = start_manager(2, &[])?;
    let token = hosts.hosts[MANAGER].ok("join-token worker --quiet")?;
    let seed = format!("{}:7946", hosts.hosts[MANAGER].node.address);
    hosts.hosts[WORKER].up(&[&WORKER_FLAGS[..], &["--seed", &seed, "--token", token.trim()]].concat())?;
    hosts.ready()?;
    Ok(hosts)
}

fn start_manager(host_count: usize, flags: &[&str]) -> Result<Hosts> {
    let mut hosts = Hosts::with_count(host_count, Path::new(PROGRAM))?;
    hosts.hosts[MANAGER].up(flags)?;
    let archive = tools::archive(&hosts.path(""), IMAGE, &json!({}))?;
    hosts.hosts[MANAGER].ok(&format!("image load {}", archive.display()))?;
    Ok(hosts)
}

fn create(host: &Host, options: &str, script: &str) -> Result<()> {
    let line = format!("--socket {} service create --detach {options} {IMAGE} sh -c", host.node.socket().display());
    let output = shoal(&line.split_whitespace().chain([script]).collect::<Vec<_>>())?;
    ensure!(output.status.success(), "{}", text(&output));
    Ok(())
}

/// Waits until a command prints exactly this text.
fn prints(host: &Host, line: &str, expected: &str) -> Result<()> {
    until(&format!("`shoal {line}` prints {expected:?}"), || {
        let printed = host.ok(line)?;
        ensure!(printed == expected, "{printed:.2000}");
        Ok(())
    })
}

/// Scales a service to 0, and waits until its tasks are only in the archive.
fn end_tasks(host: &Host, service: &str) -> Result<()> {
    host.ok(&format!("service scale --detach {service}=0"))?;
    prints(host, &format!("service ps --quiet {service}"), "")
}

fn bundles(host: &Host) -> PathBuf {
    host.node.directory.join("data/containers/containers")
}

/// Creates a service that fails seven times, with the number of the attempt as its output and its exit code.
fn crash_seven_times(host: &Host, name: &str) -> Result<()> {
    let script = format!("n=$(($(cat /d/n 2>&-) + 1)); echo $n >/d/n; echo $n; [ $n -lt 8 ] && exit $n; {IDLE}");
    create(host, &format!("--name {name} {ON_WORKER} --restart-delay 10ms --mount source={name},target=/d"), &script)?;
    prints(host, &format!("service logs --raw {name}"), "1\n2\n3\n4\n5\n6\n7\n8\n")
}

fn lists_tasks(hosts: &Hosts, service: &str, count: usize) -> Result<()> {
    until(&format!("{service} lists {count} tasks"), || {
        let listed = hosts.task_count(service)?;
        ensure!(listed == count, "it lists {listed}");
        Ok(())
    })
}

fn first_crash_outlives_the_task_history(hosts: &mut Hosts) -> Result<()> {
    let manager = &hosts.hosts[MANAGER];
    crash_seven_times(manager, "db")?;
    lists_tasks(hosts, "db", 5)?;
    prints(manager, "service logs --raw --tail 1 db", "7\n8\n")?;
    ensure!(manager.ok("service logs --raw --tail 2 db")?.ends_with("6\n7\n8\n"), "earlier crashes are missing");
    ensure!(manager.ok("why db")?.contains(&manager.ok("why db.1")?));
    end_tasks(manager, "db")?;

    let ids = manager.ok("service ps --all --quiet db")?;
    let ids: Vec<&str> = ids.lines().collect();
    ensure!(ids.len() == 8, "{ids:?}");
    let status = &manager.get(&format!("/tasks/{}", ids[7]))?["Status"];
    ensure!(status["State"] == "failed" && status["ContainerStatus"]["ExitCode"] == 1, "{status}");

    prints(manager, &format!("logs {}", ids[7]), "1\n")?;
    prints(manager, "service logs --raw --tail 3 db", "6\n7\n8\n")?;
    prints(manager, "service logs --raw --tail 2 --grep [1-3] db", "2\n3\n")?;
    ensure!(manager.ok("logs db")?.matches("db.1.").count() == 8);
    ensure!(docker(&manager.node, &["service", "logs", "db"])?.matches("db.1.").count() == 8);
    Ok(())
}

fn history_limit_sets_the_number_of_listed_tasks(hosts: &mut Hosts) -> Result<()> {
    let manager = &hosts.hosts[MANAGER];
    manager.ok("update --task-history-limit 7")?;
    crash_seven_times(manager, "limited")?;
    lists_tasks(hosts, "limited", 7)?;

    for (limit, listed) in [(2, 2), (0, 1), (5, 5)] {
        manager.ok(&format!("update --task-history-limit {limit}"))?;
        lists_tasks(hosts, "limited", listed)?;
    }
    Ok(())
}

fn nodes_filter_lines_and_times(hosts: &mut Hosts) -> Result<()> {
    let manager = &hosts.hosts[MANAGER];
    let script = format!("for word in a b c d e; do echo $word$SHOAL_SLOT; done; {IDLE}");
    create(manager, &format!("--name words --replicas 2 {ON_WORKER}"), &script)?;

    for (options, expected) in [
        ("--grep (?i)^C2$ --grep-context 1", "b2\nc2\nd2\n"),
        ("--task 1 --grep [a-c] --tail 2", "b1\nc1\n"),
        ("--task 1 --grep [bc] --tail all", "b1\nc1\n"),
        ("--task 1 --tail 1 --since 1d", "e1\n"),
        ("--task 1 --tail 1 --since 2020-01-31T14 --follow --until=-1s", "e1\n"),
        ("--until 2020-01-31 --follow", ""),
    ] {
        prints(manager, &format!("service logs --raw {options} words"), expected)?;
    }
    for query in ["grep=%28", "grep=a&context=101", "since=soon"] {
        ensure!(manager.node.api("GET", &format!("/services/words/logs?stdout=1&{query}"), &[])?.0 == 400, "{query}");
    }
    Ok(())
}

fn long_lines_stay_whole(hosts: &mut Hosts) -> Result<()> {
    let manager = &hosts.hosts[MANAGER];
    // The text has 192 KiB. Twice that is over the limit.
    let text = "€".repeat(1 << 16);
    let double = format!("x=€; for _ in {}; do x=$x$x; done", "1 ".repeat(16));
    let script = format!("{double}; echo start$x$SHOAL_SLOT; {IDLE}");
    create(manager, &format!("--name json --replicas 2 {ON_WORKER}"), &script)?;
    create(manager, &format!("--name dump {ON_WORKER}"), &format!("{double}; echo $x$x; {IDLE}"))?;

    for options in ["--task 1", "--task 1 --tail 1", "--grep ^start.*1$"] {
        prints(manager, &format!("service logs --raw {options} json"), &format!("start{text}1\n"))?;
    }
    prints(manager, "service logs --raw dump", &format!("{text}{text}\n"))?;
    let pieces = manager.ok("service logs dump")?;
    ensure!(pieces.lines().map(|line| line.matches("dump.1.").count()).eq([1, 1]), "{pieces:.200}");
    manager.ok("service rm json dump").map(drop)
}

fn debug_reaches_a_task_without_a_shell(hosts: &mut Hosts) -> Result<()> {
    let manager = &hosts.hosts[MANAGER];
    let archive = tools::archive_with(&hosts.path(""), "bare:1", &json!({}), &["sleep"], |_| Ok(()))?;
    manager.ok(&format!("image load {}", archive.display()))?;
    manager.ok(&format!(
        "service create --detach --name bare --user web --stop-signal KILL {ON_WORKER} bare:1 sleep 9999"
    ))?;
    let before = hosts.settle("bare", 1)?;
    ensure!(text(&manager.node.command("exec bare sh")?).contains("shoal debug"));

    let script = "cat /proc/1/comm; echo /proc/1/root/bin/*; [ /proc/1/ns/net -ef /proc/self/ns/net ]";
    let printed = manager.run_with(Path::new(PROGRAM), &format!("debug --image {IMAGE} bare"), script)?;
    ensure!(printed == "sleep\n/proc/1/root/bin/sleep\n", "{printed}");
    ensure!(manager.node.command(&format!("debug --image {IMAGE} bare.1 missing"))?.status.code() == Some(127));
    ensure!(!manager.node.command("debug --image bare:1 bare")?.status.success());

    until("the debug containers are removed", || {
        for entry in fs::read_dir(bundles(&hosts.hosts[WORKER]))? {
            ensure!(!entry?.file_name().to_string_lossy().starts_with("debug-"));
        }
        Ok(())
    })?;
    ensure!(hosts.settle("bare", 1)? == before);
    Ok(())
}

fn worker_reaches_no_other_archive_or_task(hosts: &mut Hosts) -> Result<()> {
    let manager = &hosts.hosts[MANAGER];
    let worker = &hosts.hosts[WORKER];
    create(manager, "--name private --constraint node.role==manager", &format!("echo secret; {IDLE}"))?;
    let task = hosts.settle("private", 1)?.remove(0);
    prints(manager, "service logs --raw private", "secret\n")?;

    let debug = format!("debug --image {IMAGE} private id");
    manager.ok(&debug)?;
    ensure!(!worker.node.command(&debug)?.status.success());
    ensure!(worker.ok("service logs --raw --grep secret private")?.is_empty());

    end_tasks(manager, "private")?;
    prints(manager, &format!("logs {task}"), "secret\n")?;
    prints(worker, "service ps --all --quiet private", "")?;
    ensure!(worker.ok("service logs --raw private")?.is_empty());
    ensure!(!worker.node.command(&format!("logs {task}"))?.status.success());
    Ok(())
}

fn noisy_service_evicts_only_its_own_logs(hosts: &mut Hosts) -> Result<()> {
    let manager = &hosts.hosts[MANAGER];
    create(manager, &format!("--name quiet {ON_WORKER}"), &format!("echo rare; {IDLE}"))?;
    prints(manager, "service logs --raw quiet", "rare\n")?;
    end_tasks(manager, "quiet")?;

    let script = format!("echo first; printf '%8000000s\\n' ''; echo last; {IDLE}");
    create(manager, &format!("--name noisy {ON_WORKER} --log-opt max-size=1m --log-opt max-file=20"), &script)?;
    prints(manager, "service logs --raw --grep st noisy", "first\nlast\n")?;
    end_tasks(manager, "noisy")?;

    prints(manager, "service logs --raw --grep st noisy", "last\n")?;
    prints(manager, "service logs --raw quiet", "rare\n")
}

fn logs_and_events_survive_a_clean_stop(hosts: &mut Hosts) -> Result<()> {
    let script = format!("echo started; {IDLE}");
    create(&hosts.hosts[MANAGER], &format!("--name daily {ON_WORKER}"), &script)?;
    let logs = "service logs --raw --since 1d daily";
    prints(&hosts.hosts[MANAGER], logs, "started\n")?;

    let worker = &mut hosts.hosts[WORKER];
    worker.signal(Signal::SIGTERM)?;
    ensure!(worker.ended()?);
    worker.up(&WORKER_FLAGS)?;

    let events = "events --since 1d --until 0s --filter service=daily --filter event=start --format {{.Action}}";
    prints(worker, events, "start\nstart\n")?;
    prints(&hosts.hosts[MANAGER], logs, "started\nstarted\n")
}

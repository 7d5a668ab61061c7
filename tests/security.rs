//! Who may do what, on real hosts: each test shows what the other side got, which is nothing, and what the operator
//! saw.
//!
//! Two managers and a worker, `node3`, are one shoal for all tests. Needs root, and says so when it is skipped; with
//! `CI` set a skip is a failure. A name given as argument runs only the tests that contain it.

#![expect(clippy::print_stdout, reason = "these tests are their own harness")]

#[path = "support/hosts.rs"]
#[allow(dead_code, reason = "other tests use the rest of it")]
mod hosts;
#[allow(dead_code, reason = "other tests use the rest of it")]
mod support;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use hosts::{Host, Hosts};
use support::harness::{self, named_by_function};
use support::{PROGRAM, docker, has_docker, text, tools, traces, until};

const TESTS: &[(&str, harness::Test<Hosts>)] = named_by_function![
    the_token_is_in_no_process_and_printed_once,
    a_worker_reaches_its_own_tasks_only,
    a_worker_shows_no_secrets_of_others,
    a_worker_does_not_say_what_a_name_means,
];

/// What only managers and the tasks themselves may know.
const SECRET: &str = "sesame";
/// The options of a service that does not mind being killed.
const QUICK: &str = "--stop-signal KILL --update-monitor 100ms";

fn main() -> ExitCode {
    harness::run(TESTS, shoal)
}

/// Starts the shoal, with the service `vault` on the first node and `own` on the worker. Tokens came by the command
/// line; the worker has one in its environment, too, and the second node a file that is gone by now.
fn shoal() -> Result<Hosts> {
    let mut hosts = Hosts::make(Path::new(PROGRAM))?;
    hosts.found_with(["manager", "worker"])?;
    hosts.hosts[1].end()?;
    hosts.hosts[1].up(&["--token-file", "/nowhere/token"])?;
    let (token, with_token) = (hosts.hosts[0].ok("join-token --quiet")?, hosts.path("shoal"));
    fs::write(&with_token, format!("#!/bin/sh\nSHOAL_TOKEN={} exec {PROGRAM} \"$@\"\n", token.trim()))?;
    fs::set_permissions(&with_token, fs::Permissions::from_mode(0o755))?;
    hosts.hosts[2].restart(&with_token)?;
    hosts.hosts[2].program = PathBuf::from(PROGRAM);
    hosts.ready()?;

    let archive = image(&hosts, "tools:1", "1")?;
    hosts.hosts[0].ok(&format!("image load {}", archive.display()))?;
    hosts.hosts[0].by(Path::new(PROGRAM), "config create plan -", SECRET)?;
    // The last word is the name under which the shell runs.
    let run = format!("--env KEY={SECRET} --config plan {QUICK} tools:1 sh -c sleep${{IFS}}1000 {SECRET}");
    for (name, node) in [("vault", "node1"), ("own", "node3")] {
        hosts.hosts[0].ok(&format!("service create --name {name} --constraint node.hostname=={node} {run}"))?;
        hosts.settle(name, 1)?;
    }
    Ok(hosts)
}

/// Writes an archive of an image that differs from others by a word.
fn image(hosts: &Hosts, name: &str, word: &str) -> Result<PathBuf> {
    tools::archive(&hosts.path(word), name, &json!({ "Env": [format!("IMAGE={word}"), "PATH=/bin"] }))
}

/// Runs a command that must fail against a node, and returns what it said.
fn refused(host: &Host, line: &str) -> Result<String> {
    let output = host.node.command(line)?;
    let said = text(&output);
    ensure!(!output.status.success(), "shoal {line} succeeded: {said}");
    Ok(said)
}

fn the_token_is_in_no_process_and_printed_once(hosts: &mut Hosts) -> Result<()> {
    let join = hosts.hosts[0].get("/shoal/join")?;
    let tokens = [&join["manager"], &join["worker"]].map(|token| token.as_str().unwrap_or("none").to_owned());
    ensure!(tokens.iter().all(|token| token.starts_with("SHOAL-1-")), "{tokens:?}");
    for pid in traces::pids() {
        for file in ["cmdline", "environ"] {
            let words = fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
            let words = String::from_utf8_lossy(&words).replace('\0', " ");
            ensure!(!tokens.iter().any(|token| words.contains(token)), "/proc/{pid}/{file}: {words}");
        }
    }
    for host in &hosts.hosts {
        ensure!(!host.said().contains("SHOAL-1-"), "{}", host.said());
    }
    Ok(())
}

fn a_worker_reaches_its_own_tasks_only(hosts: &mut Hosts) -> Result<()> {
    let vault = hosts.settle("vault", 1)?;
    let (manager, worker) = (&hosts.hosts[1], &hosts.hosts[2]);
    let reason = "only managers reach the tasks of other nodes: run this on node1, where the task is, or on a manager \
                  (node1, node2)";
    for line in ["exec vault.1 cat /plan", "exec --privileged vault.1 id", "logs vault.1"] {
        let said = refused(worker, line)?;
        ensure!(said.contains(reason), "{line}: {said}");
    }
    for (method, path) in [
        ("GET", "json"),
        ("GET", "stats?stream=0"),
        ("GET", "top"),
        ("POST", "attach?stream=1&stdout=1"),
        ("POST", "kill"),
        ("POST", "stop"),
        ("POST", "wait"),
        ("POST", "resize?h=1&w=1"),
    ] {
        let (status, answer) = worker.node.api(method, &format!("/containers/vault.1/{path}"), b"")?;
        ensure!(status == 503 && answer["message"] == reason, "{path}: {status} {answer}");
    }
    if has_docker() {
        let said = docker(&worker.node, &["exec", "vault.1", "id"]).err().context("it ran")?.to_string();
        ensure!(said.contains(reason), "{said}");
        docker(&worker.node, &["service", "ps", "vault"])?;
    }
    ensure!(worker.ok("exec own.1 cat /plan")? == SECRET && worker.ok("service ls")?.contains("vault"));
    let logs = text(&worker.node.command("service logs vault")?);
    ensure!(logs.contains("the logs on node1 are missing: only managers reach"), "{logs}");
    ensure!(worker.ok("stats --all")?.contains("vault.1"));
    // Nothing has happened to the task, and a manager still reaches both.
    ensure!(hosts.settle("vault", 1)? == vault);
    ensure!(manager.ok("exec vault.1 cat /plan")? == SECRET && manager.ok("exec own.1 cat /plan")? == SECRET);
    Ok(())
}

fn a_worker_shows_no_secrets_of_others(hosts: &mut Hosts) -> Result<()> {
    let (manager, worker) = (&hosts.hosts[1], &hosts.hosts[2]);
    let tasks = |host: &Host, name: &str| -> Result<Value> {
        Ok(host.node.running(name)?.pop().context("a task")?["Spec"]["ContainerSpec"].clone())
    };
    for path in [
        "/services",
        "/services/vault",
        "/configs",
        "/configs/plan",
        "/shoal/conflicts",
        "/shoal/services/vault/history",
    ] {
        let told = worker.get(path)?.to_string();
        ensure!(!told.contains(SECRET) && !told.contains("c2VzYW1l"), "{path}: {told}");
    }
    let shown = tasks(worker, "vault")?;
    let hidden = "Args, Env: this node is a worker, ask a manager";
    ensure!(!shown.to_string().contains(SECRET) && shown["Hidden"] == hidden, "{shown}");
    ensure!(shown["Image"].as_str().is_some_and(|image| image.starts_with("tools:1@")), "{shown}");
    ensure!(tasks(worker, "own")? == tasks(manager, "own")?, "its own task is shown whole");
    ensure!(manager.get("/services/vault")?.to_string().contains(SECRET));
    ensure!(manager.get("/configs/plan")?["Spec"]["Data"] == "c2VzYW1l");
    Ok(())
}

fn a_worker_does_not_say_what_a_name_means(hosts: &mut Hosts) -> Result<()> {
    // A registry that is not there.
    let name = "127.0.0.1:9/app:1";
    let (bad, good) = (image(hosts, name, "bad")?, image(hosts, name, "good")?);
    let (manager, worker) = (&hosts.hosts[0], &hosts.hosts[2]);
    worker.ok(&format!("image load {}", bad.display()))?;
    let shown = worker.get(&format!("/images/{name}/json"))?;
    let digest = shown["RepoDigests"][0].as_str().context("a digest")?.to_owned();
    until("the manager knows that the worker has it", || {
        let said = refused(manager, &format!("service create --detach --name app {QUICK} {name} sleep 1000"))?;
        ensure!(said.contains("is on node3 only") && said.contains("load it on a manager"), "{said}");
        Ok(())
    })?;
    ensure!(refused(manager, &format!("image pull {name}"))?.contains("is on node3 only"));
    // By its digest the operator has named it himself.
    manager.ok(&format!("service create --name app {QUICK} {digest} sleep 1000"))?;
    ensure!(manager.ok("exec app.1 sh -c echo${IFS}$IMAGE")?.trim() == "bad");
    manager.ok("service rm app")?;
    // Which says nothing of the tag that a name has without one.
    let latest = refused(manager, &format!("service create --detach --name app {} id", name.trim_end_matches(":1")))?;
    ensure!(latest.contains("is on no node of this shoal"), "{latest}");
    manager.ok(&format!("image load {}", good.display()))?;
    hosts.hosts[1].ok(&format!("service create --name app {QUICK} {name} sleep 1000"))?;
    ensure!(manager.ok("exec app.1 sh -c echo${IFS}$IMAGE")?.trim() == "good");
    manager.ok("service rm app")?;
    Ok(())
}

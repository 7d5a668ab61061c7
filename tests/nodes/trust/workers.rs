//! Tests the limits of a worker's permissions on real hosts, and the errors that the operator sees.
//!
//! These tests need root and share one cluster of two managers and the worker `node3`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::{Host, Hosts};
use crate::support::{PROGRAM, docker, text, tools, traces, until};
use crate::trust::identity;

const TESTS: &[(&str, harness::Test<Hosts>)] = named_by_function![
    token_stays_out_of_processes_and_logs,
    worker_reaches_only_its_own_tasks,
    worker_hides_specs_of_other_tasks,
    worker_stores_only_its_own_passwords,
    worker_cannot_resolve_image_names,
];

/// A value that only managers and the tasks themselves may see.
const SECRET: &str = "sesame";
/// Options that make a service stop and update quickly.
const QUICK: &str = "--stop-signal KILL --update-monitor 100ms";

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, create_cluster)
}

/// Starts the cluster, with the service `vault` on the first node and `own` on the worker. The nodes join with
/// `--token`. The worker then restarts with a token in its environment, and the second node with a missing token file.
fn create_cluster() -> Result<Hosts> {
    let mut hosts = Hosts::create(Path::new(PROGRAM))?;
    hosts.create_cluster_with(["manager", "worker"])?;
    hosts.hosts[1].end()?;
    hosts.hosts[1].up(&["--token-file", "/nowhere/token"])?;
    let token = hosts.hosts[0].ok("join-token --quiet")?;
    let with_token = hosts.path("shoal");
    fs::write(&with_token, format!("#!/bin/sh\nSHOAL_TOKEN={} exec {PROGRAM} \"$@\"\n", token.trim()))?;

    fs::set_permissions(&with_token, fs::Permissions::from_mode(0o755))?;
    hosts.hosts[2].restart(&with_token)?;
    hosts.hosts[2].program = PathBuf::from(PROGRAM);
    hosts.ready()?;

    let archive = image(&hosts, "tools:1", "1")?;
    hosts.hosts[0].ok(&format!("image load {}", archive.display()))?;

    hosts.hosts[0].run_with(Path::new(PROGRAM), "config create plan -", SECRET)?;

    // The last argument becomes the shell's `$0`.
    let run = format!("--env KEY={SECRET} --config plan {QUICK} tools:1 sh -c sleep${{IFS}}1000 {SECRET}");
    for (name, node) in [("vault", "node1"), ("own", "node3")] {
        let own = format!("--name {name} --env PASSWORD=password-of-{name} --constraint node.hostname=={node}");
        hosts.hosts[0].ok(&format!("service create {own} {run}"))?;
        hosts.settle(name, 1)?;
    }

    Ok(hosts)
}

/// Writes an image archive that has this word in the environment variable `IMAGE`.
fn image(hosts: &Hosts, name: &str, word: &str) -> Result<PathBuf> {
    tools::archive(&hosts.path(word), name, &json!({ "Env": [format!("IMAGE={word}"), "PATH=/bin"] }))
}

/// Runs a command that must fail against a node, and returns its output.
fn refused(host: &Host, line: &str) -> Result<String> {
    let output = host.node.command(line)?;
    let printed = text(&output);
    ensure!(!output.status.success(), "shoal {line} succeeded: {printed}");
    Ok(printed)
}

fn token_stays_out_of_processes_and_logs(hosts: &mut Hosts) -> Result<()> {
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
        ensure!(!host.log().contains("SHOAL-1-"), "{}", host.log());
    }
    Ok(())
}

fn worker_reaches_only_its_own_tasks(hosts: &mut Hosts) -> Result<()> {
    let vault = hosts.settle("vault", 1)?;
    let manager = &hosts.hosts[1];
    let worker = &hosts.hosts[2];
    let reason = "only managers reach the tasks of other nodes: run this on node1, where the task is, or on a manager \
                  (node1, node2)";

    for line in ["exec vault.1 cat /plan", "exec --privileged vault.1 id", "logs vault.1"] {
        let printed = refused(worker, line)?;
        ensure!(printed.contains(reason), "{line}: {printed}");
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

    let printed = docker(&worker.node, &["exec", "vault.1", "id"]).err().context("the exec succeeded")?.to_string();
    ensure!(printed.contains(reason), "{printed}");
    docker(&worker.node, &["service", "ps", "vault"])?;
    ensure!(worker.ok("exec own.1 cat /plan")? == SECRET && worker.ok("service ls")?.contains("vault"));

    let logs = text(&worker.node.command("service logs vault")?);
    ensure!(logs.contains("the logs on node1 are missing: only managers reach"), "{logs}");
    ensure!(worker.ok("stats --all")?.contains("vault.1"));

    // The task is unaffected, and a manager still reaches both tasks.
    ensure!(hosts.settle("vault", 1)? == vault);
    ensure!(manager.ok("exec vault.1 cat /plan")? == SECRET && manager.ok("exec own.1 cat /plan")? == SECRET);
    Ok(())
}

fn worker_hides_specs_of_other_tasks(hosts: &mut Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    let worker = &hosts.hosts[2];
    let tasks = |host: &Host, name: &str| -> Result<Value> {
        Ok(host.node.running(name)?.pop().context("expected a task")?["Spec"]["ContainerSpec"].clone())
    };

    for path in [
        "/services",
        "/services/vault",
        "/configs",
        "/configs/plan",
        "/shoal/conflicts",
        "/shoal/services/vault/history",
    ] {
        let reported = worker.get(path)?.to_string();
        ensure!(!reported.contains(SECRET) && !reported.contains("c2VzYW1l"), "{path}: {reported}");
    }

    let shown = tasks(worker, "vault")?;
    let hidden = "Args, Env: this node is a worker, ask a manager";
    ensure!(!shown.to_string().contains(SECRET) && shown["Hidden"] == hidden, "{shown}");
    ensure!(shown["Image"].as_str().is_some_and(|image| image.starts_with("tools:1@")), "{shown}");
    ensure!(tasks(worker, "own")? == tasks(manager, "own")?, "the worker hides fields of its own task");
    ensure!(manager.get("/services/vault")?.to_string().contains(SECRET));
    ensure!(manager.get("/configs/plan")?["Spec"]["Data"] == "c2VzYW1l");
    Ok(())
}

fn worker_stores_only_its_own_passwords(hosts: &mut Hosts) -> Result<()> {
    hosts.agree()?;
    let worker = &hosts.hosts[2];
    ensure!(worker.ok("exec own.1 sh -c echo${IFS}$PASSWORD")?.trim() == "password-of-own");

    let state = identity(worker).with_file_name("state");
    let data = state.parent().context("expected the data directory")?;
    ensure!(!files_with(&state, "vault")?.is_empty(), "the worker has not stored the service");
    for (directory, password) in [(data, "password-of-vault"), (&state, "password-of-own"), (&state, SECRET)] {
        let found = files_with(directory, password)?;
        ensure!(found.is_empty(), "{password} is in {found}");
    }
    Ok(())
}

/// Lists the files under a directory that contain a text.
fn files_with(directory: &Path, wanted: &str) -> Result<String> {
    let output = Command::new("grep").args(["-rlaF", "--devices=skip", wanted]).arg(directory).output()?;
    Ok(String::from_utf8(output.stdout)?)
}

fn worker_cannot_resolve_image_names(hosts: &mut Hosts) -> Result<()> {
    // No registry listens at this address.
    let name = "127.0.0.1:9/app:1";
    let bad = image(hosts, name, "bad")?;
    let good = image(hosts, name, "good")?;
    let manager = &hosts.hosts[0];
    let worker = &hosts.hosts[2];
    worker.ok(&format!("image load {}", bad.display()))?;

    let shown = worker.get(&format!("/images/{name}/json"))?;
    let digest = shown["RepoDigests"][0].as_str().context("expected a digest")?.to_owned();
    until("the manager knows that the worker has the image", || {
        let printed = refused(manager, &format!("service create --detach --name app {QUICK} {name} sleep 1000"))?;
        ensure!(printed.contains("is on node3 only") && printed.contains("load it on a manager"), "{printed}");
        Ok(())
    })?;
    ensure!(refused(manager, &format!("image pull {name}"))?.contains("is on node3 only"));

    // A digest identifies the contents, so the worker's image is accepted.
    manager.ok(&format!("service create --name app {QUICK} {digest} sleep 1000"))?;
    ensure!(manager.ok("exec app.1 sh -c echo${IFS}$IMAGE")?.trim() == "bad");

    manager.ok("service rm app")?;

    // That does not make the `latest` tag resolve.
    let latest = refused(manager, &format!("service create --detach --name app {} id", name.trim_end_matches(":1")))?;
    ensure!(latest.contains("is on no node of this cluster"), "{latest}");

    manager.ok(&format!("image load {}", good.display()))?;
    hosts.hosts[1].ok(&format!("service create --name app {QUICK} {name} sleep 1000"))?;
    ensure!(manager.ok("exec app.1 sh -c echo${IFS}$IMAGE")?.trim() == "good");

    manager.ok("service rm app")?;
    Ok(())
}

//! Tests the daemon's supervision of its background loops, and its debug log.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::{Host, Hosts};
use crate::support::shell::{IDLE, load_image};
use crate::support::{PROGRAM, skip, until};

const TESTS: &[(&str, harness::Test<Hosts>)] =
    named_by_function![debug_log_has_spans, panic_in_any_loop_ends_the_daemon_and_keeps_the_tasks];

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, || {
        let mut hosts = Hosts::create(Path::new(PROGRAM))?;
        hosts.create_cluster()?;
        hosts.hosts[0].ok("failover delay 10m")?;
        hosts.hosts[1].end()?;
        hosts.hosts[1].up(&["--log", "info,shoal=debug", "--log-format", "json"])?;
        hosts.ready()?;

        load_image(&hosts, "first")?;
        hosts.hosts[0].ok(&format!("service create --name web --replicas 3 {IDLE}"))?;
        Ok(hosts)
    })
}

fn log_entries(host: &Host) -> Vec<Value> {
    host.log().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

fn debug_log_has_spans(hosts: &mut Hosts) -> Result<()> {
    hosts.settle("web", 3)?;
    let entries = log_entries(&hosts.hosts[1]);

    for name in ["request", "task", "peer", "pull"] {
        let mut spans = entries.iter().filter_map(|entry| entry["spans"].as_array()).flatten();
        ensure!(spans.any(|span| span["name"] == name), "the log has no line in a {name} span");
    }
    Ok(())
}

fn panic_in_any_loop_ends_the_daemon_and_keeps_the_tasks(hosts: &mut Hosts) -> Result<()> {
    if !cfg!(debug_assertions) {
        return skip("only debug builds can inject a panic");
    }
    let before = hosts.settle("web", 3)?;
    let host = &mut hosts.hosts[1];

    let mut loops = BTreeSet::from(["driver", "executor", "network", "transport"].map(str::to_owned));
    for entry in log_entries(host) {
        if entry["fields"]["message"] == "started a background loop" {
            loops.extend(entry["fields"]["name"].as_str().map(str::to_owned));
        }
    }
    // This loop runs only after an orderly restart.
    loops.remove("cached-names");
    ensure!(loops.len() > 30, "{loops:?}");

    host.end()?;
    for name in loops {
        let mut command = host.up_command(&[]);
        command.env("SHOAL_TEST_PANIC", &name);
        host.launch_command(command)?;

        let status = until(&format!("the daemon exits after a panic in {name}"), || host.exit_status())?;
        ensure!(status.code() == Some(1), "{name}: {status}");
        let log = host.log();
        ensure!(log.contains(&format!("the background loop \"{name}\" panicked")), "{name}: {:?}", log.lines().last());
    }

    host.up(&[])?;
    hosts.ready()?;
    ensure!(hosts.settle("web", 3)? == before && hosts.task_count("web")? == 3);
    Ok(())
}

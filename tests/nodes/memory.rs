//! Tests nodes with little memory.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::{Host, Hosts};
use crate::support::memory::Memory;
use crate::support::{PROGRAM, power, tools, until};

/// Keeps as many megabytes as its argument says.
const HOLD: &str = r#"$| = 1; push @kept, "x" x 100_000 for 1 .. 10 * shift; print "ready\n"; sleep"#;

const TESTS: &[(&str, harness::Test<()>)] = named_by_function![
    full_node_kills_tasks_beyond_their_reservations,
    passing_program_of_the_host_kills_no_task,
    system_container_reports_its_own_memory
];

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, || Ok(()))
}

/// Creates a service that holds some memory. Its score is positive, in case the daemon may not lower scores.
fn hold(host: &Host, name: &str, megabytes: u32, flags: &str) -> Result<()> {
    let line =
        format!("--oom-score-adj 500 --stop-signal KILL --restart-delay 3s {flags} box:1 perl /app.pl {megabytes}");
    host.ok(&format!("service create --detach --name {name} {line}")).map(drop)
}

fn full_node_kills_tasks_beyond_their_reservations(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::with_count(1, Path::new(PROGRAM))?;
    let memory = Memory::of(&hosts.hosts[0], 400)?;
    let mut wrapper = power::new_boot(&hosts.hosts[0])?;
    memory.enter(&mut wrapper);
    hosts.hosts[0].up_through(wrapper, &["--memory-reserve", "200m"])?;
    hosts.ready()?;

    let host = &hosts.hosts[0];
    let archive = tools::perl_archive(&host.node.directory, "box:1", HOLD)?;
    host.ok(&format!("image load {}", archive.display()))?;

    hold(host, "db", 120, "--reserve-memory 150m --limit-memory 150m")?;
    until("the database has its memory", || host.ok("service logs db")?.find("ready").context("no output"))?;
    let database = hosts.settle("db", 1)?;

    // This task is smaller than the database, and both together are smaller than the host.
    hold(host, "api", 100, "--limit-memory 150m")?;
    let problem = until("the status names the node", || {
        let problems: Vec<Value> = serde_json::from_value(host.get("/shoal/status")?["problems"].clone())?;
        let found = problems.iter().find(|problem| problem["kind"] == "node-struggling");
        found.cloned().with_context(|| format!("{problems:?}"))
    })?;
    // Between two attempts, the missing task is another effect.
    let effects = problem["effects"].as_array().context("the problem has no effects")?;
    ensure!(effects.iter().any(|effect| effect["kind"] == "out-of-memory"), "{problem}");
    ensure!(effects.iter().all(|effect| effect["subject"] == "api"), "{problem}");
    ensure!(!problem.to_string().contains("--limit-memory"), "the limit is blamed: {problem}");
    ensure!(host.ok("service ps --no-trunc api")?.contains("the node's memory was full"));
    ensure!(hosts.settle("db", 1)? == database && hosts.task_count("db")? == 1, "the database was killed");
    Ok(())
}

fn passing_program_of_the_host_kills_no_task(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::with_count(1, Path::new(PROGRAM))?;
    let memory = Memory::of(&hosts.hosts[0], 800)?;
    let mut wrapper = power::new_boot(&hosts.hosts[0])?;
    memory.enter(&mut wrapper);
    hosts.hosts[0].up_through(wrapper, &[])?;
    hosts.ready()?;

    let host = &hosts.hosts[0];
    let archive = tools::perl_archive(&host.node.directory, "box:1", HOLD)?;
    host.ok(&format!("image load {}", archive.display()))?;

    let mut build = Command::new("sh");
    build.args(["-c", r#"echo $$ >"$0" && exec perl -e "$1" 400"#]).arg(memory.host_processes()).arg(HOLD);
    let mut build = build.stdout(Stdio::piped()).spawn()?;
    let ready = BufReader::new(build.stdout.take().context("expected a pipe")?).lines().next();

    // The daemon sets the limit whenever a container starts.
    let started = host.ok("run --detach --name db --network none --stop-signal KILL box:1 perl /app.pl 0");
    build.kill()?;
    build.wait()?;
    ensure!(ready.is_some(), "the program of the host has failed");
    started?;

    host.ok("exec db dd if=/dev/zero of=/dev/null bs=500M count=1 iflag=fullblock")?;
    host.ok("rm --force db").map(drop)
}

/// LXC mounts a file of lxcfs over `/proc/meminfo`, and may put the limit on a cgroup that the container cannot see.
fn system_container_reports_its_own_memory(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::with_count(1, Path::new(PROGRAM))?;
    let meminfo = hosts.path("meminfo");
    fs::write(&meminfo, "MemTotal: 524288 kB\nMemFree: 421888 kB\nMemAvailable: 421888 kB\n")?;

    let mut wrapper = power::new_boot(&hosts.hosts[0])?;
    wrapper.args(["sh", "-c", r#"mount --bind "$0" /proc/meminfo && exec "$@""#]).arg(meminfo);
    hosts.hosts[0].up_through(wrapper, &[])?;
    hosts.ready()?;

    let host = &hosts.hosts[0];
    let for_placement = host.get("/nodes")?[0]["Description"]["Resources"]["MemoryBytes"].take();
    ensure!(for_placement == 512 << 20, "{for_placement}");

    let socket = host.node.socket();
    let metrics = host.shell(&format!("curl -sS --unix-socket {} http://shoal/metrics", socket.display()))?;
    for (series, mebibytes) in [("shoal_host_memory_bytes", 512), ("shoal_host_memory_used_bytes", 100)] {
        ensure!(metrics.contains(&format!("\n{series} {}\n", mebibytes << 20)), "{series}: {metrics}");
    }
    Ok(())
}

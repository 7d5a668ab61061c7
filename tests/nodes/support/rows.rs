//! Creates services that stand for databases. The file `/data/row` is their contents.

use std::fs;

use anyhow::{Result, ensure};

use super::hosts::{Host, Hosts};
use super::shell::shell;
use super::until;

/// Creates a service whose tasks only wait, and waits until they run. The image is the last of the options.
pub(crate) fn create(host: &Host, name: &str, options: &str) -> Result<()> {
    let quick = "--init --update-monitor 100ms --restart-delay 100ms --timeout 80s";
    host.ok(&format!("service create --name {name} {quick} {options} sleep 10000")).map(drop)
}

/// Creates an empty directory in the `/srv` of every host, and returns the option that mounts it at `/data`.
pub(crate) fn host_directory(hosts: &Hosts, name: &str) -> Result<String> {
    for host in &hosts.hosts {
        fs::create_dir(host.srv(name))?;
    }
    Ok(format!("--mount type=bind,source=/srv/{name},target=/data"))
}

/// Sets the availability of the first two nodes. While they are paused, new tasks start on the third node.
pub(crate) fn set_first_two_nodes(hosts: &Hosts, availability: &str) -> Result<()> {
    for node in ["node1", "node2"] {
        hosts.hosts[0].ok(&format!("node update --availability {availability} {node}"))?;
    }
    Ok(())
}

/// Writes the row of a task such as `db.1`.
pub(crate) fn write(host: &Host, task: &str, row: &str) -> Result<()> {
    host.run_with(&host.program, &format!("exec -i {task} dd of=/data/row"), row).map(drop)
}

/// Waits until a task runs, and checks its row. A task that runs without the row fails the check at once.
pub(crate) fn check(host: &Host, task: &str, expected: &str) -> Result<()> {
    let line = format!("shoal exec {task} sh -c 'cat /data/row 2>&1 || true' 2>/dev/null");
    let found = until(&format!("{task} runs"), || shell(host, &line))?;
    ensure!(found == expected, "{task} has {found:?} instead of {expected:?}");
    Ok(())
}

/// Waits until a node lists a volume or a home whose name starts with `prefix`.
pub(crate) fn wait_for_claim(host: &Host, prefix: &str, holder: &str) -> Result<()> {
    until(&format!("{holder} has claimed {prefix}"), || {
        let listed = host.ok("volume ls --format {{.Name}},{{.Node}}")?;
        let suffix = format!(",{holder}");
        ensure!(listed.lines().any(|line| line.starts_with(prefix) && line.ends_with(&suffix)), "{listed}");
        Ok(())
    })
}

/// Checks that no node except the third has had a task of a service.
pub(crate) fn check_only_on_third(host: &Host, service: &str) -> Result<()> {
    let nodes = host.ok(&format!("service ps --format {{{{.Node}}}} {service}"))?;
    let has_moved = nodes.contains("node1") || nodes.contains("node2");
    ensure!(!has_moved, "{service} has left its data: {}", host.ok(&format!("service ps --no-trunc {service}"))?);
    Ok(())
}

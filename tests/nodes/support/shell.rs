//! Runs shell commands on hosts whose nodes have the image `box:1`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::hosts::{Host, Hosts};
use super::{PROGRAM, tools, until};

/// The options, image and command of a task that sleeps and stops immediately on a signal.
pub(crate) const IDLE: &str = "--init --update-monitor 100ms box:1 sleep 10000";

pub(crate) fn load_image(hosts: &Hosts, text: &str) -> Result<()> {
    let programs = [&tools::TOOLS[..], &["busybox", "curl"]].concat();
    let add = |root: &Path| Ok(fs::write(root.join("edition"), text)?);
    let archive = tools::archive_with(&hosts.path(text), "box:1", &json!({}), &programs, add)?;
    hosts.hosts[0].ok(&format!("image load {}", archive.display()))?;
    Ok(())
}

/// Loads an image with `VOLUME /data`, as the images of databases have. Its `/data/seed` contains `seed`.
pub(crate) fn load_image_with_volume(hosts: &Hosts, name: &str, seed: &str) -> Result<()> {
    let programs = [&tools::TOOLS[..], &["busybox"]].concat();
    let add = |root: &Path| Ok(fs::write(root.join("data/seed"), seed)?);
    let config = json!({ "Volumes": { "/data": {} } });
    let archive = tools::archive_with(&hosts.path("images"), name, &config, &programs, add)?;
    hosts.hosts[0].ok(&format!("image load {}", archive.display()))?;
    Ok(())
}

/// Runs a shell command on a host, with `shoal` connected to that host's node. Returns stdout and stderr.
pub(crate) fn shell(host: &Host, line: &str) -> Result<String> {
    let folder = Path::new(PROGRAM).parent().context("expected a folder")?;
    let socket = host.node.socket();
    let directory = host.node.directory.display();
    host.shell(&format!(
        "exec 2>&1; export PATH={}:$PATH SHOAL_SOCKET={}; cd {directory}; {line}",
        folder.display(),
        socket.display()
    ))
}

/// Waits until the output of a shell command contains all these parts.
pub(crate) fn wait_for_output(host: &Host, line: &str, parts: &[&str]) -> Result<String> {
    until(&format!("`{line}` prints {parts:?}"), || {
        let printed = shell(host, &format!("{line}; echo status $?"))?;
        ensure!(parts.iter().all(|part| printed.contains(part)), "{printed}");
        Ok(printed)
    })
}

/// Waits until the three tasks of a service run on these nodes.
pub(crate) fn runs_on(hosts: &Hosts, service: &str, nodes: &[&str]) -> Result<()> {
    until(&format!("{service} runs on {nodes:?}"), || {
        let printed =
            hosts.hosts[0].ok(&format!("service ps --format {{{{.Node}}}},{{{{.CurrentState}}}} {service}"))?;
        let running: Vec<&str> = printed.lines().filter_map(|line| Some(line.split_once(",Running")?.0)).collect();
        ensure!(running.len() == 3 && BTreeSet::from_iter(running) == nodes.iter().copied().collect(), "{printed}");
        Ok(())
    })
}

/// Restarts the third daemon through a wrapper script, which receives the daemon's arguments.
pub(crate) fn restart_with(hosts: &mut Hosts, script: &str) -> Result<()> {
    let path = hosts.path("daemon.sh");
    fs::write(&path, format!("#!/bin/sh\n{script}\n"))?;
    hosts.hosts[2].shell(&format!("chmod +x {}", path.display()))?;
    hosts.hosts[2].restart(&path)?;
    hosts.hosts[2].program = PROGRAM.into();
    hosts.agree()
}

//! A cluster of three managers with the demo's web service, and extra daemons next to it.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_cli::image_builder::{BuildConfig, build_from_executable};

use super::hosts::{Host, Hosts};
use super::{IMAGE_HIGH_WATER, Node, PROGRAM, inside, signal, text, traces, until};

/// The image that the demo runs.
pub(crate) const PAGE: &str = "whoami:latest";

/// A running cluster, which is removed when it is dropped.
pub(crate) struct Lab {
    pub(crate) nodes: Vec<Node>,
    pub(crate) hosts: Hosts,
    extra: Vec<Child>,
}

impl Lab {
    /// Creates the cluster, with three replicas of the service `web` from the image `whoami:latest`.
    pub(crate) fn start() -> Result<Self> {
        let mut hosts = Hosts::create(Path::new(PROGRAM))?;
        for host in &mut hosts.hosts {
            host.environment.push(("SHOAL_IMAGE_HIGH_WATER", IMAGE_HIGH_WATER));
        }
        hosts.create_cluster()?;

        // Every node copies, hashes and unpacks the image, and a third of an unoptimised program is symbols.
        let program = hosts.path("whoami");
        let output = Command::new("strip").arg("-o").arg(&program).arg(PROGRAM).output().context("cannot run strip")?;
        ensure!(output.status.success(), "strip: {}", text(&output));

        let archive = hosts.path("whoami.tar");
        let config = BuildConfig { exposed_ports: vec!["80/tcp".to_owned()], ..BuildConfig::default() };
        let mut file = BufWriter::new(fs::File::create(&archive)?);
        build_from_executable(&program, "/bin/whoami", "whoami:latest", &config, &mut file)?;
        file.flush()?;

        let nodes = hosts.hosts.iter().map(|host| host.node.clone()).collect();
        let lab = Self { nodes, hosts, extra: Vec::new() };
        lab.ok(&format!("image load {}", archive.display()))?;
        lab.ok("service create --detach --name web --replicas 3 --publish 8080:80 whoami:latest")?;
        lab.settle("web", 3)?;
        lab.hosts.agree()?;
        Ok(lab)
    }

    /// Runs a command that must succeed against the first node, and returns its output.
    pub(crate) fn ok(&self, line: &str) -> Result<String> {
        let output = self.nodes[0].command(line)?;
        ensure!(output.status.success(), "shoal {line}: {}", text(&output));
        Ok(text(&output))
    }

    /// Runs a command that must fail against the first node, and returns its output.
    pub(crate) fn fails(&self, line: &str) -> Result<String> {
        let output = self.nodes[0].command(line)?;
        ensure!(!output.status.success(), "shoal {line} succeeded: {}", text(&output));
        let printed = text(&output);
        ensure!(!printed.contains("panicked"), "shoal {line} panicked: {printed}");
        Ok(printed)
    }

    /// Waits until every node sees exactly one running task in each slot of the service.
    pub(crate) fn settle(&self, service: &str, replicas: usize) -> Result<()> {
        until(&format!("{replicas} of {service} on every node"), || {
            for node in &self.nodes {
                let running = node.running(service)?;
                let mut slots: Vec<i64> = running.iter().filter_map(|task| task["Slot"].as_i64()).collect();
                slots.sort_unstable();
                ensure!(slots == (1..=replicas as i64).collect::<Vec<_>>(), "{} sees {slots:?}", node.name);
            }
            Ok(())
        })
    }

    /// Starts an extra daemon in a node's network namespace, with these arguments and its own data directory.
    pub(crate) fn up(&mut self, node: usize, name: &str, arguments: &[&str]) -> Result<ExtraNode> {
        self.up_with(node, name, arguments, &[])
    }

    /// Starts an extra daemon like [`Lab::up`], with these environment variables.
    pub(crate) fn up_with(
        &mut self,
        node: usize,
        name: &str,
        arguments: &[&str],
        environment: &[(&str, &str)],
    ) -> Result<ExtraNode> {
        let directory = self.nodes[0].directory.with_file_name(name);
        fs::create_dir_all(&directory)?;
        let log = directory.join("log");
        let socket = directory.join("shoal.sock");

        let mut command = Command::new(PROGRAM);
        command.arg("--socket").arg(&socket).args(["up", "--name", name, "--interface", "stranger0"]);
        command.args(["--dns-listen", "127.0.0.1:0"]).arg("--data-dir").arg(directory.join("data")).args(arguments);
        command.envs(environment.iter().copied());
        let file = fs::File::options().create(true).append(true).open(&log)?;
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);

        let child = inside(&self.nodes[node].namespace, move || command.spawn())??;
        let pid = i32::try_from(child.id())?;
        self.extra.push(child);
        Ok(ExtraNode { pid, log, socket, index: self.extra.len() - 1 })
    }

    /// Returns whether an extra daemon exited successfully, or `None` if it is still running.
    pub(crate) fn ended(&mut self, outsider: &ExtraNode) -> Result<Option<bool>> {
        Ok(self.extra[outsider.index].try_wait()?.map(|status| status.success()))
    }

    /// Stops an extra daemon and waits until it has exited.
    pub(crate) fn stop(&mut self, outsider: &ExtraNode) -> Result<()> {
        if self.ended(outsider)?.is_none() {
            signal(outsider.pid, nix::sys::signal::Signal::SIGTERM)?;
        }
        until("the daemon exits", || self.ended(outsider)?.context("the daemon is still running").map(drop))
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for child in &mut self.extra {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// An extra daemon that runs next to the lab's nodes.
pub(crate) struct ExtraNode {
    pub(crate) pid: i32,
    pub(crate) log: PathBuf,
    pub(crate) socket: PathBuf,
    index: usize,
}

impl ExtraNode {
    /// Returns the daemon's log.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

/// Returns the nodes that run the tasks of a service, by slot.
pub(crate) fn places(lab: &Lab, service: &str) -> Result<Vec<(i64, String)>> {
    let place = |task: &Value| (task["Slot"].as_i64().unwrap_or(0), task["NodeID"].to_string());
    let mut places: Vec<(i64, String)> = lab.nodes[0].running(service)?.iter().map(place).collect();
    places.sort_unstable();
    Ok(places)
}

/// Returns the oldest process of each task of the lab that has processes.
pub(crate) fn processes_of_tasks(lab: &Lab) -> BTreeMap<String, i32> {
    let nodes: Vec<String> = lab.hosts.hosts.iter().flat_map(Host::ids).collect();
    let mut found = BTreeMap::new();
    for pid in traces::pids() {
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        let task = groups.lines().find_map(|line| line.split_once("/shoal/")?.1.split('/').nth(1).map(str::to_owned));
        if let Some(task) = task
            && nodes.iter().any(|node| groups.contains(node))
        {
            let oldest = found.entry(task).or_insert(pid);
            *oldest = pid.min(*oldest);
        }
    }

    found
}

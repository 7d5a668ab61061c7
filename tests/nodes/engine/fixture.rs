//! The fixture: a manager, a worker and a node that is in no cluster. Each has the BusyBox image `box:1`.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::support::hosts::{Host, Hosts};
use crate::support::{IMAGE_HIGH_WATER, PROGRAM, require_tool, text, tools, until};

pub(crate) const MANAGER: usize = 0;
pub(crate) const WORKER: usize = 1;
pub(crate) const ALONE: usize = 2;
pub(crate) const ALL: [usize; 3] = [MANAGER, WORKER, ALONE];

/// The image's command. It serves the container's host name at `/hostname` on port 80, and exits on SIGTERM.
const SERVER: &str = "trap 'exit 0' TERM; httpd -f -h /etc & wait";

/// Docker's newest client from conda-forge, and Debian's client.
pub(crate) const NEWEST_CLIENT: &str = "docker/bin/docker";
const OLDEST_CLIENT: &str = "usr/bin/docker";

pub(crate) struct Engines {
    pub(crate) hosts: Hosts,
    /// The directory of the `docker` program, if it does not come from `PATH`.
    client: Option<PathBuf>,
}

impl Engines {
    pub(crate) fn create() -> Result<Self> {
        let mut engines = Self { hosts: Hosts::create(Path::new(PROGRAM))?, client: None };
        let image = busybox_image(&engines.hosts.path(""))?;
        for node in ALL {
            engines.hosts.hosts[node].environment.push(("SHOAL_IMAGE_HIGH_WATER", IMAGE_HIGH_WATER));
            engines.start(node)?;
            engines.sh(node, &format!("docker load --input {}", image.display()))?;
        }

        engines.sh(MANAGER, "docker swarm init")?;
        engines.join(WORKER)?;
        Ok(engines)
    }

    /// Creates the fixture with [`ALONE`] as the manager of a second cluster, and with the newest client.
    pub(crate) fn on_manager() -> Result<Self> {
        let mut engines = Self::create()?;
        engines.use_client(NEWEST_CLIENT)?;
        engines.sh(ALONE, "docker swarm init")?;
        Ok(engines)
    }

    /// Creates the fixture with [`ALONE`] as a second worker, and with the oldest client. It gets no tasks.
    pub(crate) fn on_worker() -> Result<Self> {
        let mut engines = Self::create()?;
        engines.use_client(OLDEST_CLIENT)?;
        engines.join(ALONE)?;

        let pause = format!("docker node update --availability pause {}", engines.host(ALONE).id()?);
        until("the worker is paused", || engines.sh(MANAGER, &pause))?;
        Ok(engines)
    }

    fn use_client(&mut self, program: &str) -> Result<()> {
        self.client = require_tool(program)?.parent().map(Path::to_owned);
        Ok(())
    }

    pub(crate) fn host(&self, node: usize) -> &Host {
        &self.hosts.hosts[node]
    }

    pub(crate) fn address(&self, node: usize) -> &str {
        &self.host(node).node.address
    }

    /// Starts a node's daemon.
    pub(crate) fn start(&mut self, node: usize) -> Result<()> {
        self.hosts.hosts[node].launch(&["--engine"])?;
        until("the daemon responds", || self.host(node).get("/version")).map(drop)
    }

    /// Restarts a node's daemon as `systemctl restart` does.
    pub(crate) fn restart(&mut self, node: usize) -> Result<()> {
        self.hosts.hosts[node].end()?;
        self.start(node)
    }

    /// Adds a node to the cluster as a worker.
    pub(crate) fn join(&self, node: usize) -> Result<()> {
        let token = self.sh(MANAGER, "docker swarm join-token --quiet worker")?;
        self.sh(node, &format!("docker swarm join --token {token} {}:7946", self.address(MANAGER))).map(drop)
    }

    /// Runs a Bash script in a host's network and directory. `docker` and `shoal` use that host's node.
    pub(crate) fn run(&self, node: usize, script: &str) -> Result<Output> {
        let node = &self.host(node).node;
        let programs = Path::new(PROGRAM).parent().context("expected a directory")?;
        let client = self.client.as_deref().unwrap_or(programs);

        let mut command = Command::new("timeout");
        command.args(["180", "nsenter", &format!("--net=/run/netns/{}", node.namespace)]);
        command.args(["bash", "-e", "-o", "pipefail", "-c", script]).current_dir(&node.directory);
        command.env("PATH", format!("{}:{}:{}", programs.display(), client.display(), std::env::var("PATH")?));
        command.env("DOCKER_HOST", format!("unix://{}", node.socket().display()));
        command.env("DOCKER_CONFIG", node.directory.join("docker"));
        Ok(command.env("SHOAL_SOCKET", node.socket()).env("no_proxy", "*").output()?)
    }

    /// Runs a script that must succeed, and returns its standard output without surrounding white space.
    pub(crate) fn sh(&self, node: usize, script: &str) -> Result<String> {
        let output = self.run(node, script)?;
        ensure!(output.status.success(), "{script}: {}: {}", output.status, text(&output));
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Runs a script that must print exactly this text.
    pub(crate) fn prints(&self, node: usize, script: &str, expected: &str) -> Result<()> {
        let printed = self.sh(node, script)?;
        ensure!(printed == expected, "{script}: expected {expected:?}, got {printed:?}");
        Ok(())
    }

    /// Repeats a script until it prints exactly this text.
    pub(crate) fn soon(&self, node: usize, script: &str, expected: &str) -> Result<()> {
        until("the output is as expected", || self.prints(node, script, expected))
    }

    /// Runs a script that must fail with a message that contains this text.
    pub(crate) fn fails(&self, node: usize, script: &str, expected: &str) -> Result<()> {
        let output = self.run(node, script)?;
        let printed = text(&output);
        ensure!(!output.status.success() && printed.contains(expected), "{script}: expected {expected:?}: {printed}");
        Ok(())
    }

    /// Removes all standalone containers. This runs after each test.
    pub(crate) fn remove_containers(&self) -> Result<()> {
        for node in ALL {
            self.sh(node, "docker ps -aq --filter is-task=false | xargs -r docker rm --force --volumes")?;
        }
        Ok(())
    }
}

fn busybox_image(directory: &Path) -> Result<PathBuf> {
    let applets = text(&Command::new("busybox").arg("--list").output()?);
    let config = json!({ "Cmd": ["sh", "-c", SERVER], "Env": ["PATH=/bin"] });

    tools::archive_with(directory, "box:1", &config, &["busybox"], |root| {
        for applet in applets.lines().filter(|applet| *applet != "busybox") {
            symlink("busybox", root.join("bin").join(applet))?;
        }
        Ok(())
    })
}

//! Runs a single-node cluster in its own network namespace, and counts the resources of its containers.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::hosts::{Host, Hosts};
use super::{PROGRAM, http, inside, text, traces, until};

/// A single node. Dropping it kills the daemon and all its tasks.
pub(crate) struct Lone {
    hosts: Hosts,
    pub(crate) namespace: String,
    id: String,
    /// The command that runs the program at the next start.
    pub(crate) program: Vec<String>,
    /// Extra arguments for `up` at the next start.
    pub(crate) arguments: Vec<String>,
}

/// The numbers of container resources that exist for a node.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) bundles: usize,
    pub(crate) shims: usize,
    pub(crate) groups: usize,
    pub(crate) links: usize,
}

impl Lone {
    /// Starts a node and loads the image `tiny:1`, whose command waits for SIGTERM.
    pub(crate) fn start() -> Result<Self> {
        let hosts = Hosts::with_count(1, Path::new(PROGRAM))?;
        hosts.unplug(0)?;
        let namespace = hosts.hosts[0].node.namespace.clone();
        let program = vec![PROGRAM.to_owned()];
        let mut lone = Self { hosts, namespace, id: String::new(), program, arguments: Vec::new() };
        lone.up()?;

        lone.id = lone.api("GET", "/shoal/status")?["node"]["id"].as_str().context("expected an ID")?.to_owned();
        let archive = lone.path("tiny.tar");
        run("../tests/bench/tiny-image", &[archive.to_str().context("the path is not UTF-8")?, "tiny:1"])?;
        lone.ok(&format!("image load {}", archive.display()))?;
        Ok(lone)
    }

    /// Returns a path in the node's temporary directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.hosts.hosts[0].node.directory.join(name)
    }

    fn host(&mut self) -> &mut Host {
        &mut self.hosts.hosts[0]
    }

    /// Starts the daemon, and waits until its API responds.
    pub(crate) fn up(&mut self) -> Result<()> {
        self.launch()?;
        until("the node answers", || self.api("GET", "/shoal/status").map(drop)).with_context(|| self.log())
    }

    /// Starts the daemon.
    pub(crate) fn launch(&mut self) -> Result<()> {
        let (program, words) = self.program.split_first().context("expected a program")?;
        let mut command = Command::new(program);
        command.args(words).env("DOCKER_CONFIG", self.path("docker"));
        command.arg("--socket").arg(self.path("shoal.sock")).args([
            "up",
            "--name",
            "lone",
            "--upstream",
            "127.0.0.1:9",
        ]);
        command.args(["--listen", "127.0.0.1:7946", "--dns-listen", "127.0.0.1:0"]);
        command.arg("--data-dir").arg(self.path("data")).args(&self.arguments);

        self.host().launch_command(command)
    }

    /// Moves the data directory to a tmpfs of this size. The daemon must be stopped.
    pub(crate) fn move_to_disk(&self, megabytes: usize) -> Result<()> {
        let data = self.path("data");
        let old = self.path("old");
        fs::rename(&data, &old)?;
        self.hosts.hosts[0].disk(megabytes)?;
        run("cp", &["-a", &format!("{}/.", old.display()), &data.display().to_string()])
    }

    /// Kills the daemon and leaves its tasks running.
    pub(crate) fn kill(&mut self) -> Result<()> {
        self.host().signal(Signal::SIGKILL)?;
        self.host().ended().map(drop)
    }

    /// Stops the daemon as `systemctl restart` does, leaving its tasks running.
    pub(crate) fn stop_for_restart(&mut self) -> Result<()> {
        self.host().signal(Signal::SIGUSR2)?;
        self.ended()
    }

    /// Sends SIGTERM to the daemon, and waits until it exits.
    pub(crate) fn stop(&mut self) -> Result<()> {
        self.host().signal(Signal::SIGTERM)?;
        self.ended()
    }

    /// Waits until the daemon exits, and checks that it exited successfully.
    pub(crate) fn ended(&mut self) -> Result<()> {
        ensure!(self.host().ended()?, "the daemon failed: {}", self.log());
        Ok(())
    }

    /// Runs a command that must succeed, and returns its output.
    pub(crate) fn ok(&self, line: &str) -> Result<String> {
        let (succeeded, printed) = self.run(line, "")?;
        ensure!(succeeded, "shoal {line}: {printed}");
        Ok(printed)
    }

    /// Runs a command that must fail, and returns its output.
    pub(crate) fn fails(&self, line: &str) -> Result<String> {
        let (succeeded, printed) = self.run(line, "")?;
        ensure!(!succeeded, "shoal {line} succeeded: {printed}");
        Ok(printed)
    }

    /// Runs a command with this input. Returns whether it succeeded, and its output.
    pub(crate) fn run(&self, line: &str, input: &str) -> Result<(bool, String)> {
        let input_path = self.path("input");
        fs::write(&input_path, input)?;
        let mut command = Command::new(PROGRAM);
        command.env("DOCKER_CONFIG", self.path("docker")).stdin(fs::File::open(input_path)?);
        let output = command.arg("--socket").arg(self.path("shoal.sock")).args(line.split_whitespace()).output()?;
        Ok((output.status.success(), text(&output)))
    }

    /// Runs the Docker CLI against the node, with the same credentials file as the node.
    pub(crate) fn docker(&self, line: &str) -> Result<String> {
        let mut command = Command::new("docker");
        command
            .env("DOCKER_CONFIG", self.path("docker"))
            .arg("-H")
            .arg(format!("unix://{}", self.path("shoal.sock").display()));

        // Close standard input, or the CLI may prompt for a user name and password.
        let output = command.args(line.split_whitespace()).stdin(Stdio::null()).output()?;
        ensure!(output.status.success(), "docker {line}: {}", text(&output));

        Ok(text(&output))
    }

    /// Runs `work` in the node's network namespace.
    pub(crate) fn inside<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        inside(&self.namespace, work)
    }

    /// Starts a process in the node's network namespace.
    pub(crate) fn spawn(&self, mut command: Command) -> Result<Child> {
        Ok(self.inside(move || command.spawn())??)
    }

    /// Sends a request to the node's API.
    pub(crate) fn api(&self, method: &str, path: &str) -> Result<Value> {
        let (status, answer) = http::call(&self.path("shoal.sock"), method, path, b"")?;
        ensure!(status < 300, "{method} {path}: {status} {answer}");
        Ok(answer)
    }

    /// Returns the IDs of the tasks that the node reports as running.
    pub(crate) fn running(&self) -> Result<BTreeSet<String>> {
        let tasks = self.api("GET", "/tasks")?;
        let runs = |task: &&Value| task["Status"]["State"] == "running";
        let tasks = tasks.as_array().context("expected a list of tasks")?.iter().filter(runs);
        Ok(tasks.filter_map(|task| task["ID"].as_str().map(str::to_owned)).collect())
    }

    /// Waits until exactly this many tasks run, and only bundles for the task history remain of other tasks.
    pub(crate) fn settle(&self, replicas: usize) -> Result<BTreeSet<String>> {
        until(&format!("{replicas} tasks, each once"), || {
            let running = self.running()?;
            let counts = self.counts()?;
            let wanted = Counts { bundles: counts.bundles, shims: replicas, groups: replicas, links: replicas };
            ensure!(running.len() == replicas && counts == wanted, "{} run, {counts:?}", running.len());
            let bundles: BTreeSet<String> = names(&self.bundles()).collect();
            ensure!(running.is_subset(&bundles), "bundles {bundles:?}, tasks {running:?}");
            ensure!(replicas > 0 || bundles.is_empty(), "bundles {bundles:?}");
            Ok(running)
        })
        .with_context(|| self.log())
    }

    /// The directory that holds one bundle for each container.
    pub(crate) fn bundles(&self) -> PathBuf {
        self.path("data/containers/containers")
    }

    /// Counts the resources of the node's containers.
    pub(crate) fn counts(&self) -> Result<Counts> {
        let links = {
            let output =
                Command::new("ip").args(["-n", &self.namespace, "-o", "link", "show", "type", "veth"]).output()?;
            // The pair `shoal-in` and `shoal-out` belongs to the node.
            String::from_utf8_lossy(&output.stdout).lines().filter(|line| !line.contains("shoal-in")).count()
        };
        let groups: BTreeSet<String> = self.groups().iter().flat_map(|group| directories(group)).collect();
        let bundles = names(&self.bundles()).count();
        Ok(Counts { bundles, shims: self.shims().len(), groups: groups.len(), links })
    }

    /// Returns the node's cgroup in each hierarchy. These contain the cgroups of its tasks.
    pub(crate) fn groups(&self) -> Vec<PathBuf> {
        let mut groups = traces::cgroups();
        groups.retain(|group| group.file_name().is_some_and(|name| *name == *self.id));
        groups
    }

    /// Removes the cgroups of the node and its tasks, retrying until their processes have exited.
    pub(crate) fn remove_groups(&self) -> Result<()> {
        until("the groups can be removed", || self.hosts.hosts[0].remove_groups())
    }

    /// Returns the PIDs of the node's shims.
    pub(crate) fn shims(&self) -> Vec<i32> {
        let bundles = self.bundles().display().to_string();
        let is_shim = |pid: &i32| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let mut words = line.split(|byte| *byte == 0);
            words.nth(1) == Some(b"shim") && words.next().is_some_and(|word| word.starts_with(bundles.as_bytes()))
        };
        traces::pids().into_iter().filter(is_shim).collect()
    }

    /// Returns the daemon's log.
    pub(crate) fn log(&self) -> String {
        self.hosts.hosts[0].log()
    }
}

fn names(directory: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

fn directories(path: &Path) -> Vec<String> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let entries = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

fn run(program: &str, arguments: &[&str]) -> Result<()> {
    let output = Command::new(program).args(arguments).output().with_context(|| program.to_owned())?;
    ensure!(output.status.success(), "{program} {arguments:?}: {}", text(&output));
    Ok(())
}

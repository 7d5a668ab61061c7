//! Shared helpers for the tests that use real nodes, including the lab that `shoal demo --keep` creates.

pub(crate) mod dns;
pub(crate) mod harness;
pub(crate) mod http;
pub(crate) mod lone;
pub(crate) mod registry;
pub(crate) mod tools;
pub(crate) mod traces;

use std::fs;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, setns};
use serde_json::Value;

/// The timeout for every wait. It is long so that tests do not fail on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);
/// The directory in which the demo records the path of its files.
pub(crate) const RECORD: &str = "/run/shoal-demo";

/// The program under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_shoal");

/// The value of `--rebalance-delay` in tests. Releases without that option ignore its environment variable.
pub(crate) const REBALANCE_DELAY: &str = "1s";

/// Runs the program and waits until it exits.
pub(crate) fn shoal(arguments: &[&str]) -> Result<Output> {
    Ok(Command::new(PROGRAM).args(arguments).stdin(Stdio::null()).output()?)
}

/// Returns the standard output and standard error of a process.
pub(crate) fn text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// Runs Docker's client against a node.
pub(crate) fn docker(node: &Node, arguments: &[&str]) -> Result<String> {
    let socket = format!("unix://{}", node.socket().display());
    let output = Command::new("docker").args(["-H", &socket]).args(arguments).output()?;
    ensure!(output.status.success(), "docker {arguments:?}: {}", text(&output));
    Ok(text(&output))
}

/// Returns `true` if Docker's client is installed.
pub(crate) fn has_docker() -> bool {
    Command::new("docker").arg("--version").output().is_ok()
}

/// Retries `look` until it succeeds, and returns its result.
pub(crate) fn until<T>(what: &str, mut look: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match look() {
            Ok(found) => return Ok(found),
            Err(error) if Instant::now() > deadline => {
                return Err(error.context(format!("timed out waiting until {what}")));
            }
            Err(_) => thread::sleep(Duration::from_millis(50)),
        }
    }
}

/// Runs `work` on a thread in the network namespace of this name.
pub(crate) fn inside<T: Send + 'static>(namespace: &str, work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let file = fs::File::open(Path::new("/run/netns").join(namespace)).context(namespace.to_owned())?;
    let thread = thread::spawn(move || -> Result<T> {
        setns(file.as_fd(), CloneFlags::CLONE_NEWNET)?;
        Ok(work())
    });
    thread.join().map_err(|_| anyhow::anyhow!("the work inside {namespace} panicked"))?
}

/// Prints why a test cannot run on this machine. Returns an error if `CI` is set.
pub(crate) fn skip(why: &str) -> Result<()> {
    ensure!(std::env::var_os("CI").is_none(), "tests must not be skipped in CI: {why}");
    println!("     (skipped: {why})");
    Ok(())
}

/// Sends a signal to one process.
pub(crate) fn signal(pid: i32, signal: nix::sys::signal::Signal) -> Result<()> {
    Ok(nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal)?)
}

/// A node of the lab.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) namespace: String,
    pub(crate) address: String,
    pub(crate) directory: PathBuf,
}

/// A running demo cluster, which is removed when it is dropped.
pub(crate) struct Lab {
    pub(crate) nodes: Vec<Node>,
    extra: Vec<Child>,
}

impl Lab {
    /// Runs `shoal demo --keep`.
    pub(crate) fn start() -> Result<Self> {
        let mut demo = Command::new(PROGRAM);
        demo.args(["demo", "--keep"]).env("SHOAL_REBALANCE_DELAY", REBALANCE_DELAY);
        let output = demo.stdin(Stdio::null()).output()?;
        ensure!(output.status.success(), "{}", text(&output));
        let directory = PathBuf::from(fs::read_to_string(Path::new(RECORD).join("directory"))?);
        let node = |number: u8| Node {
            name: format!("node{number}"),
            namespace: format!("shoal-demo-{number}"),
            address: format!("198.51.100.{number}"),
            directory: directory.join(format!("node{number}")),
        };

        Ok(Self { nodes: (1..=3).map(node).collect(), extra: Vec::new() })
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
        // If this fails, the last test finds the leftovers.
        let _ = shoal(&["demo", "--clean"]);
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

impl Node {
    /// Returns the path of the API socket.
    pub(crate) fn socket(&self) -> PathBuf {
        self.directory.join("shoal.sock")
    }

    /// Runs a command against the node.
    pub(crate) fn command(&self, line: &str) -> Result<Output> {
        let socket = self.socket();
        let arguments: Vec<&str> = ["--socket", socket.to_str().context("the path is not UTF-8")?]
            .into_iter()
            .chain(line.split_whitespace())
            .collect();
        shoal(&arguments)
    }

    /// Sends a request to the node's API.
    pub(crate) fn api(&self, method: &str, path: &str, body: &[u8]) -> Result<(u16, Value)> {
        http::call(&self.socket(), method, path, body)
    }

    /// Returns the tasks of a service whose desired and current states are both `running` on this node's API.
    pub(crate) fn running(&self, service: &str) -> Result<Vec<Value>> {
        let (_, services) = self.api("GET", "/services", b"")?;
        let services = services.as_array().context("expected a list of services")?;
        let id = services.iter().find(|found| found["Spec"]["Name"] == service).map(|found| found["ID"].clone());
        let (_, tasks) = self.api("GET", "/tasks", b"")?;
        let tasks = tasks.as_array().context("expected a list of tasks")?.clone();
        let runs = |task: &Value| {
            Some(&task["ServiceID"]) == id.as_ref()
                && task["DesiredState"] == "running"
                && task["Status"]["State"] == "running"
        };

        Ok(tasks.into_iter().filter(runs).collect())
    }

    /// Returns the daemon's PID, by finding the process that runs `up` with this node's data directory.
    pub(crate) fn pid(&self) -> Result<i32> {
        let data = self.directory.join("data").display().to_string();
        let is_node = |pid: &i32| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let words: Vec<_> = line.split(|byte| *byte == 0).map(String::from_utf8_lossy).collect();
            words.iter().any(|word| word == "up") && words.iter().any(|word| **word == *data)
        };
        // Use the newest process, because a daemon that was just killed may still be listed.
        traces::pids().into_iter().filter(is_node).max().with_context(|| format!("{} has no process", self.name))
    }

    /// Kills the daemon and leaves its tasks running.
    pub(crate) fn kill(&self) -> Result<()> {
        let pid = self.pid()?;
        signal(pid, nix::sys::signal::Signal::SIGKILL)?;
        until("the process is gone", || {
            // The command line disappears early. Sockets and locks are only free once the process is a zombie.
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            ensure!(stat.is_empty() || stat.contains(") Z "), "{stat}");
            Ok(())
        })
    }

    /// Starts the daemon again and waits until its API responds. Removing the lab stops the process.
    pub(crate) fn start(&self) -> Result<()> {
        let log = fs::File::options().append(true).open(self.directory.join("log"))?;
        let mut command = Command::new(PROGRAM);
        command.arg("--socket").arg(self.socket()).args(["up", "--name", &self.name]);
        command
            .args(["--listen", &format!("{}:7946", self.address)])
            .arg("--data-dir")
            .arg(self.directory.join("data"));

        command.env("SHOAL_REBALANCE_DELAY", REBALANCE_DELAY);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let mut child = inside(&self.namespace, move || command.spawn())??;
        thread::spawn(move || child.wait());
        until("the node responds", || self.api("GET", "/shoal/status", b"").map(drop))
    }
}

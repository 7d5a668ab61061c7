//! Shared helpers for the tests that use real nodes.
//!
//! [`hosts::Hosts`] creates and removes all hosts. The other fixtures add nodes, images and services to it.

pub(crate) mod dns;
pub(crate) mod harness;
pub(crate) mod hosts;
pub(crate) mod http;
pub(crate) mod lab;
pub(crate) mod laptop;
pub(crate) mod load;
pub(crate) mod lone;
mod machine;
pub(crate) mod memory;
pub(crate) mod office;
pub(crate) mod power;
pub(crate) mod registry;
pub(crate) mod rows;
pub(crate) mod scripted;
pub(crate) mod shell;
pub(crate) mod suites;
pub(crate) mod tools;
pub(crate) mod traces;

use std::fs;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, setns};
use serde_json::Value;

pub(crate) use harness::skip;
pub(crate) use lab::Lab;

/// The timeout for every wait. It is long so that tests do not fail on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);
/// The directory in which the demo records the path of its files.
pub(crate) const RECORD: &str = "/run/shoal-demo";

/// The program under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_shoal");
/// With the default, nodes would stop prefetching and remove images if the test machine's disk is rather full.
pub(crate) const IMAGE_HIGH_WATER: &str = "100";

/// The value of `--rebalance-delay` in tests. Releases without that option ignore its environment variable.
pub(crate) const REBALANCE_DELAY: &str = "1s";

/// The user and group ID of `nobody` on Debian.
const NOBODY: u32 = 65534;

/// Returns the path of a file that `scripts/install-test-tools` puts into the build directory.
pub(crate) fn tool(path: &str) -> PathBuf {
    Path::new(PROGRAM).ancestors().nth(2).unwrap_or(Path::new("")).join("tools").join(path)
}

/// Returns the path of a tool, or skips the test if the tool is not installed.
pub(crate) fn require_tool(path: &str) -> Result<PathBuf> {
    if !tool(path).exists() {
        return skip(&format!("{path} is not installed: run scripts/install-test-tools"));
    }
    Ok(tool(path))
}

/// Returns the path of libfaketime, or skips the test if it is not installed.
pub(crate) fn find_libfaketime() -> Result<PathBuf> {
    let library = PathBuf::from(format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH));
    if library.exists() { Ok(library) } else { skip("faketime is not installed") }
}

/// Runs the program and waits until it exits.
pub(crate) fn shoal(arguments: &[&str]) -> Result<Output> {
    Ok(Command::new(PROGRAM).args(arguments).stdin(Stdio::null()).output()?)
}

/// Runs the program as an unprivileged user.
pub(crate) fn as_nobody(arguments: &[&str]) -> Result<Output> {
    // Other users may have no access to the build directory, so run a copy.
    let folder = tempfile::Builder::new().prefix("shoal-nobody-").tempdir()?;
    fs::set_permissions(folder.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    let copy = folder.path().join("shoal");
    fs::copy(PROGRAM, &copy)?;
    Ok(Command::new(copy).args(arguments).uid(NOBODY).gid(NOBODY).stdin(Stdio::null()).output()?)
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

/// Retries `look` until it succeeds, and returns its result.
pub(crate) fn until<T>(what: &str, mut look: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let started = Instant::now();
        match look() {
            Ok(found) => return Ok(found),
            Err(error) if Instant::now() > deadline => {
                return Err(error.context(format!("timed out waiting until {what}")));
            }
            // A costly check must leave processor time for the nodes.
            Err(_) => thread::sleep(started.elapsed().clamp(Duration::from_millis(50), Duration::from_millis(250))),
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

        command.env("SHOAL_REBALANCE_DELAY", REBALANCE_DELAY).env("SHOAL_IMAGE_HIGH_WATER", IMAGE_HIGH_WATER);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let mut child = inside(&self.namespace, move || command.spawn())??;
        thread::spawn(move || child.wait());
        until("the node responds", || self.api("GET", "/shoal/status", b"").map(drop))
    }
}

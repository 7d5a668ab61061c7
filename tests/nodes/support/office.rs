//! Runs clients, such as a browser or a webhook receiver, next to the hosts. They use the namespace of the hosts'
//! switch, so they survive the failure of any host.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::support::hosts::{Hosts, ip};
use crate::support::{PROGRAM, inside, text, tools, until};

/// The address of the office on the hosts' network.
pub(crate) const ADDRESS: &str = "198.18.106.200";
/// An image with a shell. Its command exits promptly when it is stopped.
pub(crate) const IMAGE: &str = "tools:1";
pub(crate) const IDLE: &str = "trap 'exit 0' TERM; while :; do sleep 1000 & wait; done";

/// A cluster of three managers that have [`IMAGE`], and the namespace of the clients.
pub(crate) struct Office {
    pub(crate) cluster: Hosts,
    pub(crate) namespace: String,
    /// The flags of every node.
    flags: &'static [&'static str],
}

#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    /// The status line and the headers.
    pub(crate) head: String,
    pub(crate) body: String,
}

/// A program that is killed, together with its children, when it is dropped.
pub(crate) struct Background(Child);

impl Office {
    pub(crate) fn create(flags: &'static [&'static str]) -> Result<Self> {
        let cluster = Hosts::create(Path::new(PROGRAM))?;
        let namespace = format!("{}switch", cluster.hosts[0].node.namespace.trim_end_matches('1'));
        ip(&format!("-n {namespace} link set lo up"))?;
        ip(&format!("-n {namespace} addr add {ADDRESS}/24 dev switch"))?;

        let mut office = Self { cluster, namespace, flags };
        office.cluster.hosts[2].disk(200)?;
        office.cluster.hosts[0].up(flags)?;
        office.join(1, "manager", flags)?;
        office.join(2, "manager", flags)?;
        office.cluster.ready()?;

        let archive = tools::archive(&office.cluster.path(""), IMAGE, &json!({ "Cmd": ["/bin/sh", "-c", IDLE] }))?;
        office.ok(0, &["image", "load", &archive.to_string_lossy()])?;
        Ok(office)
    }

    pub(crate) fn join(&mut self, host: usize, role: &str, flags: &[&str]) -> Result<()> {
        let token = self.ok(0, &["join-token", role, "--quiet"])?;
        let seed = format!("{}:7946", self.cluster.hosts[0].node.address);
        self.cluster.hosts[host].up(&[flags, &["--seed", &seed, "--token", token.trim()]].concat())
    }

    /// Starts a node that has died or has exited.
    pub(crate) fn start_again(&mut self, host: usize) -> Result<()> {
        self.cluster.hosts[host].up(self.flags)
    }

    /// Runs a command that must succeed, and returns its standard output. Arguments may contain spaces.
    pub(crate) fn ok(&self, host: usize, arguments: &[&str]) -> Result<String> {
        let socket = self.cluster.hosts[host].node.socket();
        let output = Command::new(PROGRAM).arg("--socket").arg(socket).args(arguments).stdin(Stdio::null()).output()?;
        ensure!(output.status.success(), "shoal {arguments:?}: {}", text(&output));
        Ok(String::from_utf8_lossy_owned(output.stdout))
    }

    /// Creates a service without waiting for it. `script` replaces the image's command.
    pub(crate) fn create_service(&self, options: &str, script: Option<&str>) -> Result<()> {
        let mut arguments = vec!["service", "create", "--detach"];
        arguments.extend(options.split_whitespace());
        arguments.push(IMAGE);
        arguments.extend(script.into_iter().flat_map(|script| ["/bin/sh", "-c", script]));
        self.ok(0, &arguments).map(drop)
    }

    /// Waits until the output of a command contains a text, and returns the output.
    pub(crate) fn shows(&self, host: usize, line: &str, wanted: &str) -> Result<String> {
        until(&format!("`shoal {line}` shows {wanted:?}"), || {
            let printed = self.cluster.hosts[host].ok(line)?;
            ensure!(printed.contains(wanted), "{printed}");
            Ok(printed)
        })
    }

    pub(crate) fn curl(&self, arguments: &[&str]) -> Result<Reply> {
        curl(&self.namespace, arguments)
    }

    pub(crate) fn spawn(&self, program: &str, arguments: &[&str]) -> Result<Background> {
        Background::start(&self.cluster, &self.namespace, program, arguments)
    }
}

impl Background {
    /// Starts a program in a network namespace. Its output goes to a file that is named after the program.
    pub(crate) fn start(hosts: &Hosts, namespace: &str, program: &str, arguments: &[&str]) -> Result<Self> {
        let name = program.rsplit('/').next().unwrap_or(program);
        let log = File::create(hosts.path(&format!("{name}.log")))?;
        let mut command = Command::new(program);
        command.args(arguments).env("TMPDIR", hosts.path("")).stdin(Stdio::null());
        command.stdout(log.try_clone()?).stderr(log);
        std::os::unix::process::CommandExt::process_group(&mut command, 0);

        let child = inside(namespace, move || command.spawn())?;
        Ok(Self(child.with_context(|| format!("cannot start {program}: run scripts/install-test-tools"))?))
    }
}

/// Sends one request from a network namespace.
pub(crate) fn curl(namespace: &str, arguments: &[&str]) -> Result<Reply> {
    let mut command = Command::new("curl");
    command
        .args(["--silent", "--show-error", "--include", "--globoff", "--noproxy", "*", "--max-time", "60"])
        .args(arguments);
    let output = inside(namespace, move || command.output())??;
    ensure!(output.status.success(), "curl {arguments:?}: {}", text(&output));

    let whole = String::from_utf8_lossy(&output.stdout);
    let (head, body) = whole.split_once("\r\n\r\n").context("the response has no headers")?;
    let status = head.split(' ').nth(1).context("the response has no status")?.parse()?;
    Ok(Reply { status, head: head.to_owned(), body: body.to_owned() })
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = crate::support::signal(-self.0.id().cast_signed(), nix::sys::signal::Signal::SIGKILL);
        let _ = self.0.wait();
    }
}

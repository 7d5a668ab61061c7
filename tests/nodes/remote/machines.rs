//! Empty servers and a laptop. Each has its own network and mount namespaces (see the script `boot`).

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::support::hosts::Hosts;
use crate::support::{PROGRAM, TIMEOUT, inside, text, tool, until};

pub(crate) const LAPTOP: usize = 3;
const NAMES: [&str; 6] = ["one", "two", "three", "laptop", "four", "five"];
/// The socket of the third server. Shell commands get it as `$ODD_SOCKET`.
const ODD_SOCKET: &str = "/run/it's a;b&(c)*/api $.sock";

pub(crate) struct Machines {
    servers: Vec<Running>,
    pub(crate) hosts: Hosts,
    /// Number of servers that have been added to the cluster.
    members: usize,
    /// The time limit for one command.
    pub(crate) timeout: Duration,
}

/// A process that is killed when it is dropped.
pub(crate) struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Machines {
    pub(crate) fn create() -> Result<Self> {
        Self::with_servers(3)
    }

    /// Creates the laptop and three to five servers.
    pub(crate) fn with_servers(count: usize) -> Result<Self> {
        let hosts = Hosts::with_count(count + 1, Path::new(PROGRAM))?;
        succeed(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(hosts.path("key")))?;

        // Most of a debug build is debug information, which would make every copy slow.
        fs::create_dir(hosts.path("my $tools"))?;
        let binary = hosts.path("my $tools/shoal");
        succeed(Command::new("strip").arg(PROGRAM).arg("-o").arg(&binary))?;

        let mut servers = Vec::new();
        for (host, name) in hosts.hosts.iter().zip(NAMES) {
            let log = host.node.directory.join("sshd.log");
            let mut boot = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/nodes/remote/boot"));
            boot.arg(&host.node.directory).arg(name).arg(tool(""));
            boot.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log)?);
            servers.push(Running(inside(&host.node.namespace, move || boot.spawn())??));
            until("sshd listens", || contains(&fs::read_to_string(&log)?, "Server listening"))?;
        }

        let client = std::env::var_os("SHOAL_TEST_CLIENT").map_or(binary, Into::into);
        std::os::unix::fs::symlink(client, hosts.hosts[LAPTOP].node.directory.join("local/bin/shoal"))?;

        let machines = Self { servers, hosts, members: 0, timeout: TIMEOUT };
        machines.on(2, r#"printf 'SHOAL_SOCKET="%s"\n' "$ODD_SOCKET" >/etc/default/shoal"#)?;
        machines.on(1, "echo 'printf Welcome' >/srv/root/.bashrc")?;
        Ok(machines)
    }

    /// Adds servers to the cluster until it has this many.
    pub(crate) fn grow(&mut self, members: usize) -> Result<()> {
        for host in ["root@one", "ssh://ada@two:22", "three"].iter().take(members).skip(self.members) {
            contains(&self.ok(&format!("shoal node add {host}"))?, "is now a manager")?;
        }
        self.members = self.members.max(members);
        Ok(())
    }

    fn shell(&self, machine: usize, prefix: &[&str], script: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--net", "--uts", "--target", &self.servers[machine].0.id().to_string()]);
        command.args(prefix).args(["bash", "-euo", "pipefail", "-c", &format!("cd \"$WORK\"; {script}")]);

        command.env_clear().env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin").env("HOME", "/srv/root");
        command.env("WORK", self.hosts.path("")).env("ODD_SOCKET", ODD_SOCKET).stdin(Stdio::null());
        command.env("XDG_CONFIG_HOME", "/srv/root/my $config");
        if std::env::var_os("SHOAL_TEST_CLIENT").is_some() {
            command.env("SHOAL_NODE_BINARY", self.hosts.path("my $tools/shoal"));
        }
        command
    }

    /// Runs a script that must succeed on a machine, without a terminal, and returns all its output.
    pub(crate) fn on(&self, machine: usize, script: &str) -> Result<String> {
        let limit = self.timeout.as_secs().to_string();
        let output = self.shell(machine, &["setsid", "--wait", "timeout", &limit], script).output()?;
        ensure!(output.status.success(), "{script}: {}: {}", output.status, text(&output));
        Ok(text(&output))
    }

    pub(crate) fn ok(&self, script: &str) -> Result<String> {
        self.on(LAPTOP, script)
    }

    /// Runs a command on the laptop that must print `expected`.
    pub(crate) fn prints(&self, line: &str, expected: &str) -> Result<()> {
        contains(&self.ok(line)?, expected)
    }

    /// Runs a command on the laptop that must fail and print `expected`. Returns its output.
    pub(crate) fn fails(&self, line: &str, expected: &str) -> Result<String> {
        let printed = self.ok(&format!("! {line}"))?;
        contains(&printed, expected).map(|()| printed)
    }

    /// Starts a command on the laptop, and waits until it has printed `expected`. Its output goes to `started.log`.
    pub(crate) fn start(&self, line: &str, expected: &str) -> Result<Running> {
        let path = self.hosts.path("started.log");
        let log = File::create(&path)?;
        let mut running =
            Running(self.shell(LAPTOP, &[], &format!("exec {line}")).stdout(log.try_clone()?).stderr(log).spawn()?);

        let started = Instant::now();
        loop {
            let is_over = running.0.try_wait()?.is_some() || started.elapsed() > self.timeout;
            let printed = contains(&fs::read_to_string(&path)?, expected);
            if printed.is_ok() || is_over {
                return printed.map(|()| running);
            }
            thread::sleep(Duration::from_millis(20));
        }
    }
}

pub(crate) fn contains(printed: &str, expected: &str) -> Result<()> {
    ensure!(printed.contains(expected), "expected {expected:?} in:\n{printed}");
    Ok(())
}

fn succeed(command: &mut Command) -> Result<()> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {}", text(&output));
    Ok(())
}

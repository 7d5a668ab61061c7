//! Three hosts in network namespaces of their own, joined by a switch. Each runs a node, with any binary.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;

use anyhow::{Context, Result, ensure};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::support::{Node, PROGRAM, inside, signal, text, traces, until};

/// The network of the released data directories, whose nodes remember each other's addresses.
const NETWORK: &str = "198.18.106";

/// The hosts. Dropped, they are removed with all that runs on them.
pub(crate) struct Hosts {
    pub(crate) hosts: Vec<Host>,
    switch: String,
    directory: tempfile::TempDir,
}

/// A host, and the binary that its node runs with.
pub(crate) struct Host {
    pub(crate) node: Node,
    pub(crate) program: PathBuf,
    daemon: Option<Child>,
}

impl Hosts {
    /// Makes the hosts, without nodes.
    pub(crate) fn make(program: &Path) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("shoal-hosts-").tempdir()?;
        let prefix = format!("shoal-hosts-{}", std::process::id());
        let switch = format!("{prefix}-switch");
        let mut hosts = Self { hosts: Vec::new(), switch, directory };
        let switch = hosts.switch.clone();
        ip(&format!("netns add {switch}"))?;
        ip(&format!("-n {switch} link add switch type bridge"))?;
        ip(&format!("-n {switch} link set switch up"))?;
        (0..3).try_for_each(|_| hosts.add(program))?;
        Ok(hosts)
    }

    /// Adds a host without a node.
    pub(crate) fn add(&mut self, program: &Path) -> Result<()> {
        let (switch, number) = (&self.switch, self.hosts.len() + 1);
        let node = Node {
            name: format!("node{number}"),
            namespace: format!("{}-{number}", switch.trim_end_matches("-switch")),
            address: format!("{NETWORK}.{number}"),
            directory: self.directory.path().join(number.to_string()),
        };
        fs::create_dir(&node.directory)?;
        let (namespace, address) = (node.namespace.clone(), node.address.clone());
        self.hosts.push(Host { node, program: program.to_owned(), daemon: None });
        ip(&format!("netns add {namespace}"))?;
        ip(&format!("-n {namespace} link set lo up"))?;
        ip(&format!("-n {switch} link add port{number} type veth peer name eth0 netns {namespace}"))?;
        ip(&format!("-n {switch} link set port{number} master switch up"))?;
        ip(&format!("-n {namespace} addr add {address}/24 dev eth0"))?;
        ip(&format!("-n {namespace} link set eth0 up"))
    }

    /// Makes a shoal of their nodes, all managers.
    pub(crate) fn found(&mut self) -> Result<()> {
        self.found_with(["manager"; 2])
    }

    /// Makes a shoal in which the second and third node have these roles.
    pub(crate) fn found_with(&mut self, roles: [&str; 2]) -> Result<()> {
        self.hosts[0].up(&[])?;
        let seed = format!("{NETWORK}.1:7946");
        for (number, role) in (1..).zip(roles) {
            let token = self.hosts[0].ok(&format!("join-token {role} --quiet"))?;
            self.hosts[number].up(&["--seed", &seed, "--token", token.trim()])?;
        }
        self.ready()
    }

    /// A file beside the hosts' own.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Waits until all nodes act and see each other: the moment to go on with the next.
    pub(crate) fn ready(&self) -> Result<()> {
        self.wait_for("all nodes are ready", |status| status["node"]["settled"] == true)
    }

    /// Waits until they also have the same plan, and know it.
    pub(crate) fn agree(&self) -> Result<()> {
        self.wait_for("all nodes agree", |status| status["agreed"] == true)
    }

    fn wait_for(&self, what: &str, is_so: impl Fn(&Value) -> bool) -> Result<()> {
        until(what, || {
            for host in &self.hosts {
                let status = host.get("/shoal/status")?;
                let members = status["members"].as_array().context("a list of members")?;
                let up = members.iter().filter(|member| member["state"] == "alive").count();
                ensure!(up == self.hosts.len() && is_so(&status), "{}: {status}", host.node.name);
            }
            Ok(())
        })
    }

    /// Sets the cable of a host up or down.
    pub(crate) fn cable(&self, host: usize, state: &str) -> Result<()> {
        ip(&format!("-n {} link set port{} {state}", self.switch, host + 1))
    }

    /// Takes away the cable of a host that was removed, so that another can be added in its place.
    pub(crate) fn unplug(&self, host: usize) -> Result<()> {
        until("the port is gone with its namespace", || {
            let _ = ip(&format!("-n {} link del port{}", self.switch, host + 1));
            ensure!(ip(&format!("-n {} link show port{}", self.switch, host + 1)).is_err());
            Ok(())
        })
    }

    /// Waits until every node sees so many tasks of a service running, one in each slot; returns their ids, in order.
    pub(crate) fn settle(&self, service: &str, replicas: usize) -> Result<Vec<String>> {
        until(&format!("{replicas} of {service} on every node"), || {
            let mut seen = Vec::new();
            for host in &self.hosts {
                let mut slots = Vec::new();
                for task in host.node.running(service)? {
                    slots.push((task["Slot"].as_u64(), task["ID"].as_str().unwrap_or_default().to_owned()));
                }
                slots.sort_unstable();
                ensure!(slots.iter().map(|(slot, _)| *slot).eq((1..=replicas as u64).map(Some)), "{slots:?}");
                seen.push(slots.into_iter().map(|(_, id)| id).collect::<Vec<_>>());
            }
            seen.dedup();
            ensure!(seen.len() == 1, "the nodes see different tasks: {seen:?}");
            seen.pop().context("a node")
        })
    }

    /// Returns how many tasks of a service there ever were, as far as the nodes remember.
    pub(crate) fn ever(&self, service: &str) -> Result<usize> {
        Ok(self.hosts[0].ok(&format!("service ps --quiet {service}"))?.lines().count())
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        self.hosts.iter_mut().for_each(Host::remove);
        let _ = ip(&format!("netns del {}", self.switch));
    }
}

impl Host {
    /// Ends all that runs on it, and removes it.
    pub(crate) fn remove(&mut self) {
        self.die();
        // Data may be a disk of its own.
        let _ = umount2(&self.node.directory.join("data"), MntFlags::MNT_DETACH);
        let _ = ip(&format!("netns del {}", self.node.namespace));
    }

    /// Gives its node a disk of so many megabytes, before it has any data.
    pub(crate) fn disk(&self, megabytes: usize) -> Result<()> {
        let data = self.node.directory.join("data");
        fs::create_dir(&data)?;
        let size = format!("size={megabytes}m");
        Ok(mount(Some("shoal"), &data, Some("tmpfs"), MsFlags::empty(), Some(size.as_str()))?)
    }

    /// Starts its node with these further arguments, and waits until it answers.
    pub(crate) fn up(&mut self, arguments: &[&str]) -> Result<()> {
        self.launch(arguments)?;
        until("the node answers", || self.node.api("GET", "/shoal/status", b"").map(drop)).with_context(|| self.said())
    }

    /// Starts its node.
    pub(crate) fn launch(&mut self, arguments: &[&str]) -> Result<()> {
        let log = fs::File::options().create(true).append(true).open(self.node.directory.join("log"))?;
        let mut command = Command::new(&self.program);
        command.arg("--socket").arg(self.node.socket()).args(["up", "--name", &self.node.name]);
        command.env("SHOAL_LISTEN", format!("{}:7946", self.node.address)).args(["--upstream", "127.0.0.1:9"]);
        command.arg("--data-dir").arg(self.node.directory.join("data")).args(arguments);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.daemon = Some(inside(&self.node.namespace, move || command.spawn())??);
        Ok(())
    }

    /// Ends the daemon as `systemctl restart` does, and starts the next one, which takes its tasks over.
    pub(crate) fn restart(&mut self, program: &Path) -> Result<()> {
        self.end()?;
        program.clone_into(&mut self.program);
        self.up(&[])
    }

    /// Ends the daemon as `systemctl restart` does.
    pub(crate) fn end(&mut self) -> Result<()> {
        let mut daemon = self.daemon.take().context("it runs")?;
        if self.program.ends_with("shoal-9c62f4a") {
            self.keep_connections(daemon.id())?;
        }
        signal(i32::try_from(daemon.id())?, Signal::SIGUSR2)?;
        daemon.wait()?;
        Ok(())
    }

    /// Sends a signal to the daemon.
    pub(crate) fn signal(&self, which: Signal) -> Result<()> {
        signal(self.pid()?, which)
    }

    /// Returns the process of the daemon.
    pub(crate) fn pid(&self) -> Result<i32> {
        Ok(i32::try_from(self.daemon.as_ref().context("it runs")?.id())?)
    }

    /// Ends the daemon as a failed assertion would. Returns `true` if the kernel wrote a core file.
    pub(crate) fn abort(&mut self) -> Result<bool> {
        self.signal(Signal::SIGABRT)?;
        Ok(std::os::unix::process::ExitStatusExt::core_dumped(&self.daemon.take().context("it runs")?.wait()?))
    }

    /// Returns `true` if the daemon has ended by itself.
    pub(crate) fn has_ended(&mut self) -> Result<bool> {
        Ok(self.daemon.as_mut().context("it was started")?.try_wait()?.is_some())
    }

    /// Runs a line of shell on it, and returns what that printed if it succeeded.
    pub(crate) fn shell(&self, line: &str) -> Result<String> {
        let output = Command::new("ip").args(["netns", "exec", &self.node.namespace, "sh", "-c", line]).output()?;
        ensure!(output.status.success(), "{line}: {}", text(&output));
        Ok(text(&output))
    }

    /// Waits until the daemon has ended by itself; tells whether it said that all went well.
    pub(crate) fn ended(&mut self) -> Result<bool> {
        Ok(self.daemon.take().context("it runs")?.wait()?.success())
    }

    /// Does for a daemon of the first release what later ones do for themselves. Its successor would else have half a
    /// second to answer, which a busy machine may not allow.
    fn keep_connections(&self, daemon: u32) -> Result<()> {
        let mut keeper = Command::new(PROGRAM);
        keeper.arg("--socket").arg(self.node.socket()).arg("up").env("SHOAL_KEEPER_OF", daemon.to_string());
        let mut keeper = keeper.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        keeper.stdout.take().context("piped")?.read_exact(&mut [0])?;
        thread::spawn(move || keeper.wait());
        Ok(())
    }

    /// Returns the id of its node.
    pub(crate) fn id(&self) -> Result<String> {
        self.ids().into_iter().next().context("the node has not said its id")
    }

    /// Returns all ids that it has had: it gets another when it joins again.
    fn ids(&self) -> Vec<String> {
        let said = self.said();
        let ids = said.lines().filter_map(|line| line.strip_prefix("node    ")?.split(' ').next().map(str::to_owned));
        ids.collect()
    }

    /// The machine is gone: its daemon with all that ran on it.
    pub(crate) fn die(&mut self) {
        let processes = || {
            let listed = Command::new("ip").args(["netns", "pids", &self.node.namespace]).output();
            let listed = listed.map(|output| text(&output)).unwrap_or_default();
            listed.lines().filter_map(|line| line.parse().ok()).collect::<Vec<i32>>()
        };
        if let Some(mut daemon) = self.daemon.take() {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
        let gone = until("its processes are gone", || {
            // Containers have networks of their own, and end with their shims.
            for pid in processes() {
                let _ = signal(pid, Signal::SIGKILL);
            }
            ensure!(processes().is_empty());
            self.remove_groups()
        });
        if let Err(error) = gone {
            println!("     {} left something behind: {error:#}", self.node.name);
        }
    }

    /// Removes the groups of its node and its tasks, which a restart of a machine removes, too.
    fn remove_groups(&self) -> Result<()> {
        let ids = self.ids();
        for group in traces::cgroups().iter().filter(|group| ids.iter().any(|id| group.ends_with(id))) {
            for task in fs::read_dir(group)?.flatten().filter(|entry| entry.path().is_dir()) {
                fs::remove_dir(task.path())?;
            }
            fs::remove_dir(group)?;
        }
        Ok(())
    }

    /// Runs a command of its own binary against its node, and returns what it printed if it succeeded.
    pub(crate) fn ok(&self, line: &str) -> Result<String> {
        let program = &self.program;
        self.by(program, line, "").with_context(|| format!("{} with {}", self.node.name, program.display()))
    }

    /// The same with any binary, and with this input.
    pub(crate) fn by(&self, program: &Path, line: &str, input: &str) -> Result<String> {
        let fed = self.node.directory.join("input");
        fs::write(&fed, input)?;
        let mut command = Command::new(program);
        command.arg("--socket").arg(self.node.socket()).args(line.split_whitespace()).stdin(fs::File::open(fed)?);
        let output = command.output()?;
        ensure!(output.status.success(), "shoal {line}: {}", text(&output));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns what a path of its API answers.
    pub(crate) fn get(&self, path: &str) -> Result<Value> {
        let (status, answer) = self.node.api("GET", path, b"")?;
        ensure!(status == 200, "GET {path}: {status} {answer}");
        Ok(answer)
    }

    /// Returns what its daemons said so far.
    pub(crate) fn said(&self) -> String {
        fs::read_to_string(self.node.directory.join("log")).unwrap_or_default()
    }
}

/// Runs a command of `ip`.
pub(crate) fn ip(line: &str) -> Result<()> {
    let output = Command::new("ip").args(line.split(' ')).output()?;
    ensure!(output.status.success(), "ip {line}: {}", text(&output));
    Ok(())
}

//! Creates hosts as network namespaces connected by a bridge. Each host can run a node with any shoal binary.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Context, Result, ensure};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::support::machine::{self, Machine};
use crate::support::{Node, inside, signal, text, traces, until};

/// The hosts' network. The stored data directories of released versions contain addresses in this network.
pub(crate) const NETWORK: &str = "198.18.106";

/// Returns the prefix of all namespaces and directories that this process creates for its hosts.
pub(crate) fn prefix() -> String {
    format!("shoal-hosts-{}-", std::process::id())
}

/// A group of hosts. Dropping it removes the hosts and everything that runs on them.
pub(crate) struct Hosts {
    pub(crate) hosts: Vec<Host>,
    switch: String,
    directory: tempfile::TempDir,
}

/// A host, and the binary that its node runs with.
pub(crate) struct Host {
    pub(crate) node: Node,
    pub(crate) program: PathBuf,
    /// Extra variables for the daemon.
    pub(crate) environment: Vec<(&'static str, &'static str)>,
    daemon: Option<Child>,
    machine: Option<Machine>,
}

impl Hosts {
    /// Creates three hosts without starting nodes.
    pub(crate) fn create(program: &Path) -> Result<Self> {
        Self::with_count(3, program)
    }

    /// Creates this many hosts without starting nodes.
    pub(crate) fn with_count(count: usize, program: &Path) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix(&prefix()).rand_bytes(2).tempdir()?;
        let switch = format!("{}switch", prefix());
        let mut hosts = Self { hosts: Vec::new(), switch, directory };
        let switch = hosts.switch.clone();
        ip(&format!("netns add {switch}"))?;
        ip(&format!("-n {switch} link add switch type bridge"))?;

        ip(&format!("-n {switch} link set switch up"))?;
        for _ in 0..count {
            hosts.add(program)?;
        }

        Ok(hosts)
    }

    /// Gives the switch an address that ends in this number, for a client outside the cluster. Returns the address.
    pub(crate) fn add_client(&self, number: u8) -> Result<String> {
        let address = format!("{NETWORK}.{number}");
        ip(&format!("-n {} address add {address}/24 dev switch", self.switch))?;
        Ok(address)
    }

    /// Returns `true` if a client that [`Self::add_client`] has added gets a page from a port of a host in time.
    pub(crate) fn answers_client(&self, client: &str, host: usize, port: u16, seconds: f32) -> Result<bool> {
        let mut curl = Command::new("curl");
        curl.args(["-fsS", "--noproxy", "*", "--interface", client, "--max-time", &seconds.to_string()]);
        curl.arg(format!("http://{}:{port}/", self.hosts[host].node.address));
        Ok(inside(&self.switch, move || curl.output())??.status.success())
    }

    /// Adds a host without a node.
    pub(crate) fn add(&mut self, program: &Path) -> Result<()> {
        let switch = &self.switch;
        let number = self.hosts.len() + 1;
        let node = Node {
            name: format!("node{number}"),
            namespace: format!("{}{number}", prefix()),
            address: format!("{NETWORK}.{number}"),
            directory: self.directory.path().join(number.to_string()),
        };

        fs::create_dir(&node.directory)?;
        let namespace = node.namespace.clone();
        let address = node.address.clone();
        let program = program.to_owned();
        self.hosts.push(Host { node, program, environment: Vec::new(), daemon: None, machine: None });
        ip(&format!("netns add {namespace}"))?;
        ip(&format!("-n {namespace} link set lo up"))?;
        ip(&format!("-n {switch} link add port{number} type veth peer name eth0 netns {namespace}"))?;

        ip(&format!("-n {switch} link set port{number} master switch up"))?;
        ip(&format!("-n {namespace} addr add {address}/24 dev eth0"))?;
        ip(&format!("-n {namespace} link set eth0 up"))
    }

    /// Gives each host its own `/srv`, its own mounts, and a new boot ID after each [`Host::die`].
    ///
    /// Call this before the nodes start. It does not apply to daemons that [`Node::start`] starts.
    pub(crate) fn separate_disks(&mut self) -> Result<()> {
        for host in &mut self.hosts {
            host.machine = Some(Machine::new(&host.node.directory)?);
        }
        Ok(())
    }

    /// Creates a cluster of three managers.
    pub(crate) fn create_cluster(&mut self) -> Result<()> {
        self.create_cluster_with(["manager"; 2])
    }

    /// Creates a cluster whose second and third nodes have these roles.
    pub(crate) fn create_cluster_with(&mut self, roles: [&str; 2]) -> Result<()> {
        self.hosts[0].up(&[])?;
        let seed = format!("{NETWORK}.1:7946");
        for (number, role) in (1..).zip(roles) {
            let token = self.hosts[0].ok(&format!("join-token {role} --quiet"))?;
            self.hosts[number].up(&["--seed", &seed, "--token", token.trim()])?;
        }
        self.ready()
    }

    /// Returns a path in the temporary directory that the hosts share.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Waits until all nodes have settled and see each other as alive.
    pub(crate) fn ready(&self) -> Result<()> {
        self.wait_for("all nodes are ready", |status| status["node"]["settled"] == true)
    }

    /// Waits until all nodes report that they have the same plan.
    pub(crate) fn agree(&self) -> Result<()> {
        self.wait_for("all nodes agree", |status| status["agreed"] == true)
    }

    fn wait_for(&self, what: &str, condition: impl Fn(&Value) -> bool) -> Result<()> {
        until(what, || {
            for host in &self.hosts {
                let status = host.get("/shoal/status").with_context(|| host.end_of_log())?;
                let members = status["members"].as_array().context("expected a list of members")?;
                let up = members.iter().filter(|member| member["state"] == "alive").count();
                ensure!(up == self.hosts.len() && condition(&status), "{}: {status}", host.node.name);
            }
            Ok(())
        })
    }

    /// Sets the network link of a host up or down.
    pub(crate) fn set_link(&self, host: usize, state: &str) -> Result<()> {
        ip(&format!("-n {} link set port{} {state}", self.switch, host + 1))
    }

    /// Deletes the bridge port of a removed host, so that another host can be added in its place.
    pub(crate) fn unplug(&self, host: usize) -> Result<()> {
        until("the port is gone with its namespace", || {
            let _ = ip(&format!("-n {} link del port{}", self.switch, host + 1));
            ensure!(ip(&format!("-n {} link show port{}", self.switch, host + 1)).is_err());
            Ok(())
        })
    }

    /// Waits until all nodes see the same running task in each slot of a service. Returns the task IDs in slot order.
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
            seen.pop().context("expected a node")
        })
    }

    /// Returns the number of tasks of a service, including the task history.
    pub(crate) fn task_count(&self, service: &str) -> Result<usize> {
        Ok(self.hosts[0].ok(&format!("service ps --quiet {service}"))?.lines().count())
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for host in &mut self.hosts {
            host.remove();
        }
        unmount_below(self.directory.path());
        let _ = ip(&format!("netns del {}", self.switch));
    }
}

impl Host {
    /// Kills everything that runs on the host, and removes the host.
    pub(crate) fn remove(&mut self) {
        self.die();
        for id in self.ids() {
            let _ = fs::remove_file(format!("/run/shoal-lease-{id}"));
        }
        unmount_below(&self.node.directory);
        let _ = ip(&format!("netns del {}", self.node.namespace));
    }

    /// Mounts a tmpfs of this size as the data directory. Call this before the node first starts.
    pub(crate) fn disk(&self, megabytes: usize) -> Result<()> {
        let data = self.node.directory.join("data");
        fs::create_dir(&data)?;
        let size = format!("size={megabytes}m");
        Ok(mount(Some("shoal"), &data, Some("tmpfs"), MsFlags::empty(), Some(size.as_str()))?)
    }

    /// Starts the node with these extra arguments, and waits until its API responds.
    pub(crate) fn up(&mut self, arguments: &[&str]) -> Result<()> {
        self.launch(arguments)?;
        until("the node answers", || self.node.api("GET", "/shoal/status", b"").map(drop)).with_context(|| self.log())
    }

    /// Starts the node like [`Host::up`], as the last arguments of a wrapper such as `unshare --mount`.
    pub(crate) fn up_through(&mut self, mut wrapper: Command, arguments: &[&str]) -> Result<()> {
        let up = self.up_command(arguments);
        wrapper.arg(up.get_program()).args(up.get_args());
        for (name, value) in up.get_envs() {
            match value {
                Some(value) => wrapper.env(name, value),
                None => wrapper.env_remove(name),
            };
        }

        self.launch_command(wrapper)?;
        until("the node answers", || self.get("/version").map(drop)).with_context(|| self.log())
    }

    /// Starts the node without waiting.
    pub(crate) fn launch(&mut self, arguments: &[&str]) -> Result<()> {
        self.launch_command(self.up_command(arguments))
    }

    /// Returns the command that runs the node with these extra arguments.
    pub(crate) fn up_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.arg("--socket").arg(self.node.socket()).args(["up", "--name", &self.node.name]);
        // The daemon warns about the variables of the test suite.
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("SHOAL_") && name != "SHOAL_LOG") {
            command.env_remove(name);
        }
        command.env("SHOAL_LISTEN", format!("{}:7946", self.node.address)).args(["--upstream", "127.0.0.1:9"]);
        command.env("SHOAL_REBALANCE_DELAY", crate::support::REBALANCE_DELAY);
        command.envs(self.environment.iter().copied());
        command.arg("--data-dir").arg(self.node.directory.join("data")).args(arguments);
        command
    }

    /// Starts a command as the host's daemon.
    pub(crate) fn launch_command(&mut self, mut command: Command) -> Result<()> {
        let log = fs::File::options().create(true).append(true).open(self.node.directory.join("log"))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.daemon = Some(self.spawn(command)?);
        Ok(())
    }

    /// Starts a process with the host's network and mounts. [`Host::die`] kills it.
    pub(crate) fn spawn(&mut self, mut command: Command) -> Result<Child> {
        let mounts = self.machine.as_mut().map(Machine::namespace).transpose()?;
        inside(&self.node.namespace, move || -> Result<Child> {
            if let Some(mounts) = &mounts {
                machine::enter(mounts)?;
            }
            Ok(command.spawn()?)
        })?
    }

    /// Returns the path at which the test finds the host's `/srv/NAME`. See [`Hosts::separate_disks`].
    pub(crate) fn srv(&self, name: &str) -> PathBuf {
        self.node.directory.join("srv").join(name)
    }

    /// Runs a shell command like [`Host::shell`], but with the host's own `/srv`. Its mounts last until [`Host::die`].
    pub(crate) fn shell_on_machine(&mut self, line: &str) -> Result<String> {
        ensure!(self.machine.is_some(), "{} would use the test machine's /srv", self.node.name);
        let mut command = Command::new("sh");
        command.args(["-c", line]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let output = self.spawn(command)?.wait_with_output()?;
        ensure!(output.status.success(), "{line}: {}", text(&output));
        Ok(text(&output))
    }

    /// Stops the daemon and its tasks as the machine's shutdown does, and turns the host off.
    pub(crate) fn shut_down(&mut self) -> Result<()> {
        self.signal(Signal::SIGTERM)?;
        ensure!(self.ended()?, "{}", self.log());
        self.die();
        Ok(())
    }

    /// Restarts the daemon as `systemctl restart` does. The new daemon adopts the running tasks.
    pub(crate) fn restart(&mut self, program: &Path) -> Result<()> {
        self.end()?;
        program.clone_into(&mut self.program);
        self.up(&[])
    }

    /// Stops the daemon as `systemctl restart` does, leaving its tasks running.
    pub(crate) fn end(&mut self) -> Result<()> {
        let mut daemon = self.daemon.take().context("the daemon is not running")?;
        signal(i32::try_from(daemon.id())?, Signal::SIGUSR2)?;
        daemon.wait()?;
        Ok(())
    }

    /// Sends a signal to the daemon.
    pub(crate) fn signal(&self, which: Signal) -> Result<()> {
        signal(self.pid()?, which)
    }

    /// Returns the daemon's PID.
    pub(crate) fn pid(&self) -> Result<i32> {
        Ok(i32::try_from(self.daemon.as_ref().context("the daemon is not running")?.id())?)
    }

    /// Aborts the daemon as a failed assertion would. Returns `true` if the kernel wrote a core file.
    pub(crate) fn abort(&mut self) -> Result<bool> {
        self.signal(Signal::SIGABRT)?;
        Ok(std::os::unix::process::ExitStatusExt::core_dumped(
            &self.daemon.take().context("the daemon is not running")?.wait()?,
        ))
    }

    /// Returns the daemon's exit status, or an error if it still runs.
    pub(crate) fn exit_status(&mut self) -> Result<ExitStatus> {
        self.daemon.as_mut().context("the daemon was not started")?.try_wait()?.context("the daemon still runs")
    }

    /// Returns `true` if the daemon has exited.
    pub(crate) fn has_exited(&mut self) -> Result<bool> {
        Ok(self.daemon.as_mut().context("the daemon was not started")?.try_wait()?.is_some())
    }

    /// Runs a shell command that must succeed on the host, and returns its output.
    pub(crate) fn shell(&self, line: &str) -> Result<String> {
        let output = Command::new("ip").args(["netns", "exec", &self.node.namespace, "sh", "-c", line]).output()?;
        ensure!(output.status.success(), "{line}: {}", text(&output));
        Ok(text(&output))
    }

    /// Waits until the daemon exits, and returns `true` if it exited successfully.
    pub(crate) fn ended(&mut self) -> Result<bool> {
        Ok(self.daemon.take().context("the daemon is not running")?.wait()?.success())
    }

    /// Returns the node's first ID.
    pub(crate) fn id(&self) -> Result<String> {
        self.ids().into_iter().next().context("the node has not logged its ID")
    }

    /// Returns all IDs that the node has had. A node gets a new ID when it joins again.
    pub(crate) fn ids(&self) -> Vec<String> {
        let printed = self.log();
        let ids =
            printed.lines().filter_map(|line| line.strip_prefix("node    ")?.split(' ').next().map(str::to_owned));
        ids.collect()
    }

    /// Simulates a machine failure by killing the daemon and all its tasks.
    pub(crate) fn die(&mut self) {
        let processes = || {
            let listed = Command::new("ip").args(["netns", "pids", &self.node.namespace]).output();
            let listed = listed.map_or_default(|output| text(&output));
            listed.lines().filter_map(|line| line.parse().ok()).collect::<Vec<i32>>()
        };

        if let Some(mut daemon) = self.daemon.take() {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }

        let gone = until("the host's processes are gone", || {
            // Containers have their own network namespaces, and exit when their shims are killed.
            for pid in processes() {
                let _ = signal(pid, Signal::SIGKILL);
            }
            ensure!(processes().is_empty());
            self.remove_groups()
        });

        if let Err(error) = gone {
            println!("     {} left something behind: {error:#}", self.node.name);
        }
        if let Some(machine) = &mut self.machine {
            machine.power_off();
        }
    }

    /// Kills the node's tasks and removes their cgroups, as a reboot would. Fails until the tasks have exited.
    pub(crate) fn remove_groups(&self) -> Result<()> {
        let ids = self.ids();
        for group in traces::cgroups().iter().filter(|group| ids.iter().any(|id| group.ends_with(id))) {
            for task in fs::read_dir(group)?.flatten().filter(|entry| entry.path().is_dir()) {
                // A container that is still being created can outlive its shim.
                for pid in fs::read_to_string(task.path().join("cgroup.procs"))?.lines().filter(|pid| *pid != "0") {
                    let _ = signal(pid.parse()?, Signal::SIGKILL);
                }
                fs::remove_dir(task.path())?;
            }
            fs::remove_dir(group)?;
        }
        Ok(())
    }

    /// Runs a command that must succeed with the host's own binary, and returns its standard output.
    pub(crate) fn ok(&self, line: &str) -> Result<String> {
        let program = &self.program;
        self.run_with(program, line, "").with_context(|| format!("{} with {}", self.node.name, program.display()))
    }

    /// Runs a command like [`Host::ok`], with the given binary and input.
    pub(crate) fn run_with(&self, program: &Path, line: &str, input: &str) -> Result<String> {
        let input_path = self.node.directory.join("input");
        fs::write(&input_path, input)?;
        let mut command = Command::new(program);
        command
            .arg("--socket")
            .arg(self.node.socket())
            .args(line.split_whitespace())
            .stdin(fs::File::open(input_path)?);

        let output = command.output()?;
        ensure!(output.status.success(), "shoal {line}: {}", text(&output));
        Ok(String::from_utf8_lossy_owned(output.stdout))
    }

    /// Signs in to the node's dashboard, and waits until a page contains all of these texts. Returns its HTML.
    pub(crate) fn dashboard_shows(&self, page: &str, texts: &[&str]) -> Result<String> {
        let link = until("the node creates a link", || self.ok("dashboard --no-open"))?;
        let (origin, _) = link.split_once("/login").context("expected a sign-in link")?;
        let jar = self.node.directory.join("cookies").display().to_string();
        let curl = format!("curl --silent --show-error --noproxy '*' --cookie {jar} --cookie-jar {jar}");
        self.shell(&format!("{curl} {} {origin}/", link.trim()))?;

        until(&format!("the page /{page} shows {texts:?}"), || {
            let html = self.shell(&format!("{curl} '{origin}/{page}'"))?;
            ensure!(texts.iter().all(|text| html.contains(text)), "{html}");
            Ok(html)
        })
    }

    /// Sends a GET request to the node's API and returns the response body.
    pub(crate) fn get(&self, path: &str) -> Result<Value> {
        let (status, answer) = self.node.api("GET", path, b"")?;
        ensure!(status == 200, "GET {path}: {status} {answer}");
        Ok(answer)
    }

    /// Returns the log of all daemons that have run on this host.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.node.directory.join("log")).unwrap_or_default()
    }

    /// Returns the last lines of the log, which say why a daemon does not respond.
    fn end_of_log(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        format!("{} has logged:\n{}\n", self.node.name, lines[lines.len().saturating_sub(20)..].join("\n"))
    }
}

/// Removes the mounts that a reboot would remove, such as small disks and the secrets of killed tasks.
fn unmount_below(directory: &Path) {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    for point in mounts.lines().rev().filter_map(|line| line.split(' ').nth(4)) {
        if Path::new(point).starts_with(directory) {
            // If this fails, the suite reports the leftover.
            let _ = umount2(point, MntFlags::MNT_DETACH);
        }
    }
}

/// Runs an `ip` command.
pub(crate) fn ip(line: &str) -> Result<()> {
    let output = Command::new("ip").args(line.split(' ')).output()?;
    ensure!(output.status.success(), "ip {line}: {}", text(&output));
    Ok(())
}

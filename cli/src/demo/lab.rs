//! The demo's three hosts. Each host is a network namespace that runs one node.
//!
//! The hosts use addresses from a documentation range (RFC 5737), which cannot collide with the machine's networks or
//! with the overlay. The nodes are children of the demo but have their own process groups, so Ctrl-C reaches only the
//! demo, which then stops them.

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::Context;

use super::leftovers;
use super::namespace::Namespace;
use super::network;
use super::printer::Printer;
use super::process::ProcessFilter;

pub(super) const HOSTS: u8 = 3;
/// The port on which nodes listen.
const PORT: u16 = 7946;
/// The address of each node's dashboard.
pub(super) const DASHBOARD: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 7980);
/// Number of log lines that are shown for each node after a failure.
const LOG_LINES: usize = 15;

/// The hosts and the directory that holds their files.
#[derive(Debug)]
pub(super) struct Lab {
    directory: PathBuf,
    pub(super) hosts: Vec<Host>,
}

/// One host and its node.
#[derive(Debug)]
pub(super) struct Host {
    /// The node's name.
    pub(super) name: String,
    pub(super) address: Ipv4Addr,
    pub(super) namespace: Namespace,
    /// The node's API socket.
    pub(super) socket: PathBuf,
    /// The node's ID. It is empty until the node has started.
    pub(super) id: String,
    namespace_name: String,
    directory: PathBuf,
    child: Option<Child>,
}

/// Returns the namespaces of the hosts, followed by the namespace of the bridge.
pub(super) fn namespaces() -> Vec<Namespace> {
    let hosts = (1..=HOSTS).map(namespace_name);
    hosts.chain(["shoal-demo-hub".to_owned()]).map(|name| Namespace::named(&name)).collect()
}

fn namespace_name(number: u8) -> String {
    format!("shoal-demo-{number}")
}

impl Lab {
    /// Describes a lab whose files are in `directory`. This does not create anything yet.
    pub(super) fn new(directory: PathBuf) -> Self {
        let host = |number| {
            let name = format!("node{number}");
            let namespace_name = namespace_name(number);
            Host {
                address: Ipv4Addr::new(198, 51, 100, number),
                namespace: Namespace::named(&namespace_name),
                socket: directory.join(&name).join("shoal.sock"),
                directory: directory.join(&name),
                id: String::new(),
                child: None,
                namespace_name,
                name,
            }
        };
        Self { hosts: (1..=HOSTS).map(host).collect(), directory }
    }

    /// Creates the hosts and connects them.
    pub(super) fn create(&self) -> anyhow::Result<()> {
        let all_namespaces = namespaces();
        for namespace in &all_namespaces {
            namespace.create().context("cannot create a network namespace")?;
        }

        let hub = all_namespaces.last().context("the lab has no hub namespace")?;
        let hosts: Vec<_> = self.hosts.iter().map(|host| (host.namespace.clone(), host.address)).collect();
        network::connect(hub, &hosts)
            .context("cannot connect the hosts (run `modprobe -a veth bridge` to load the kernel modules)")?;

        for host in &self.hosts {
            fs::create_dir(&host.directory)?;
        }
        Ok(())
    }

    /// Returns the path of a file in the demo's directory.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Records the ID of a host's node, also on disk so that a later run can clean up.
    pub(super) fn record_id(&mut self, index: usize, id: &str) -> io::Result<()> {
        id.clone_into(&mut self.hosts[index].id);
        let mut nodes = File::options().create(true).append(true).open(self.directory.join(leftovers::NODES))?;
        writeln!(nodes, "{id}")
    }

    /// Returns a filter that matches the processes of all hosts.
    pub(super) fn process_filter(&self) -> ProcessFilter {
        let mut process_filter = ProcessFilter::default();
        for one in self.hosts.iter().map(Host::process_filter) {
            process_filter.namespaces.extend(one.namespaces);
            process_filter.nodes.extend(one.nodes);
        }
        process_filter
    }

    /// Reaps the node processes that have exited.
    pub(super) fn reap(&mut self) {
        for child in self.hosts.iter_mut().filter_map(|host| host.child.as_mut()) {
            let _ = child.try_wait();
        }
    }

    /// Prints the last lines of each node's log.
    pub(super) fn show_logs(&self, printer: &Printer) {
        for host in &self.hosts {
            let Ok(text) = fs::read(host.log()) else { continue };
            let text = String::from_utf8_lossy_owned(text);
            let lines: Vec<&str> = text.lines().collect();
            printer.detail(format!("the log of {} ends with:", host.name));
            for line in &lines[lines.len().saturating_sub(LOG_LINES)..] {
                printer.detail(format!("  {line}"));
            }
        }
    }

    /// Prints instructions for using a demo that was kept.
    pub(super) fn explain(&self, printer: &Printer) {
        let [first, second, ..] = self.hosts.as_slice() else { return };
        let program = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("shoal"));
        let program = program.display();
        let socket = first.socket.display();
        let other = second.socket.display();
        let namespace = &second.namespace_name;

        printer.print("\nThe three nodes keep running. Here are some commands to try:\n");
        for line in [
            format!("docker -H unix://{socket} node ls"),
            format!("docker -H unix://{other} service ps web"),
            format!("{program} --socket {other} service scale web=6"),
            format!("{program} --socket {socket} status"),
            format!("ip netns exec {namespace} dig +short web.shoal.internal @127.0.0.1 -p 7953"),
            format!("ip netns exec {namespace} {program} whoami --get http://ADDRESS/"),
            format!("tail -f {}", second.log().display()),
        ] {
            printer.print(&format!("  {line}"));
        }
        printer.print(&format!("\nTo stop the nodes and remove everything, run:\n\n  {program} demo --clean"));
    }
}

impl Host {
    /// Returns the address that other nodes use to join.
    pub(super) fn seed(&self) -> String {
        format!("{}:{PORT}", self.address)
    }

    /// Returns a filter that matches the processes of this host.
    pub(super) fn process_filter(&self) -> ProcessFilter {
        let nodes = (!self.id.is_empty()).then(|| self.id.clone());
        ProcessFilter { namespaces: self.namespace.number().into_iter().collect(), nodes: nodes.into_iter().collect() }
    }

    fn log(&self) -> PathBuf {
        self.directory.join("log")
    }

    /// Starts the node. `join` is the seed address and token, which are needed only for the first start.
    pub(super) fn start(&mut self, join: Option<(&str, &str)>) -> anyhow::Result<()> {
        let mut command = Command::new(std::env::current_exe().context("cannot find the shoal executable")?);
        command.arg("--socket").arg(&self.socket).args(["up", "--name", &self.name, "--listen", &self.seed()]);
        command.arg("--data-dir").arg(self.directory.join("data"));
        // The address exists only in the host's own namespace.
        command.args(["--dashboard-listen", &DASHBOARD.to_string()]);
        if let Some((seed, token)) = join {
            // Pass the token in the environment, because every user can read a command line.
            command.args(["--seed", seed]).env("SHOAL_TOKEN", token);
        }

        self.child = Some(self.spawn(command)?);
        Ok(())
    }

    fn spawn(&self, mut command: Command) -> anyhow::Result<Child> {
        for name in [
            "SEED",
            "NAME",
            "DATA_DIR",
            "LISTEN",
            "ADVERTISE_ADDR",
            "DNS_LISTEN",
            "DNS_ALLOW",
            "UPSTREAM",
            "INTERFACE",
            "METRICS_LISTEN",
            "DASHBOARD_URL",
            "LOG_FORMAT",
            "LOG",
        ] {
            command.env_remove(format!("SHOAL_{name}"));
        }

        let log = File::options().create(true).append(true).open(self.log())?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
        let spawned = self.namespace.run(move || command.spawn())?;
        spawned.with_context(|| format!("cannot start {}", self.name))
    }

    /// Returns the PID of the node.
    pub(super) fn pid(&self) -> Option<i32> {
        i32::try_from(self.child.as_ref()?.id()).ok()
    }

    /// Returns the exit status and last log line of the node, if it has exited.
    pub(super) fn exit_message(&mut self) -> Option<String> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        let text = fs::read_to_string(self.log()).unwrap_or_default();
        Some(format!("{} exited ({status}): {}", self.name, text.lines().last().unwrap_or("its log is empty")))
    }

    /// Kills the node and its containers at the same time, waits until they have exited, and returns the number of
    /// processes. Unlike after a real power loss, the host's kernel survives and resets the node's connections.
    pub(super) fn kill(&mut self) -> anyhow::Result<usize> {
        let process_filter = self.process_filter();
        let victims = process_filter.processes();
        process_filter.send_sigkill(&victims);
        process_filter.kill_all()?;

        if let Some(mut child) = self.child.take() {
            child.wait()?;
        }
        Ok(victims.len())
    }
}

/// Returns `true` if a path is short enough for a Unix socket address.
pub(super) fn fits_a_socket(path: &Path) -> bool {
    path.as_os_str().len() < 108
}

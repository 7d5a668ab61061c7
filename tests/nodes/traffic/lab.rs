//! Creates the cluster, the outside machine and the client processes that the rounds share.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs, thread};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::support::hosts::{Host, Hosts, ip};
use crate::support::{PROGRAM, http, inside, tools, until};
use crate::traffic::cases::Family;
use crate::traffic::flows::{FAR, Origin};
use crate::traffic::protocol::own_addresses;
use crate::traffic::recorder::Recorder;

/// The test's socket inside a container.
pub(crate) const CONTROL: &str = "/control/socket";
/// The image and the program of every task.
pub(crate) const COMMAND: &str = "traffic:1 /program";

pub(crate) struct Lab {
    pub(crate) hosts: Hosts,
    outsider: Host,
    pub(crate) recorder: Recorder,
    /// The number of rounds that have started.
    pub(crate) rounds: u16,
}

/// Returns the binary under test.
pub(crate) fn program() -> PathBuf {
    env::var_os("SHOAL").map_or_else(|| PathBuf::from(PROGRAM), PathBuf::from)
}

/// Returns an address of the host with this index.
pub(crate) fn address(host: usize, family: Family) -> IpAddr {
    let number = host as u8 + 1;
    match family {
        Family::V4 => Ipv4Addr::new(198, 18, 106, number).into(),
        Family::V6 => Ipv6Addr::new(0xfd00, 0x106, 0, 0, 0, 0, 0, number.into()).into(),
    }
}

impl Lab {
    pub(crate) fn create() -> Result<Self> {
        let mut hosts = Hosts::create(&program())?;
        hosts.add(&program())?;
        fs::create_dir(hosts.path("control"))?;
        let recorder = Recorder::listen(&hosts.path("control/socket"))?;
        let outsider = hosts.hosts.pop().context("the added host is missing")?;
        let mut lab = Self { hosts, outsider, recorder, rounds: 0 };

        for (index, host) in lab.hosts.hosts.iter().chain([&lab.outsider]).enumerate() {
            ip(&format!("-n {} addr add {}/64 dev eth0 nodad", host.node.namespace, address(index, Family::V6)))?;
        }
        // The outside machine sends its packets for task addresses to a node, which must not deliver them.
        for family in Family::ALL {
            ip(&format!("-n {} route add default via {}", lab.outsider.node.namespace, address(FAR, *family)))?;
        }

        lab.hosts.create_cluster()?;
        lab.load_image()?;
        lab.start_clients()?;
        Ok(lab)
    }

    /// Runs a command that must succeed.
    pub(crate) fn shoal(&self, line: &str) -> Result<String> {
        self.hosts.hosts[FAR].ok(line)
    }

    /// Returns the options that let a task run this test program and report to the test.
    ///
    /// The mounts are read-only, because a writable host path can tie a task to its node.
    pub(crate) fn task_options(&self) -> Result<String> {
        let mount = |source: &Path, target| format!("--mount type=bind,source={},target={target},ro", source.display());
        let program = mount(&env::current_exe()?, "/program");
        let control = mount(&self.hosts.path("control"), "/control");
        Ok(format!("--detach {program} {control} --dns-search shoal.internal"))
    }

    /// Returns the host and overlay addresses of all nodes.
    pub(crate) fn node_addresses(&self) -> Result<BTreeSet<IpAddr>> {
        let mut addresses = BTreeSet::new();
        for host in &self.hosts.hosts {
            addresses.extend(inside(&host.node.namespace, own_addresses)??);
        }
        Ok(addresses)
    }

    /// Returns the address at which the outside machine's router serves DNS to its tasks.
    pub(crate) fn gateway(&self) -> Result<IpAddr> {
        let addresses = inside(&self.hosts.hosts[FAR].node.namespace, own_addresses)??;
        let is_overlay = |own: &IpAddr| own.is_ipv4() && *own != address(FAR, Family::V4);
        addresses.into_iter().find(is_overlay).context("the node has no overlay address")
    }

    /// Loads an image that contains only the shared libraries of this test program.
    fn load_image(&self) -> Result<()> {
        let archive = tools::archive_with(&self.hosts.path("image"), "traffic:1", &json!({}), &[], |root| {
            for library in tools::libraries(&env::current_exe()?)? {
                let copy = root.join(library.strip_prefix("/")?);
                fs::create_dir_all(copy.parent().context("expected a directory")?)?;
                fs::copy(&library, copy)?;
            }
            Ok(())
        })?;
        self.shoal(&format!("image load {}", archive.display())).map(drop)
    }

    fn start_clients(&self) -> Result<()> {
        let options = self.task_options()?;
        for network in ["shared", "separate"] {
            // Without IPv6 on the network, IPv6 clients could not resolve a server that accepts both families.
            let request = json!({ "Name": network, "Driver": "overlay", "EnableIPv6": true }).to_string();
            let socket = self.hosts.hosts[FAR].node.socket();
            let (status, response) = http::call(&socket, "POST", "/networks/create", request.as_bytes())?;
            ensure!(status == 201, "{response}");

            self.shoal(&format!(
                "service create --name {network} --network {network} --mode global --stop-grace-period 1s {options} \
                 --env CLIENT={network}-{{{{.Node.Hostname}}}} {COMMAND} --client {CONTROL}"
            ))?;
        }

        // These processes end with their host.
        let hosts = self.hosts.hosts.iter().enumerate().map(|(node, host)| (Origin::Host(node), host));
        for (origin, host) in hosts.chain([(Origin::Outside, &self.outsider)]) {
            let mut command = Command::new(env::current_exe()?);
            command.arg("--client").arg(self.hosts.path("control/socket"));
            command.env("CLIENT", origin.to_string()).stdin(Stdio::null());
            let mut child = inside(&host.node.namespace, move || command.spawn())??;
            thread::spawn(move || child.wait());
        }

        let started = until("all clients run", || {
            let clients: Vec<String> = self.recorder.records().clients.keys().cloned().collect();
            ensure!(clients.len() == 3 * self.hosts.hosts.len() + 1, "only these run: {clients:?}");
            Ok(())
        });
        started.with_context(|| self.shoal("service ps --no-trunc shared separate").unwrap_or_default())
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.outsider.remove();
    }
}

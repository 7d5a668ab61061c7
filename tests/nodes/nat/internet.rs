//! Builds a small internet from network namespaces, with Linux routers that translate addresses.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Result, ensure};

use crate::support::hosts::{Host, Hosts, ip};
use crate::support::{PROGRAM, text, until};

/// The public network. Host N, or its outermost router, has the address N + 1.
pub(crate) const PUBLIC: &str = "198.18.106";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Nat {
    /// Forwards all ports to the host, as in a cloud.
    OneToOne,
    Preserving,
    Randomising,
}

/// Hosts and their routers. Dropping it removes them.
pub(crate) struct Internet {
    routers: Vec<Router>,
    pub(crate) cluster: Hosts,
}

struct Router {
    namespace: String,
    /// The first three bytes of the addresses behind the router.
    lan: String,
    slow_link: Option<Child>,
}

impl Internet {
    /// Creates three public hosts without starting nodes.
    pub(crate) fn create() -> Result<Self> {
        let cluster = Hosts::create(Path::new(PROGRAM))?;
        for host in &cluster.hosts {
            host.shell(&default_route())?;
        }
        Ok(Self { cluster, routers: Vec::new() })
    }

    pub(crate) fn host(&self, number: usize) -> &Host {
        &self.cluster.hosts[number]
    }

    /// Inserts a router directly in front of a host, which becomes 192.168.`lan`.2. Returns the router's number.
    /// Mappings time out after 30 s.
    pub(crate) fn add_router(&mut self, host: usize, nat: Nat, lan: u8) -> Result<usize> {
        let number = self.routers.len();
        let namespace = format!("{}router{number}", crate::support::hosts::prefix());
        let lan = format!("192.168.{lan}");
        ip(&format!("netns add {namespace}"))?;
        self.routers.push(Router { namespace: namespace.clone(), lan: lan.clone(), slow_link: None });

        // The router takes over the host's cable, address and route.
        let address = self.host(host).shell("ip -4 -brief address show eth0 | awk '{ printf $3 }'")?;
        let route = if address.starts_with(PUBLIC) {
            default_route()
        } else {
            format!("ip route add {}", self.host(host).shell("ip route show default")?)
        };
        self.host(host).shell(&format!("ip link set eth0 netns {namespace}"))?;

        let ports = if nat == Nat::Randomising { "fully-random" } else { "" };
        let forward = if nat == Nat::OneToOne { format!("iifname eth0 dnat to {lan}.2;") } else { String::new() };
        self.routers[number].shell(&format!(
            "ip address add {address} dev eth0; ip link set eth0 up; {route}
             ip link add lan up type bridge; ip address add {lan}.1/24 dev lan
             nft 'table ip router {{
                 chain before {{ type nat hook prerouting priority dstnat; {forward} }}
                 chain after {{ type nat hook postrouting priority srcnat; oifname eth0 masquerade {ports}; }}
                 chain inbound {{ type filter hook input priority 0; iifname eth0 drop; }}
             }}'
             echo 1 > /proc/sys/net/ipv4/ip_forward
             for timeout in udp_timeout udp_timeout_stream tcp_timeout_established; do
                 echo 30 > /proc/sys/net/netfilter/nf_conntrack_$timeout
             done"
        ))?;

        self.plug(host, number, 2)?;
        Ok(number)
    }

    /// Moves a public host into the LAN of a router.
    pub(crate) fn move_behind(&mut self, host: usize, router: usize) -> Result<()> {
        self.host(host).shell("ip link del eth0")?;
        self.plug(host, router, 10 + host)
    }

    fn plug(&mut self, host: usize, router: usize, last_byte: usize) -> Result<()> {
        let namespace = &self.host(host).node.namespace;
        self.routers[router]
            .shell(&format!("ip link add port{host} up master lan type veth peer eth0 netns {namespace}"))?;

        // Like a node without flags, the node listens on all addresses.
        "0.0.0.0".clone_into(&mut self.cluster.hosts[host].node.address);
        self.configure(host, router, last_byte)
    }

    fn configure(&self, host: usize, router: usize, last_byte: usize) -> Result<()> {
        let lan = &self.routers[router].lan;
        let address = format!("ip address add {lan}.{last_byte}/24 dev eth0");
        self.host(host)
            .shell(&format!("{address} && ip link set eth0 up && ip route add default via {lan}.1"))
            .map(drop)
    }

    /// Replaces the cable between a host and its router with a link that has 80 ms of delay and 1 % loss each way.
    pub(crate) fn slow_down(&mut self, host: usize, router: usize) -> Result<()> {
        let mut link = Command::new("ip");
        link.args(["netns", "exec", &self.routers[router].namespace]);
        link.args(["python3", "-c", include_str!("slow_link.py"), "80", "1"]);
        self.routers[router].slow_link = Some(link.stdin(Stdio::piped()).spawn()?);

        let attach =
            format!("ip link set slow0 up master lan; ip link set slow1 netns {}", self.host(host).node.namespace);
        until("the slow link exists", || self.routers[router].shell(&attach))?;
        self.host(host).shell("ip link del eth0 && ip link set slow1 name eth0")?;
        self.configure(host, router, 2)
    }

    /// Gives an outermost router another public address, which also ends its mappings.
    pub(crate) fn readdress(&self, router: usize, last_byte: u8) -> Result<()> {
        let address = format!("ip address add {PUBLIC}.{last_byte}/24 dev eth0");
        self.routers[router].shell(&format!("ip -4 address flush dev eth0; {address}; {}", default_route())).map(drop)
    }

    /// Runs a shell script on a router, and returns its output.
    pub(crate) fn on_router(&self, router: usize, script: &str) -> Result<String> {
        self.routers[router].shell(script)
    }

    /// Starts a manager on every host. All of them join through the first host's public address.
    pub(crate) fn start(&mut self) -> Result<()> {
        self.cluster.hosts[0].up(&[])?;
        for host in 1..self.cluster.hosts.len() {
            self.join(host, "manager")?;
        }
        self.cluster.ready()
    }

    pub(crate) fn join(&mut self, host: usize, role: &str) -> Result<()> {
        let token = self.host(0).ok(&format!("join-token {role} --quiet"))?;
        self.cluster.hosts[host].up(&["--seed", &format!("{PUBLIC}.1:7946"), "--token", token.trim()])
    }

    /// Runs a test, and adds the end of each node's log to its error.
    pub(crate) fn with_logs(&mut self, test: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        test(self).map_err(|error| {
            let tail = |host: &Host| {
                let log = host.log();
                let lines: Vec<&str> = log.lines().collect();
                format!("--- {}\n{}", host.node.name, lines[lines.len().saturating_sub(40)..].join("\n"))
            };
            anyhow::anyhow!("{error:#}\n{}", Vec::from_iter(self.cluster.hosts.iter().map(tail)).join("\n"))
        })
    }
}

impl Router {
    fn shell(&self, script: &str) -> Result<String> {
        let output = Command::new("ip").args(["netns", "exec", &self.namespace, "sh", "-ec", script]).output()?;
        ensure!(output.status.success(), "{script}: {}", text(&output));
        Ok(text(&output))
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        if let Some(link) = &mut self.slow_link {
            let _ = link.kill();
            let _ = link.wait();
        }
        let _ = ip(&format!("netns del {}", self.namespace));
    }
}

/// Returns the commands for a default route on which packets to private addresses vanish, as on the internet.
fn default_route() -> String {
    format!(
        "ip neighbour replace {PUBLIC}.254 lladdr 02:00:00:00:00:fe dev eth0; ip route replace default via {PUBLIC}.254"
    )
}

//! Parses `--publish` and `--expose`, and reserves ports on the host.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;
use std::{fmt, io};

use serde::{Deserialize, Serialize};
use shoal_cluster::address::Protocol;
use shoal_cluster::opening::Opening;
use shoal_overlay::has_ipv6;
use shoal_overlay::local::PortForward;
use socket2::{Domain, Socket, Type};

use super::proxy::Proxy;
use super::run::Run;
use super::{Networks, check_count, invalid, parse};
use crate::container::config::{ContainerConfig, HostConfig, PortBinding};
use crate::network::ports::{BACKLOG, share_dns_port};
use crate::standalone::{Error, given};

const BINDINGS_MAX: usize = 16_384;
const EXPOSED_MAX: usize = 65_536;
/// The number of attempts to find a port that is free for both IP versions.
const ATTEMPTS_MAX: usize = 16;
/// A child process of the daemon can hold a closed socket until it has executed its program.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// A port of a container.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Port {
    pub(super) number: u16,
    /// `tcp`, `udp` or `sctp`.
    pub(super) protocol: String,
}

/// The ports in a container's settings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Requested {
    pub(super) exposed: BTreeSet<Port>,
    bindings: Vec<Binding>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Binding {
    port: Port,
    /// `None` stands for the network's default, which is normally all addresses of both IP versions.
    address: Option<IpAddr>,
    /// The first free port in this range is used. With port 0, the kernel chooses.
    range: RangeInclusive<u16>,
}

/// A port that is open on the host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Published {
    pub(super) port: Port,
    pub(super) host: SocketAddr,
}

impl Port {
    /// Parses `NUMBER[-NUMBER][/PROTOCOL]`.
    fn parse(text: &str) -> Result<impl Iterator<Item = Self>, Error> {
        let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let protocol = protocol.to_ascii_lowercase();
        if !["tcp", "udp", "sctp"].contains(&protocol.as_str()) {
            return Err(invalid("port", text));
        }
        Ok(parse_range(numbers)?.map(move |number| Self { number, protocol: protocol.clone() }))
    }

    pub(super) fn is_udp(&self) -> bool {
        self.protocol == "udp"
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.protocol)
    }
}

fn parse_range(text: &str) -> Result<RangeInclusive<u16>, Error> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = parse("port", first)?..=parse("port", last)?;
    if range.is_empty() { Err(invalid("port range", text)) } else { Ok(range) }
}

/// Parses the exposed and published ports of a container.
pub(super) fn requested(container: &ContainerConfig, host: &HostConfig) -> Result<Requested, Error> {
    let mut exposed = Vec::new();
    for text in container.exposed_ports.keys() {
        exposed.extend(Port::parse(text)?);
        check_count("exposed ports", exposed.len(), EXPOSED_MAX)?;
    }

    let mut requested = Requested::default();
    let automatic = [PortBinding::default()];
    for (text, bindings) in &host.port_bindings {
        for port in Port::parse(text)? {
            for binding in bindings.as_deref().filter(|bindings| !bindings.is_empty()).unwrap_or(&automatic) {
                requested.publish(port.clone(), binding)?;
            }
        }
    }

    for port in exposed {
        if requested.exposed.insert(port.clone()) && host.publish_all_ports {
            requested.publish(port, &PortBinding::default())?;
        }
    }

    // Fixed ports are opened first, so that an automatic choice cannot take them.
    requested.bindings.sort_by_key(|binding| (binding.range.contains(&0), binding.range.len(), binding.port.number));
    Ok(requested)
}

impl Requested {
    /// Rejects the bindings that the host network would contradict. The container opens its ports there by itself.
    pub(super) fn check_on_host(&self) -> Result<(), Error> {
        for Binding { port, address, range } in &self.bindings {
            if let Some(address) = address.filter(|address| !address.is_unspecified()) {
                return Err(Error::Invalid(format!(
                    "cannot limit port {port} to {address}, because the container opens its own ports on the host \
                     network: use another network, or remove the port and make the program listen on {address}"
                )));
            }
            if !range.contains(&0) && !range.contains(&port.number) {
                return Err(Error::Invalid(format!(
                    "cannot publish port {port} as {0}, because the container opens its own ports on the host network: \
                     use another network, or remove the port and make the program listen on port {0}",
                    range.start()
                )));
            }
        }
        Ok(())
    }

    fn publish(&mut self, port: Port, binding: &PortBinding) -> Result<(), Error> {
        check_count("published ports", self.bindings.len() + 1, BINDINGS_MAX)?;
        if port.protocol == "sctp" {
            return Err(Error::Unsupported(format!("cannot publish {port}: SCTP is not supported")));
        }
        if port.number == 0 {
            return Err(invalid("port", "0"));
        }

        let address = given(&binding.host_ip).map(|text| parse("host address", text)).transpose()?;
        // Some clients append the protocol to the host's port too.
        let range = parse_range(given(&binding.host_port).and_then(|text| text.split('/').next()).unwrap_or("0"))?;
        self.exposed.insert(port.clone());
        self.bindings.push(Binding { port, address, range });
        Ok(())
    }
}

impl Binding {
    fn open(&self, default: Option<IpAddr>) -> Result<Vec<(Published, Socket)>, Error> {
        let address = self.address.or(default);
        let first = address.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let second = (address.is_none() && has_ipv6()).then_some(Ipv6Addr::UNSPECIFIED.into());

        let open_at = |mut number| {
            let mut opened = Vec::new();
            for address in [first].into_iter().chain(second) {
                let socket = bind(self.port.is_udp(), SocketAddr::new(address, number))?;
                number = socket.local_addr()?.as_socket().map_or(number, |bound| bound.port());
                opened.push((Published { port: self.port.clone(), host: SocketAddr::new(address, number) }, socket));
            }
            io::Result::Ok(opened)
        };

        let address = SocketAddr::new(first, *self.range.start());
        let retries = if self.range.contains(&0) { ATTEMPTS_MAX } else { 0 };
        for number in self.range.clone().chain(std::iter::repeat_n(0, retries)) {
            match open_at(number) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                opened => return opened.map_err(|error| Error::Failed(format!("Bind for {address} failed: {error}"))),
            }
        }
        Err(Error::Failed(format!("Bind for {address} failed: port is already allocated")))
    }
}

fn bind(is_udp: bool, address: SocketAddr) -> io::Result<Socket> {
    let kind = if is_udp { Type::DGRAM } else { Type::STREAM };
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(!is_udp)?;

    if address.is_ipv6() {
        socket.set_only_v6(true)?;
        socket.set_reuse_port(address.ip().is_unspecified() && address.port() == 53)?;
    } else if address.ip().is_unspecified() {
        share_dns_port(&socket, kind, address.port())?;
    }

    socket.bind(&address.into())?;
    if !is_udp {
        socket.listen(BACKLOG)?;
    }
    Ok(socket)
}

impl Run {
    /// Returns the DNAT rules for the published ports. The proxy serves the clients that they do not cover.
    pub(super) fn forwards(&self) -> Vec<PortForward> {
        let forward = |Published { port, host }: &Published| {
            let container = SocketAddr::new(self.target(host.is_ipv4())?, port.number);
            (!host.ip().is_loopback()).then_some(PortForward { is_udp: port.is_udp(), host: *host, container })
        };
        self.published.iter().filter_map(forward).collect()
    }

    /// Opens the requested ports, or exactly the ports that the previous daemon had opened.
    fn open_sockets(&self, default: Option<IpAddr>) -> Result<Vec<(Published, Socket)>, Error> {
        let mut opened = Vec::new();
        for Published { port, host } in &self.published {
            let binding = Binding { port: port.clone(), address: Some(host.ip()), range: host.port()..=host.port() };
            opened.extend(binding.open(None)?);
        }
        for binding in self.requested.bindings.iter().filter(|_| self.published.is_empty()) {
            opened.extend(binding.open(default)?);
        }
        Ok(opened)
    }
}

impl Networks {
    /// Returns the ports of running containers that other machines can use if the host's firewall admits them.
    pub fn openings(&self) -> Vec<Opening> {
        let mut openings = Vec::new();
        for (entry, run) in self.state.lock().running() {
            for Published { port, host } in &run.published {
                let protocol = if port.is_udp() { Protocol::Udp } else { Protocol::Tcp };
                openings.extend(Opening::new(format!("container {}", entry.member.name), protocol, *host, None));
            }
        }
        openings
    }

    /// Opens a container's ports once it has a network with outbound access, and points them at that network.
    pub(super) async fn open_ports(&self, id: &str) -> Result<(), Error> {
        let run = self.current_run(id)?.clone();
        if let Some(proxy) = &self.entry(id)?.proxy {
            proxy.set_target(run.target(true));
            return Ok(());
        }
        if run.requested.bindings.is_empty() || run.published.is_empty() && run.target(true).is_none() {
            return Ok(());
        }

        let network = run.primary(true).and_then(|interface| interface.network.as_ref());
        let default = network.and_then(|name| self.state.lock().networks.get(name)?.host_address);
        let mut opened = run.open_sockets(default);
        if opened.is_err() {
            tokio::time::sleep(RETRY_AFTER).await;
            opened = run.open_sockets(default);
        }
        let opened = opened?;
        self.check_unique(id, &opened)?;

        let published = opened.iter().map(|(published, _)| published.clone()).collect();
        let proxy = Proxy::start(opened, run.target(true)).map_err(|error| Error::failed(&error))?;
        self.entry(id)?.proxy = Some(proxy);
        self.current_run(id)?.published = published;
        Ok(())
    }

    /// Detects the conflicts that binding cannot: port 53 is shared, and an adopted container may have no sockets yet.
    fn check_unique(&self, id: &str, opened: &[(Published, Socket)]) -> Result<(), Error> {
        let state = self.state.lock();
        let others = state.running().filter(|(entry, _)| entry.member.id != id).flat_map(|(_, run)| &run.published);
        let mut taken: BTreeSet<_> = others.map(|other| (other.port.is_udp(), other.host)).collect();

        match opened.iter().find(|(own, _)| !taken.insert((own.port.is_udp(), own.host))) {
            Some((own, _)) => Err(Error::Failed(format!("Bind for {} failed: port is already allocated", own.host))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn publishing(port: &str, host_port: &str) -> Result<Requested, Error> {
        let host = json!({ "PortBindings": { port: [{ "HostIp": "127.0.0.1", "HostPort": host_port }] } });
        requested(&ContainerConfig::default(), &serde_json::from_value(host).unwrap())
    }

    #[test]
    fn invalid_ports_are_rejected() {
        for port in ["", "0", "65536", "80/ip", "80/sctp", "9-8", "1-65535"] {
            assert!(publishing(port, "").is_err(), "{port}");
        }
        assert!(publishing("80", "http").is_err());
    }

    #[test]
    fn host_network_accepts_only_bindings_that_change_nothing() {
        for (address, host_port, is_valid) in
            [("", "80", true), ("0.0.0.0", "", true), ("", "8080", false), ("127.0.0.1", "80", false)]
        {
            let host = json!({ "PortBindings": { "80/tcp": [{ "HostIp": address, "HostPort": host_port }] } });
            let requested = requested(&ContainerConfig::default(), &serde_json::from_value(host).unwrap()).unwrap();
            assert_eq!(requested.check_on_host().is_ok(), is_valid, "{address}:{host_port}");
        }
    }

    #[test]
    fn open_port_is_reserved() {
        for port in ["80/tcp", "80/udp"] {
            let opened = publishing(port, "").unwrap().bindings[0].open(None).unwrap();
            let again = publishing(port, &opened[0].0.host.port().to_string()).unwrap();
            assert!(again.bindings[0].open(None).unwrap_err().to_string().contains("already allocated"));
        }
    }
}

//! Parses published ports in the short and long syntax. `--publish` uses the same parser.

use std::collections::BTreeSet;
use std::net::IpAddr;

use bollard::models::{
    EndpointPortConfig, EndpointPortConfigProtocolEnum as Protocol, EndpointPortConfigPublishModeEnum as PublishMode,
};
use shoal_cluster::intent::model::service::network::split_port_name;
use shoal_cluster::limits::PORTS_MAX;

use super::tree::{ComposeError, Located, collect_all, invalid};

/// A parsed value in the short syntax.
#[derive(Debug)]
pub struct Short {
    /// One entry for each port in the range.
    pub ports: Vec<EndpointPortConfig>,
    /// The host address, if the value has one that the ports cannot be limited to.
    pub address: Option<String>,
}

/// Reads a service's `ports`.
pub(super) fn read_all(at: &Located<'_>, warnings: &mut Vec<String>) -> Result<Vec<EndpointPortConfig>, ComposeError> {
    let mut ports = collect_all(at.items()?.iter().map(|at| read(at, warnings)))?.concat();
    // A port on both `0.0.0.0` and `[::]` is one port, because it is open on all addresses.
    let mut seen = BTreeSet::new();
    ports.retain(|port| port.published_port.is_none() || seen.insert(format!("{port:?}")));
    Ok(ports)
}

/// Reads one item of a service's `ports`.
pub(super) fn read(at: &Located<'_>, warnings: &mut Vec<String>) -> Result<Vec<EndpointPortConfig>, ComposeError> {
    if at.is_map() {
        return Ok(vec![long(at)?]);
    }
    let text = at.text()?;
    let Short { ports, address } = short(&text).map_err(|reason| invalid(at, reason))?;
    if let Some(address) = address {
        warnings.push(format!("the address {address} of the port {text} is ignored: it is open on all addresses"));
    }
    Ok(ports)
}

/// Splits an item of `ports` into one item for each port. Returns `None` unless the item is a valid range.
pub(super) fn split_range(text: &str) -> Option<Vec<String>> {
    let Short { ports, address } = short(text).ok()?;
    if ports.len() < 2 {
        return None;
    }

    let address = address.or_else(|| loopback(&ports[0]).map(|address| address.to_string())).unwrap_or_default();
    let protocol = text.split_once('/').map_or("tcp", |(_, protocol)| protocol);
    let item = |port: &EndpointPortConfig| {
        let published = port.published_port.map_or_default(|number| number.to_string());
        format!("{address}:{published}:{}/{protocol}", port.target_port.unwrap_or_default())
    };
    Some(ports.iter().map(item).collect())
}

/// Parses `[[ADDRESS:]PUBLISHED[-LAST]:]TARGET[-LAST][/PROTOCOL]`.
pub fn short(text: &str) -> Result<Short, String> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = self::protocol(protocol)?;
    let (published, target) = match ports.rsplit_once(':') {
        Some((published, target)) => (Some(published), target),
        None => (None, ports),
    };
    let (address, published) = match published.and_then(|published| published.rsplit_once(':')) {
        Some((address, published)) => (Some(address.to_owned()), Some(published)),
        None => (None, published),
    };

    let targets = range(target)?;
    let publisheds = published.filter(|published| !is_automatic(published)).map(range).transpose()?;
    let pairs: Vec<(Option<i64>, i64)> = match (publisheds, &targets[..]) {
        (None, targets) => targets.iter().map(|target| (None, *target)).collect(),
        // All published ports forward to the same target port.
        (Some(publisheds), [target]) => publisheds.into_iter().map(|published| (Some(published), *target)).collect(),
        (Some(publisheds), targets) if publisheds.len() == targets.len() => {
            publisheds.into_iter().map(Some).zip(targets.iter().copied()).collect()
        }
        (Some(_), _) => return Err("the ranges of published and target ports differ in length".to_owned()),
    };

    let port = |(published_port, target): (Option<i64>, i64)| EndpointPortConfig {
        protocol: Some(protocol),
        target_port: Some(target),
        published_port,
        ..plain()
    };
    let mut ports: Vec<EndpointPortConfig> = pairs.into_iter().map(port).collect();
    let address = address.filter(|address| !ports.iter_mut().all(|port| set_address(port, address)));
    Ok(Short { ports, address })
}

/// Returns `true` if the text of a published port lets the cluster choose the port.
fn is_automatic(published: &str) -> bool {
    matches!(published, "" | "0")
}

/// Limits a port to a host address. Returns `false` unless that is a loopback address or stands for all addresses.
fn set_address(port: &mut EndpointPortConfig, text: &str) -> bool {
    let text = match text {
        "" => "0.0.0.0",
        "localhost" => "127.0.0.1",
        text => text.trim_matches(['[', ']']),
    };
    let Ok(address) = text.parse().map(|address: IpAddr| address.to_canonical()) else { return false };

    if address.is_loopback() {
        port.name = Some(format!("{}@{address}", port.name.as_deref().unwrap_or_default()));
    }
    address.is_loopback() || address.is_unspecified()
}

/// Returns the loopback address to which a port is limited.
pub fn loopback(port: &EndpointPortConfig) -> Option<IpAddr> {
    split_port_name(port.name.as_deref()?).1
}

/// Returns the defaults for a port: TCP in ingress mode, without port numbers.
pub fn plain() -> EndpointPortConfig {
    EndpointPortConfig {
        name: None,
        protocol: Some(Protocol::TCP),
        target_port: None,
        published_port: None,
        publish_mode: Some(PublishMode::INGRESS),
    }
}

fn long(at: &Located<'_>) -> Result<EndpointPortConfig, ComposeError> {
    let mut port = plain();
    for (key, at) in at.entries()? {
        let text = || at.text();
        let invalid = |reason: String| invalid(&at, reason);
        match key {
            "target" => port.target_port = Some(number(&text()?).map_err(invalid)?),
            "published" if is_automatic(&text()?) => {}
            "published" => port.published_port = Some(number(&text()?).map_err(invalid)?),
            "protocol" => port.protocol = Some(protocol(&text()?).map_err(invalid)?),
            "mode" => port.publish_mode = Some(mode(&text()?).map_err(invalid)?),
            "name" => port.name = Some(text()?),
            // This key is only a hint for other tools.
            "app_protocol" => {}
            // The address is stored in the name, so it is read last.
            "host_ip" => {}
            _ => return Err(at.unknown()),
        }
    }

    if let Some(at) = at.get("host_ip")
        && !set_address(&mut port, &at.text()?)
    {
        return Err(invalid(&at, "is not supported: use a loopback address such as 127.0.0.1, or remove it"));
    }
    if port.target_port.is_none() {
        return Err(invalid(at, "expected a key `target`"));
    }
    Ok(port)
}

/// Parses a protocol name.
pub fn protocol(word: &str) -> Result<Protocol, String> {
    match word.to_ascii_lowercase().as_str() {
        "tcp" => Ok(Protocol::TCP),
        "udp" => Ok(Protocol::UDP),
        _ => Err(format!("the protocol {word:?} is not supported: use tcp or udp")),
    }
}

/// Parses a publish mode.
pub fn mode(word: &str) -> Result<PublishMode, String> {
    match word {
        "ingress" => Ok(PublishMode::INGRESS),
        "host" => Ok(PublishMode::HOST),
        _ => Err(format!("{word:?} is not supported: use ingress or host")),
    }
}

/// Parses a port number from 1 to 65535.
pub fn number(text: &str) -> Result<i64, String> {
    let port: Option<u16> = text.parse().ok().filter(|port| *port > 0);
    port.map(i64::from).ok_or_else(|| format!("{text:?} is not a port, expected 1 to 65535"))
}

fn range(text: &str) -> Result<Vec<i64>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first = number(first)?;
    let last = number(last)?;
    let ports: Vec<i64> = (first..=last).take(PORTS_MAX + 1).collect();
    match ports.len() {
        0 => Err(format!("the range {text} is empty")),
        count if count > PORTS_MAX => Err(format!("the range {text} has more than {PORTS_MAX} ports")),
        _ => Ok(ports),
    }
}

//! Parses published ports in the short and long syntax. `--publish` uses the same parser.

use std::collections::BTreeSet;
use std::net::IpAddr;

use bollard::models::{
    EndpointPortConfig, EndpointPortConfigProtocolEnum as Protocol, EndpointPortConfigPublishModeEnum as PublishMode,
};
use shoal_cluster::intent::model::service::network::{join_port_name, split_port_name};
use shoal_cluster::limits::PORTS_MAX;

use super::tree::{ComposeError, Located, collect_all, invalid};

/// The error for a host address that cannot be parsed.
pub const NO_ADDRESS: &str = "is not an IP address: write one such as 192.0.2.1 or [2001:db8::1]";

/// Reads a service's `ports`.
pub(super) fn read_all(at: &Located<'_>) -> Result<Vec<EndpointPortConfig>, ComposeError> {
    let mut ports = collect_all(at.items()?.iter().map(read))?.concat();
    // A port on both `0.0.0.0` and `[::]` is one port, because it is open on all addresses.
    let mut seen = BTreeSet::new();
    ports.retain(|port| port.published_port.is_none() || seen.insert(format!("{port:?}")));
    Ok(ports)
}

/// Reads one item of a service's `ports`.
pub(super) fn read(at: &Located<'_>) -> Result<Vec<EndpointPortConfig>, ComposeError> {
    if at.is_map() {
        return Ok(vec![long(at)?]);
    }
    short(&at.text()?).map_err(|reason| invalid(at, reason))
}

/// Splits an item of `ports` into one item for each port. Returns `None` unless the item is a valid range.
pub(super) fn split_range(text: &str) -> Option<Vec<String>> {
    let ports = short(text).ok()?;
    if ports.len() < 2 {
        return None;
    }

    let address = address(&ports[0]).map_or_default(|address| address.to_string());
    let protocol = text.split_once('/').map_or("tcp", |(_, protocol)| protocol);
    let item = |port: &EndpointPortConfig| {
        let published = port.published_port.map_or_default(|number| number.to_string());
        format!("{address}:{published}:{}/{protocol}", port.target_port.unwrap_or_default())
    };
    Some(ports.iter().map(item).collect())
}

/// Parses `[[ADDRESS:]PUBLISHED[-LAST]:]TARGET[-LAST][/PROTOCOL]`.
pub fn short(text: &str) -> Result<Vec<EndpointPortConfig>, String> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = self::protocol(protocol)?;
    let (published, target) = match ports.rsplit_once(':') {
        Some((published, target)) => (Some(published), target),
        None => (None, ports),
    };
    let (address, published) = match published.and_then(|published| published.rsplit_once(':')) {
        Some((address, published)) => (address, Some(published)),
        None => ("", published),
    };
    let address = parse_address(address).ok_or_else(|| format!("{address:?} {NO_ADDRESS}"))?;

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
    for port in &mut ports {
        set_address(port, address);
    }
    Ok(ports)
}

/// Returns `true` if the text of a published port lets the cluster choose the port.
fn is_automatic(published: &str) -> bool {
    matches!(published, "" | "0")
}

/// Parses a host address. An empty text stands for all addresses, like `0.0.0.0`.
pub fn parse_address(text: &str) -> Option<IpAddr> {
    let text = match text {
        "" => "0.0.0.0",
        "localhost" => "127.0.0.1",
        text => text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text),
    };
    text.parse().ok().map(|address: IpAddr| address.to_canonical())
}

/// Limits a port to a host address, unless that stands for all addresses.
pub fn set_address(port: &mut EndpointPortConfig, address: IpAddr) {
    if !address.is_unspecified() {
        let (name, _) = split_port_name(port.name.as_deref().unwrap_or_default());
        port.name = Some(join_port_name(name, Some(address)));
    }
}

/// Returns the host address to which a port is limited.
pub fn address(port: &EndpointPortConfig) -> Option<IpAddr> {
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

    if let Some(at) = at.get("host_ip") {
        let text = at.text()?;
        let address = parse_address(&text).ok_or_else(|| invalid(&at, format!("{text:?} {NO_ADDRESS}")))?;
        set_address(&mut port, address);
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

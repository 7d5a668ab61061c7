//! Parses the ports of `shoal run`. Unlike the ports of a service, they can be bound to one host address.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use anyhow::{Error, ensure};
use shoal_compose::ports::{number, protocol};

/// One published port.
#[derive(Debug)]
pub(super) struct Binding {
    /// The host address. It is empty for all addresses.
    pub(super) address: String,
    /// The host port, or a range in which the node chooses a port. It is empty for any free port.
    pub(super) published: String,
    /// The container port, such as `80/tcp`.
    pub(super) target: String,
}

/// Parses `[[ADDRESS:][PUBLISHED[-LAST]]:]TARGET[-LAST][/PROTOCOL]`.
pub(super) fn bindings(text: &str) -> anyhow::Result<Vec<Binding>> {
    let mut parts = text.rsplitn(3, ':');
    let targets = targets(parts.next().unwrap_or_default())?;
    let published = parts.next().unwrap_or_default();
    let address = parts.next().unwrap_or_default().trim_matches(['[', ']']);
    ensure!(address.is_empty() || address.parse::<IpAddr>().is_ok(), "{address:?} is not an IP address");

    let published: Vec<String> = if matches!(published, "" | "0") {
        vec![String::new(); targets.len()]
    } else {
        let ports = range(published)?;
        if targets.len() == 1 { vec![published.to_owned()] } else { ports.map(|port| port.to_string()).collect() }
    };
    ensure!(published.len() == targets.len(), "the ranges of published and target ports differ in length");

    let pairs = published.into_iter().zip(targets);
    Ok(pairs.map(|(published, target)| Binding { address: address.to_owned(), published, target }).collect())
}

/// Parses `PORT[-LAST][/PROTOCOL]`, and returns each port in the form `80/tcp`.
pub(super) fn targets(text: &str) -> anyhow::Result<Vec<String>> {
    let (ports, name) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol(name).map_err(Error::msg)?;
    Ok(range(ports)?.map(|port| format!("{port}/{protocol}")).collect())
}

fn range(text: &str) -> anyhow::Result<RangeInclusive<i64>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first = number(first).map_err(Error::msg)?;
    let last = number(last).map_err(Error::msg)?;
    ensure!(first <= last, "the range {text} is empty");
    Ok(first..=last)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Vec<String> {
        let bindings = bindings(text).unwrap();
        bindings.iter().map(|port| format!("{}|{}|{}", port.address, port.published, port.target)).collect()
    }

    #[test]
    fn all_forms_parse() {
        assert_eq!(parsed("80"), ["||80/tcp"]);
        assert_eq!(parsed("127.0.0.1::53/udp"), ["127.0.0.1||53/udp"]);
        assert_eq!(parsed("[::1]:8080:80"), ["::1|8080|80/tcp"]);
        assert_eq!(parsed("8000-8009:80"), ["|8000-8009|80/tcp"]);
        assert_eq!(parsed("8000-8001:80-81"), ["|8000|80/tcp", "|8001|81/tcp"]);
    }

    #[test]
    fn invalid_ports_are_rejected() {
        for text in ["", "0", "80:", "65536", "81-80", "1:80-81", "host:1:1", "80/icmp", "127.0.0.1:80"] {
            assert!(bindings(text).is_err(), "{text}");
        }
    }
}

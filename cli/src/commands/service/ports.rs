//! Parses, edits and formats lists of published ports.

mod removal;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use bollard::models::EndpointPortConfig;
use shoal_compose::ports;

use self::removal::Numbers;
pub(super) use self::removal::{Removal, check_removals};
use super::fields::Fields;

/// Parses all values of a port option. Each value can use the short or the long syntax.
pub(super) fn all(flag: &'static str, texts: &[String]) -> anyhow::Result<Vec<EndpointPortConfig>> {
    let mut ports = Vec::new();
    for text in texts {
        if text.contains('=') {
            ports.push(long(flag, text)?);
        } else {
            ports.extend(short(flag, text)?);
        }
    }
    Ok(ports)
}

fn short(flag: &str, text: &str) -> anyhow::Result<Vec<EndpointPortConfig>> {
    ports::short(text).map_err(|reason| anyhow::anyhow!("{flag} {text}: {reason}"))
}

/// Parses the long syntax, such as `published=8080,target=80,protocol=tcp,mode=ingress,host_ip=192.0.2.1`.
fn long(flag: &'static str, text: &str) -> anyhow::Result<EndpointPortConfig> {
    let fields = Fields::new(flag, text)?;
    let mut port = ports::plain();
    for field in fields.iter() {
        let error = |reason: String| field.error(&reason);
        match field.key.as_str() {
            "target" => port.target_port = Some(ports::number(field.value()?).map_err(error)?),
            "published" => port.published_port = Some(ports::number(field.value()?).map_err(error)?),
            "protocol" => port.protocol = Some(ports::protocol(field.value()?).map_err(error)?),
            "mode" => port.publish_mode = Some(ports::mode(field.value()?).map_err(error)?),
            "host_ip" => {
                let text = field.value()?;
                let address =
                    ports::parse_address(text).ok_or_else(|| error(format!("{text:?} {}", ports::NO_ADDRESS)))?;
                ports::set_address(&mut port, address);
            }
            _ => return Err(field.unknown()),
        }
    }

    anyhow::ensure!(port.target_port.is_some(), fields.invalid("the target is missing, add target=PORT"));
    Ok(port)
}

/// Removes the ports that one of `removed` names, and then appends `added`.
pub(super) fn edit(list: &mut Vec<EndpointPortConfig>, added: &[EndpointPortConfig], removed: &[Removal]) {
    list.retain(|port| !removed.iter().any(|removal| removal.matches(port)));

    let key = |port: &EndpointPortConfig| (Numbers::of(port), port.publish_mode, port.name.clone());
    let mut known: BTreeSet<_> = list.iter().map(key).collect();
    list.extend(added.iter().filter(|port| known.insert(key(port))).cloned());
}

/// Consecutive published ports whose targets are either consecutive or all the same.
struct PortRange {
    address: Option<IpAddr>,
    protocol: String,
    published: RangeInclusive<i64>,
    targets: RangeInclusive<i64>,
}

impl PortRange {
    fn is_continued_by(&self, protocol: &str, published: i64, target: i64) -> bool {
        let has_one_port = self.published.start() == self.published.end();
        let has_one_target = self.targets.start() == self.targets.end();
        let target_fits = match target - self.targets.end() {
            0 => has_one_target,
            1 => has_one_port || !has_one_target,
            _ => false,
        };
        self.protocol == protocol && published == self.published.end() + 1 && target_fits
    }
}

/// Formats ports for a table. As in Docker, consecutive ports are shown as one range.
pub(super) fn summary<'a>(ports: impl Iterator<Item = &'a EndpointPortConfig>) -> String {
    let mut ranges: Vec<PortRange> = Vec::new();
    for port in ports {
        let protocol = port.protocol.map_or_default(|protocol| protocol.to_string());
        let published = port.published_port.unwrap_or_default();
        let target = port.target_port.unwrap_or_default();
        let address = ports::address(port);

        match ranges.last_mut() {
            Some(last) if last.address == address && last.is_continued_by(&protocol, published, target) => {
                last.published = *last.published.start()..=published;
                last.targets = *last.targets.start()..=target;
            }
            _ => {
                ranges.push(PortRange { address, protocol, published: published..=published, targets: target..=target })
            }
        }
    }

    let numbers = |range: &RangeInclusive<i64>| {
        if range.start() == range.end() {
            range.start().to_string()
        } else {
            format!("{}-{}", range.start(), range.end())
        }
    };
    let show = |range: &PortRange| {
        let address = match range.address {
            Some(IpAddr::V4(address)) => address.to_string(),
            Some(IpAddr::V6(address)) => format!("[{address}]"),
            None => "*".to_owned(),
        };
        format!("{address}:{}->{}/{}", numbers(&range.published), numbers(&range.targets), range.protocol)
    };
    ranges.iter().map(show).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use bollard::models::{
        EndpointPortConfigProtocolEnum as Protocol, EndpointPortConfigPublishModeEnum as PublishMode,
    };

    use super::*;

    fn read(text: &str) -> anyhow::Result<Vec<EndpointPortConfig>> {
        all("--publish", &[text.to_owned()])
    }

    #[test]
    fn short_and_long_syntax_parse() {
        let ports = read("8080-8081:80-81/udp").unwrap();
        let numbers: Vec<_> = ports.iter().map(|port| (port.published_port, port.target_port)).collect();
        assert_eq!(numbers, [(Some(8080), Some(80)), (Some(8081), Some(81))]);
        assert_eq!(ports[0].protocol, Some(Protocol::UDP));

        let ports = read("8000-8002:80").unwrap();
        let numbers: Vec<_> = ports.iter().map(|port| (port.published_port, port.target_port)).collect();
        assert_eq!(numbers, [8000, 8001, 8002].map(|published| (Some(published), Some(80))));

        let port = &read("published=8080,target=80,mode=host").unwrap()[0];
        assert_eq!((port.published_port, port.publish_mode), (Some(8080), Some(PublishMode::HOST)));
    }

    #[test]
    fn range_with_one_target_is_shown_once() {
        let list = ["7000-7999:80", "8000-8001:81-82", "8002:82"].map(|text| read(text).unwrap()).concat();
        assert_eq!(summary(list.iter()), "*:7000-7999->80/tcp, *:8000-8001->81-82/tcp, *:8002->82/tcp");
    }

    #[test]
    fn address_is_shown() {
        let list = ["127.0.0.1:80-81:80-81", "0.0.0.0:82:82", "[::1]:83:83"].map(|text| read(text).unwrap()).concat();
        assert_eq!(summary(list.iter()), "127.0.0.1:80-81->80-81/tcp, *:82->82/tcp, [::1]:83->83/tcp");

        let list = ["192.0.2.1:53:53/udp", "published=80,target=80,host_ip=fd00::1"].map(|text| read(text).unwrap());
        assert_eq!(summary(list.iter().flatten()), "192.0.2.1:53->53/udp, [fd00::1]:80->80/tcp");
    }

    #[test]
    fn removing_a_port_splits_its_range() {
        let mut list = read("10000-20000:10000-20000/udp").unwrap();
        let removed = ["10001/udp", "10002"].map(|text| Removal::parse(text).unwrap());
        edit(&mut list, &read("20000:20000/udp").unwrap(), &removed);
        assert_eq!(summary(list.iter()), "*:10000->10000/udp, *:10002-20000->10002-20000/udp");
    }

    #[test]
    fn errors_explain_invalid_ports() {
        for (invalid, part) in [
            ("db.lan:80:80", "not an IP address"),
            ("192.0.2:80:80", "not an IP address"),
            ("target=80,host_ip=eth0", "not an IP address"),
            ("0", "not a port"),
            ("8000-8002:80-81", "differ in length"),
            ("80:80/sctp", "tcp or udp"),
            ("published=80", "add target=PORT"),
            ("target=80,mode=x", "ingress or host"),
            ("target=80,name=x", "\"name\""),
        ] {
            let error = read(invalid).unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
        }
    }
}

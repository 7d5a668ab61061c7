//! Options that services set by labels of their containers, since Docker's service specification lacks them: user
//! namespaces and devices. See `docs/containers.md`.

use std::collections::BTreeMap;

use shoal_cluster::hash::digest;
use shoal_cluster::intent::model::service::file::RELOAD_LABEL;
use shoal_containers::{ContainerSpec, Device};

/// `private` gives a container users of its own, `host` those of the host.
pub const USERNS: &str = "shoal.userns";
/// Devices of the node, each `HOST[:CONTAINER[:ACCESS]]`, with commas between them.
pub const DEVICES: &str = "shoal.devices";

/// Ids of a user namespace.
const IDS: u32 = 1 << 16;
/// The ids of the host that are for containers, by the first of each namespace, as systemd sets them aside
/// (systemd.io, "Users, Groups, UIDs and GIDs").
const FIRST_IDS: std::ops::Range<u32> = 0x0008_0000..0x7000_0000;

/// Writes the options in a task's labels into the spec of its container, which has its id.
pub(super) fn apply(labels: &BTreeMap<String, String>, spec: &mut ContainerSpec) -> Result<(), String> {
    spec.user_namespace = match labels.get(USERNS).map(String::as_str) {
        None | Some("host") => None,
        Some("private") => Some(first_id(&spec.id)),
        Some(other) => return Err(format!("the label {USERNS}={other} is neither private nor host")),
    };
    if let Some(name) =
        labels.get(RELOAD_LABEL).filter(|name| super::spec::signal(name).is_none_or(|it| !(0..=64).contains(&it)))
    {
        return Err(format!("the label {RELOAD_LABEL}={name} names no signal: expected one like HUP, or 0 for none"));
    }
    spec.devices = devices(labels).collect();
    Ok(())
}

/// Returns the devices that a task's labels ask for.
pub(super) fn devices(labels: &BTreeMap<String, String>) -> impl Iterator<Item = Device> {
    labels.get(DEVICES).into_iter().flat_map(|list| list.split(',')).filter(|text| !text.is_empty()).map(device)
}

/// Returns the first id of a container's users. Two containers of a node seldom have the same.
fn first_id(container: &str) -> u32 {
    let [a, b, c, d, ..] = digest("user namespace", &[container.as_bytes()]);
    let number = u32::from_be_bytes([a, b, c, d]) % (FIRST_IDS.len() as u32 / IDS);
    FIRST_IDS.start + number * IDS
}

/// Reads a device as Docker does: what follows the first colon may be the access alone.
fn device(text: &str) -> Device {
    let mut parts = text.splitn(3, ':');
    let host = parts.next().unwrap_or_default();
    let (target, access) = match (parts.next(), parts.next()) {
        (Some(access), None) if !access.starts_with('/') => (host, access),
        (target, access) => (target.unwrap_or(host), access.unwrap_or("rwm")),
    };
    Device { host: host.into(), target: target.to_owned(), access: access.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(label: &str, value: &str) -> Result<ContainerSpec, String> {
        let mut spec = ContainerSpec { id: "task".to_owned(), ..ContainerSpec::default() };
        apply(&[(label.to_owned(), value.to_owned())].into(), &mut spec).map(|()| spec)
    }

    #[test]
    fn users_are_the_hosts_unless_asked() {
        assert_eq!(asked(USERNS, "host").unwrap().user_namespace, None);
        assert!(asked(USERNS, "other").unwrap_err().contains("neither private nor host"));
        let first = asked(USERNS, "private").unwrap().user_namespace.unwrap();
        assert!(FIRST_IDS.contains(&first) && first.is_multiple_of(IDS), "{first}");
        for id in 0..10_000 {
            assert!(FIRST_IDS.contains(&(first_id(&id.to_string()) + IDS - 1)), "{id}");
        }
    }

    #[test]
    fn devices_are_read_as_docker_reads_them() {
        let spec = asked(DEVICES, "/dev/fuse,/dev/a:r,/dev/b:/dev/c,/dev/d:/dev/e:rw").unwrap();
        let read: Vec<_> = spec
            .devices
            .iter()
            .map(|device| format!("{} {} {}", device.host.display(), device.target, device.access))
            .collect();
        assert_eq!(read, ["/dev/fuse /dev/fuse rwm", "/dev/a /dev/a r", "/dev/b /dev/c rwm", "/dev/d /dev/e rw"]);
    }
}

//! Parses the container labels for namespaces, privileges and devices, which Docker's service spec has no fields for.
//!
//! See `docs/guides/containers.md`.

use std::collections::BTreeMap;

pub(super) use shoal_api::services::{DEVICES, PID, PRIVILEGED, USERNS};
use shoal_cluster::hash::digest;
use shoal_cluster::intent::model::service::TaskSpec;
use shoal_cluster::intent::model::service::devices::DeviceName;
use shoal_cluster::intent::model::service::file::RELOAD_LABEL;
use shoal_cluster::intent::model::service::runtime::AppArmor;
use shoal_containers::ContainerSpec;

use crate::container::config::DeviceMapping;
use crate::container::signal::signal;

/// The number of user ids in one user namespace.
const IDS: u32 = 1 << 16;
/// The range of host ids that systemd reserves for containers. Each namespace starts at a multiple of [`IDS`] in it
/// (systemd.io, "Users, Groups, UIDs and GIDs").
const FIRST_IDS: std::ops::Range<u32> = 0x0008_0000..0x7000_0000;

/// The reason why a task cannot get the access to the host that its labels request.
#[derive(Debug, thiserror::Error)]
pub(super) enum HostAccessError {
    #[error("invalid label {label}={value}: the value must be {} or {}", allowed[0], allowed[1])]
    Value { label: &'static str, value: String, allowed: [&'static str; 2] },
    #[error("a privileged task ignores {0}: remove either that option or the label {PRIVILEGED}")]
    Overridden(&'static str),
}

/// Checks the labels for privileged tasks and for the PID namespace. The runtime rejects them with a user namespace.
pub(super) fn check_host_access(task: &TaskSpec) -> Result<(), HostAccessError> {
    for (label, allowed) in [(PRIVILEGED, ["on", "off"]), (PID, ["host", "private"])] {
        if let Some(value) = task.labels.get(label)
            && !allowed.contains(&value.as_str())
        {
            return Err(HostAccessError::Value { label, value: value.clone(), allowed });
        }
    }

    if task.is_privileged() && !task.container.capabilities_dropped.is_empty() {
        return Err(HostAccessError::Overridden("dropped capabilities"));
    }
    if task.is_privileged() && task.container.apparmor == Some(AppArmor::Default) {
        return Err(HostAccessError::Overridden("the default AppArmor profile"));
    }
    Ok(())
}

/// Applies a task's labels to its container spec. `spec.id` must already be set.
pub(super) fn apply(labels: &BTreeMap<String, String>, spec: &mut ContainerSpec) -> Result<(), String> {
    spec.user_namespace = match labels.get(USERNS).map(String::as_str) {
        None | Some("host") => None,
        Some("private") => Some(first_id(&spec.id)),
        Some(other) => return Err(format!("invalid label {USERNS}={other}: the value is neither private nor host")),
    };

    super::socket::is_requested(labels).map_err(|error| error.to_string())?;

    let is_signal = |name: &str| signal(name).is_some_and(|number| (0..=64).contains(&number));
    if let Some(name) = labels.get(RELOAD_LABEL)
        && !is_signal(name)
    {
        return Err(format!("invalid label {RELOAD_LABEL}={name}: expected a signal such as HUP, or 0 for no signal"));
    }
    Ok(())
}

/// Returns the host devices that a task's labels request. CDI devices are not included.
pub(super) fn devices(labels: &BTreeMap<String, String>) -> impl Iterator<Item = DeviceMapping> {
    let entries = labels.get(DEVICES).into_iter().flat_map(|list| list.split(','));
    entries.filter(|text| !text.is_empty() && DeviceName::parse(text).is_none()).map(device)
}

/// Returns the first host id of a container's user namespace. It is derived from a hash, so collisions are rare.
fn first_id(container: &str) -> u32 {
    let [a, b, c, d, ..] = digest("user namespace", &[container.as_bytes()]);
    let number = u32::from_be_bytes([a, b, c, d]) % (FIRST_IDS.len() as u32 / IDS);
    FIRST_IDS.start + number * IDS
}

/// Parses a device as Docker does. The second part may be either the container path or the access mode.
fn device(text: &str) -> DeviceMapping {
    let mut parts = text.splitn(3, ':');
    let host = parts.next().unwrap_or_default();
    let (target, access) = match (parts.next(), parts.next()) {
        (Some(access), None) if !access.starts_with('/') => (host, access),
        (target, access) => (target.unwrap_or(host), access.unwrap_or("rwm")),
    };
    DeviceMapping {
        path_on_host: host.to_owned(),
        path_in_container: target.to_owned(),
        cgroup_permissions: access.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec_with_label(label: &str, value: &str) -> Result<ContainerSpec, String> {
        let mut spec = ContainerSpec { id: "task".to_owned(), ..ContainerSpec::default() };
        apply(&[(label.to_owned(), value.to_owned())].into(), &mut spec).map(|()| spec)
    }

    #[test]
    fn user_namespace_is_opt_in() {
        assert_eq!(spec_with_label(USERNS, "host").unwrap().user_namespace, None);
        assert!(spec_with_label(USERNS, "other").unwrap_err().contains("neither private nor host"));

        let first = spec_with_label(USERNS, "private").unwrap().user_namespace.unwrap();
        assert!(FIRST_IDS.contains(&first) && first.is_multiple_of(IDS), "{first}");
        for id in 0..10_000 {
            assert!(FIRST_IDS.contains(&(first_id(&id.to_string()) + IDS - 1)), "{id}");
        }
    }

    #[test]
    fn devices_parse_as_in_docker() {
        let labels =
            [(DEVICES.to_owned(), "/dev/fuse,a.com/gpu=0:1,/dev/a:r,/dev/b:/dev/c,/dev/d:/dev/e:rw".to_owned())].into();
        let read: Vec<_> = devices(&labels)
            .map(|device| format!("{} {} {}", device.path_on_host, device.path_in_container, device.cgroup_permissions))
            .collect();
        assert_eq!(read, ["/dev/fuse /dev/fuse rwm", "/dev/a /dev/a r", "/dev/b /dev/c rwm", "/dev/d /dev/e rw"]);
    }
}

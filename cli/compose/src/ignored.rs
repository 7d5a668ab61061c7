//! Handles the Compose keys that a service in a cluster cannot apply.
//!
//! Such a key is accepted only if it is known to be harmless, or if its value asks for what happens anyway. Everything
//! else is an error that says what to write instead.

use std::collections::BTreeSet;

use shoal_api::network_options;

use super::ReadContext;
use super::tree::{ComposeError, Located, invalid};

/// The keys that change neither what a service can reach nor what it can do, whatever their value is.
const HARMLESS: [&str; 8] =
    ["annotations", "attach", "develop", "enable_ipv6", "expose", "mem_swappiness", "platform", "pull_policy"];

/// Returns `true` if the value of a service's key has no effect on a deployment.
pub(super) fn is_unread(key: &str, context: &ReadContext<'_>) -> bool {
    key.starts_with("x-") || HARMLESS.contains(&key) || (key == "build" && !context.build)
}

/// Accepts a key that is not applied, or returns the error for it. A key without any effect is added to `harmless`.
pub(super) fn key(key: &str, at: &Located<'_>, harmless: &mut BTreeSet<String>) -> Result<(), ComposeError> {
    if HARMLESS.contains(&key) {
        harmless.insert(format!("`{key}`"));
        return Ok(());
    }

    let Some(instead) = instead(key) else { return Err(at.unknown()) };
    if happens_anyway(key, at) { Ok(()) } else { Err(invalid(at, format!("is not supported: {instead}"))) }
}

/// Returns `true` if a value is empty, or describes what every task gets.
fn happens_anyway(key: &str, at: &Located<'_>) -> bool {
    let is_one_of = |words: &[&str]| at.text().is_ok_and(|text| words.contains(&text.as_str()));
    if at.is_empty() || is_one_of(&[""]) {
        return true;
    }

    match key {
        "pid" | "uts" | "cgroup" | "cgroupns_mode" => is_one_of(&["private"]),
        // `shareable` matters only to the services that join the namespace, and they get the error.
        "ipc" => is_one_of(&["private", "shareable"]),
        "runtime" => is_one_of(&["runc", "crun", "io.containerd.runc.v2"]),
        "isolation" => is_one_of(&["default"]),
        "oom_kill_disable" => at.boolean() == Ok(false),
        "enable_ipv4" => at.boolean() == Ok(true),
        // Services on a common network resolve each other's names.
        "external_links" => at
            .texts()
            .is_ok_and(|links| links.iter().all(|link| link.split_once(':').is_none_or(|(name, alias)| name == alias))),
        _ => false,
    }
}

/// Returns the alternative to a key that cannot be applied.
fn instead(key: &str) -> Option<&'static str> {
    Some(match key {
        "pid" => "a task cannot see the processes of another service, so remove it, or write `pid: host`",
        "ipc" => "each task has its own IPC namespace, so remove it, and set `shm_size` if you need more shared memory",
        "uts" => "for the node's host name, write `hostname: \"{{.Node.Hostname}}\"`",
        "cgroup" | "cgroupns_mode" => "remove it, and mount /sys/fs/cgroup under `volumes` to read the node's cgroups",
        "cgroup_parent" => "remove it, and set limits with `deploy.resources`",
        "domainname" => "write the full name in `hostname`",
        "mac_address" => "addresses are assigned automatically, so remove it",
        "ipv4_address" | "ipv6_address" | "link_local_ips" => {
            "addresses are assigned automatically, so remove it, and use the service's name instead of the address"
        }
        "enable_ipv4" => "tasks always get an IPv4 address, so remove it",
        "external_links" => "remove the alias, and add it to `aliases` under `networks` in the other service",
        "runtime" => "each node has one runtime, so remove it, and set the runtime with `shoal up --runtime`",
        "oom_kill_disable" => "use `oom_score_adj`",
        "cpu_quota" | "cpu_period" | "cpu_shares" | "cpuset" | "cpu_count" | "cpu_percent" => "use `cpus`",
        "memswap_limit" => "remove it, because memory and swap together are limited to twice the `mem_limit`",
        "volumes_from" | "volume_driver" => {
            "declare a volume in the top-level `volumes` section, and list it under `volumes` in each service"
        }
        "credential_spec" | "isolation" => "remove it, because it applies only to Windows",
        _ => return None,
    })
}

/// Accepts one of a network's `driver_opts`, or returns the error for it.
pub(super) fn network_option(
    option: &str,
    at: &Located<'_>,
    harmless: &mut BTreeSet<String>,
) -> Result<(), ComposeError> {
    let value = if at.is_null() { String::new() } else { at.text()? };
    network_options::check(option, &value)
        .map_err(|error| invalid(at, format!("is not supported: {}", error.instead)))?;

    match option.trim_prefix("com.docker.network.") {
        // Traffic between nodes is always encrypted, and the other options have their default values.
        "encrypted" | "bridge.enable_icc" | "bridge.enable_ip_masquerade" | "bridge.host_binding_ipv4" => {}
        "mtu" | "driver.mtu" | "bridge.name" | "container_iface_prefix" | "driver.overlay.vxlanid_list" => {
            harmless.insert(format!("the network option `{option}`"));
        }
        _ => return Err(invalid(at, "is not supported: remove it")),
    }
    Ok(())
}

//! Handles Compose keys that are meant for a single machine.
//!
//! If a service works without the key, the key is ignored with a warning. If ignoring the key would change what the
//! author intended, it is rejected with an error that suggests an alternative.

use super::tree::{ComposeError, Located, invalid};

/// Adds a warning for an ignored key, or returns an error for an unsupported key.
pub(super) fn key(what: &str, key: &str, at: &Located<'_>, warnings: &mut Vec<String>) -> Result<(), ComposeError> {
    // Ignoring `network_mode: none` would give network access to a service that must not have it.
    let disables_network = key == "network_mode" && at.text().is_ok_and(|mode| mode == "none");
    let Some(why) = ignored(key).filter(|_| !disables_network) else {
        return Err(match instead(key) {
            Some(instead) => invalid(at, format!("is not supported: {instead}")),
            None => at.unknown(),
        });
    };

    warnings.push(format!("{what}: `{key}` is ignored: {why}"));
    Ok(())
}

/// Returns `true` if a service behaves the same without a key. A link with an alias adds a name, so it matters.
pub(super) fn is_harmless(key: &str, at: &Located<'_>) -> bool {
    match key {
        "expose" | "pull_policy" | "develop" | "attach" | "annotations" => true,
        "links" | "external_links" => at.texts().is_ok_and(|links| links.iter().all(|link| !link.contains(':'))),
        _ => false,
    }
}

/// Returns the reason why a key is ignored.
fn ignored(key: &str) -> Option<&'static str> {
    Some(match key {
        "build" => "pass --build to build the image",
        "links" | "external_links" => "services resolve by their names: add other names to `aliases` under `networks`",
        "container_name" => {
            "that name does not resolve: if other services use it, add it to `aliases` under `networks`"
        }
        "platform" => "each node pulls missing images for its own platform",
        "network_mode" => "to use the host's network, attach the service to an external network named `host`",
        "privileged" => "tasks cannot run privileged: list the capabilities that the service needs in `cap_add`",
        "pid" | "ipc" | "uts" | "cgroup" | "cgroupns_mode" => "each task has its own namespaces",
        "cgroup_parent" => "tasks run in the cgroup of their node: set limits with `deploy.resources`",
        "mac_address" | "domainname" | "ipv4_address" | "ipv6_address" | "link_local_ips" => {
            "task addresses are assigned automatically: use the service name to reach a task"
        }
        "enable_ipv4" => "network addresses are assigned automatically",
        "enable_ipv6" => "tasks always have an IPv6 address: for AAAA records, add the service label `shoal.ipv6=on`",
        "runtime" | "isolation" => "each node has one runtime: set it with `shoal up --runtime`",
        "oom_kill_disable" | "mem_swappiness" => "the kernel's defaults apply",
        _ => return None,
    })
}

/// Returns the alternative to a key that cannot be ignored.
fn instead(key: &str) -> Option<&'static str> {
    Some(match key {
        "network_mode" => "every service must be on a network, so use one with `internal: true`",
        "cpu_quota" | "cpu_period" | "cpu_shares" | "cpuset" | "cpu_count" | "cpu_percent" => "use `cpus`",
        "memswap_limit" => "remove it, because memory and swap together are limited to twice the `mem_limit`",
        "volumes_from" | "volume_driver" => {
            "declare a volume in the top-level `volumes` section, and list it under `volumes` in each service"
        }
        "credential_spec" => "remove it, because it applies only to Windows",
        _ => return None,
    })
}

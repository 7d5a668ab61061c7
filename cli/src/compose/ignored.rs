//! Keys that Compose files have for one machine: those that a stack does without, which is said, and those without
//! which a service would not be what its author wanted, which are refused with what to write instead.

use super::tree::{At, ComposeError, wrong};

/// Tells of a key that is ignored, or refuses it.
pub(super) fn key(what: &str, key: &str, at: &At<'_>, warnings: &mut Vec<String>) -> Result<(), ComposeError> {
    // Without it the service would have a network that it was not to have.
    let cut_off = key == "network_mode" && at.text().is_ok_and(|mode| mode == "none");
    let why = ignored(key).filter(|_| !cut_off).ok_or_else(|| match instead(key) {
        Some(instead) => wrong(at, format!("is not supported: {instead}")),
        None => at.unknown(),
    })?;
    warnings.push(format!("{what}: `{key}` is ignored: {why}"));
    Ok(())
}

/// Returns why a service does without this key.
fn ignored(key: &str) -> Option<&'static str> {
    Some(match key {
        "build" => "images are not built: load them with `shoal image load`",
        "container_name" => "a service has many containers, named after their tasks",
        "depends_on" | "links" => "services start in any order, and names are answered as soon as tasks run",
        "expose" => "all ports are open inside a network",
        "external_links" => "names of other services are answered anyway",
        "pull_policy" | "platform" => "an image is fetched if its node lacks it, for that node's platform",
        "network_mode" => "tasks are on the networks of their service, never on their node's own",
        "privileged" => "no task has all rights on its node: name those that it needs in `cap_add`",
        "pid" | "ipc" | "uts" | "cgroup" | "cgroupns_mode" => "each task has namespaces of its own",
        "cgroup_parent" => "tasks are in the cgroup of their node's daemon: bound them with `deploy.resources`",
        "mac_address" | "domainname" | "ipv4_address" | "ipv6_address" | "link_local_ips" => {
            "tasks get their addresses from the plan, and are found by the name of their service"
        }
        "enable_ipv4" | "enable_ipv6" => "networks get their addresses by themselves",
        "runtime" | "isolation" => "each node has one runtime: `shoal up --runtime`",
        "oom_kill_disable" | "oom_score_adj" | "mem_swappiness" => "the kernel's defaults hold",
        "profiles" | "develop" | "attach" | "annotations" => "it says nothing to a cluster",
        _ => return None,
    })
}

/// Returns what to write in place of a key that cannot be ignored.
fn instead(key: &str) -> Option<&'static str> {
    Some(match key {
        "network_mode" => "every service is on a network",
        "cpus" | "cpu_quota" | "cpu_period" | "cpu_shares" | "cpuset" | "cpu_count" | "cpu_percent" => {
            "bound it with `deploy.resources.limits.cpus`"
        }
        "mem_limit" | "memswap_limit" => "bound it with `deploy.resources.limits.memory`",
        "mem_reservation" => "reserve it with `deploy.resources.reservations.memory`",
        "pids_limit" => "bound them with `deploy.resources.limits.pids`",
        "volumes_from" | "volume_driver" => {
            "declare a volume in the section `volumes`, and name it in `volumes` of each service"
        }
        "extends" => "give the other file with -c, or use a YAML anchor",
        _ => return None,
    })
}

//! List-valued service options. `service create` sets the lists, and `service update` adds and removes items.

use std::collections::HashMap;
use std::path::PathBuf;

use anyhow::Context;
use bollard::models::{
    Mount, ResourcesUlimits, ServiceSpec, TaskSpecContainerSpec, TaskSpecPlacementPreferences, TaskSpecPlacementSpread,
};
use clap::Args;
use shoal_api::extra_hosts::parse_address;
use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::intent::model::service::{PARTITION_LABEL, REBALANCE_LABEL};

use super::{env, generic, mounts};

#[derive(Debug, Args)]
pub(super) struct ListArgs {
    /// Set an environment variable. A name without a value uses the value in your shell (repeatable).
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Read environment variables from a file of NAME=VALUE lines. --env takes precedence (repeatable).
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Set a container label (repeatable).
    #[arg(long, value_name = "KEY=VALUE")]
    container_label: Vec<String>,
    /// Attach a file system mount, such as type=volume,source=data,target=/data (repeatable).
    #[arg(long, value_name = "MOUNT")]
    mount: Vec<String>,
    /// Add a supplementary group to the container's user (repeatable).
    #[arg(long, value_name = "GROUP")]
    group: Vec<String>,
    /// Add an entry to /etc/hosts, such as db:10.0.0.7 (repeatable).
    #[arg(long, value_name = "NAME:ADDRESS")]
    host: Vec<String>,
    /// Add a DNS server for names outside the cluster (repeatable).
    #[arg(long, value_name = "ADDRESS")]
    dns: Vec<String>,
    /// Add a DNS search domain (repeatable).
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Add a DNS option, such as timeout:3 (repeatable).
    #[arg(long, value_name = "OPTION")]
    dns_option: Vec<String>,
    /// Set a sysctl of the container, such as net.core.somaxconn=512 (repeatable).
    #[arg(long, value_name = "NAME=VALUE")]
    sysctl: Vec<String>,
    /// Set a ulimit, such as nofile=1024:2048 (repeatable).
    #[arg(long, value_name = "NAME=SOFT[:HARD]")]
    ulimit: Vec<String>,
    /// Reserve a resource that nodes declare with --node-generic-resource, such as gpu=2 (repeatable).
    #[arg(long, value_name = "KIND=COUNT", value_delimiter = ',')]
    generic_resource: Vec<String>,
    /// Add a placement constraint, such as node.labels.disk==ssd (repeatable).
    #[arg(long, value_name = "CONSTRAINT")]
    constraint: Vec<String>,
    /// Add a placement preference, such as spread=node.labels.zone (repeatable).
    #[arg(long, value_name = "PREFERENCE")]
    placement_pref: Vec<String>,
}

#[derive(Debug, Default, Args)]
pub(super) struct EditArgs {
    /// Add or update an environment variable (repeatable).
    #[arg(long, value_name = "NAME[=VALUE]")]
    env_add: Vec<String>,
    /// Remove an environment variable (repeatable).
    #[arg(long, value_name = "NAME")]
    env_rm: Vec<String>,
    /// Add or update a container label (repeatable).
    #[arg(long, value_name = "KEY=VALUE")]
    container_label_add: Vec<String>,
    /// Remove a container label (repeatable).
    #[arg(long, value_name = "KEY")]
    container_label_rm: Vec<String>,
    /// Add a mount, or replace the mount with the same target (repeatable).
    #[arg(long, value_name = "MOUNT")]
    mount_add: Vec<String>,
    /// Remove a mount by its target path (repeatable).
    #[arg(long, value_name = "TARGET")]
    mount_rm: Vec<String>,
    /// Add a supplementary group to the container's user (repeatable).
    #[arg(long, value_name = "GROUP")]
    group_add: Vec<String>,
    /// Remove a supplementary group (repeatable).
    #[arg(long, value_name = "GROUP")]
    group_rm: Vec<String>,
    /// Add an entry to /etc/hosts (repeatable).
    #[arg(long, value_name = "NAME:ADDRESS")]
    host_add: Vec<String>,
    /// Remove a name from /etc/hosts, for one address or for all addresses (repeatable).
    #[arg(long, value_name = "NAME[:ADDRESS]")]
    host_rm: Vec<String>,
    /// Add a DNS server for names outside the cluster (repeatable).
    #[arg(long, value_name = "ADDRESS")]
    dns_add: Vec<String>,
    /// Remove a DNS server (repeatable).
    #[arg(long, value_name = "ADDRESS")]
    dns_rm: Vec<String>,
    /// Add a DNS search domain (repeatable).
    #[arg(long, value_name = "DOMAIN")]
    dns_search_add: Vec<String>,
    /// Remove a DNS search domain (repeatable).
    #[arg(long, value_name = "DOMAIN")]
    dns_search_rm: Vec<String>,
    /// Add a DNS option (repeatable).
    #[arg(long, value_name = "OPTION")]
    dns_option_add: Vec<String>,
    /// Remove a DNS option (repeatable).
    #[arg(long, value_name = "OPTION")]
    dns_option_rm: Vec<String>,
    /// Set a sysctl of the container (repeatable).
    #[arg(long, value_name = "NAME=VALUE")]
    sysctl_add: Vec<String>,
    /// Reset a sysctl to its default (repeatable).
    #[arg(long, value_name = "NAME")]
    sysctl_rm: Vec<String>,
    /// Add or update a ulimit (repeatable).
    #[arg(long, value_name = "NAME=SOFT[:HARD]")]
    ulimit_add: Vec<String>,
    /// Remove a ulimit (repeatable).
    #[arg(long, value_name = "NAME")]
    ulimit_rm: Vec<String>,
    /// Add or update the reservation of a generic resource (repeatable).
    #[arg(long, value_name = "KIND=COUNT", value_delimiter = ',')]
    generic_resource_add: Vec<String>,
    /// Remove the reservation of a generic resource (repeatable).
    #[arg(long, value_name = "KIND")]
    generic_resource_rm: Vec<String>,
    /// Add a placement constraint (repeatable).
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_add: Vec<String>,
    /// Remove a placement constraint (repeatable).
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_rm: Vec<String>,
    /// Add a placement preference (repeatable).
    #[arg(long, value_name = "PREFERENCE")]
    placement_pref_add: Vec<String>,
    /// Remove a placement preference (repeatable).
    #[arg(long, value_name = "PREFERENCE")]
    placement_pref_rm: Vec<String>,
}

impl ListArgs {
    /// Adds all items to the spec of a new service.
    pub(super) fn apply(self, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        let files = self.env_file.iter().map(|path| env::of_file(path)).collect::<anyhow::Result<Vec<_>>>()?;
        let edits = EditArgs {
            env_add: files.into_iter().flatten().chain(self.env).collect(),
            container_label_add: self.container_label,
            mount_add: self.mount,
            group_add: self.group,
            host_add: self.host,
            dns_add: self.dns,
            dns_search_add: self.dns_search,
            dns_option_add: self.dns_option,
            sysctl_add: self.sysctl,
            ulimit_add: self.ulimit,
            generic_resource_add: self.generic_resource,
            constraint_add: self.constraint,
            placement_pref_add: self.placement_pref,
            ..EditArgs::default()
        };
        edits.apply(spec)
    }
}

impl EditArgs {
    /// Applies the removals to a spec, and then the additions.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        let task = spec.task_template.get_or_insert_default();
        generic::edit(task, &self.generic_resource_add, &self.generic_resource_rm)?;

        let placement = task.placement.get_or_insert_default();
        let constraints = placement.constraints.get_or_insert_default();
        let removed: Vec<String> = self.constraint_rm.iter().map(|text| constraint(text)).collect();
        edit(constraints, self.constraint_add.clone(), &removed, |text| constraint(text));

        let preferences = placement.preferences.get_or_insert_default();
        let removed: Vec<_> = self.placement_pref_rm.iter().map(|text| preference(text)).collect();
        preferences.retain(|current| !removed.contains(current));
        preferences.extend(self.placement_pref_add.iter().map(|text| preference(text)));

        self.apply_to(task.container_spec.get_or_insert_default())
    }

    fn apply_to(&self, container: &mut TaskSpecContainerSpec) -> anyhow::Result<()> {
        let before_equals = |text: &String| text.split('=').next().unwrap_or_default().to_owned();
        let env = self.env_add.iter().map(|entry| variable(entry)).collect::<anyhow::Result<_>>()?;
        edit(container.env.get_or_insert_default(), env, &self.env_rm, before_equals);
        edit_map(&mut container.labels, &self.container_label_add, &self.container_label_rm);
        edit_map(&mut container.sysctls, &self.sysctl_add, &self.sysctl_rm);

        let target = |target: &str| target.trim_end_matches('/').to_owned();
        let of_mount = |mount: &Mount| target(mount.target.as_deref().unwrap_or_default());
        let given = self.mount_add.iter().map(|text| mounts::parse(text)).collect::<anyhow::Result<_>>()?;
        let removed: Vec<String> = self.mount_rm.iter().map(|text| target(text)).collect();
        edit(container.mounts.get_or_insert_default(), given, &removed, of_mount);

        let of_ulimit = |ulimit: &ResourcesUlimits| ulimit.name.clone().unwrap_or_default();
        let ulimits = self.ulimit_add.iter().map(|text| ulimit(text)).collect::<anyhow::Result<_>>()?;
        edit(container.ulimits.get_or_insert_default(), ulimits, &self.ulimit_rm, of_ulimit);

        edit(container.groups.get_or_insert_default(), self.group_add.clone(), &self.group_rm, String::clone);
        self.edit_hosts(container.hosts.get_or_insert_default())?;

        let dns = container.dns_config.get_or_insert_default();
        for (list, add, removed) in [
            (&mut dns.nameservers, &self.dns_add, &self.dns_rm),
            (&mut dns.search, &self.dns_search_add, &self.dns_search_rm),
            (&mut dns.options, &self.dns_option_add, &self.dns_option_rm),
        ] {
            edit(list.get_or_insert_default(), add.clone(), removed, String::clone);
        }
        Ok(())
    }

    /// Edits the `/etc/hosts` entries. Each entry is an address followed by its names.
    fn edit_hosts(&self, hosts: &mut Vec<String>) -> anyhow::Result<()> {
        for removed in &self.host_rm {
            let (name, address) =
                removed.split_once(':').map_or((removed.as_str(), None), |(name, ip)| (name, Some(ip)));
            hosts.retain_mut(|line| {
                let words: Vec<&str> = line.split_whitespace().collect();
                let Some((ip, names)) = words.split_first() else { return false };
                if address.is_some_and(|address| address != *ip) {
                    return true;
                }
                let names: Vec<&str> = names.iter().copied().filter(|current| *current != name).collect();
                let has_names = !names.is_empty();
                *line = format!("{ip} {}", names.join(" "));
                has_names
            });
        }

        let given = self.host_add.iter().map(|text| host(text)).collect::<anyhow::Result<Vec<_>>>()?;
        hosts.extend(given);
        Ok(())
    }
}

/// Removes the items named in `remove`, then appends `add`. A new item replaces an item with the same name.
fn edit<T, N: PartialEq>(list: &mut Vec<T>, add: Vec<T>, remove: &[N], name: impl Fn(&T) -> N) {
    list.retain(|current| !remove.contains(&name(current)));
    for given in add {
        list.retain(|current| name(current) != name(&given));
        list.push(given);
    }
}

fn edit_map(map: &mut Option<HashMap<String, String>>, add: &[String], remove: &[String]) {
    let map = map.get_or_insert_default();
    map.retain(|key, _| !remove.contains(key));
    map.extend(labels(add));
}

// Docker's API has no fields for these settings, so they are stored in service labels.
#[derive(Debug, clap::Args)]
pub(in crate::commands) struct PolicyArgs {
    /// Behavior during a network partition. By default, only jobs and writers to shares need a majority.
    #[arg(long, value_enum)]
    partition: Option<Partition>,
    /// Move running tasks when nodes join or return [default: on, or off if the tasks use their host].
    #[arg(long, value_enum)]
    rebalance: Option<Rebalance>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Partition {
    /// Run all replicas on each side of the partition. If set explicitly, tasks on a share also fail over at once.
    Available,
    /// Run only on the side with a majority of the nodes, so that no slot runs twice.
    Fenced,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Rebalance {
    /// Move some of the tasks to a node that joins.
    #[value(alias = "true")]
    On,
    /// Keep a task on its node while that node is up, accepts tasks and has capacity.
    #[value(alias = "false")]
    Off,
}

impl PolicyArgs {
    /// Writes the flags that were given to the service's labels.
    pub(in crate::commands) fn apply(&self, spec: &mut ServiceSpec) {
        let partition = self.partition.as_ref().and_then(clap::ValueEnum::to_possible_value);
        let rebalance = self.rebalance.as_ref().and_then(clap::ValueEnum::to_possible_value);
        for (label, value) in [(PARTITION_LABEL, partition), (REBALANCE_LABEL, rebalance)] {
            if let Some(value) = value {
                spec.labels.get_or_insert_default().insert(label.to_owned(), value.get_name().to_owned());
            }
        }
    }
}

/// Parses `KEY=VALUE` arguments into a map. A key without a value maps to an empty string.
pub(in crate::commands) fn labels(given: &[String]) -> HashMap<String, String> {
    let split = |label: &String| {
        let (key, value) = label.split_once('=').unwrap_or((label, ""));
        (key.to_owned(), value.to_owned())
    };
    given.iter().map(split).collect()
}

/// Returns `NAME=value`. A name without a value gets its value from this process's environment.
fn variable(given: &str) -> anyhow::Result<String> {
    if given.contains('=') {
        return Ok(given.to_owned());
    }
    let value = std::env::var(given);
    let value =
        value.with_context(|| format!("--env {given}: the variable has no value in this shell, use {given}=VALUE"))?;
    Ok(format!("{given}={value}"))
}

/// Returns one spelling for constraints that differ only in white space.
fn constraint(text: &str) -> String {
    Constraint::try_from(text.to_owned()).map_or_else(|_| text.to_owned(), |parsed| parsed.to_string())
}

/// Parses `spread=LABEL`. Any other text is passed on unchanged, so that the node reports what is wrong with it.
fn preference(text: &str) -> TaskSpecPlacementPreferences {
    let label = text.trim_prefix("spread=").to_owned();
    TaskSpecPlacementPreferences { spread: Some(TaskSpecPlacementSpread { spread_descriptor: Some(label) }) }
}

/// Converts `NAME:ADDRESS` to an `/etc/hosts` entry.
fn host(text: &str) -> anyhow::Result<String> {
    let parsed = text.split_once([':', '=']).and_then(|(name, address)| Some((name, parse_address(address).ok()?)));
    let (name, address) = parsed
        .filter(|(name, _)| !name.is_empty())
        .with_context(|| format!("--host {text}: expected a name and an IP address, such as db:10.0.0.7"))?;
    Ok(format!("{address} {name}"))
}

/// Parses `NAME=SOFT[:HARD]`. A value of -1 means no limit.
pub(in crate::commands) fn ulimit(text: &str) -> anyhow::Result<ResourcesUlimits> {
    let parsed = text.split_once('=').and_then(|(name, limits)| {
        let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
        Some((name.to_owned(), soft.parse().ok()?, hard.parse().ok()?))
    });
    let (name, soft, hard) =
        parsed.with_context(|| format!("--ulimit {text}: expected NAME=SOFT[:HARD], such as nofile=1024:2048"))?;
    Ok(ResourcesUlimits { name: Some(name), soft: Some(soft), hard: Some(hard) })
}

/// Splits a command line at whitespace, except inside single or double quotes.
pub(super) fn split_command(line: &str) -> anyhow::Result<Vec<String>> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    for character in line.chars() {
        match (quote, character) {
            (Some(open), character) if open == character => quote = None,
            (Some(_), character) => word.get_or_insert_default().push(character),
            (None, '"' | '\'') => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (None, character) if character.is_whitespace() => words.extend(word.take()),
            (None, character) => word.get_or_insert_default().push(character),
        }
    }

    anyhow::ensure!(quote.is_none(), "missing closing quote in {line:?}");
    words.extend(word);
    Ok(words)
}

#[cfg(test)]
mod tests {
    use bollard::models::MountType;

    use super::*;

    fn edits(change: impl FnOnce(&mut EditArgs)) -> EditArgs {
        let mut edits = EditArgs::default();
        change(&mut edits);
        edits
    }

    fn own(list: &[&str]) -> Vec<String> {
        list.iter().map(|&text| text.to_owned()).collect()
    }

    #[test]
    fn lists_are_edited_by_name() {
        let mut container = TaskSpecContainerSpec::default();
        let given = edits(|edits| {
            edits.env_add = own(&["A=1", "B=2"]);
            edits.mount_add = own(&["type=tmpfs,target=/t", "type=tmpfs,target=/u/"]);
            edits.host_add = own(&["db:10.0.0.7", "db2:fd00::1"]);
            edits.ulimit_add = own(&["nofile=10:20", "nproc=-1"]);
            edits.sysctl_add = own(&["net.core.somaxconn=512"]);
            edits.dns_add = own(&["10.0.0.53"]);
        });
        given.apply_to(&mut container).unwrap();
        assert_eq!(container.hosts.as_deref(), Some(&own(&["10.0.0.7 db", "fd00::1 db2"])[..]));

        let given = edits(|edits| {
            edits.env_add = own(&["A=3"]);
            edits.env_rm = own(&["B"]);
            edits.mount_add = own(&["type=bind,source=/s,target=/t"]);
            edits.mount_rm = own(&["/u"]);
            edits.host_rm = own(&["db", "db2:fd00::2"]);
            edits.ulimit_rm = own(&["nofile"]);
            edits.sysctl_rm = own(&["net.core.somaxconn"]);
            edits.dns_rm = own(&["10.0.0.53"]);
        });
        given.apply_to(&mut container).unwrap();

        assert_eq!(container.env.unwrap(), ["A=3"]);
        let mounts = container.mounts.unwrap();
        assert_eq!((mounts.len(), mounts[0].typ), (1, Some(MountType::BIND)));
        assert_eq!(container.hosts.unwrap(), ["fd00::1 db2"]);
        assert_eq!(container.ulimits.unwrap().len(), 1);
        assert!(container.sysctls.unwrap().is_empty() && container.dns_config.unwrap().nameservers.unwrap().is_empty());
    }

    #[test]
    fn errors_show_the_expected_syntax() {
        for (invalid, part) in [
            (edits(|edits| edits.host_add = own(&["db"])), "db:10.0.0.7"),
            (edits(|edits| edits.host_add = own(&["db:nowhere"])), "IP address"),
            (edits(|edits| edits.ulimit_add = own(&["nofile"])), "nofile=1024:2048"),
            (edits(|edits| edits.env_add = own(&["SHOAL_NO_SUCH_VARIABLE"])), "no value"),
        ] {
            let error = invalid.apply_to(&mut TaskSpecContainerSpec::default()).unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
        }
    }

    #[test]
    fn quotes_keep_words_together() {
        assert_eq!(split_command("sh -c 'echo \"a b\"' \"\"").unwrap(), ["sh", "-c", "echo \"a b\"", ""]);
        assert!(split_command("sh 'a").is_err());
        assert_eq!(split_command("  ").unwrap(), Vec::<String>::new());
    }
}

//! Divides a spec into the settings that operators can change independently.
//!
//! A setting is a single option, or one entry of a map or list, such as a label, a variable or a published port. The
//! names in this file are hashed and stored, so they must not change.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::ToString;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::container::ContainerOptions;
use super::{ServiceSpec, TaskSpec};
use crate::intent::model::update::UpdateConfig;
use crate::{hash, wire};

/// Identifies one setting of a spec.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Setting(u32);

impl Setting {
    /// Stands for the start of a rollout, which can happen without any other change.
    pub(super) const ROLLOUT: Self = Self(0);
    /// Stands for the creation of an object under a name that another object has had.
    pub(crate) const IDENTITY: Self = Self(1);

    pub(super) fn label(key: &str) -> Self {
        Self::new("labels", &key)
    }

    /// Stands for a change of a label by a write that leaves the tasks as they are.
    pub(super) fn label_alone(key: &str) -> Self {
        Self::new("label alone", &key)
    }

    fn new(name: &str, key: &impl Serialize) -> Self {
        Self(hash::rank64("setting", &[name.as_bytes(), &wire::encode(key)]) as u32)
    }
}

/// Returns the settings in which two specs differ.
pub(crate) fn differences(one: &ServiceSpec, other: &ServiceSpec) -> BTreeSet<Setting> {
    let mut found = BTreeSet::new();
    combine(one, other, &mut |setting| {
        found.insert(setting);
        false
    });
    found
}

/// Returns `ours` with some settings of `theirs`. `takes` decides about each setting that differs.
pub(crate) fn combine(ours: &ServiceSpec, theirs: &ServiceSpec, takes: &mut dyn FnMut(Setting) -> bool) -> ServiceSpec {
    let mut combined = ours.clone();
    Combiner { takes }.service(&mut combined, theirs);
    combined
}

/// Its methods name every field of a spec, so that the compiler reports a new field.
pub(crate) struct Combiner<'a> {
    takes: &'a mut dyn FnMut(Setting) -> bool,
}

impl<'a> Combiner<'a> {
    /// `takes` decides for each setting that differs whether the other side's value is taken.
    pub(crate) fn new(takes: &'a mut dyn FnMut(Setting) -> bool) -> Self {
        Self { takes }
    }

    fn service(&mut self, ours: &mut ServiceSpec, theirs: &ServiceSpec) {
        let ServiceSpec {
            name: _,
            labels,
            mode,
            replicas,
            reserved,
            placement,
            networks,
            endpoint,
            update,
            rollback,
            task,
            verbatim,
        } = ours;

        self.map("labels", labels, &theirs.labels);
        self.value("mode", mode, &theirs.mode);
        self.value("replicas", replicas, &theirs.replicas);
        self.value("reserved cpus", &mut reserved.nano_cpus, &theirs.reserved.nano_cpus);
        self.value("reserved memory", &mut reserved.memory_bytes, &theirs.reserved.memory_bytes);

        // No node can have two different values of one attribute.
        self.list("constraints", &mut placement.constraints, &theirs.placement.constraints, |constraint| {
            constraint.to_string().split("==").next().map(ToString::to_string)
        });
        self.value("spread", &mut placement.spread, &theirs.placement.spread);
        self.value("per node", &mut placement.replicas_per_node_max, &theirs.placement.replicas_per_node_max);
        self.value("platforms", &mut placement.platforms, &theirs.placement.platforms);

        self.list("networks", networks, &theirs.networks, |attachment| attachment.network.clone());
        self.value("endpoint mode", &mut endpoint.mode, &theirs.endpoint.mode);
        self.list("ports", &mut endpoint.ports, &theirs.endpoint.ports, |port| (port.published, port.protocol));

        self.policy("update", update, &theirs.update);
        self.policy("rollback", rollback, &theirs.rollback);
        self.task(task, &theirs.task);

        // A spelling applies only while its field has the matching value.
        verbatim.extend(theirs.verbatim.clone());
    }

    fn policy(&mut self, name: &str, ours: &mut UpdateConfig, theirs: &UpdateConfig) {
        let UpdateConfig { parallelism, delay_ms, monitor_ms, failure_action, failure_ratio_max_ppm, order } = ours;

        self.part(name, "parallelism", parallelism, &theirs.parallelism);
        self.part(name, "delay", delay_ms, &theirs.delay_ms);
        self.part(name, "monitor", monitor_ms, &theirs.monitor_ms);
        self.part(name, "action", failure_action, &theirs.failure_action);
        self.part(name, "ratio", failure_ratio_max_ppm, &theirs.failure_ratio_max_ppm);
        self.part(name, "order", order, &theirs.order);
    }

    fn task(&mut self, ours: &mut TaskSpec, theirs: &TaskSpec) {
        let TaskSpec {
            image,
            command,
            args,
            env,
            labels,
            workdir,
            user,
            hostname,
            read_only,
            stop_signal,
            stop_grace_ms,
            container,
            health,
            limits,
            restart,
            force_update,
        } = ours;

        let has_other_image = *image != theirs.image;
        self.value("image", image, &theirs.image);
        if *image == theirs.image && (has_other_image || container.architecture.is_none()) {
            container.architecture.clone_from(&theirs.container.architecture);
        }
        self.value("command", command, &theirs.command);
        self.value("args", args, &theirs.args);
        self.list("env", env, &theirs.env, |variable| variable.split('=').next().map(ToString::to_string));
        self.map("container labels", labels, &theirs.labels);
        self.value("workdir", workdir, &theirs.workdir);
        self.value("user", user, &theirs.user);
        self.value("hostname", hostname, &theirs.hostname);
        self.value("read only", read_only, &theirs.read_only);

        self.value("stop signal", stop_signal, &theirs.stop_signal);
        self.value("stop grace", stop_grace_ms, &theirs.stop_grace_ms);
        self.value("health", health, &theirs.health);
        self.value("force", force_update, &theirs.force_update);

        self.part("limits", "cpus", &mut limits.nano_cpus, &theirs.limits.nano_cpus);
        self.part("limits", "memory", &mut limits.memory_bytes, &theirs.limits.memory_bytes);
        self.part("limits", "pids", &mut limits.pids_max, &theirs.limits.pids_max);
        self.part("restart", "condition", &mut restart.condition, &theirs.restart.condition);
        self.part("restart", "delay", &mut restart.delay_ms, &theirs.restart.delay_ms);
        self.part("restart", "attempts", &mut restart.attempts_max, &theirs.restart.attempts_max);
        self.part("restart", "window", &mut restart.window_ms, &theirs.restart.window_ms);

        self.container(container, &theirs.container);
    }

    fn container(&mut self, ours: &mut ContainerOptions, theirs: &ContainerOptions) {
        let ContainerOptions {
            groups,
            init,
            tty,
            open_stdin,
            mounts,
            files,
            hosts,
            dns,
            capabilities_added,
            capabilities_dropped,
            ulimits,
            sysctls,
            new_privileges,
            unfiltered,
            log,
            host_network,
            generic_resources,
            volume_options,
            volume_templates,
            volume_drivers,
            propagation,
            subpaths,
            tmpfs_owners,
            oom_score_adj,
            seccomp_profile,
            apparmor,
            log_driver,
            templated_files,
            pins,
            // It follows the image.
            architecture: _,
        } = ours;

        self.list("groups", groups, &theirs.groups, Clone::clone);
        self.value("init", init, &theirs.init);
        self.value("tty", tty, &theirs.tty);
        self.value("stdin", open_stdin, &theirs.open_stdin);
        self.list("hosts", hosts, &theirs.hosts, wire::encode);
        self.value("dns", dns, &theirs.dns);
        self.value("host network", host_network, &theirs.host_network);
        self.list("ulimits", ulimits, &theirs.ulimits, |limit| limit.name.clone());
        self.map("sysctls", sysctls, &theirs.sysctls);
        self.map("generic", generic_resources, &theirs.generic_resources);
        self.value("oom score", oom_score_adj, &theirs.oom_score_adj);
        self.value("privileges", new_privileges, &theirs.new_privileges);
        self.value("apparmor", apparmor, &theirs.apparmor);

        // Fields with the same name form one setting, because they make sense only together.
        self.list("capabilities", capabilities_added, &theirs.capabilities_added, Clone::clone);
        self.list("capabilities", capabilities_dropped, &theirs.capabilities_dropped, Clone::clone);
        self.value("seccomp", unfiltered, &theirs.unfiltered);
        self.value("seccomp", seccomp_profile, &theirs.seccomp_profile);
        self.value("log", log, &theirs.log);
        self.value("log", log_driver, &theirs.log_driver);
        self.list("mounts", mounts, &theirs.mounts, |mount| mount.target.clone());
        self.map("mounts", volume_drivers, &theirs.volume_drivers);
        self.map("mounts", propagation, &theirs.propagation);
        self.map("mounts", subpaths, &theirs.subpaths);
        self.map("mounts", tmpfs_owners, &theirs.tmpfs_owners);
        self.map("volumes", volume_options, &theirs.volume_options);
        self.map("volumes", volume_templates, &theirs.volume_templates);

        self.list("files", files, &theirs.files, |file| file.target.clone());
        templated_files.extend(&theirs.templated_files);
        templated_files.retain(|id| files.iter().any(|file| file.id == *id));
        self.list("pins", pins, &theirs.pins, |pin| pin.content.id);
        pins.retain(|pin| files.iter().any(|file| file.id == pin.content.id));
        pins.sort_by_key(|pin| pin.content);
    }

    pub(crate) fn value<T: Clone + PartialEq>(&mut self, name: &str, ours: &mut T, theirs: &T) {
        self.part(name, "", ours, theirs);
    }

    fn part<T: Clone + PartialEq>(&mut self, name: &str, part: &str, ours: &mut T, theirs: &T) {
        if ours != theirs && (self.takes)(Setting::new(name, &part)) {
            ours.clone_from(theirs);
        }
    }

    pub(crate) fn map<K: Clone + Ord + Serialize, V: Clone + PartialEq>(
        &mut self,
        name: &str,
        ours: &mut BTreeMap<K, V>,
        theirs: &BTreeMap<K, V>,
    ) {
        let keys: BTreeSet<K> = ours.keys().chain(theirs.keys()).cloned().collect();
        for key in keys {
            if ours.get(&key) != theirs.get(&key) && (self.takes)(Setting::new(name, &key)) {
                match theirs.get(&key) {
                    Some(value) => ours.insert(key, value.clone()),
                    None => ours.remove(&key),
                };
            }
        }
    }

    /// Keeps the order of a side whose entries all win, because another order would be another revision.
    fn list<T: Clone + PartialEq, K: Clone + Ord + Serialize>(
        &mut self,
        name: &str,
        ours: &mut Vec<T>,
        theirs: &Vec<T>,
        key: fn(&T) -> K,
    ) {
        let our_entries = grouped(ours, key);
        let their_entries = grouped(theirs, key);
        if our_entries == their_entries {
            return self.value(name, ours, theirs);
        }

        let mut entries = our_entries.clone();
        self.map(name, &mut entries, &their_entries);
        if entries == their_entries {
            ours.clone_from(theirs);
        } else if entries != our_entries {
            *ours = ours.iter().chain(theirs).filter_map(|item| entries.remove(&key(item))).flatten().collect();
        }
    }
}

fn grouped<T: Clone, K: Ord>(items: &[T], key: fn(&T) -> K) -> BTreeMap<K, Vec<T>> {
    let mut groups: BTreeMap<K, Vec<T>> = BTreeMap::new();
    for item in items {
        groups.entry(key(item)).or_default().push(item.clone());
    }
    groups
}

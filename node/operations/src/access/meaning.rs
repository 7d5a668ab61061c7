//! Compares what specs mean instead of how they are spelled.
//!
//! Clients turn the same stack file into different specs. For example, Docker's client sorts the ports, and shoal's
//! client keeps the order of the file.

use std::collections::BTreeMap;

use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::{ContainerOptions, MountSource};

/// Returns a spec in the one spelling that all specs with its meaning share. The result is only for comparisons.
pub(super) fn canonical(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    spec.placement.constraints.sort();
    spec.endpoint.ports.sort_by_key(|port| (port.published, port.protocol, port.target));

    spec.networks.sort_by(|one, other| one.network.cmp(&other.network));
    for attachment in &mut spec.networks {
        attachment.aliases.sort_by(|one, other| one.folded().cmp(other.folded()));
        attachment.dotted_aliases.sort_by_key(|alias| alias.folded());
    }

    // The sort is stable, because the last value of a repeated variable applies.
    spec.task.env.sort_by(|one, other| one.split('=').next().cmp(&other.split('=').next()));
    canonical_options(&mut spec.task.container);
    spec
}

fn canonical_options(options: &mut ContainerOptions) {
    for names in [&mut options.capabilities_added, &mut options.capabilities_dropped] {
        for name in names.iter_mut() {
            let upper = name.to_ascii_uppercase();
            *name = upper.trim_prefix("CAP_").to_owned();
        }
        names.sort();
        names.dedup();
    }

    // A valid spec has no two targets that differ only in their last slashes, so no mount or map entry is lost here.
    for mount in &mut options.mounts {
        mount.target = without_last_slashes(&mount.target);
        if let MountSource::Bind(path) | MountSource::BindSlave(path) = &mut mount.source {
            *path = without_last_slashes(path);
        }
    }
    options.mounts.sort_by(|one, other| one.target.cmp(&other.target));
    canonical_targets(&mut options.subpaths);
    canonical_targets(&mut options.tmpfs_owners);
    canonical_targets(&mut options.propagation);
    canonical_targets(&mut options.volume_drivers);

    for file in &mut options.files {
        file.target = file.path();
    }
    options.files.sort_by(|one, other| one.target.cmp(&other.target));
    options.hosts.sort_by(|one, other| (&one.names, one.address).cmp(&(&other.names, other.address)));
    options.ulimits.sort_by(|one, other| one.name.cmp(&other.name));
}

fn canonical_targets<T>(map: &mut BTreeMap<String, T>) {
    *map = std::mem::take(map).into_iter().map(|(target, value)| (without_last_slashes(&target), value)).collect();
}

fn without_last_slashes(path: &str) -> String {
    match path.trim_end_matches('/') {
        "" => "/".to_owned(),
        trimmed => trimmed.to_owned(),
    }
}

/// Names a difference in the code that two specs run, or in the nodes that run it. Templates can read the labels.
///
/// This compares the spelling too. Pass [`canonical`] specs to ignore it.
pub(super) fn difference(before: &ServiceSpec, after: &ServiceSpec) -> Option<&'static str> {
    let mut task = after.task.clone();
    task.force_update = before.task.force_update;
    task.container.architecture.clone_from(&before.task.container.architecture);
    // A client's spec has no pins yet.
    if task.container.pins.is_empty() {
        task.container.pins.clone_from(&before.task.container.pins);
    }

    // The digest comes last, because a moved tag alone does not make a deployment fail.
    let has_other_digest = task.image.digest != before.task.image.digest;
    task.image.digest.clone_from(&before.task.image.digest);

    let parts = [
        ("image", task.image != before.task.image),
        ("environment", task.env != before.task.env),
        ("command", task.command != before.task.command || task.args != before.task.args),
        ("container settings", task != before.task),
        ("labels", after.labels != before.labels),
        ("networks", after.networks != before.networks),
        ("ports", after.endpoint != before.endpoint),
        ("constraints", after.placement.constraints != before.placement.constraints),
        ("image", has_other_digest),
    ];
    parts.into_iter().find_map(|(name, differs)| differs.then_some(name))
}

/// Copies everything that [`difference`] compares.
pub(super) fn copy_code(from: &ServiceSpec, to: &mut ServiceSpec) {
    let force_update = to.task.force_update;
    to.task.clone_from(&from.task);
    to.task.force_update = force_update;
    // The core sets the pins again, as for any spec from a client.
    to.task.container.pins.clear();

    to.labels.clone_from(&from.labels);
    to.networks.clone_from(&from.networks);
    to.endpoint.clone_from(&from.endpoint);
    to.placement.constraints.clone_from(&from.placement.constraints);
}

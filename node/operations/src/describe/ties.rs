//! Says which mounts tie a slot to its node, and what frees the slot.

#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use shoal_api::escape;
use shoal_cluster::intent::model::home::{FORMAT_WITH_HOMES, Home, HomeKind};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::mounts::MountClass;
use shoal_cluster::intent::model::service::{Mode, REBALANCE_LABEL, Service, anonymous};
use shoal_cluster::name::Name;
use shoal_cluster::plan::volumes::VolumeAffinity;
use shoal_cluster::{NodeId, Views};

use super::attempts;
use super::names::node_name;

/// The data behind a claim. It is displayed as a noun phrase, such as `host path /srv/db`.
///
/// The variants that are hardest to move come first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Data {
    WrittenPath(String),
    /// A read-only host path, with the service that writes there.
    ReadPath(String, Option<Name>),
    Volume(VolumeName),
    /// A changed anonymous volume, with its target in the container if the name shows it.
    Anonymous(VolumeName, Option<String>),
}

impl Data {
    /// Looks up the name of a claim, as the plan's affinities have it.
    pub fn of(views: &Views, service: &Service, name: &VolumeName) -> Self {
        match views.homes.get(name) {
            Some((node, home)) if home.kind == HomeKind::Read => {
                let writer = writers(views, node, &home.path).find(|(_, writer)| writer.service != home.service);
                Self::ReadPath(escape::line(&home.path), writer.map(|(_, writer)| writer.service.clone()))
            }
            Some((_, home)) => Self::WrittenPath(escape::line(&home.path)),
            None if service.anonymous_slot(name).is_some() => {
                Self::Anonymous(name.clone(), anonymous::target(name).map(|target| escape::line(&target)))
            }
            None => Self::Volume(name.clone()),
        }
    }

    /// Returns the name under which `shoal volume move` can move the data. A host path has none.
    pub fn volume(&self) -> Option<&VolumeName> {
        match self {
            Self::Volume(name) | Self::Anonymous(name, _) => Some(name),
            Self::WrittenPath(_) | Self::ReadPath(..) => None,
        }
    }
}

impl fmt::Display for Data {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WrittenPath(path) | Self::ReadPath(path, None) => write!(formatter, "host path {path}"),
            Self::ReadPath(path, Some(writer)) => write!(formatter, "host path {path} (written by {writer})"),
            Self::Volume(name) => write!(formatter, "volume {name}"),
            Self::Anonymous(_, Some(target)) => write!(formatter, "the anonymous volume at {target}"),
            Self::Anonymous(name, None) => write!(formatter, "anonymous volume {name}"),
        }
    }
}

/// All data that ties one slot to one node.
#[derive(Clone, Debug)]
pub struct Tie {
    pub node: NodeId,
    /// Each piece of data with the name of its claim, starting with the piece that is hardest to move. Never empty.
    claims: Vec<(Data, VolumeName)>,
}

impl Tie {
    /// Returns `None` if the slot is free. If its data is on several nodes, the tie is to the node of a host path.
    pub fn of(views: &Views, service: &Service, slot: u32) -> Option<Self> {
        if service.spec.mode.is_global() {
            return None;
        }

        let mut all = Vec::new();
        for (name, node) in views.claims().of_slot(service, &service.spec.task, slot) {
            all.push((Data::of(views, service, &name), name, node));
        }
        all.sort();
        all.dedup();

        let node = all.first()?.2;
        let there = all.into_iter().filter(|(.., holder)| *holder == node);
        Some(Self { node, claims: there.map(|(data, name, _)| (data, name)).collect() })
    }

    /// Returns the piece of data that is hardest to move.
    pub fn data(&self) -> &Data {
        &self.claims[0].0
    }

    /// Returns the names of the volumes and homes, which `shoal volume rm --force` accepts.
    pub fn names(&self) -> impl Iterator<Item = &VolumeName> {
        self.claims.iter().map(|(_, name)| name)
    }

    /// Returns `true` if `shoal volume move` can take the slot to another node.
    pub fn is_movable(&self) -> bool {
        self.data().volume().is_some()
    }

    /// Returns `true` if the slot has a named volume and no host path, so that its user expects the tie.
    pub fn is_expected(&self) -> bool {
        matches!(self.data(), Data::Volume(_))
    }

    /// Names the mounts and the node. `whom` is the slot or the service, or a pronoun for it.
    pub fn cause(&self, views: &Views, whom: &str) -> String {
        let mounts: Vec<String> = self.claims.iter().map(|(data, _)| data.to_string()).collect();
        let verb = if mounts.len() == 1 { "ties" } else { "tie" };
        format!("{} {verb} {whom} to node {}", mounts.join(" and "), node_name(views, &self.node))
    }

    /// Returns the change that frees the slot.
    pub fn remedy(&self) -> String {
        let label = format!("set the service label {REBALANCE_LABEL}=on");
        let of_path = match self.data() {
            Data::Volume(name) | Data::Anonymous(name, None) => return move_command(name),
            Data::Anonymous(_, Some(target)) => {
                return format!("if that is only a cache, mount a tmpfs at {target} to free the service");
            }
            Data::WrittenPath(_) => format!(
                "to free the service, add `:ro` if it only reads the path, or {label} if it may run without that data"
            ),
            Data::ReadPath(..) => format!("to free the service, {label} if it may run without those files"),
        };

        match self.claims.iter().find(|(data, _)| matches!(data, Data::Volume(_))) {
            Some((_, volume)) => format!("{of_path}, and then move volume {volume}"),
            None => of_path,
        }
    }

    /// Returns the cause, followed by the remedy.
    pub fn describe(&self, views: &Views, whom: &str) -> String {
        format!("{}; {}", self.cause(views, whom), self.remedy())
    }
}

pub(super) fn move_command(volume: &VolumeName) -> String {
    format!("`shoal volume move {volume} NODE` moves the slot with its data")
}

/// Returns the homes of the host paths that services write on a node.
pub fn written_on<'a>(views: &'a Views, node: &NodeId) -> impl Iterator<Item = (&'a VolumeName, &'a Home)> {
    let there = views.homes.iter().filter(move |(_, (at, home))| at == node && home.kind == HomeKind::Written);
    there.map(|(name, (_, home))| (name, home))
}

/// Returns the homes on a node whose slots write to a path, or above or below it.
pub(super) fn writers<'a>(
    views: &'a Views,
    node: &NodeId,
    path: &str,
) -> impl Iterator<Item = (&'a VolumeName, &'a Home)> {
    let path = Path::new(path);
    written_on(views, node)
        .filter(move |(_, home)| path.starts_with(&home.path) || Path::new(&home.path).starts_with(path))
}

/// Returns a note for each service whose tie may surprise its user, by the name of the service.
pub fn notes(views: &Views) -> BTreeMap<String, String> {
    views.services.iter().filter_map(|service| Some((service.spec.name.to_string(), note(views, service)?))).collect()
}

fn note(views: &Views, service: &Service) -> Option<String> {
    let spec = &service.spec;
    let slot = spec.slot_numbers().next()?;
    let runs_again =
        if spec.mode.is_job() { service.scheduled.is_some() } else { !attempts::is_done(views, (service.id, slot)) };
    if !runs_again {
        return None;
    }

    let tie = Tie::of(views, service, slot)?;
    let name = spec.name.as_str();
    if spec.mode != Mode::Replicated || spec.replicas == 1 {
        return (!tie.is_expected()).then(|| tie.describe(views, name));
    }

    if is_on_one_node(views, service, &tie.node) {
        let cause = format!("all {} replicas of {name} run on one node: {}", spec.replicas, tie.cause(views, "them"));
        return Some(if tie.is_expected() { cause } else { format!("{cause}; {}", tie.remedy()) });
    }

    // The other slots are tied to their own nodes by the same paths, but have an anonymous volume only by chance.
    let others = if tie.is_movable() { "" } else { ", and each other replica to its own node" };
    (!tie.is_expected()).then(|| format!("{}{others}; {}", tie.cause(views, &format!("{name}.{slot}")), tie.remedy()))
}

/// Returns `true` if their data ties all slots of a service to this node.
fn is_on_one_node(views: &Views, service: &Service, holder: &NodeId) -> bool {
    let is_there = |affinity: &VolumeAffinity| matches!(affinity, VolumeAffinity::At { node, .. } if node == holder);
    views.volume_affinities.get(&service.id).is_some_and(is_there)
        || service.spec.slot_numbers().all(|slot| views.slot_affinities.get(&(service.id, slot)).is_some_and(is_there))
}

/// Lists the services whose host paths will tie them once the cluster has homes, as in `db (/srv/db)`.
pub fn after_upgrade(views: &Views) -> Vec<String> {
    let mut tied = Vec::new();
    if views.upgrade.in_force >= FORMAT_WITH_HOMES {
        return tied;
    }

    for service in views.services.iter().filter(|service| service.spec.stays_with_data()) {
        let mut paths = BTreeSet::new();
        for (_, class) in service.spec.task.container.classified() {
            if let MountClass::HostPath(path) = class {
                paths.insert(escape::line(path));
            }
        }
        if !paths.is_empty() {
            tied.push(format!("{} ({})", service.spec.name, Vec::from_iter(paths).join(", ")));
        }
    }
    tied
}

//! Decides where the new volumes of a deployment must be created.
//!
//! The core keeps the volumes of existing services together. A deployment creates its services one after the other,
//! so `assets` and `web` could each create a volume on another node before `nginx`, which mounts both, exists.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::intent::model::home::HomeKind;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::mounts::MountClass;
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::plan::placement::{Amounts, NodeInput};
use shoal_cluster::{NodeId, Views};
use shoal_engine::volumes::users;
use shoal_operations::volumes::inventories::Inventories;

use crate::lookup::node_name;

/// Services that are connected through local volumes, and that must therefore run on one node.
#[derive(Debug)]
pub(super) struct Group<'a> {
    services: Vec<&'a ServiceSpec>,
    volumes: BTreeSet<&'a VolumeName>,
}

/// What a deployment must do before it writes a service.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// The core creates the service's volumes on the right node.
    Nothing,
    /// Another service is about to choose the node of the group.
    Wait,
    Place {
        volumes: BTreeSet<VolumeName>,
        node: NodeId,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Location {
    /// The volume is assigned to this node, and may have data.
    Stored(NodeId),
    /// The volume is assigned to this node, but was never created. A failed deployment can leave such a volume.
    Reserved(NodeId),
    /// The volume is not assigned, but this node has data for it.
    Unassigned(NodeId),
    Nowhere,
}

/// Returns the groups of the services that mount local volumes.
pub(super) fn of(specs: &[ServiceSpec]) -> Vec<Group<'_>> {
    let mut groups: Vec<Group<'_>> = Vec::new();
    for spec in specs {
        let own = common_volumes(spec);
        if own.is_empty() {
            continue;
        }

        let mut merged = Group { services: Vec::new(), volumes: own.clone() };
        for group in groups.extract_if(.., |group| !group.volumes.is_disjoint(&own)) {
            merged.services.extend(group.services);
            merged.volumes.extend(group.volumes);
        }
        merged.services.push(spec);
        groups.push(merged);
    }
    groups
}

/// Returns the local volumes that all slots of a service mount. Each task of a global service has its node's volumes.
fn common_volumes(spec: &ServiceSpec) -> BTreeSet<&VolumeName> {
    let mut volumes = BTreeSet::new();
    if spec.mode.is_global() {
        return volumes;
    }

    let container = &spec.task.container;
    for (_, class) in container.classified() {
        if let MountClass::Volume(name) = class
            && container.volumes().any(|common| common == name)
        {
            volumes.insert(name);
        }
    }
    volumes
}

/// Returns the existing service of a spec, if it mounts the same volumes.
fn deployed<'v>(views: &'v Views, spec: &ServiceSpec) -> Option<&'v Service> {
    views.services.named(spec.name.as_str()).filter(|service| common_volumes(&service.spec) == common_volumes(spec))
}

/// Returns the node that has a service's other data: a slot's volume, an anonymous volume or a host path.
fn tie(views: &Views, spec: &ServiceSpec) -> Option<NodeId> {
    let claims = views.claims();
    let container = &spec.task.container;
    let existing = views.services.named(spec.name.as_str());

    for slot in spec.slot_numbers() {
        let mut nodes: Vec<NodeId> = container.slot_volumes(slot).filter_map(|name| claims.node_of(&name)).collect();
        if let Some(service) = existing {
            nodes.extend(claims.unnamed_of_slot(service, &spec.task, slot).into_iter().map(|(_, node)| node));
        } else if spec.stays_with_data() {
            // A home outlives its service.
            let homes = container.classified().filter_map(|(_, class)| claims.home(spec, slot, class));
            nodes.extend(homes.filter(|(.., home)| home.kind != HomeKind::Shared).map(|(_, node, _)| node));
        }
        if let Some(node) = nodes.first() {
            return Some(*node);
        }
    }
    None
}

/// Returns `true` if the core creates the new volumes of a service next to data that the service already has.
fn follows_own_data(views: &Views, spec: &ServiceSpec) -> bool {
    common_volumes(spec).into_iter().any(|name| views.volumes.contains_key(name)) || tie(views, spec).is_some()
}

/// Returns the nodes that are up and that could run each of these services.
fn suitable_nodes<'v>(views: &'v Views, services: &[&ServiceSpec]) -> Vec<&'v NodeInput> {
    let mut nodes: Vec<&NodeInput> = views.inputs.nodes.iter().map(|node| &**node).collect();
    for spec in services {
        let reserved = Amounts { nano_cpus: spec.reserved.nano_cpus, memory_bytes: spec.reserved.memory_bytes };
        nodes.retain(|node| node.suits(spec) && reserved.fits(&node.capacity));
    }
    nodes
}

fn locate(views: &Views, inventories: &Inventories, name: &VolumeName) -> Location {
    let inventory = |node: &NodeId| inventories.get(node).and_then(|answer| answer.as_ref().ok());
    let with_data = inventories.keys().find(|node| inventory(node).is_some_and(|found| found.data_of(name).is_some()));
    let Some(holder) = views.volumes.get(name) else {
        return with_data.map_or(Location::Nowhere, |node| Location::Unassigned(*node));
    };

    let is_never_created = !views.created_volumes.contains(name)
        && inventory(holder).is_some_and(|found| !found.volumes.contains_key(name))
        && with_data.is_none()
        && users::live_tasks(views, name).is_empty();
    if is_never_created { Location::Reserved(*holder) } else { Location::Stored(*holder) }
}

impl<'a> Group<'a> {
    pub(super) fn service(&self, name: &str) -> Option<&'a ServiceSpec> {
        self.services.iter().copied().find(|spec| spec.name.as_str().eq_ignore_ascii_case(name))
    }

    /// Returns `true` if the deployment changes which nodes the group can use. Other groups are left as they are, so
    /// that a stack with a problem can still be scaled or get a new image.
    pub(super) fn changes(&self, views: &Views) -> bool {
        self.services.iter().any(|spec| {
            deployed(views, spec).is_none_or(|service| {
                service.spec.placement.constraints != spec.placement.constraints
                    || service.spec.reserved != spec.reserved
            })
        })
    }

    /// Returns the volumes whose copies on all nodes must be known before a decision.
    pub(super) fn uncertain_volumes(&self, views: &Views) -> BTreeSet<VolumeName> {
        let mut names: BTreeSet<VolumeName> = self.volumes.iter().copied().cloned().collect();
        if self.services.len() == 1 && !self.has_node(views) {
            names.clear();
        }
        names.retain(|name| !(views.volumes.contains_key(name) && views.created_volumes.contains(name)));
        names
    }

    /// Returns `true` if a service of the group has data that is assigned to a node.
    pub(super) fn has_node(&self, views: &Views) -> bool {
        self.services.iter().any(|spec| follows_own_data(views, spec))
    }

    /// Explains why the services of the group could not all run.
    pub(super) fn refusal(&self, views: &Views, inventories: &Inventories) -> Option<String> {
        let mut stored: BTreeMap<NodeId, Vec<&VolumeName>> = BTreeMap::new();
        for name in &self.volumes {
            if let Location::Stored(node) = locate(views, inventories, name) {
                stored.entry(node).or_default().push(name);
            }
        }

        // New constraints are accepted for existing data, because a move needs them first.
        if stored.len() > 1 && self.services.iter().any(|spec| deployed(views, spec).is_none()) {
            return self.describe_split(views, &stored);
        }

        // The service would follow the group's volumes, and leave its own data behind.
        for spec in self.services.iter().filter(|spec| deployed(views, spec).is_none()) {
            if let Some(node) = tie(views, spec)
                && let Some((holder, names)) = stored.iter().find(|(holder, _)| **holder != node)
            {
                let (name, from, to) = (names.first()?, node_name(views, holder), node_name(views, &node));
                return Some(format!(
                    "{}, but {} has data on {to} and {name} is on {from}: run `shoal volume move {name} {to}`, and \
                     deploy again",
                    self.describe(),
                    spec.name
                ));
            }
        }

        let is_free = stored.is_empty() && self.services.iter().all(|spec| tie(views, spec).is_none());
        if is_free && self.services.len() > 1 && suitable_nodes(views, &self.services).is_empty() {
            return Some(format!(
                "{}, but no node that is up meets the constraints and reservations of all of them: compare \
                 `deploy.placement` and `deploy.resources` with `shoal node inspect`",
                self.describe()
            ));
        }
        None
    }

    fn describe(&self) -> String {
        let mut names: Vec<&str> = self.services.iter().map(|spec| spec.name.as_str()).collect();
        names.sort_unstable();
        let volumes: Vec<&str> = self.volumes.iter().map(|name| name.as_str()).collect();
        format!("{} must run on one node with the volumes {}", names.join(", "), volumes.join(", "))
    }

    fn describe_split(&self, views: &Views, stored: &BTreeMap<NodeId, Vec<&VolumeName>>) -> Option<String> {
        let suitable = suitable_nodes(views, &self.services);
        let (to, staying) = stored
            .iter()
            .max_by_key(|(id, names)| (suitable.iter().any(|node| node.id == **id), views.is_up(id), names.len()))?;
        let target = node_name(views, to);

        let mut places = vec![format!("{} is on {target}", staying.first()?)];
        let mut commands = Vec::new();
        let mut moved = BTreeSet::new();
        for (node, names) in stored.iter().filter(|(node, _)| *node != to) {
            for name in names {
                if !moved.contains(*name) {
                    places.push(format!("{name} is on {}", node_name(views, node)));
                    commands.push(format!("`shoal volume move {name} {target}`"));
                }
                // A move takes along the volumes that an existing service mounts with this volume.
                moved.extend(views.services.iter().flat_map(|service| service.spec.volumes_with(name)));
            }
        }

        let (places, commands) = (places.join(" and "), commands.join(" and "));
        Some(format!("{}, but {places}: run {commands}, and deploy again", self.describe()))
    }

    /// Decides what must happen before `next` is written. Without `may_wait`, the result is never [`Decision::Wait`].
    pub(super) fn decide(
        &self,
        views: &Views,
        inventories: &Inventories,
        next: &ServiceSpec,
        may_wait: bool,
    ) -> Decision {
        let locations: Locations<'_> =
            self.volumes.iter().map(|name| (*name, locate(views, inventories, name))).collect();
        let suitable = suitable_nodes(views, &self.services);
        let makers = self.makers(views, next);

        let node = self.node_with_data(views, &locations, &suitable);
        if node.is_none() && !self.has_node(views) {
            // A service chooses for itself if it can, because it may have to follow the files in a host path.
            let own = common_volumes(next);
            let suits_all = suitable_nodes(views, &[next]).len() == suitable.len();
            let is_connected = makers.iter().any(|maker| !common_volumes(maker).is_disjoint(&own));
            if is_connected || (makers.is_empty() && suits_all) {
                return Decision::Nothing;
            }
            if may_wait && !makers.is_empty() {
                return Decision::Wait;
            }
        }
        let Some(node) = node.or_else(|| choose_node(views, &makers, &suitable)) else { return Decision::Nothing };

        // A new volume must stay unassigned if the core creates it, because it may inherit an anonymous volume's
        // files.
        let (following, free): (Vec<&ServiceSpec>, Vec<&ServiceSpec>) =
            makers.into_iter().chain([next]).partition(|spec| follows_own_data(views, spec));
        let left_to_core: BTreeSet<&VolumeName> = following.into_iter().flat_map(common_volumes).collect();
        let needed: BTreeSet<&VolumeName> = free.into_iter().flat_map(common_volumes).collect();

        let mut volumes = BTreeSet::new();
        for (name, location) in locations {
            let must_be_placed = match location {
                Location::Nowhere => needed.contains(name) && !left_to_core.contains(name),
                Location::Reserved(holder) => holder != node,
                Location::Stored(_) | Location::Unassigned(_) => false,
            };
            if must_be_placed {
                volumes.insert(name.clone());
            }
        }
        if volumes.is_empty() { Decision::Nothing } else { Decision::Place { volumes, node } }
    }

    /// Returns the other services of the group that exist already and that start tasks.
    fn makers(&self, views: &Views, next: &ServiceSpec) -> Vec<&'a ServiceSpec> {
        let mut makers = self.services.clone();
        makers.retain(|spec| {
            spec.name != next.name
                && deployed(views, spec).is_some_and(|service| service.spec.replicas > 0 && !service.is_idle())
        });
        makers
    }

    /// Returns the node that the group's existing data determines.
    fn node_with_data(&self, views: &Views, locations: &Locations<'_>, suitable: &[&NodeInput]) -> Option<NodeId> {
        let mut unassigned = None;
        let mut reserved = None;
        for location in locations.values() {
            match *location {
                Location::Stored(node) => return Some(node),
                Location::Unassigned(id) if suitable.iter().any(|node| node.id == id) => unassigned = Some(id),
                Location::Reserved(id) if suitable.iter().any(|node| node.id == id) => reserved = Some(id),
                Location::Unassigned(_) | Location::Reserved(_) | Location::Nowhere => {}
            }
        }
        self.services.iter().find_map(|spec| tie(views, spec)).or(unassigned).or(reserved)
    }
}

type Locations<'a> = BTreeMap<&'a VolumeName, Location>;

/// Chooses the node on which a service is about to create a volume, or else an active node with few volumes.
fn choose_node(views: &Views, makers: &[&ServiceSpec], suitable: &[&NodeInput]) -> Option<NodeId> {
    let services = makers.iter().filter_map(|spec| deployed(views, spec));
    let assigned: BTreeSet<NodeId> =
        services.flat_map(|service| views.assignments.slots(&service.id)).map(|(_, node)| node).collect();

    let best = suitable.iter().min_by_key(|node| {
        let volumes = views.volumes.values().filter(|holder| **holder == node.id).count();
        (!assigned.contains(&node.id), !node.active, volumes, node.id)
    });
    best.map(|node| node.id)
}

#[cfg(test)]
mod tests;

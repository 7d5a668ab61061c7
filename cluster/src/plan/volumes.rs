//! Restricts the placement of services that have volumes, or host paths with homes.
//!
//! A volume's data is on one node, so its tasks either run on that node or wait. If a volume does not exist yet, one
//! task creates it before the other tasks start. During a rollout, the volumes of both revisions are considered. See
//! `docs/internals/placement.md#volumes`.

mod makers;
mod slots;

use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use self::makers::Makers;
pub use self::slots::SlotAffinities;
use super::placement::{NodeInput, ServiceInput};
use super::plugins::Plugins;
use crate::id::{NodeId, ServiceId};
use crate::intent::model::constraint::Constraint;
use crate::intent::model::home::HomeKind;
use crate::intent::model::service::container::{ContainerOptions, VolumeName};
use crate::intent::model::service::{Mode, Service, ServiceSpec, anonymous};
use crate::intent::{Feature, Intent};
use crate::mutation::{self, Mutation};
use crate::name::Name;

/// The restriction that volumes put on the placement of a service, or of a slot that has its own volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeAffinity {
    /// None of the volumes exists yet. One slot may run on any node and creates them, while the other slots wait.
    Makes(VolumeName),
    /// A volume does not exist yet, and another service will create it.
    Waits {
        volume: VolumeName,
        /// The service that creates the volume.
        maker: ServiceId,
    },
    /// The volumes are on one node, or will be created there.
    At {
        /// One of the volumes that already exist on the node.
        volume: VolumeName,
        node: NodeId,
    },
    /// Two volumes are on different nodes, so the service cannot run.
    Conflict { one: (VolumeName, NodeId), other: (VolumeName, NodeId) },
}

/// The affinities of all services and slots. Global services have none, because each of their tasks stays on its node
/// and uses that node's volumes.
#[derive(Clone, Debug, Default)]
pub struct Affinities {
    /// The affinity of each service that has volumes which all its slots mount.
    pub services: BTreeMap<ServiceId, VolumeAffinity>,
    pub slots: SlotAffinities,
}

/// Returns the affinity of every service that has one.
pub fn affinities(intent: &Intent) -> BTreeMap<ServiceId, VolumeAffinity> {
    Affinities::of(intent).services
}

impl Affinities {
    /// Derives the affinities from the services and the volume claims, as if no plugin had a global scope.
    pub fn of(intent: &Intent) -> Self {
        Self::of_mounts(intent, Cow::Borrowed)
    }

    /// Derives the affinities from the services, the volume claims and the scopes of plugins.
    pub fn with_plugins(intent: &Intent, plugins: Plugins<'_>) -> Self {
        Self::of_mounts(intent, |container| plugins.without_global(intent, container))
    }

    /// `tied` returns a container with only the mounts that can tie it to a node.
    fn of_mounts<'a>(intent: &'a Intent, tied: impl Fn(&'a ContainerOptions) -> Cow<'a, ContainerOptions>) -> Self {
        if mutation::on(Mutation::VolumesUnplanned) {
            return Self::default();
        }

        let mut services = BTreeMap::new();
        let mut makers = Makers::new();
        let mut without_node = Vec::new();
        let mut with_slot_volumes = Vec::new();

        // First handle the services that an existing volume ties to a node. They create new volumes first.
        for mounter in mounters(intent, &tied) {
            if mounter.container.volumes().next().is_some() {
                let Some(affinity) = existing_affinity(intent, &mounter, &mut makers) else {
                    without_node.push(mounter);
                    continue;
                };
                services.insert(mounter.service.id, affinity);
            }
            if mounter.has_own_volumes() {
                with_slot_volumes.push(mounter);
            }
        }

        // Slots create their own volumes before other services do, so that the slots are spread over the nodes.
        let slots = slots::affinities(intent, &with_slot_volumes, &mut makers);
        services.extend(makers::affinities(intent, without_node, makers));

        Self { services, slots }
    }

    /// Returns `true` if a volume that a slot needs is on a node other than `node`.
    pub(super) fn is_elsewhere(&self, slot: &(ServiceId, u32), node: &NodeId) -> bool {
        self.services.get(&slot.0).into_iter().chain(self.slots.get(slot)).any(|affinity| affinity.is_elsewhere(node))
    }

    /// Applies the restrictions of a service and its slots to the service's placement input.
    pub(super) fn bind(&self, service: &mut ServiceInput) {
        if let Some(affinity) = self.services.get(&service.id) {
            affinity.bind(service);
        }
        for ((_, slot), affinity) in self.slots.range((service.id, 0)..=(service.id, u32::MAX)) {
            service.bindings.insert(service.placed_as(*slot), affinity.into());
        }
    }
}

/// A service that volumes or homes can tie to a node.
struct Mounter<'a> {
    service: &'a Service,
    /// The container with only the named volumes that can tie it to a node.
    container: Cow<'a, ContainerOptions>,
    /// Whether the service's name is in the claim of an anonymous volume or of a home.
    has_unnamed: bool,
}

impl Mounter<'_> {
    fn has_own_volumes(&self) -> bool {
        self.has_unnamed || self.container.has_slot_volumes()
    }

    /// Returns the volumes and homes of one slot, without the named volumes that all slots mount.
    fn own_volumes(&self, intent: &Intent, slot: u32) -> Vec<VolumeName> {
        let mut names: Vec<VolumeName> = self.container.slot_volumes(slot).collect();
        if self.has_unnamed {
            names.extend(
                intent
                    .claims()
                    .unnamed_of_slot(self.service, &self.service.spec.task, slot)
                    .into_iter()
                    .map(|(name, _)| name),
            );
        }
        names
    }
}

/// Returns the services that need an affinity, in order of name.
fn mounters<'a>(
    intent: &'a Intent,
    tied: impl Fn(&'a ContainerOptions) -> Cow<'a, ContainerOptions>,
) -> Vec<Mounter<'a>> {
    // An image's `VOLUME` is in no spec, so only the claims lead to such services.
    let mut owners: BTreeSet<Name> = BTreeSet::new();
    if intent.has_homes() {
        owners.extend(intent.volumes().keys().filter_map(anonymous::owner).map(|(service, _)| service));
        let homes = intent.homes().values().filter(|(_, home)| home.kind != HomeKind::Shared);
        owners.extend(homes.map(|(_, home)| home.service.clone()));
    }

    let with_named = intent.services_with(Feature::Mounts).filter(|service| mounts_volumes(service));
    let with_unnamed = owners.iter().filter_map(|name| intent.service_named(name));
    let by_name: BTreeMap<&Name, &Service> = with_named.chain(with_unnamed).map(|it| (&it.spec.name, it)).collect();

    let mut mounters = Vec::new();
    for (name, service) in by_name {
        // A service without replicas, or a job between its runs, neither waits for a volume nor creates one.
        if !service.spec.mode.is_global() && service.spec.replicas > 0 && !service.is_idle() {
            mounters.push(Mounter {
                service,
                container: tied(&service.spec.task.container),
                has_unnamed: owners.contains(name),
            });
        }
    }
    mounters
}

/// Returns the affinity of a service whose slots all mount a common volume, or `None` if none of its volumes exists.
/// If only the volume of a single slot exists, the common volumes are created next to that volume.
fn existing_affinity(intent: &Intent, mounter: &Mounter<'_>, makers: &mut Makers) -> Option<VolumeAffinity> {
    let Mounter { service, container, .. } = mounter;
    let slots = if mounter.has_own_volumes() { service.spec.slot_numbers() } else { 0..0 };
    let mut volumes = container.volumes().cloned().chain(slots.flat_map(|slot| mounter.own_volumes(intent, slot)));
    let (volume, node) = volumes.find_map(|name| intent.claims().node_of(&name).map(|node| (name, node)))?;
    if let Some([one, other]) = apart(intent, container) {
        return Some(VolumeAffinity::Conflict { one, other });
    }

    for name in container.volumes().filter(|name| !intent.volumes().contains_key(*name)) {
        makers.entry(name.clone()).or_insert(service.id);
    }
    Some(VolumeAffinity::At { volume, node })
}

/// Returns two of the volumes that all tasks mount and that are on different nodes, if there are any.
pub fn apart(intent: &Intent, container: &ContainerOptions) -> Option<[(VolumeName, NodeId); 2]> {
    on_two_nodes(intent, container.volumes().cloned())
}

/// Returns two volumes that a spec needs on one node and that are on different nodes, if there are any.
pub fn apart_in_any_slot(intent: &Intent, spec: &ServiceSpec) -> Option<[(VolumeName, NodeId); 2]> {
    let container = &spec.task.container;
    if !container.has_slot_volumes() {
        return apart(intent, container);
    }
    if container.volumes().next().is_some() {
        return on_two_nodes(intent, spec.volumes().into_iter());
    }

    spec.slot_numbers().find_map(|slot| on_two_nodes(intent, container.slot_volumes(slot)))
}

fn on_two_nodes(intent: &Intent, volumes: impl Iterator<Item = VolumeName>) -> Option<[(VolumeName, NodeId); 2]> {
    let mut claimed = volumes.filter_map(|name| intent.volumes().get(&name).map(|node| (name, *node)));
    let one = claimed.next()?;
    let other = claimed.find(|(_, node)| *node != one.1)?;
    Some([one, other])
}

/// Returns `true` if the current revision or the base revision of a service mounts a named volume.
fn mounts_volumes(service: &Service) -> bool {
    let mut specs = service.base().map(|base| &base.spec).into_iter().chain([&service.spec]);
    specs.any(|spec| spec.task.container.volumes().next().is_some() || spec.task.container.has_slot_volumes())
}

/// Pins the slots of a service whose base revision needs volumes on a node, while its new revision needs no node yet.
///
/// Until the rollout ends, a slot may still need a task of the base revision, so it stays with the volumes. If their
/// node accepts no tasks, the slots are not pinned, so that the service does not wait forever. Only the new revision
/// can then start on the other nodes.
pub(super) fn pinned_by_volumes(
    intent: &Intent,
    affinities: &Affinities,
    nodes: &[Arc<NodeInput>],
) -> BTreeMap<(ServiceId, u32), NodeId> {
    let is_free = |service: &&Service| {
        service.spec.mode == Mode::Replicated
            && matches!(affinities.services.get(&service.id), None | Some(VolumeAffinity::Makes(_)))
    };

    let mut pinned = BTreeMap::new();
    for service in intent.services().filter(is_free) {
        let Some(base) = service.base() else { continue };
        if !mounts_volumes(service) || intent.in_use(service).count() <= 1 {
            continue;
        }

        // Slots that are about to get their own volumes must spread, because they stay where they create them.
        let spreads = service.spec.task.container.has_slot_volumes() && !affinities.services.contains_key(&service.id);
        let common = base.spec.task.container.volumes().find_map(|name| intent.volumes().get(name));
        let holders: Vec<(u32, NodeId)> = match common {
            Some(_) if spreads => continue,
            Some(holder) => (1..=service.spec.replicas).map(|slot| (slot, *holder)).collect(),
            None => slots::base_holders(intent, service).collect(),
        };

        for (slot, holder) in holders {
            let is_active = nodes.binary_search_by_key(&holder, |node| node.id).is_ok_and(|index| nodes[index].active);
            if is_active && !affinities.is_elsewhere(&(service.id, slot), &holder) {
                pinned.insert((service.id, slot), holder);
            }
        }
    }

    pinned
}

impl VolumeAffinity {
    /// Returns `true` if one of the volumes is on a node other than `node`.
    fn is_elsewhere(&self, node: &NodeId) -> bool {
        match self {
            Self::At { node: at, .. } => at != node,
            Self::Conflict { .. } => true,
            Self::Makes(_) | Self::Waits { .. } => false,
        }
    }

    /// Applies the restriction to a service's placement input.
    fn bind(&self, service: &mut ServiceInput) {
        match self {
            Self::Makes(_) => service.replicas = service.replicas.min(1),
            Self::Waits { .. } => service.replicas = 0,
            Self::At { node, .. } => service.constraints.push(Constraint::node(node)),
            // No node can meet both constraints, so the slots stay pending.
            Self::Conflict { one, other } => {
                service.constraints.extend([Constraint::node(&one.1), Constraint::node(&other.1)]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;
    use crate::crdt::Actor;
    use crate::id::RolloutId;
    use crate::intent::model::history::{Ended, Kept};
    use crate::intent::model::node::{Availability, NodeIntent, NodeSpec};
    use crate::intent::model::service::container::Mount;
    use crate::intent::model::update::{Rollout, Ruling, Verdict};
    use crate::membership::member::MemberState;
    use crate::plan::tests::{SHOAL, id, membership, service};
    use crate::plan::{self, Plan, plan};
    use crate::reports::Reports;
    use crate::reports::task::TaskState;
    use crate::signer::HashSigner;

    pub(super) fn name(text: &str) -> VolumeName {
        VolumeName::new(text).expect("a valid name")
    }

    /// Creates a service that mounts these volumes. Its name is a letter, so services sort by `number`.
    fn mounting(number: u8, replicas: u32, volumes: &[&str]) -> Service {
        let letter = char::from(b'a' + number);
        let mut service = service(number, &letter.to_string(), replicas, 1);
        service.spec.task.container.mounts = volumes.iter().map(|volume| Mount::volume(name(volume))).collect();
        service
    }

    /// Creates intent with these services. Each claim is a node number and a volume name.
    pub(super) fn intent(services: &[Service], claims: &[(u8, &str)]) -> Intent {
        let mut intent = Intent::new(Actor { node: id(99), epoch: 1 }, HashSigner::manager());
        for service in services {
            intent.write_service(1, service);
        }
        let mut authors: BTreeMap<u8, Intent> = BTreeMap::new();
        for (number, volume) in claims {
            let author = authors
                .entry(*number)
                .or_insert_with(|| Intent::new(Actor { node: id(*number), epoch: 1 }, HashSigner::manager()));
            intent.learn(author.claim_volume(1, &name(volume)));
        }
        intent
    }

    pub(super) fn planned(intent: &Intent, nodes: &[(u8, MemberState)]) -> Plan {
        plan(&SHOAL, intent, &membership(nodes), &Reports::new(id(0), 1))
    }

    pub(super) fn nodes_of(plan: &Plan, number: u8) -> Vec<(u32, NodeId)> {
        plan.assignments.slots(&ServiceId([number; 16])).collect()
    }

    pub(super) const THREE: [(u8, MemberState); 2] = [(1, MemberState::Alive), (2, MemberState::Alive)];

    #[test]
    fn slots_follow_the_created_volume() {
        let services = [mounting(1, 3, &["data"]), service(2, "free", 3, 1)];
        let before = planned(&intent(&services, &[]), &THREE);
        assert_eq!(nodes_of(&before, 1).len(), 1);
        assert_eq!(nodes_of(&before, 2).len(), 3);
        for holder in 0..3 {
            let after = planned(&intent(&services, &[(holder, "data")]), &THREE);
            assert_eq!(nodes_of(&after, 1), [1, 2, 3].map(|slot| (slot, id(holder))));
        }
    }

    #[test]
    fn slots_wait_while_volume_node_is_down() {
        let intent = intent(&[mounting(1, 2, &["data"])], &[(1, "data")]);
        let down = planned(&intent, &[(1, MemberState::Down), (2, MemberState::Alive)]);
        assert_eq!(nodes_of(&down, 1), []);
        assert_eq!(nodes_of(&planned(&intent, &THREE), 1).len(), 2, "the slots run again once the node is back");
    }

    #[test]
    fn first_service_by_name_creates_a_volume() {
        let services = [mounting(1, 1, &["data"]), mounting(2, 1, &["log", "data"]), mounting(3, 1, &["log"])];
        let affinities = affinities(&intent(&services, &[]));
        let of = |number: u8| &affinities[&ServiceId([number; 16])];
        assert_eq!(*of(1), VolumeAffinity::Makes(name("data")));
        assert_eq!(*of(2), VolumeAffinity::Waits { volume: name("data"), maker: ServiceId([1; 16]) });
        // Service 3 does not wait for service 2, which is waiting itself.
        assert_eq!(*of(3), VolumeAffinity::Makes(name("log")));
    }

    #[test]
    fn service_without_replicas_creates_nothing() {
        let affinities = affinities(&intent(&[mounting(1, 0, &["data"]), mounting(2, 1, &["data"])], &[]));
        assert_eq!(affinities.get(&ServiceId([1; 16])), None);
        assert_eq!(affinities[&ServiceId([2; 16])], VolumeAffinity::Makes(name("data")));
    }

    #[test]
    fn bound_service_creates_its_other_volumes() {
        let services = [mounting(1, 1, &["new"]), mounting(2, 2, &["data", "new"])];
        let intent = intent(&services, &[(2, "data")]);
        let affinities = affinities(&intent);
        let waits = VolumeAffinity::Waits { volume: name("new"), maker: ServiceId([2; 16]) };
        assert_eq!(affinities[&ServiceId([1; 16])], waits);
        assert_eq!(affinities[&ServiceId([2; 16])], VolumeAffinity::At { volume: name("data"), node: id(2) });
    }

    #[test]
    fn volumes_on_two_nodes_block_the_service() {
        let intent = intent(&[mounting(1, 1, &["one", "two"])], &[(1, "one"), (2, "two")]);
        let conflict = VolumeAffinity::Conflict { one: (name("one"), id(1)), other: (name("two"), id(2)) };
        assert_eq!(affinities(&intent)[&ServiceId([1; 16])], conflict);
        assert_eq!(nodes_of(&planned(&intent, &THREE), 1), []);
    }

    /// Creates intent in which service 1 is being updated to mount `volumes`. Its base revision has two slots that
    /// mount `data` on node 1.
    fn moving(volumes: &[&str], verdict: Verdict) -> Intent {
        let before = mounting(1, 2, &["data"]);
        let kept =
            Kept { version: 1, revision: 1, author: id(0), written_ms: 1, ended: Ended::Completed, spec: before.spec };
        let rollout = Rollout { id: RolloutId(7), started_ms: 1, backward: false };
        let history = alloc::vec![kept];
        let service = Service { version: 2, revision: 2, rollout: Some(rollout), history, ..mounting(1, 2, volumes) };

        let mut intent = intent(&[service], &[(1, "data"), (2, "other")]);
        intent.write_ruling(
            1,
            &Ruling {
                service: ServiceId([1; 16]),
                rollout: RolloutId(7),
                verdict,
                task: None,
                canary: Default::default(),
                basis: None,
                is_unproven: false,
                has_worked_early: false,
            },
        );
        intent
    }

    /// Otherwise a slot that still runs the base revision would move and find an empty volume on its new node.
    #[test]
    fn slots_stay_with_volume_during_rollout() {
        use Verdict::{Completed, Paused, Progressing, RollbackCompleted, RolledBack};
        let there = [(1_u32, id(1)), (2, id(1))];
        for (volumes, verdict, expected) in [
            (&[][..], Progressing, &there[..]),
            (&[], Paused, &there),
            (&[], RolledBack, &there),
            (&["new"], Progressing, &there[..1]),
            (&["new"], RollbackCompleted, &there),
            (&["other"], Progressing, &[(1, id(2)), (2, id(2))]),
            (&["other"], RolledBack, &there),
        ] {
            let plan = planned(&moving(volumes, verdict), &THREE);
            assert_eq!(nodes_of(&plan, 1), expected, "{volumes:?} {verdict:?}");
        }

        let free = planned(&intent(&[mounting(1, 2, &[])], &[]), &THREE);
        assert_eq!(nodes_of(&planned(&moving(&[], Completed), &THREE), 1), nodes_of(&free, 1));
    }

    /// Otherwise the slot would stay on a node that cannot start its next task, and the rollout would never end.
    #[test]
    fn slot_leaves_paused_node_for_its_volume() {
        let mut reports = Reports::new(id(0), 1);
        let addresses = crate::address::Block::derive(&SHOAL, &id(1), Some(1)).host(2);
        let runs = plan::tests::task(1, 1, 1, TaskState::Running, addresses);
        plan::tests::report(&mut reports, 1, 1, [runs]);

        let none = (&["data", "other"][..], None);
        for (volumes, expected) in [(&[][..], Some(1)), (&["data"], Some(1)), (&["other"], Some(2)), none] {
            let mut intent = intent(&[mounting(1, 1, volumes)], &[(1, "data"), (2, "other")]);
            let spec = NodeSpec { availability: Availability::Pause, ..NodeSpec::default() };
            intent.write_node(1, &NodeIntent { node: id(1), version: 1, index: 0, removed: false, spec });
            let plan = plan(&SHOAL, &intent, &membership(&THREE), &reports);
            let expected: Vec<(u32, NodeId)> = expected.map(|node| (1, id(node))).into_iter().collect();
            assert_eq!(nodes_of(&plan, 1), expected, "{volumes:?}");
        }
    }

    /// This also covers a node that is permanently lost.
    #[test]
    fn rollout_leaves_an_unavailable_volume_node() {
        let mut drained = moving(&[], Verdict::Progressing);
        let spec = NodeSpec { availability: Availability::Drain, ..NodeSpec::default() };
        drained.write_node(1, &NodeIntent { node: id(1), version: 1, index: 0, removed: false, spec });

        let down = [(1, MemberState::Down), (2, MemberState::Alive)];
        for plan in [planned(&drained, &THREE), planned(&moving(&[], Verdict::Progressing), &down)] {
            let nodes = nodes_of(&plan, 1);
            assert!(nodes.len() == 2 && nodes.iter().all(|(_, node)| *node != id(1)), "{nodes:?}");
        }
    }

    #[test]
    fn global_services_use_local_volumes() {
        let mut global = mounting(1, 1, &["data"]);
        global.spec.mode = crate::intent::model::service::Mode::Global;
        let intent = intent(&[global], &[(1, "data")]);
        assert!(affinities(&intent).is_empty());
        assert_eq!(nodes_of(&planned(&intent, &THREE), 1).len(), 3);
    }

    #[test]
    fn older_volume_wins_and_forged_claim_loses() {
        let claim = |number: u8, at_ms| {
            Intent::new(Actor { node: id(number), epoch: 1 }, HashSigner::manager()).claim_volume(at_ms, &name("data"))
        };
        let earlier = claim(1, 5);
        let later = claim(2, 6);

        for order in [[&earlier, &later], [&later, &earlier]] {
            let mut intent = intent(&[], &[]);
            for entry in order {
                intent.learn(entry.clone());
            }
            assert_eq!(intent.volumes().get(&name("data")), Some(&id(1)));
            intent.release_volume(9, &name("data"));
            assert!(intent.volumes().is_empty());
        }

        let mut forged = later;
        forged.version.value = Some(crate::wire::encode(&id(7)));
        let mut intent = intent(&[], &[]);
        intent.learn(forged);
        assert!(intent.volumes().is_empty());
    }
}

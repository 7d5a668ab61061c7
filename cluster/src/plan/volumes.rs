//! Volumes: where the tasks of services that mount named volumes may run.
//!
//! Input: services, and which node claims which volume. Output: how each service is bound by its volumes, as an input
//! of placement. A volume's data is on one node, so its tasks run there or wait; a volume that does not exist yet is
//! made by one task, before the others start. While a service moves from one revision to another both count. See
//! `docs/scheduling.md#volumes`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;

use super::placement::{NodeInput, ServiceInput};
use crate::id::{NodeId, ServiceId};
use crate::intent::Intent;
use crate::intent::model::constraint::Constraint;
use crate::intent::model::service::container::{ContainerOptions, VolumeName};
use crate::intent::model::service::{Mode, Service};
use crate::mutation::{self, Mutation};

/// How a service is bound by the volumes that it mounts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeAffinity {
    /// None of them exists yet: one of its slots may run anywhere and makes them, the others wait.
    Makes(VolumeName),
    /// This one does not exist yet, and another service is to make it.
    Waits {
        /// The volume.
        volume: VolumeName,
        /// The service that makes it.
        maker: ServiceId,
    },
    /// They are on this node, or will be.
    At {
        /// One of the volumes that exist there.
        volume: VolumeName,
        /// The node.
        node: NodeId,
    },
    /// Two are on different nodes: it cannot run.
    Conflict {
        /// One volume and where it is.
        one: (VolumeName, NodeId),
        /// Another volume and where it is.
        other: (VolumeName, NodeId),
    },
}

/// Returns the affinities of all services that have one. A global service has none: its tasks never leave their nodes,
/// and each uses the volumes there.
pub fn affinities(intent: &Intent) -> BTreeMap<ServiceId, VolumeAffinity> {
    let mut affinities = BTreeMap::new();
    if mutation::on(Mutation::VolumesUnplanned) {
        return affinities;
    }
    let mut makers: BTreeMap<&VolumeName, ServiceId> = BTreeMap::new();
    // One without slots waits for nothing, and makes nothing that others could wait for.
    let bound = |service: &&Service| !service.spec.mode.is_global() && service.spec.replicas > 0 && mounts(service);
    let mut unbound = BTreeSet::new();
    // Those that know where they run make their other volumes there, whatever those say whose place is still open.
    for service in intent.services().filter(bound) {
        let (_, task) = service.effective(intent.verdict(service));
        let volumes = || task.container.volumes();
        let mut claimed = volumes().filter_map(|name| Some((name, *intent.volumes().get(name)?)));
        let Some((volume, node)) = claimed.next() else {
            if volumes().next().is_some() {
                unbound.insert(service.id);
            }
            continue;
        };
        let affinity = match apart(intent, &task.container) {
            Some([one, other]) => VolumeAffinity::Conflict { one, other },
            None => {
                for name in volumes().filter(|name| !intent.volumes().contains_key(*name)) {
                    makers.entry(name).or_insert(service.id);
                }
                VolumeAffinity::At { volume: volume.clone(), node }
            }
        };
        affinities.insert(service.id, affinity);
    }
    for service in intent.services().filter(|service| unbound.contains(&service.id)) {
        let (_, task) = service.effective(intent.verdict(service));
        let volumes = || task.container.volumes();
        let taken = volumes().find_map(|name| Some((name, *makers.get(name)?)));
        let affinity = match (taken, volumes().next()) {
            (Some((volume, maker)), _) => VolumeAffinity::Waits { volume: volume.clone(), maker },
            (None, Some(volume)) => {
                makers.extend(volumes().map(|name| (name, service.id)));
                VolumeAffinity::Makes(volume.clone())
            }
            (None, None) => continue,
        };
        affinities.insert(service.id, affinity);
    }
    affinities
}

/// Returns two volumes that a container is to mount, and where they are, if no node has both.
pub fn apart(intent: &Intent, container: &ContainerOptions) -> Option<[(VolumeName, NodeId); 2]> {
    let mut claimed = container.volumes().filter_map(|name| Some((name.clone(), *intent.volumes().get(name)?)));
    let one = claimed.next()?;
    let other = claimed.find(|(_, node)| *node != one.1)?;
    Some([one, other])
}

/// Returns `true` if the tasks of a service mount volumes, or did before they moved.
fn mounts(service: &Service) -> bool {
    let mut specs = service.base().map(|base| &base.spec).into_iter().chain([&service.spec]);
    specs.any(|spec| spec.task.container.volumes().next().is_some())
}

/// Returns the slots that may still be given a task whose volumes are on a node, while their service moves to a
/// revision that is not bound to one: they are pinned there. If that node takes no tasks, others run the slots, so
/// that the service does not wait for ever; there only the new revision starts.
pub(super) fn pinned_by_volumes(
    intent: &Intent,
    affinities: &BTreeMap<ServiceId, VolumeAffinity>,
    nodes: &[Arc<NodeInput>],
) -> BTreeMap<(ServiceId, u32), NodeId> {
    let is_free = |service: &&Service| {
        service.spec.mode == Mode::Replicated
            && matches!(affinities.get(&service.id), None | Some(VolumeAffinity::Makes(_)))
    };
    let pinned = intent.services().filter(is_free).filter_map(|service| {
        let mut volumes = service.base()?.spec.task.container.volumes();
        let at = *volumes.find_map(|name| intent.volumes().get(name))?;
        let stay = service.in_use(intent.verdict(service)).count() > 1
            && nodes.iter().any(|node| node.id == at && node.active);
        stay.then(|| (1..=service.spec.replicas).map(move |slot| ((service.id, slot), at)))
    });
    pinned.flatten().collect()
}

impl VolumeAffinity {
    /// Returns `true` if one of the volumes is on another node than this one.
    pub(super) fn is_elsewhere(&self, node: &NodeId) -> bool {
        match self {
            Self::At { node: at, .. } => at != node,
            Self::Conflict { .. } => true,
            Self::Makes(_) | Self::Waits { .. } => false,
        }
    }

    /// Adds it to the input of placement.
    pub(super) fn bind(&self, service: &mut ServiceInput) {
        match self {
            Self::Makes(_) => service.replicas = service.replicas.min(1),
            Self::Waits { .. } => service.replicas = 0,
            Self::At { node, .. } => service.constraints.push(Constraint::node(node)),
            // No node is both.
            Self::Conflict { one, other } => {
                service.constraints.extend([Constraint::node(&one.1), Constraint::node(&other.1)]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;
    use alloc::vec::Vec;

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

    fn name(text: &str) -> VolumeName {
        VolumeName::new(text).expect("a valid name")
    }

    /// Service `number`, whose name is a letter, with these volumes.
    fn mounting(number: u8, replicas: u32, volumes: &[&str]) -> Service {
        let letter = char::from(b'a' + number);
        let mut service = service(number, &letter.to_string(), replicas, 1);
        service.spec.task.container.mounts = volumes.iter().map(|volume| Mount::volume(name(volume))).collect();
        service
    }

    /// Intent with these services, in which these nodes claimed these volumes.
    fn intent(services: &[Service], claims: &[(u8, &str)]) -> Intent {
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

    fn planned(intent: &Intent, nodes: &[(u8, MemberState)]) -> Plan {
        plan(&SHOAL, intent, &membership(nodes), &Reports::new(id(0), 1))
    }

    fn nodes_of(plan: &Plan, number: u8) -> Vec<(u32, NodeId)> {
        plan.assignments.slots(&ServiceId([number; 16])).collect()
    }

    const THREE: [(u8, MemberState); 2] = [(1, MemberState::Alive), (2, MemberState::Alive)];

    #[test]
    fn one_slot_makes_a_volume_and_all_are_then_where_it_is() {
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
    fn no_slot_runs_while_the_node_of_its_volume_is_down() {
        let intent = intent(&[mounting(1, 2, &["data"])], &[(1, "data")]);
        let down = planned(&intent, &[(1, MemberState::Down), (2, MemberState::Alive)]);
        assert_eq!(nodes_of(&down, 1), []);
        assert_eq!(nodes_of(&planned(&intent, &THREE), 1).len(), 2, "it runs again once the node is back");
    }

    #[test]
    fn of_two_services_that_would_make_a_volume_the_first_by_name_does() {
        let services = [mounting(1, 1, &["data"]), mounting(2, 1, &["log", "data"]), mounting(3, 1, &["log"])];
        let affinities = affinities(&intent(&services, &[]));
        let of = |number: u8| &affinities[&ServiceId([number; 16])];
        assert_eq!(*of(1), VolumeAffinity::Makes(name("data")));
        assert_eq!(*of(2), VolumeAffinity::Waits { volume: name("data"), maker: ServiceId([1; 16]) });
        // It does not wait for one that waits.
        assert_eq!(*of(3), VolumeAffinity::Makes(name("log")));
    }

    #[test]
    fn nobody_waits_for_a_service_without_slots() {
        let affinities = affinities(&intent(&[mounting(1, 0, &["data"]), mounting(2, 1, &["data"])], &[]));
        assert_eq!(affinities.get(&ServiceId([1; 16])), None);
        assert_eq!(affinities[&ServiceId([2; 16])], VolumeAffinity::Makes(name("data")));
    }

    #[test]
    fn a_service_that_knows_its_node_makes_its_other_volumes_there() {
        let services = [mounting(1, 1, &["new"]), mounting(2, 2, &["data", "new"])];
        let intent = intent(&services, &[(2, "data")]);
        let affinities = affinities(&intent);
        let waits = VolumeAffinity::Waits { volume: name("new"), maker: ServiceId([2; 16]) };
        assert_eq!(affinities[&ServiceId([1; 16])], waits);
        assert_eq!(affinities[&ServiceId([2; 16])], VolumeAffinity::At { volume: name("data"), node: id(2) });
    }

    #[test]
    fn volumes_on_two_nodes_let_nothing_run() {
        let intent = intent(&[mounting(1, 1, &["one", "two"])], &[(1, "one"), (2, "two")]);
        let torn = VolumeAffinity::Conflict { one: (name("one"), id(1)), other: (name("two"), id(2)) };
        assert_eq!(affinities(&intent)[&ServiceId([1; 16])], torn);
        assert_eq!(nodes_of(&planned(&intent, &THREE), 1), []);
    }

    /// Intent in which service 1, with two slots that mount `data` from node 1, moves to these volumes, and this is
    /// the verdict.
    fn moving(volumes: &[&str], verdict: Verdict) -> Intent {
        let before = mounting(1, 2, &["data"]);
        let kept =
            Kept { version: 1, revision: 1, author: id(0), written_ms: 1, ended: Ended::Completed, spec: before.spec };
        let (rollout, history) = (Rollout { id: RolloutId(7), started_ms: 1, backward: false }, alloc::vec![kept]);
        let service = Service { version: 2, revision: 2, rollout: Some(rollout), history, ..mounting(1, 2, volumes) };
        let mut intent = intent(&[service], &[(1, "data"), (2, "other")]);
        intent.write_ruling(1, &Ruling { service: ServiceId([1; 16]), rollout: RolloutId(7), verdict, task: None });
        intent
    }

    /// A slot that had not moved found an empty volume on another node, and the task with the data ended.
    #[test]
    fn slots_stay_where_their_volume_is_until_all_have_left_it() {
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

    /// Its slot stayed on the paused node, which can never start a task that mounts them, and the rollout never ended.
    #[test]
    fn a_slot_leaves_a_paused_node_for_the_volumes_of_its_next_task() {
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

    /// As when its node is gone for good.
    #[test]
    fn a_service_leaves_a_volume_whose_node_takes_no_tasks() {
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
    fn global_services_use_the_volumes_of_each_node() {
        let mut global = mounting(1, 1, &["data"]);
        global.spec.mode = crate::intent::model::service::Mode::Global;
        let intent = intent(&[global], &[(1, "data")]);
        assert!(affinities(&intent).is_empty());
        assert_eq!(nodes_of(&planned(&intent, &THREE), 1).len(), 3);
    }

    #[test]
    fn of_two_claims_the_later_counts_whatever_came_first_and_one_for_another_never() {
        let claim = |number: u8, at_ms| {
            Intent::new(Actor { node: id(number), epoch: 1 }, HashSigner::manager()).claim_volume(at_ms, &name("data"))
        };
        let (earlier, later) = (claim(1, 5), claim(2, 6));
        for order in [[&earlier, &later], [&later, &earlier]] {
            let mut intent = intent(&[], &[]);
            order.into_iter().for_each(|entry| {
                intent.learn(entry.clone());
            });
            assert_eq!(intent.volumes().get(&name("data")), Some(&id(2)));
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

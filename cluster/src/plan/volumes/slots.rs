//! Ties each slot that has its own volumes, such as `data-{{.Task.Slot}}`, or its own homes to their node.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::{Makers, Mounter, VolumeAffinity};
use crate::id::{NodeId, ServiceId};
use crate::intent::Intent;
use crate::intent::model::service::Service;
use crate::plan::placement::Binding;

/// The affinity of each slot that has its own volumes.
pub type SlotAffinities = BTreeMap<(ServiceId, u32), VolumeAffinity>;

/// Returns the affinities of the slots of these services, and records which service creates each new volume.
pub(super) fn affinities(intent: &Intent, mounters: &[Mounter<'_>], makers: &mut Makers) -> SlotAffinities {
    let claims = intent.claims();
    let mut affinities = SlotAffinities::new();
    let mut without_node = Vec::new();

    // Slots that an existing volume ties to a node have priority in creating new volumes.
    for mounter in mounters {
        let Mounter { service, container, .. } = mounter;
        for slot in placed_slots(intent, service) {
            // The slot's own volumes come first, so that explanations name one of them.
            let mut volumes = mounter.own_volumes(intent, slot);
            if volumes.is_empty() {
                continue;
            }
            volumes.extend(container.volumes().cloned());
            let mut claimed = volumes.iter().filter_map(|name| Some((name.clone(), claims.node_of(name)?)));
            let Some(one) = claimed.next() else {
                without_node.push(((service.id, slot), container.slot_volumes(slot).collect::<Vec<_>>()));
                continue;
            };

            let affinity = match claimed.find(|(_, node)| *node != one.1) {
                Some(other) => VolumeAffinity::Conflict { one, other },
                None => {
                    for name in volumes.iter().filter(|name| claims.node_of(name).is_none()) {
                        makers.entry(name.clone()).or_insert(service.id);
                    }
                    VolumeAffinity::At { volume: one.0, node: one.1 }
                }
            };
            affinities.insert((service.id, slot), affinity);
        }
    }

    for (slot, volumes) in without_node {
        let taken = volumes.iter().find_map(|name| Some((name, *makers.get(name)?)));
        let affinity = match (taken, volumes.first()) {
            (Some((volume, maker)), _) => VolumeAffinity::Waits { volume: volume.clone(), maker },
            (None, Some(volume)) => {
                makers.extend(volumes.iter().map(|name| (name.clone(), slot.0)));
                VolumeAffinity::Makes(volume.clone())
            }
            (None, None) => continue,
        };
        affinities.insert(slot, affinity);
    }

    affinities
}

/// Returns the slots that placement assigns: all slots of a service, or the slots of a job whose turn it is.
fn placed_slots(intent: &Intent, service: &Service) -> Vec<u32> {
    let Some(job) = crate::plan::inputs::job(intent, service) else { return service.spec.slot_numbers().collect() };
    let runners = crate::plan::inputs::runners(intent, service);
    (1..=runners).filter_map(|runner| job.turn(runners, runner)).collect()
}

/// Returns the node that holds a slot's own volumes of the base revision, for each slot that has such volumes.
pub(super) fn base_holders<'a>(intent: &'a Intent, service: &'a Service) -> impl Iterator<Item = (u32, NodeId)> + 'a {
    let base = service.base().map(|base| &base.spec.task.container).filter(|base| base.has_slot_volumes());
    base.into_iter().flat_map(move |base| {
        let holder = move |slot| base.slot_volumes(slot).find_map(|name| intent.volumes().get(&name).copied());
        service.spec.slot_numbers().filter_map(move |slot| Some((slot, holder(slot)?)))
    })
}

impl From<&VolumeAffinity> for Binding {
    fn from(affinity: &VolumeAffinity) -> Self {
        match affinity {
            VolumeAffinity::Makes(_) => Self::New,
            VolumeAffinity::Waits { .. } => Self::Awaited,
            VolumeAffinity::At { node, .. } => Self::Node(*node),
            VolumeAffinity::Conflict { .. } => Self::Apart,
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;
    use alloc::format;

    use super::super::tests::{THREE, intent, name, nodes_of, planned};
    use super::*;
    use crate::id::RolloutId;
    use crate::intent::model::constraint::Constraint;
    use crate::intent::model::history::{Ended, Kept};
    use crate::intent::model::node::{Availability, NodeIntent, NodeSpec};
    use crate::intent::model::service::volume_template::tests::mount;
    use crate::intent::model::service::{Mode, RestartCondition};
    use crate::intent::model::update::{Rollout, Ruling, Verdict};
    use crate::membership::member::MemberState;
    use crate::plan::forecast::{Change, Forecast};
    use crate::plan::placement::{Inputs, Placement, VolumeObstacle, Why};
    use crate::plan::tests::{SHOAL, id, membership, service};
    use crate::plan::volumes::Affinities;
    use crate::plan::{self, Plan};
    use crate::reports::Reports;
    use crate::reports::task::TaskState;

    const DB: ServiceId = ServiceId([1; 16]);
    const ONE_DOWN: [(u8, MemberState); 2] = [(1, MemberState::Down), (2, MemberState::Alive)];
    const SPREAD: [(u8, &str); 3] = [(2, "data-1"), (1, "data-2"), (0, "data-3")];

    /// Creates a service that mounts these volumes, in whose names `#` is the slot.
    fn mounting(number: u8, replicas: u32, volumes: &[&str]) -> Service {
        let mut service = service(number, &format!("s{number}"), replicas, 1);
        mount(&mut service.spec, volumes);
        service
    }

    fn slots(expected: &[(u32, u8)]) -> Vec<(u32, NodeId)> {
        expected.iter().map(|(slot, node)| (*slot, id(*node))).collect()
    }

    fn why(plan: &Plan, slot: u32) -> Option<Why> {
        Placement::of(Inputs::clone(plan.inputs())).why(&DB, slot)
    }

    fn set_availability(intent: &mut Intent, node: u8, availability: Availability) {
        let spec = NodeSpec { availability, ..NodeSpec::default() };
        intent.write_node(1, &NodeIntent { node: id(node), version: 1, index: 0, removed: false, spec });
    }

    #[test]
    fn new_slots_spread_and_claims_move_nothing() {
        for number in 1..20 {
            let services = [mounting(number, 6, &["data-#"])];
            let expected = nodes_of(&planned(&intent(&[mounting(number, 6, &[])], &[]), &THREE), number);
            let names: Vec<_> = expected.iter().map(|(slot, node)| (node.0[0], format!("data-{slot}"))).collect();

            for claimed in 0..=names.len() {
                let claims: Vec<_> = names[claimed..].iter().map(|(node, name)| (*node, name.as_str())).collect();
                assert_eq!(nodes_of(&planned(&intent(&services, &claims), &THREE), number), expected);
            }
        }
    }

    #[test]
    fn only_the_slot_of_a_down_node_waits() {
        let intent = intent(&[mounting(1, 3, &["data-#"])], &SPREAD);
        let before = planned(&intent, &THREE);
        assert_eq!(nodes_of(&before, 1), slots(&[(1, 2), (2, 1), (3, 0)]));
        assert_eq!(why(&before, 2), Some(Why::WithVolume));

        let after = planned(&intent, &ONE_DOWN);
        assert_eq!(nodes_of(&after, 1), slots(&[(1, 2), (3, 0)]));
        assert_eq!(why(&after, 2), Some(Why::WaitsForVolume(VolumeObstacle::NodeDown)));
        assert_eq!(
            before.stages_without(&id(1)),
            core::slice::from_ref(&after.assignments),
            "the incremental update agrees"
        );

        for change in [Change::Fail(id(1)), Change::Drain(id(1))] {
            let forecast = Forecast::of(Inputs::clone(before.inputs()), &[change]);
            assert_eq!((forecast.after.assignments(), forecast.after.pending()), (after.assignments.clone(), 1));
        }
    }

    #[test]
    fn released_volume_frees_its_slot() {
        let mut intent = intent(&[mounting(1, 3, &["data-#"])], &SPREAD);
        intent.release_volume(2, &name("data-2"));
        assert_eq!(nodes_of(&planned(&intent, &ONE_DOWN), 1).len(), 3);
    }

    #[test]
    fn paused_node_keeps_only_a_live_slot() {
        let mut intent = intent(&[mounting(1, 3, &["data-#"])], &SPREAD);
        set_availability(&mut intent, 1, Availability::Pause);
        let idle = planned(&intent, &THREE);
        assert_eq!(why(&idle, 2), Some(Why::WaitsForVolume(VolumeObstacle::NodeUnavailable)));

        let mut reports = Reports::new(id(0), 1);
        let addresses = crate::address::Block::derive(&SHOAL, &id(1), Some(1)).host(2);
        plan::tests::report(&mut reports, 1, 1, [plan::tests::task(1, 1, 2, TaskState::Running, addresses)]);
        let live = plan::plan(&SHOAL, &intent, &membership(&THREE), &reports);
        assert_eq!(nodes_of(&live, 1), slots(&[(1, 2), (2, 1), (3, 0)]));

        set_availability(&mut intent, 1, Availability::Drain);
        let drained = plan::plan(&SHOAL, &intent, &membership(&THREE), &reports);
        assert_eq!(nodes_of(&drained, 1), slots(&[(1, 2), (3, 0)]));
    }

    #[test]
    fn limits_and_constraints_apply_to_all_slots() {
        let mut db = mounting(1, 3, &["data-#"]);
        db.spec.placement.replicas_per_node_max = 1;
        for holder in 0..3 {
            let plan = planned(&intent(&[db.clone()], &[(holder, "data-3")]), &THREE);
            let nodes: BTreeSet<NodeId> = nodes_of(&plan, 1).into_iter().map(|(_, node)| node).collect();
            assert_eq!((nodes.len(), plan.assignments.get(&(DB, 3))), (3, Some(&id(holder))));
        }

        let together = planned(&intent(&[db.clone()], &[(1, "data-1"), (1, "data-2")]), &THREE);
        assert_eq!(why(&together, 2), Some(Why::WaitsForVolume(VolumeObstacle::ReplicasMax)));

        db.spec.placement.constraints.push(Constraint::node(&id(2)));
        let constrained = planned(&intent(&[db], &SPREAD), &THREE);
        assert_eq!(nodes_of(&constrained, 1), slots(&[(1, 2)]));
        assert_eq!(why(&constrained, 2), Some(Why::WaitsForVolume(VolumeObstacle::NodeIneligible)));
    }

    #[test]
    fn slot_with_volumes_on_two_nodes_waits() {
        let claims = [(1, "data-1"), (2, "wal-1"), (2, "wal-2")];
        let plan = planned(&intent(&[mounting(1, 2, &["data-#", "wal-#"])], &claims), &THREE);
        assert_eq!(nodes_of(&plan, 1), slots(&[(2, 2)]));
        assert_eq!(why(&plan, 1), Some(Why::WaitsForVolume(VolumeObstacle::Apart)));
        assert!(!plan.may_run_slot(&id(1), &(DB, 1)) && !plan.may_run_slot(&id(1), &(DB, 2)));
        assert!(plan.may_run_slot(&id(2), &(DB, 2)));
    }

    #[test]
    fn common_volume_keeps_all_slots_on_one_node() {
        let services = [mounting(1, 3, &["data-#", "common"])];
        assert_eq!(nodes_of(&planned(&intent(&services, &[]), &THREE), 1).len(), 1);
        for claim in [(1, "common"), (1, "data-2")] {
            assert_eq!(nodes_of(&planned(&intent(&services, &[claim]), &THREE), 1), slots(&[(1, 1), (2, 1), (3, 1)]));
        }
    }

    #[test]
    fn other_services_wait_for_the_slot_that_creates_a_volume() {
        let services = [mounting(1, 1, &["data-2"]), mounting(2, 2, &["data-#"]), mounting(3, 3, &["data-#"])];
        let affinities = Affinities::of(&intent(&services, &[]));
        let waits = VolumeAffinity::Waits { volume: name("data-2"), maker: ServiceId([2; 16]) };
        assert_eq!(affinities.services[&DB], waits);
        assert_eq!(affinities.slots[&(ServiceId([3; 16]), 2)], waits);
        assert_eq!(affinities.slots[&(ServiceId([3; 16]), 3)], VolumeAffinity::Makes(name("data-3")));
    }

    #[test]
    fn job_runner_follows_the_volume_of_each_slot() {
        let mut job = mounting(1, 3, &["data-#"]);
        job.spec.mode = Mode::ReplicatedJob { concurrent: 1 };
        job.spec.task.restart.condition = RestartCondition::OnFailure;
        let mut intent = intent(&[job], &[(2, "data-0"), (1, "data-1")]);
        assert_eq!(nodes_of(&planned(&intent, &THREE), 1), slots(&[(0, 2)]));

        intent.complete(2, &DB, 1, 0);
        assert_eq!(nodes_of(&planned(&intent, &THREE), 1), slots(&[(1, 1)]));
        assert_eq!(why(&planned(&intent, &ONE_DOWN), 1), Some(Why::WaitsForVolume(VolumeObstacle::NodeDown)));
    }

    /// Plans a service with three slots that is being updated from the volumes `from` to the volumes `to`.
    fn updating(from: &[&str], to: &[&str], verdict: Verdict, claims: &[(u8, &str)]) -> Vec<(u32, NodeId)> {
        let spec = mounting(1, 3, from).spec;
        let kept = Kept { version: 1, revision: 1, author: id(0), written_ms: 1, ended: Ended::Completed, spec };
        let rollout = Some(Rollout { id: RolloutId(7), started_ms: 1, backward: false });
        let service = Service { version: 2, revision: 2, rollout, history: [kept].into(), ..mounting(1, 3, to) };

        let mut intent = intent(&[service], claims);
        intent.write_ruling(
            1,
            &Ruling {
                service: DB,
                rollout: RolloutId(7),
                verdict,
                task: None,
                canary: Default::default(),
                basis: None,
                is_unproven: false,
                has_worked_early: false,
            },
        );
        nodes_of(&planned(&intent, &THREE), 1)
    }

    #[test]
    fn slots_stay_with_their_old_volumes_during_a_rollout() {
        let claims = [(1, "data-1"), (1, "data-2"), (2, "data-3")];
        for to in [&[][..], &["new-#"]] {
            for verdict in [Verdict::Progressing, Verdict::Paused, Verdict::RolledBack] {
                assert_eq!(updating(&["data-#"], to, verdict, &claims), slots(&[(1, 1), (2, 1), (3, 2)]), "{to:?}");
            }
        }
    }

    /// Otherwise all new volumes would be created next to the old volume, and stay there.
    #[test]
    fn slots_spread_when_an_update_replaces_a_common_volume() {
        let placed = updating(&["data"], &["data-#"], Verdict::Progressing, &[(1, "data")]);
        assert_eq!(placed.iter().map(|(_, node)| node).collect::<BTreeSet<_>>().len(), 3);
    }
}

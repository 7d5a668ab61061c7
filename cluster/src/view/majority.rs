//! Predicts which slots stop because the loss of some nodes takes the majority from the others.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::Views;
use crate::id::{NodeId, ServiceId};
use crate::intent::model::service::writers::Needs;
use crate::membership::majority::{Presence, Tally};
use crate::plan::forecast::Change;
use crate::plan::placement::Assignments;

impl Views {
    /// Returns the slots that run nowhere after the failures among these changes, despite their `assignments`.
    pub fn stopped_by_failures(&self, assignments: &Assignments, changes: &[Change]) -> BTreeSet<(ServiceId, u32)> {
        let mut failed = Vec::new();
        for change in changes {
            if let Change::Fail(node) = change {
                failed.push(*node);
            }
        }
        self.stopped_without(assignments, &failed, Presence::Missing)
    }

    /// Returns the slots that run nowhere after the orderly shutdown of a node, despite their `assignments`.
    pub fn stopped_by_shutdown(&self, assignments: &Assignments, node: NodeId) -> BTreeSet<(ServiceId, u32)> {
        self.stopped_without(assignments, &[node], Presence::ShutDown)
    }

    fn stopped_without(
        &self,
        assignments: &Assignments,
        lost: &[NodeId],
        loss: Presence,
    ) -> BTreeSet<(ServiceId, u32)> {
        let members = self.members.iter().filter(|member| !self.removed.contains_key(&member.id));
        let tally = Tally::of(members, |member| match Presence::of(member, member.state.is_up()) {
            Presence::Reached if lost.contains(&member.id) => loss,
            presence => presence,
        });

        let mut stopped = BTreeSet::new();
        if !lost.iter().any(|node| self.is_up(node)) || tally.has_majority() {
            return stopped;
        }

        // A task also runs while its slot has no node.
        let staying = self.running_tasks().filter(|(_, node)| !lost.contains(node));
        let locations: Assignments = staying.chain(assignments.iter()).collect();

        for service in self.services.iter() {
            let task = &service.spec.task;
            let Some(needs) = service.spec.needs(task, self.claims()) else { continue };

            for (slot, node) in locations.slots(&service.id) {
                let claims = self.claims().of_slot(service, task, slot);
                let has_own_volume = claims.iter().any(|(_, holder)| *holder == node);
                if needs == Needs::Majority || lost.contains(&node) || (tally.is_outnumbered() && !has_own_volume) {
                    stopped.insert((service.id, slot));
                }
            }
        }
        stopped
    }
}

//! Keeps the current placement and updates it when its inputs change.

use alloc::sync::Arc;

use super::{Amounts, Assignments, Inputs, Placement, ServiceInput};

/// The current placement, with its assignments and their digest cached.
#[derive(Clone, Debug, Default)]
pub struct Placed {
    placement: Placement,
    assignments: Assignments,
    digest: [u8; 32],
}

impl Placed {
    /// Updates the placement and returns `true` if the inputs have changed. Most changes to the replicated state leave
    /// the inputs unchanged and cost only this comparison.
    pub fn follow(&mut self, mut inputs: Inputs) -> bool {
        inputs.sort();
        let before = self.placement.inputs();
        if **before == inputs {
            return false;
        }

        if has_same_target(before, &inputs) {
            self.placement.inputs = Arc::new(inputs);
            self.placement.adjust();
        } else {
            self.placement.follow(inputs);
        }

        // Most changes are tasks that start or stop on their assigned nodes, and comparing is cheaper than hashing.
        let earlier = core::mem::replace(&mut self.assignments, self.placement.assignments());
        if earlier.is_empty() || earlier != self.assignments {
            self.digest = self.assignments.digest();
        }
        true
    }

    pub fn placement(&self) -> &Placement {
        &self.placement
    }

    pub fn inputs(&self) -> &Arc<Inputs> {
        self.placement.inputs()
    }

    pub fn assignments(&self) -> &Assignments {
        &self.assignments
    }

    /// Returns the cached [`Assignments::digest`].
    pub fn digest(&self) -> [u8; 32] {
        self.digest
    }
}

impl PartialEq for Placed {
    fn eq(&self, other: &Self) -> bool {
        self.placement.inputs() == other.placement.inputs()
    }
}

impl Eq for Placed {}

/// Returns `true` if only tasks, the stability of nodes or the progress of jobs have changed, which leaves the target
/// as it is. A global job is an exception if it has a reservation, because completing it frees resources, and if it
/// starts again, because the cached placement may have left out the nodes on which it had completed.
fn has_same_target(before: &Inputs, now: &Inputs) -> bool {
    let same = |before: &ServiceInput, now: &ServiceInput| {
        let frees_resources = now.global && (now.reserved != Amounts::default() || !now.exclusive.is_empty());
        let jobs = before.job.as_ref().zip(now.job.as_ref());
        let starts_again = now.global && jobs.is_some_and(|(before, now)| !before.done.is_subset(&now.done));

        before == now
            || (!frees_resources && !starts_again && ServiceInput { job: before.job.clone(), ..now.clone() } == *before)
    };

    before.nodes == now.nodes
        && before.tasks_per_node_max == now.tasks_per_node_max
        && before.pinned == now.pinned
        && before.services.len() == now.services.len()
        && (Arc::ptr_eq(&before.services, &now.services)
            || before.services.iter().zip(now.services.iter()).all(|(before, now)| same(before, now)))
}

//! Lets the runners of a job take turns if there is room for only some of them.

use alloc::vec::Vec;

use super::{Binding, NOWHERE, Placement};

impl Placement {
    /// Returns pairs of slot indices: a runner that has finished, and the pending runner that takes its place.
    ///
    /// The pending runners form one fixed queue for each place, so a completion moves no other runner. All runners of
    /// a job have the same needs, so other services are not affected either.
    pub(super) fn runner_successions(&self) -> Vec<(usize, usize)> {
        let nodes = self.slot_nodes();
        let mut successions = Vec::new();

        for (service, input) in self.services.iter().zip(self.inputs.services.iter()) {
            let Some(job) = &input.job else { continue };
            let runner = |slot: usize| slot as u32 - service.first + 1;
            let has_work = |slot: usize| job.turn(input.replicas, runner(slot)).is_some();
            let is_unbound = |slot: usize| input.bindings.get(&runner(slot)).is_none_or(|at| *at == Binding::New);

            let (pending, placed): (Vec<usize>, Vec<usize>) = service.range().partition(|slot| nodes[*slot] == NOWHERE);
            for (position, place) in placed.iter().copied().enumerate() {
                let mut queue = pending.iter().copied().skip(position).step_by(placed.len());
                if let Some(next) = queue.find(|slot| has_work(*slot) && is_unbound(*slot))
                    && !has_work(place)
                {
                    successions.push((place, next));
                }
            }
        }
        successions
    }
}

//! Chooses the peers from which a node with a damaged log takes its state, and compares the node with them.

use alloc::vec::Vec;

use super::rounds::Settling;
use super::{Gossip, Replica};
use crate::id::NodeId;

/// How a recovering node compares with all its sources. Both fields are `false` if no source is up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Agreement {
    pub(crate) has_same_values: bool,
    pub(crate) has_same_writes: bool,
}

impl Gossip {
    /// Keeps this node from settling until [`Self::end_recovery`].
    pub(crate) fn begin_recovery(&mut self) {
        self.rounds.set_settling(Settling::Recovering);
    }

    pub(crate) fn end_recovery(&mut self, replica: &mut Replica<'_>) {
        self.rounds.set_settling(Settling::Waiting { until: replica.now.mono + replica.config.settle_timeout });
        self.ask(replica.membership.others_up());
    }

    pub(crate) fn is_recovering(&self) -> bool {
        self.rounds.settling() == Settling::Recovering
    }

    /// Returns `true` if this node is recovering, and the cluster has no other manager that could help.
    pub(super) fn relies_on_workers(&self, replica: &Replica<'_>) -> bool {
        self.is_recovering()
            && replica.membership.has_joined()
            && !replica.membership.insiders().any(|member| member.id != replica.own && replica.is_manager(&member.id))
    }

    /// Compares this node with the managers that are up, or else with the workers. All of them must agree, so that
    /// a single peer cannot withhold a write.
    pub(crate) fn compare_with_sources(&mut self, replica: &mut Replica<'_>) -> Agreement {
        let mut sources: Vec<NodeId> = replica.membership.others_up().to_vec();
        if !self.relies_on_workers(replica) {
            sources.retain(|node| replica.is_manager(node));
        }

        let own = self.hashes(replica);
        let mut agreement = Agreement { has_same_values: !sources.is_empty(), has_same_writes: !sources.is_empty() };
        for source in &sources {
            let theirs = self.rounds.peer(source);
            agreement.has_same_values &= theirs.is_some_and(|state| state.hashes.intent == own.intent);
            agreement.has_same_writes &= theirs.is_some_and(|state| state.hashes.writes == own.writes);
        }

        if self.rounds.deadline() <= replica.now.mono {
            self.ask(&sources);
        }
        agreement
    }
}

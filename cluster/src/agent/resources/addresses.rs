//! Claims this node's block, and shares its addresses between tasks and standalone containers.

use alloc::collections::BTreeSet;
use core::time::Duration;

use super::block::{self, HostNumbers};
use super::containers::Containers;
use crate::agent::outbox::{AgentAction, Outbox};
use crate::agent::tasks::Tasks;
use crate::agent::turn::Turn;
use crate::clock::Instant;
use crate::io::Event;

/// How long a node waits for competing claims before it assigns addresses from a newly claimed block.
const CLAIM: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default)]
pub(crate) struct OwnAddresses {
    hosts: HostNumbers,
    pub(crate) containers: Containers,
    /// This node's IPv4 block at the last reconciliation.
    claimed: Option<u16>,
    /// See [`crate::Config::avoided_blocks`].
    pub(crate) avoided_blocks: BTreeSet<u16>,
    /// When the most recently claimed block may be used.
    block_due: Instant,
}

impl OwnAddresses {
    /// Claims a block if the node has none or has lost its block.
    pub(crate) fn settle_block(&mut self, turn: &Turn<'_>, outbox: &mut Outbox) {
        let Turn { now, cluster, .. } = *turn;
        let own = cluster.intent.block_of(&turn.own);
        if let Some(lost) = self.claimed.filter(|_| self.claimed != own)
            && let Some((_, to)) = cluster.intent.blocks().find(|(number, node)| *number == lost && *node != turn.own)
        {
            outbox.push(AgentAction::Notify(Event::BlockLost { to }));
        }
        self.claimed = own;

        let taken = || cluster.intent.blocks().map(|(number, _)| number).collect();
        if own.is_none()
            && let Some(number) = block::choose(&turn.own, cluster.plan.pool, &taken(), &self.avoided_blocks)
        {
            outbox.push(AgentAction::ClaimBlock(number));
            self.block_due = now.mono + CLAIM;
        }
    }

    pub(crate) fn assign_containers(&mut self, turn: &Turn<'_>, tasks: &Tasks) {
        if let Some(block) = turn.block.filter(|_| !self.containers.is_empty()) {
            self.containers.assign(block, &mut self.hosts, task_hosts(tasks).collect());
        }
    }

    /// Returns until when no task may start. Another node may have claimed the same block, and its claim may still be
    /// in transit.
    pub(crate) fn contested_until(&self, turn: &Turn<'_>) -> Option<Instant> {
        let is_contested = self.block_due > turn.now.mono && !turn.cluster.membership.others_up().is_empty();
        is_contested.then_some(self.block_due)
    }

    /// Returns a host number that no live task and no container has.
    pub(crate) fn take_host(&mut self, tasks: &Tasks) -> Option<u8> {
        let used = task_hosts(tasks).chain(self.containers.hosts()).collect();
        self.hosts.take(&used)
    }
}

fn task_hosts(tasks: &Tasks) -> impl Iterator<Item = u8> {
    let live = tasks.values().filter(|task| !task.report.state.is_final());
    live.map(|task| task.report.addresses.host())
}

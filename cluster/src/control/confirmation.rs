//! Remembers that an operator has confirmed with `shoal failover now` that some members are off.
//!
//! See `docs/internals/membership.md#nodes-without-a-majority`.

use alloc::collections::BTreeMap;
use core::time::Duration;

use super::Context;
use crate::clock::Instant;
use crate::id::NodeId;
use crate::intent::model::service::writers::Needs;
use crate::membership::member::{Member, MemberState};
use crate::record::Record;
use crate::reports::task::TaskState;

/// How long a node listens for the members that were off, before it relies on the confirmation again.
const LISTEN_TIME: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub(crate) struct Confirmation {
    /// The members that are off and have not returned since, each with the epoch of its last start.
    off: BTreeMap<NodeId, u64>,
    /// The value of `off` on disk.
    persisted: BTreeMap<NodeId, u64>,
    /// When this node could last have missed the return of a member. `None` while the confirmation applies.
    interrupted_at: Option<Instant>,
}

impl Confirmation {
    /// Restores the confirmation of an earlier run. The members may have returned while this node was not running.
    pub(crate) fn restore(off: BTreeMap<NodeId, u64>, now: Instant) -> Self {
        Self { persisted: off.clone(), off, interrupted_at: Some(now) }
    }

    /// Records that the members which do not respond now are off.
    pub(crate) fn confirm(&mut self, ctx: &Context) {
        self.off = silent(ctx).map(|member| (member.id, member.meta.epoch)).collect();
        self.interrupted_at = None;
    }

    /// Forgets the members that have returned. Returns `true` if the confirmation covers all members that are down.
    pub(super) fn update(&mut self, ctx: &mut Context, is_link_down: bool) -> bool {
        if self.off.is_empty() {
            self.persist(ctx);
            return false;
        }

        // A later epoch shows that the member has started again, even if only other nodes have seen it.
        let mut still_off = BTreeMap::new();
        let mut has_other_failed = false;
        for member in silent(ctx) {
            if self.off.get(&member.id) == Some(&member.meta.epoch) {
                still_off.insert(member.id, member.meta.epoch);
            } else if member.state == MemberState::Down {
                has_other_failed = true;
            }
        }
        self.off = still_off;
        self.persist(ctx);

        // A member that has failed since may be running behind a partition, together with those that were off.
        if has_other_failed || (is_link_down && self.interrupted_at.is_some()) {
            self.interrupted_at = Some(ctx.now.mono);
        } else {
            // A writer would have stopped if this side had been away for long, and waiting would only stop it now.
            self.interrupted_at.take_if(|at| ctx.now.mono.since(*at) >= LISTEN_TIME || runs_writer(ctx));
        }
        self.interrupted_at.is_none() && !self.off.is_empty()
    }

    /// Writes the state to disk if it has changed.
    fn persist(&mut self, ctx: &mut Context) {
        if self.off != self.persisted {
            self.persisted.clone_from(&self.off);
            ctx.outbox.persist(&Record::ConfirmedOff(self.off.clone()));
        }
    }

    /// Returns the record that a snapshot of the node's state must include.
    pub(crate) fn record(&self) -> Option<Record> {
        (!self.persisted.is_empty()).then(|| Record::ConfirmedOff(self.persisted.clone()))
    }
}

/// Returns `true` if the only writer of a share runs on a member that is up.
fn runs_writer(ctx: &Context) -> bool {
    let reports = ctx.reports.iter().filter(|(node, _)| ctx.membership.is_up(node));
    let running = reports.flat_map(|(_, report)| report.tasks.values()).filter(|task| task.state == TaskState::Running);
    let mut services = running.filter_map(|task| ctx.intent.service(&task.service));
    services.any(|service| service.spec.needs(&service.spec.task, ctx.intent.claims()) == Some(Needs::NoRival))
}

/// Returns the members that are not alive, or whose report has not arrived.
fn silent(ctx: &Context) -> impl Iterator<Item = &Member> {
    ctx.membership.insiders().filter(|it| it.state != MemberState::Alive || ctx.reports.of(&it.id).is_none())
}

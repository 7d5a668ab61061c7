//! Activates a newer format once every member can read it, unless an operator holds the current format.
//!
//! See `docs/internals/protocol.md#the-cluster-format`.

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::Context;
use crate::clock::Instant;
use crate::id::NodeId;
use crate::intent::Intent;
use crate::intent::format::Upgrade;
use crate::intent::key::Key;
use crate::io::{CommandError, Event};
use crate::membership::Membership;
use crate::mutation::{self, Mutation};
use crate::stored::format_1;

/// How long all members must support a newer format before it is activated.
///
/// Without this delay, a node could learn of the new format before it learns that a member was upgraded. It would
/// consider that member too old and briefly move its tasks elsewhere.
const ACTIVATION_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FormatController {
    /// The change counters at the last run.
    seen: Option<Changes>,
    scheduled: Option<Activation>,
}

/// The change counters of everything that the active format depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Changes {
    specs: u64,
    members: u64,
}

/// A format that this node is going to activate.
#[derive(Clone, Copy, Debug)]
struct Activation {
    format: u16,
    due: Instant,
}

impl FormatController {
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.scheduled.map(|activation| activation.due)
    }

    /// Activates a newer format if all members support it and this node is responsible. Returns `true` if it did.
    pub(crate) fn reconcile(&mut self, ctx: &mut Context) -> bool {
        // A node that has not met the other members yet does not know which formats they support.
        if !ctx.is_ready() || !ctx.membership.own().meta.counts {
            return false;
        }

        let changes = Changes { specs: ctx.intent.spec_changes(), members: ctx.membership.plan_changes() };
        if self.seen != Some(changes) {
            self.seen = Some(changes);
            self.scheduled = self.next_activation(ctx);
        }

        let Some(Activation { format, .. }) = self.scheduled.take_if(|activation| activation.due <= ctx.now.mono)
        else {
            return false;
        };
        if ctx.intent.is_in_format_1() {
            format_1::readmit_returned(ctx);
        }

        let entry = ctx.intent.raise_format(ctx.now.wall_ms, format);
        ctx.publish(entry);
        ctx.outbox.notify(Event::FormatRaised(format));
        true
    }

    /// Returns the activation that this node is responsible for. An activation that is already scheduled keeps its
    /// time.
    fn next_activation(&self, ctx: &Context) -> Option<Activation> {
        let upgrade = status(&ctx.intent, &ctx.membership);
        let format = upgrade.next()?;

        // After a full stop, a member whose daemon has yet to start appears to be up with its old release. The floor
        // would pause it and move its tasks. It soon announces this release, or is declared down.
        if upgrade.behind(format).iter().any(|node| ctx.membership.is_up(node)) {
            return None;
        }
        if ctx.responsible_manager_among(u64::from(format), |member| member.meta.counts) != Some(ctx.own) {
            return None;
        }

        let delay = if ctx.membership.others_up().is_empty() { Duration::ZERO } else { ACTIVATION_DELAY };
        let scheduled = self.scheduled.filter(|activation| activation.format == format);
        Some(scheduled.unwrap_or(Activation { format, due: ctx.now.mono + delay }))
    }
}

/// Returns the progress of an upgrade.
///
/// Members that are down are included, because they may return with their old release. Removed members are not.
pub(crate) fn status(intent: &Intent, membership: &Membership) -> Upgrade {
    let is_removed =
        |id: &NodeId| intent.out().contains_key(id) || intent.nodes().get(id).is_some_and(|node| node.removed);
    let members = membership
        .members()
        .values()
        .filter(|member| member.state.is_up() || !is_removed(&member.id))
        .filter(|member| member.id == membership.own().id || !mutation::on(Mutation::RaisedTooEarly));

    intent.upgrade(members.map(|member| (member.id, member.meta.wire_version)).collect())
}

/// Holds the cluster at the active format, or releases the hold.
pub(super) fn hold_format(ctx: &mut Context, hold: bool) {
    let held_at = hold.then(|| ctx.intent.format());
    let entry = ctx.intent.hold_format(ctx.now.wall_ms, held_at);
    ctx.publish(entry);
}

/// Returns an error if a value needs a format that is not active yet.
pub(super) fn check_format(ctx: &Context, needs: u16) -> Result<(), CommandError> {
    if ctx.intent.format() >= needs {
        return Ok(());
    }

    let upgrade = status(&ctx.intent, &ctx.membership);
    let name = |id| ctx.membership.members().get(&id).map(|member| String::from(member.meta.name.as_str()));
    let behind: Vec<String> = upgrade.behind(needs).into_iter().filter_map(name).collect();
    Err(CommandError::FormatBehind { needs, in_force: upgrade.in_force, behind: behind.join(", ") })
}

/// Returns an error if a newer release wrote this key with fields that overwriting it here would lose.
pub(super) fn check_understood(ctx: &Context, key: &Key) -> Result<(), CommandError> {
    match ctx.intent.needs(key) {
        Some(needs) => Err(CommandError::FormatNewer { name: key.name.clone(), needs }),
        None => Ok(()),
    }
}

//! Connects the membership protocol to the rest of the core: restores it, passes it messages and runs its actions.

use super::Context;
use crate::clock::Instant;
use crate::config::Config;
use crate::crdt::Actor;
use crate::gossip::message::Message;
use crate::id::NodeId;
use crate::io::Event;
use crate::membership::member::Member;
use crate::membership::{Membership, MembershipAction, MembershipMessage};
use crate::mutation::{self, Mutation};
use crate::record::{Record, Restored};
use crate::seed::Stream;

/// Builds a node's membership from its configuration and its records.
pub(crate) fn restore(
    actor: Actor,
    config: &Config,
    random: Stream,
    now: Instant,
    mut restored: Restored,
) -> Membership {
    let own = actor.node;
    let previous = restored.members.remove(&own);
    let contacts = config.contacts.clone();

    let mut meta = config.meta.clone();
    meta.epoch = actor.epoch;
    meta.prove(&own, &*config.signer);
    // A new node without contacts creates its cluster, so it counts towards the majority from the start.
    meta.counts = previous.as_ref().map_or(contacts.is_empty(), |member| member.meta.counts);

    let incarnation = previous.map_or(1, |member| member.incarnation.saturating_add(1));
    let mut membership = Membership::new(own, meta, incarnation, contacts, config.membership.clone(), random, now);
    for member in restored.members.into_values() {
        membership.restore(member);
    }
    membership
}

/// Handles a membership message, or drops it if it lists a manager without a valid proof of that role.
pub(crate) fn receive(ctx: &mut Context, from: NodeId, message: MembershipMessage) {
    if message.members().all(|member| has_proven_role(ctx, member)) {
        ctx.membership.handle(ctx.now.mono, from, message);
    } else {
        ctx.outbox.dropped(from, "a member is listed as a manager without a valid proof");
    }
}

fn has_proven_role(ctx: &Context, member: &Member) -> bool {
    let known = ctx.membership.members().get(&member.id);
    let already_verified =
        known.is_some_and(|known| known.meta.role == member.meta.role && known.meta.proof == member.meta.proof);

    already_verified || member.has_valid_role(&*ctx.config.signer)
}

/// Runs the actions that the membership protocol has queued.
pub(crate) fn run_actions(ctx: &mut Context) {
    while let Some(action) = ctx.membership.poll() {
        match action {
            MembershipAction::Send { to, message } => ctx.outbox.send(to, &Message::Membership(message)),
            MembershipAction::Persist(member) => ctx.outbox.persist(&Record::Member(member)),
            MembershipAction::Notify(event) => {
                if let Event::NodeUp(node) = event {
                    came_up(ctx, node, true);
                }
                ctx.outbox.notify(event);
            }
            MembershipAction::Restarted(node) => came_up(ctx, node, false),
        }
    }
}

/// Ignores the report of a node that came up or restarted until the node confirms it in its current epoch.
fn came_up(ctx: &mut Context, node: NodeId, was_down: bool) {
    let epoch = ctx.membership.members().get(&node).map_or(0, |member| member.meta.epoch);
    if !mutation::on(Mutation::StaleReportBelieved) {
        ctx.reports.mark_unconfirmed(node, epoch, was_down);
    }

    ctx.with_gossip(|gossip, replica| gossip.came_up(replica, node));
}

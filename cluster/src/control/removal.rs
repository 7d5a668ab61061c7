//! Removal: this node keeps out who was removed, tells it so, and leaves if it was removed itself.
//!
//! Input: who is out by intent ([`crate::intent::Intent::out`]), and messages of those who are. Output: members that
//! count no longer, and messages that carry removals and nothing else, so that two sides that removed each other
//! decide alike. The doors of the node follow [`crate::Views::removed`]. See `docs/protocol.md#removal`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::Cluster;
use crate::gossip::Gossip;
use crate::gossip::message::{Message, Push};
use crate::id::NodeId;
use crate::intent::key::Kind;
use crate::intent::model::node::NodeIntent;
use crate::intent::trust::removal::REMOVAL_FORMAT;
use crate::io::{CommandError, Event, Receipt};
use crate::limits::BATCH_BYTES_MAX;
use crate::membership::member::{Member, MemberState};
use crate::mutation::{self, Mutation};

/// Bytes that a removed manager is told at most.
const TOLD_BYTES_MAX: usize = 8 * BATCH_BYTES_MAX;

impl Cluster {
    /// Removes another node: it is out as soon as it, or any other, learns of that.
    pub(crate) fn remove_node(&mut self, node: NodeId, force: bool) -> Result<Receipt, CommandError> {
        if !self.membership.members().contains_key(&node) {
            return Err(CommandError::NoSuchNode(node));
        }
        if node == self.own {
            return Err(CommandError::RemovesItself);
        }
        if self.membership.is_up(&node) {
            if !force {
                return Err(CommandError::NodeIsUp(node));
            }
            // An older release would go on with it.
            self.check_format(REMOVAL_FORMAT)?;
        }
        self.revoke(node, true)?;
        let entry = self.intent.remove_node(self.now.wall_ms, node);
        self.publish(entry);
        self.membership.remove(self.now.mono, node);
        Ok(Receipt::Done)
    }

    /// Leaves for good: no node lets this one in again, and its name is free.
    pub(crate) fn retire(&mut self) -> Result<Receipt, CommandError> {
        if self.intent.format() >= REMOVAL_FORMAT && !self.is_out() {
            let entry = self.intent.remove_node(self.now.wall_ms, self.own);
            self.publish(entry);
            // If it fails, another manager tries.
            let _ = self.revoke(self.own, true);
            // Once it is out it has nobody to tell.
            self.gossip(Gossip::push);
        }
        self.membership.leave(self.now.mono);
        Ok(Receipt::Done)
    }

    /// Returns `true` if this node is out of the shoal.
    pub(crate) fn is_out(&self) -> bool {
        self.intent.out().contains_key(&self.own)
    }

    /// Lets the members follow who is out, and tells those of whom that changes.
    pub(crate) fn follow_removals(&mut self) {
        if self.membership.out() == self.intent.out() || mutation::on(Mutation::RemovalIgnored) {
            return;
        }
        let (before, out) = (self.membership.out().clone(), self.intent.out().clone());
        self.membership.keep_out(self.now.mono, out.clone());
        if !before.contains_key(&self.own) {
            self.warn_if_removed();
        }
        let all: BTreeSet<NodeId> = before.keys().chain(out.keys()).copied().collect();
        let has_changed = |node: &NodeId| before.contains_key(node) != out.contains_key(node) && *node != self.own;
        let changed: Vec<NodeId> = all.into_iter().filter(has_changed).collect();
        for node in changed {
            if let Some(by) = out.get(&node).copied() {
                self.outbox.notify(Event::NodeRemoved { node, by });
            }
            self.tell_removals(node);
        }
    }

    /// Keeps out who was out before this start.
    pub(crate) fn recall_removals(&mut self) {
        self.membership.keep_out(self.now.mono, self.intent.out().clone());
        self.warn_if_removed();
    }

    fn warn_if_removed(&mut self) {
        if let Some(by) = self.intent.out().get(&self.own).filter(|by| **by != self.own) {
            self.outbox.notify(Event::Removed(*by));
        }
    }

    /// Takes from a node that is out, or from any if this one is, nothing but removals. If it speaks as a member, the
    /// answer are those known here: whoever of the two is out learns of it.
    pub(crate) fn hear_outsider(&mut self, from: NodeId, message: Message) {
        let heard = match message {
            Message::Membership(_) => return self.tell_removals(from),
            Message::Push(Push { mut entries, .. }) => {
                entries.retain(|entry| matches!(entry.key.kind(), Some(Kind::Node | Kind::Format | Kind::RoleLog)));
                Message::Push(Push { hops: 0, entries, reports: Vec::new() })
            }
            // The last write of this node may have been that it leaves.
            Message::Stored(_) => message,
            _ => return,
        };
        self.gossip(|gossip, replica| gossip.receive(replica, from, heard));
    }

    /// Sends a node the removals that are known here, as far as they fit into one message; into several if it was a
    /// manager, which may have revoked others.
    pub(crate) fn tell_removals(&mut self, to: NodeId) {
        let was_manager =
            self.intent.role_log().revoked().any(|term| [Some(to), Some(self.own)].contains(&term.node()));
        let mut removals = self.intent.removals(&to).peekable();
        let mut left = if was_manager { TOLD_BYTES_MAX } else { self.config.batch_bytes };
        while let Some(first) = removals.next().filter(|_| left > 0) {
            let (mut used, mut entries) = (first.weight(), Vec::from([first]));
            while let Some(entry) = removals.next_if(|entry| used + entry.weight() <= BATCH_BYTES_MAX.min(left)) {
                used += entry.weight();
                entries.push(entry);
            }
            left = left.saturating_sub(used.max(BATCH_BYTES_MAX));
            self.outbox.send(to, &Message::Push(Push { hops: 0, entries, reports: Vec::new() }));
        }
    }

    /// Takes back the removal of nodes that have returned since, as older releases let them: from the next format on
    /// it would keep them out.
    pub(crate) fn readmit_returned(&mut self) {
        let stays_away = |member: &Member| member.state == MemberState::Left && !member.meta.leaving;
        let has_returned = |node: &&NodeIntent| {
            node.removed && self.membership.members().get(&node.node).is_some_and(|member| !stays_away(member))
        };
        let returned: Vec<NodeIntent> = self.intent.nodes().values().filter(has_returned).cloned().collect();
        for node in returned {
            let node = NodeIntent { version: node.version.saturating_add(1), removed: false, ..node };
            let entry = self.intent.write_node(self.now.wall_ms, &node);
            self.publish(entry);
        }
    }
}

//! Keeps removed nodes out of the membership protocol.
//!
//! A removed node is an *outsider*. It is treated as having left, updates about it are ignored, and it is not included
//! in the lists that this node sends. If this node itself was removed, all other nodes are outsiders.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::member::{Member, MemberState};
use super::message::Body;
use super::{Membership, MembershipAction};
use crate::clock::Instant;
use crate::id::NodeId;

/// On average, one in this many redials also pings an outsider.
const REDIALS_PER_OUTSIDER_PING: u64 = 6;

impl Membership {
    /// Returns the removed nodes, each with the node that removed it.
    pub fn out(&self) -> &BTreeMap<NodeId, NodeId> {
        &self.out
    }

    /// Returns `true` if this node must not communicate with another node, because one of the two was removed.
    pub fn is_outsider(&self, id: &NodeId) -> bool {
        *id != self.own.id && (self.out.contains_key(id) || self.out.contains_key(&self.own.id))
    }

    /// Replaces the removed nodes, each of which is given with the node that removed it.
    ///
    /// A node that is no longer removed is treated as down until it refutes that.
    pub fn keep_out(&mut self, now: Instant, out: BTreeMap<NodeId, NodeId>) {
        let own = self.own.id;
        let ids: Vec<NodeId> = self.members.keys().copied().collect();
        let before: Vec<bool> = ids.iter().map(|id| self.is_outsider(id)).collect();

        let was_out = self.out.contains_key(&own);
        let is_out = out.contains_key(&own);
        if is_out && self.own.state.is_up() {
            self.leave(now);
        }

        self.out = out;
        for (id, before) in ids.into_iter().zip(before) {
            match (before, self.is_outsider(&id)) {
                (false, true) => self.force_state(id, MemberState::Left),
                (true, false) => self.force_state(id, MemberState::Down),
                (true, true) | (false, false) => {}
            }
        }

        if was_out && !is_out {
            Arc::make_mut(&mut self.own.meta).leaving = false;
            self.own.state = MemberState::Alive;
            self.own.incarnation = self.own.incarnation.saturating_add(1);
            self.publish_own(now);
        }

        // The list that is compared with other members has changed even if no record has.
        self.changes += 1;
    }

    /// Drops the record of a removed node. The next snapshot drops it from the disk.
    pub(crate) fn forget(&mut self, id: &NodeId) {
        if self.is_outsider(id) && self.members.remove(id).is_some() {
            self.contacts.remove(id);
            self.changes += 1;
            self.plan_changes += 1;
        }
    }

    /// Occasionally pings a removed node.
    ///
    /// That node may not know of its removal, or may have removed this node during a partition. The resulting exchange
    /// informs both nodes.
    pub(super) fn ping_outsider(&mut self) {
        let removed = self.out.iter().filter(|(id, by)| id != by).map(|(id, _)| *id).collect::<Vec<_>>();
        if !removed.is_empty() && self.random.below(REDIALS_PER_OUTSIDER_PING) == 0 {
            for target in self.random.choose(&removed, 1) {
                let number = self.probes.number();
                self.send(target, Body::Ping { number }, Vec::new());
            }
        }
    }

    /// Returns the members that are not outsiders, in order of id. Only these are sent to other nodes.
    pub fn insiders(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| !self.is_outsider(&member.id))
    }

    /// Marks a member as down or left without informing other nodes.
    fn force_state(&mut self, id: NodeId, state: MemberState) {
        let Some(known) = self.members.get(&id).cloned() else { return };
        let mut member = Member { state, ..known.clone() };
        // The member has handed over its tasks only if it had already left.
        Arc::make_mut(&mut member.meta).leaving &= known.state == MemberState::Left;

        self.members.insert(id, member.clone());
        self.count_change(Some(&known), &member);

        self.up.remove(&id);
        self.probes.cancel(&id);
        self.suspicions.remove(&id);
        self.unconfirmed.remove(&id);
        self.act(MembershipAction::Persist(member));
    }
}

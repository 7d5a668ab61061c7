//! Finds out whether the other members consider this node alive, while the core waits for the disk.
//!
//! The core can then neither notice a partition nor refute a suspicion. A member that does not consider this node
//! alive adds the node's record to every message, so a response to a ping without that record is a confirmation.

use std::collections::BTreeSet;

use shoal_cluster::NodeId;
use shoal_cluster::gossip::message::Message;
use shoal_cluster::membership::member::MemberState;
use shoal_cluster::membership::message::Body;
use shoal_cluster::membership::{Membership, MembershipMessage};

/// One ping to each member, and the members that have confirmed.
#[derive(Default)]
pub(super) struct RollCall {
    number: u64,
    confirmed: BTreeSet<NodeId>,
}

impl RollCall {
    /// Forgets all confirmations, and returns the ping for the next roll call.
    pub(super) fn begin(&mut self) -> Vec<u8> {
        // The core counts its pings upwards, so it ignores the responses to these.
        self.number = self.number.wrapping_sub(1);
        self.confirmed.clear();
        Message::Membership(MembershipMessage { body: Body::Ping { number: self.number }, updates: Vec::new() })
            .encode()
    }

    pub(super) fn has_begun(&self) -> bool {
        self.number != 0
    }

    pub(super) fn receive(&mut self, own: NodeId, from: NodeId, bytes: &[u8]) {
        let Ok(Some(Message::Membership(message))) = Message::decode(bytes) else { return };
        let is_response = message.body == Body::Ack { number: self.number };
        let is_accused = message.members().any(|member| member.id == own && member.state != MemberState::Alive);
        if is_response && !is_accused {
            self.confirmed.insert(from);
        }
    }

    /// Returns `true` if the members that have not confirmed are too few for a majority.
    pub(super) fn rules_out_failover(&self, membership: &Membership) -> bool {
        let mut present = 0;
        let mut missing = 0;
        for member in membership.insiders() {
            if member.id != membership.own().id && !self.confirmed.contains(&member.id) {
                missing += 1;
            } else if member.meta.counts {
                present += 1;
            }
        }
        present >= missing
    }
}

#[cfg(test)]
mod tests {
    use shoal_cluster::membership::member::Member;
    use shoal_cluster::membership::message::Update;

    use super::*;
    use crate::driver::Clock;
    use crate::driver::tests::single_core;

    #[test]
    fn only_current_responses_without_an_accusation_count() {
        let mut membership = single_core(Clock::start()).membership().clone();
        let own = membership.own().clone();
        for other in [2, 3] {
            membership.restore(Member { id: NodeId([other; 32]), ..own.clone() });
        }

        let is_confirmed = |age: u64, state: MemberState| {
            let mut roll_call = RollCall::default();
            roll_call.begin();
            roll_call.begin();
            let updates = vec![Update { member: Member { state, ..own.clone() }, accuser: NodeId([2; 32]) }];
            let response = MembershipMessage { body: Body::Ack { number: roll_call.number + age }, updates };
            roll_call.receive(own.id, NodeId([2; 32]), &Message::Membership(response).encode());
            roll_call.rules_out_failover(&membership)
        };

        assert!(is_confirmed(0, MemberState::Alive));
        assert!(!is_confirmed(1, MemberState::Alive));
        assert!(!is_confirmed(0, MemberState::Suspect));
        assert!(!is_confirmed(0, MemberState::Down));
    }
}

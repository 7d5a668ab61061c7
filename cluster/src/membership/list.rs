//! Compares member lists. This repairs the updates that gossip has missed, and it is how a new node joins.
//!
//! A node sends the digest of its list to a random member. If that member's list differs, the member sends its whole
//! list in pages, each of which covers a range of ids. The node responds to each page with its newer records in that
//! range. A new node sends its list without being asked, and the response confirms that the node is a member.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Bound;

use super::Membership;
use super::member::{Member, MemberState};
use super::message::{Body, LIST_MEMBERS_MAX, Update};
use crate::clock::Instant;
use crate::hash;
use crate::id::NodeId;

/// The ids that are greater than `after` and at most `until`. `None` leaves that end open.
#[derive(Clone, Copy, Debug)]
pub(super) struct IdRange {
    pub(super) after: Option<NodeId>,
    pub(super) until: Option<NodeId>,
}

impl Membership {
    /// Returns the digest of the member list. Suspects are hashed as alive, because a suspicion resolves by itself.
    pub(super) fn list_digest(&self) -> [u8; 32] {
        let mut bytes = Vec::new();
        for member in self.insiders() {
            bytes.extend(member.id.0);
            bytes.extend(member.incarnation.to_be_bytes());
            bytes.push(match member.state {
                MemberState::Alive | MemberState::Suspect => 0,
                MemberState::Down => 1,
                MemberState::Left => 2,
            });
            member.meta.encode(&mut bytes);
        }
        hash::digest("members", &[&bytes])
    }

    /// Like [`Self::list_digest`], but cached until the next change.
    pub(super) fn digest(&mut self) -> [u8; 32] {
        match self.digest {
            Some((changes, digest)) if changes == self.changes => digest,
            Some(_) | None => {
                let digest = self.list_digest();
                self.digest = Some((self.changes, digest));
                digest
            }
        }
    }

    /// Sends the digest, so that the receiver responds with its list if the lists differ.
    pub(super) fn send_digest(&mut self, to: NodeId) {
        let digest = self.digest();
        self.send(to, Body::Digest { digest }, Vec::new());
    }

    /// Sends the whole list in pages and asks for newer records in response.
    pub(super) fn send_list(&mut self, to: NodeId) {
        let members: Vec<Member> = self.insiders().cloned().collect();
        let pages: Vec<&[Member]> = members.chunks(LIST_MEMBERS_MAX).collect();

        let mut after = None;
        for (index, page) in pages.iter().enumerate() {
            let until = if index + 1 == pages.len() { None } else { page.last().map(|member| member.id) };
            self.send(to, Body::List { after, until, members: page.to_vec(), answer: true }, Vec::new());
            after = until;
        }
    }

    /// Merges one page of a member's list, and responds if `answer` is set.
    pub(super) fn merge_list(
        &mut self,
        now: Instant,
        from: NodeId,
        range: IdRange,
        members: Vec<Member>,
        answer: bool,
    ) {
        // The records that a joining node receives are already known to all other members.
        let spread = self.joined || answer;
        for member in &members {
            let update = Update { member: member.clone(), accuser: from };
            // If the sender's record of this node is outdated, the response to the page corrects it.
            self.learn(now, from, update, spread);
        }

        if answer {
            self.send_newer_records(from, range, &members);
        } else {
            self.joined = true;
            self.unconfirmed.clear();
        }
    }

    /// Sends the records in the range that are newer than `theirs`.
    ///
    /// At least one message is sent, because it confirms to the receiver that it has joined.
    fn send_newer_records(&mut self, to: NodeId, range: IdRange, theirs: &[Member]) {
        let IdRange { after, until } = range;
        let bounds = (after.map_or(Bound::Unbounded, Bound::Excluded), until.map_or(Bound::Unbounded, Bound::Included));
        let ours = self.members.range(bounds).map(|(_, member)| member).filter(|member| !self.is_outsider(&member.id));

        let theirs: BTreeMap<NodeId, &Member> = theirs.iter().map(|member| (member.id, member)).collect();
        let newer: Vec<Member> =
            ours.filter(|ours| theirs.get(&ours.id).is_none_or(|theirs| ours.supersedes(theirs))).cloned().collect();

        let mut pages: Vec<Vec<Member>> = newer.chunks(LIST_MEMBERS_MAX).map(<[Member]>::to_vec).collect();
        if pages.is_empty() {
            pages.push(Vec::new());
        }
        for members in pages {
            let body = Body::List { after, until, members, answer: false };
            self.send(to, body, Vec::new());
        }
    }
}

//! Upgrades: one manager puts a newer format in force once every member can read it, and operators can hold it.
//!
//! Input: the planes after a turn. Output: an entry of intent. See `docs/design/0041-formats-that-grow.md`.

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use crate::Cluster;
use crate::clock::Instant;
use crate::id::NodeId;
use crate::intent::Intent;
use crate::intent::format::Upgrade;
use crate::intent::key::Key;
use crate::intent::trust::removal::REMOVAL_FORMAT;
use crate::io::{CommandError, Event, Receipt};
use crate::membership::Membership;
use crate::mutation::{self, Mutation};

/// Returns how far an upgrade has come. Members that are down count, since they may come back with their release;
/// removed ones do not.
pub(crate) fn upgrade(intent: &Intent, membership: &Membership) -> Upgrade {
    let removed =
        |id: &NodeId| intent.out().contains_key(id) || intent.nodes().get(id).is_some_and(|node| node.removed);
    let counted = membership.members().values().filter(|member| member.state.is_up() || !removed(&member.id));
    intent.upgrade(counted.map(|member| (member.id, member.meta.wire_version)).collect())
}

/// How long every member must have been able to read a newer format before it is put in force. A node that heard of
/// the format before it heard of a member's new release would take that member for too old, and move its tasks for a
/// moment.
const HEARD: Duration = Duration::from_secs(1);

/// How often what the format in force depends on has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Changes {
    specs: u64,
    members: u64,
}

/// The next step of the format in force, as this node sees it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Ratchet {
    seen: Option<Changes>,
    /// The format that this node is to put in force, and when.
    next: Option<(u16, Instant)>,
}

impl Ratchet {
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.next.map(|(_, due)| due)
    }
}

impl Cluster {
    /// Puts a newer format in force, if every member can read it and that is up to this node. Returns `true` if it
    /// did.
    pub(crate) fn raise_format(&mut self) -> bool {
        let changes = Changes { specs: self.intent.spec_changes(), members: self.membership.plan_changes() };
        // Who has not met the others yet knows nothing of what they can read.
        let acts = self.config.plans && self.gossip.is_settled() && self.membership.own().meta.counts;
        if !acts {
            return false;
        }
        if self.ratchet.seen.replace(changes) != Some(changes) {
            let next = upgrade(&self.intent, &self.membership).next();
            let next = next.filter(|next| self.first_manager(u64::from(*next)) == Some(self.own));
            let wait = if self.membership.others_up().is_empty() { Duration::ZERO } else { HEARD };
            let known = self.ratchet.next;
            let due = |next| known.filter(|known| known.0 == next).unwrap_or((next, self.now.mono + wait));
            self.ratchet.next = next.map(due);
        }
        let Some((next, _)) = self.ratchet.next.take_if(|(_, due)| *due <= self.now.mono) else { return false };
        if self.intent.format() < REMOVAL_FORMAT {
            self.readmit_returned();
        }
        let entry = self.intent.raise_format(self.now.wall_ms, next);
        self.publish(entry);
        self.outbox.notify(Event::FormatRaised(next));
        true
    }

    /// Keeps the format in force where it is, or lets it rise again.
    pub(crate) fn hold_format(&mut self, hold: bool) -> Result<Receipt, CommandError> {
        let at = hold.then(|| self.intent.format());
        let entry = self.intent.hold_format(self.now.wall_ms, at);
        self.publish(entry);
        Ok(Receipt::Done)
    }

    /// Refuses to write a format that some member cannot read.
    pub(crate) fn check_format(&self, needs: u16) -> Result<(), CommandError> {
        let upgrade = upgrade(&self.intent, &self.membership);
        if needs <= upgrade.in_force || mutation::on(Mutation::FormatIgnored) {
            return Ok(());
        }
        let name = |id| self.membership.members().get(&id).map(|member| String::from(member.meta.name.as_str()));
        let behind: Vec<String> = upgrade.behind(needs).into_iter().filter_map(name).collect();
        Err(CommandError::FormatBehind { needs, in_force: upgrade.in_force, behind: behind.join(", ") })
    }

    /// Refuses to overwrite what a later release wrote and this one does not understand.
    pub(crate) fn check_understood(&self, key: &Key) -> Result<(), CommandError> {
        match self.intent.needs(key) {
            Some(needs) => Err(CommandError::FormatNewer { name: key.name.clone(), needs }),
            None => Ok(()),
        }
    }
}

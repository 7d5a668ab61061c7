//! Forged messages from a hostile member that holds no key except its own.

use shoal_cluster::NodeId;
use shoal_cluster::clock::Stamp;
use shoal_cluster::crdt::{Actor, Context, Dot, Version};
use shoal_cluster::gossip::message::{Buckets, Gone, Message, Push, Ranges, Repair, Span};
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::{Key, Kind};
use shoal_cluster::intent::range::Range;
use shoal_cluster::intent::trust::role_log::{RoleChange, Signatory};
use shoal_cluster::signer::{AuthorProof, HashSigner};
use shoal_cluster::wire::extension;

use super::World;

impl World {
    /// Returns a message in which `from` removes, changes or hides another node's write without permission. Returns
    /// `None` if `from` knows no such write.
    pub(super) fn forge(&mut self, from: usize, roll: u64) -> Option<Vec<u8>> {
        let core = self.nodes[from].core()?;
        let others = core.intent().entries().filter(|entry| entry.version.dot.actor.node != self.nodes[from].id);
        let held: Vec<Entry> = others.collect();
        let entry = held.get((roll >> 8) as usize % held.len().max(1))?.clone();

        // Managers are allowed to send the last two kinds, so those would not be forgeries.
        let kinds = if self.is_manager(from) { 3 } else { 5 };
        let message = match roll % kinds {
            _ if (roll >> 32).is_multiple_of(4) => {
                let entries = usurped(entry, self.nodes[from].id, self.ledger.forged.len() as u64 + 1);
                self.ledger.forged.extend(entries.last().cloned());
                Message::Push(Push { hops: 3, entries, reports: Vec::new() })
            }
            3 => Message::Gone(Gone { writes: vec![(entry.key, entry.version.dot)] }),
            4 => hidden(entry.version.dot),
            way => {
                let forged =
                    forged(entry, core.intent().next_dot(), &HashSigner::Worker(self.nodes[from].id), roll >> 40);
                self.ledger.forged.push(forged.clone());
                let entries = vec![forged];
                if way == 0 {
                    Message::Repair(Repair { entries, next: None })
                } else {
                    Message::Push(Push { hops: 3, entries, reports: Vec::new() })
                }
            }
        };

        self.count("forgeries");
        Some(message.encode())
    }
}

/// Returns an entry that overwrites `entry`. Its proof is the forger's own signature, that signature passed off as the
/// managers' signature, or the original entry's proof.
fn forged(mut entry: Entry, dot: Dot, own: &HashSigner, roll: u64) -> Entry {
    let signed = entry.version.proof;
    entry.version.context.add(entry.version.dot);
    entry.version.dot = dot;
    entry.version.stamp = Stamp { wall_ms: entry.version.stamp.wall_ms + 1, logical: 0 };
    entry.version.value = entry.version.value.filter(|_| roll.is_multiple_of(2));

    let mut entry = entry.signed(own);
    match (roll / 2 % 3, entry.version.proof) {
        (0, AuthorProof::Author(signature)) => entry.version.proof = AuthorProof::Managers(signature),
        (1, _) => entry.version.proof = signed,
        _ => {}
    }
    entry
}

/// Returns the writes of a node that grants itself a manager term, revokes the shared key, and removes `entry`.
fn usurped(mut entry: Entry, node: NodeId, epoch: u64) -> Vec<Entry> {
    let term = u32::MAX;
    let actor = Actor { node, epoch };
    let revoke = RoleChange::Revoke {
        of: Signatory::Shared,
        for_good: true,
        acts: Vec::new(),
        pages: Vec::new(),
        witnesses: Vec::new(),
    };
    let role_entry = |change: &RoleChange| {
        let context = Context::default();
        let value = Some(extension::encode(change));
        Entry {
            key: Key::of(Kind::RoleLog, ""),
            version: Version { context, value, stamp: Stamp::default(), ..entry.version.clone() },
        }
    };
    let changes = [role_entry(&RoleChange::Grant { node, term }), role_entry(&revoke)];

    entry.version.context.add(entry.version.dot);
    entry.version.value = None;
    entry.version.stamp.wall_ms += 1;

    let signed = changes.into_iter().chain([entry]).zip(1..).map(|(mut entry, counter)| {
        entry.version.dot = Dot::new(actor, counter);
        entry.signed_as(Some(Signatory::ManagerTerm { node, term }), &HashSigner::Worker(node))
    });
    signed.collect()
}

/// Returns a message that claims that a write and its successors were removed and collected long ago.
fn hidden(dot: Dot) -> Message {
    let upto = dot.counter + 2;
    let range = Range { actor: dot.actor, after: dot.counter - 1, upto, entries: Vec::new(), collected: upto };
    Message::Ranges(Ranges {
        span: Span::ALL,
        buckets: Buckets::default(),
        intent: vec![range],
        reports: Vec::new(),
        more: false,
    })
}

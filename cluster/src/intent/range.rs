//! Ranges are the unit of anti-entropy. A range holds the surviving writes of one actor between two counters.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::key::Key;
use super::{Entry, Intent, Learned};
use crate::crdt::{Actor, Dot};
use crate::limits::CLAIM_JUMP_MAX;

/// The maximum size of the writes in one message that the receiver already has. It is in addition to the batch.
const REPEATED_BYTES_MAX: usize = 16 * 1024;

/// All surviving writes of one actor in `after+1..=upto`, plus any later writes that the sender has after a gap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    pub actor: Actor,
    /// The receiver already knows all writes up to this counter.
    pub after: u64,
    /// After merging the range, the receiver knows all writes up to this counter.
    pub upto: u64,
    /// The surviving writes, sorted by counter. Entries above `upto` come after a gap that the sender has too.
    pub entries: Vec<Entry>,
    /// Writes up to this counter may have been removed by a tombstone that has since been garbage-collected.
    pub collected: u64,
}

impl Range {
    /// Drops the claim that the range is complete. Signatures prove who wrote each entry, but they cannot prove that
    /// an untrusted sender left nothing out.
    pub fn unvouched(self) -> Self {
        Self { upto: self.after, collected: 0, ..self }
    }
}

/// The result of merging a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeLearned {
    /// The new entries. The caller must store them before it stores the version vector.
    pub new: Vec<Entry>,
    /// The actor's new counter in the version vector, if it advanced. The caller must store it.
    pub upto: Option<u64>,
    /// Whether [`Intent::collected`] changed. If so, the caller must store it.
    pub collected: bool,
    /// The reason why the range or one of its entries was rejected.
    pub refused: Option<&'static str>,
}

impl Intent {
    /// Returns the writes of `actor` that a peer lacks, and whether the range holds all of them.
    ///
    /// The peer knows all writes up to the counter `theirs`, plus the counters in `ahead`. The range is limited to
    /// `bytes`, but its first entry is included whatever its size. Unless `ahead` is empty, pass the range to
    /// [`Self::restore_omitted`] before it is sent.
    pub fn range(&self, actor: Actor, theirs: u64, ahead: &BTreeSet<u64>, bytes: usize) -> Option<(Range, bool)> {
        let own = self.vector.counter(&actor);
        let mut range = Range { actor, after: theirs, upto: own.max(theirs), entries: Vec::new(), collected: 0 };
        let mut used = 0;
        let mut complete = true;

        for (&(_, counter), key) in self.dots.range((actor, theirs.saturating_add(1))..=(actor, u64::MAX)) {
            if ahead.contains(&counter) {
                continue;
            }
            let Some(entry) = self.entry_with_dot(key, Dot::new(actor, counter)) else { continue };

            used += entry.weight();
            if used > bytes && !range.entries.is_empty() {
                range.upto = range.upto.min(counter - 1);
                complete = false;
                break;
            }
            range.entries.push(entry);
        }

        range.collected = self.collected().counter(&actor).min(range.upto);
        (range.upto > theirs || !range.entries.is_empty()).then_some((range, complete))
    }

    /// Adds the writes that the ranges of one message cover but omit, because the peer said that it has them. A range
    /// ends before the first such write that does not fit.
    ///
    /// The peer may lose these writes in a crash before the message arrives. It would then consider them removed, and
    /// make the other nodes remove them too. They are added last, so that they never displace missing data.
    pub fn restore_omitted(&self, ranges: &mut [Range]) {
        let mut budget = REPEATED_BYTES_MAX;
        for range in ranges.iter_mut().filter(|range| range.upto > range.after) {
            let actor = range.actor;
            for (&(_, counter), key) in self.dots.range((actor, range.after + 1)..=(actor, range.upto)) {
                let found = range.entries.binary_search_by_key(&counter, |entry| entry.version.dot.counter);
                let Err(index) = found else { continue };
                let Some(entry) = self.entry_with_dot(key, Dot::new(actor, counter)) else { continue };
                let Some(remaining) = budget.checked_sub(entry.weight()) else {
                    range.upto = counter - 1;
                    range.collected = range.collected.min(range.upto);
                    break;
                };

                budget = remaining;
                range.entries.insert(index, entry);
            }
        }
    }

    fn entry_with_dot(&self, key: &Key, dot: Dot) -> Option<Entry> {
        let version = self.versions(key).iter().chain(self.revoked_versions(key)).find(|version| version.dot == dot)?;
        Some(Entry { key: key.clone(), version: version.clone() })
    }

    /// Merges the entries of a range and then marks the whole range as known. The version vector stops before the
    /// first rejected entry, so that this node requests that entry again.
    pub fn learn_range(&mut self, range: Range) -> RangeLearned {
        let mut learned = RangeLearned::default();
        if range.actor == self.actor {
            return learned;
        }

        let before = self.vector.counter(&range.actor);
        if range.upto.saturating_sub(before) > CLAIM_JUMP_MAX {
            learned.refused = Some("a range ends too far ahead");
            return learned;
        }

        let mut upto = range.upto;
        for entry in range.entries {
            let dot = entry.version.dot;
            if dot.actor != range.actor || dot.counter <= range.after {
                learned.refused = Some("a range contains an entry outside its bounds");
                return learned;
            }
            match self.learn_in_range(&entry) {
                Learned::New => learned.new.push(entry),
                Learned::Known => {}
                Learned::Refused(reason) => {
                    upto = upto.min(dot.counter - 1);
                    learned.refused = Some(reason);
                }
            }
        }

        self.vector.advance(range.actor, range.after, upto.max(range.after));
        let now = self.vector.counter(&range.actor);
        learned.upto = (now > before).then_some(now);
        if now > before || !learned.new.is_empty() {
            self.changes += 1;
        }

        let collected = [(range.actor, range.collected.min(now))].into_iter().collect();
        learned.collected = self.merge_collected(&collected);
        learned
    }

    /// Like [`Intent::learn`], but ignores the limit on out-of-order dots, because the range covers the dot.
    fn learn_in_range(&mut self, entry: &Entry) -> Learned {
        let dot = entry.version.dot;
        if self.vector.knows(&dot) {
            return Learned::Known;
        }
        if let Err(reason) = self.admit(entry) {
            return Learned::Refused(reason);
        }

        let is_barred = self.is_barred(entry);
        self.join(entry.clone());
        self.vector.insert(dot);
        if is_barred { Learned::Known } else { Learned::New }
    }
}

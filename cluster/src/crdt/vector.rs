//! A version vector with exceptions, which records the writes that this node knows.
//!
//! An actor's counter never advances past a gap. Dots that arrive out of order stay pending until the gap is filled.
//! A range from anti-entropy fills gaps, because it covers all writes between two counters, even overwritten writes.

use alloc::collections::{BTreeMap, BTreeSet};

use itertools::{EitherOrBoth, Itertools};

use super::{Actor, Context, Dot};
use crate::id::NodeId;
use crate::limits::PENDING_DOTS_MAX;
use crate::mutation::{self, Mutation};

/// The known writes of each actor: all writes up to a counter, plus pending writes after a gap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vector {
    upto: Context,
    pending: BTreeMap<Actor, BTreeSet<u64>>,
}

impl Vector {
    /// Returns `true` if the write is known, even if it is still pending.
    pub fn knows(&self, dot: &Dot) -> bool {
        self.upto.covers(dot) || self.pending.get(&dot.actor).is_some_and(|ahead| ahead.contains(&dot.counter))
    }

    /// Returns `true` if [`Self::insert`] would accept this dot.
    pub fn has_room(&self, dot: &Dot) -> bool {
        dot.counter <= self.counter(&dot.actor).saturating_add(1)
            || self.pending.get(&dot.actor).is_none_or(|ahead| ahead.len() < PENDING_DOTS_MAX)
    }

    /// Adds a write, in any order. Does nothing if too many writes of its actor are pending.
    pub fn insert(&mut self, dot: Dot) {
        if self.upto.covers(&dot) || !self.has_room(&dot) {
            return;
        }

        if mutation::on(Mutation::VectorOverHole) {
            self.upto.add(dot);
        }
        self.pending.entry(dot.actor).or_default().insert(dot.counter);
        self.absorb(dot.actor);
    }

    /// Adds all writes of `actor` in `after+1..=upto`. Returns `false` and does nothing if a write up to `after` is
    /// still unknown.
    pub fn advance(&mut self, actor: Actor, after: u64, upto: u64) -> bool {
        if self.counter(&actor) < after {
            return false;
        }

        if upto > 0 {
            self.upto.add(Dot::new(actor, upto));
        }
        self.absorb(actor);
        true
    }

    /// Returns the counter up to which all writes of `actor` are known, or 0.
    pub fn counter(&self, actor: &Actor) -> u64 {
        self.upto.counter(actor)
    }

    /// Returns each actor with its [counter](Self::counter), sorted by actor.
    pub fn iter(&self) -> impl Iterator<Item = (Actor, u64)> {
        self.upto.iter()
    }

    /// Returns the actors of the nodes from `first` to `last` in order, each with its [counter](Self::counter) and its
    /// pending counters.
    pub fn within(&self, first: NodeId, last: NodeId) -> impl Iterator<Item = (Actor, u64, &BTreeSet<u64>)> {
        static NONE: BTreeSet<u64> = BTreeSet::new();

        let first = Actor { node: first, epoch: 0 };
        let last = Actor { node: last, epoch: u64::MAX };
        let pending = self.pending.range(first..=last);
        let both = self.upto.within(first, last).merge_join_by(pending, |(one, _), (other, _)| one.cmp(other));

        both.map(|known| match known {
            EitherOrBoth::Left((actor, upto)) => (actor, upto, &NONE),
            EitherOrBoth::Right((actor, ahead)) => (*actor, 0, ahead),
            EitherOrBoth::Both((actor, upto), (_, ahead)) => (actor, upto, ahead),
        })
    }

    /// Returns the pending counters of one actor, if there are any.
    pub fn ahead(&self, actor: &Actor) -> Option<&BTreeSet<u64>> {
        self.pending.get(actor)
    }

    /// Returns the pending counters of all actors, sorted by actor.
    pub fn pending(&self) -> impl Iterator<Item = (Actor, &BTreeSet<u64>)> {
        self.pending.iter().map(|(&actor, ahead)| (actor, ahead))
    }

    /// Advances the actor's counter over the pending dots that no longer follow a gap.
    fn absorb(&mut self, actor: Actor) {
        let Some(ahead) = self.pending.get_mut(&actor) else { return };

        let mut upto = self.upto.counter(&actor);
        while let Some(&next) = ahead.first()
            && next <= upto.saturating_add(1)
        {
            ahead.remove(&next);
            upto = upto.max(next);
        }

        if ahead.is_empty() {
            self.pending.remove(&actor);
        }
        if upto > 0 {
            self.upto.add(Dot::new(actor, upto));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Actor = Actor { node: NodeId([1; 32]), epoch: 1 };

    #[test]
    fn counter_stops_at_a_gap() {
        let mut vector = Vector::default();
        for counter in [3, 1, 5] {
            vector.insert(Dot::new(A, counter));
        }
        assert_eq!(vector.counter(&A), 1);
        assert!(vector.knows(&Dot::new(A, 5)) && !vector.knows(&Dot::new(A, 2)));

        vector.insert(Dot::new(A, 2));
        assert_eq!(vector.counter(&A), 3);

        assert!(vector.advance(A, 3, 4));
        assert_eq!((vector.counter(&A), vector.pending().count()), (5, 0));
    }

    #[test]
    fn range_after_a_gap_is_rejected() {
        let mut vector = Vector::default();
        assert!(!vector.advance(A, 1, 7));
        assert_eq!(vector.counter(&A), 0);
        assert!(vector.advance(A, 0, 7));
        assert_eq!(vector.counter(&A), 7);
    }

    #[test]
    fn pending_dots_are_limited() {
        let mut vector = Vector::default();
        for counter in 0..10_000 {
            vector.insert(Dot::new(A, 10 + 2 * counter));
        }
        assert_eq!(vector.pending().map(|(_, ahead)| ahead.len()).sum::<usize>(), PENDING_DOTS_MAX);
    }
}

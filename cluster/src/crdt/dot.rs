//! A dot identifies one write, and a context lists the writes that an author had seen.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crdts::{CmRDT, CvRDT, VClock};
use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// An author of writes, which is a node in one of its epochs. A node that has lost its disk starts a new epoch, so a
/// dot is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Actor {
    pub node: NodeId,
    /// Identifies one start of the node.
    pub epoch: u64,
}

/// The id of a write: its actor and a counter that starts at 1.
pub type Dot = crdts::Dot<Actor>;

/// The writes that an author had seen, stored as the highest counter of each actor.
///
/// The encoding is canonical: actors are in ascending order and no counter is zero. Any other form fails to decode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Grouped", into = "Grouped")]
pub struct Context {
    clock: VClock<Actor>,
}

/// The encoded form of a context, which lists the epochs and counters of each node.
type Grouped = Vec<(NodeId, Vec<(u64, u64)>)>;

impl Context {
    /// Returns `true` if the context includes this write.
    pub fn covers(&self, dot: &Dot) -> bool {
        self.counter(&dot.actor) >= dot.counter
    }

    /// Returns the highest counter of `actor`, or 0 if the context has none of its writes.
    pub fn counter(&self, actor: &Actor) -> u64 {
        self.clock.get(actor)
    }

    /// Returns the context without the writes of other nodes.
    pub fn only(&self, node: &NodeId) -> Self {
        self.iter().filter(|(actor, _)| actor.node == *node).collect()
    }

    /// Adds a write and all earlier writes of its actor.
    pub fn add(&mut self, dot: Dot) {
        self.clock.apply(dot);
    }

    /// Adds all writes in `other`.
    pub fn merge(&mut self, other: &Self) {
        self.clock.merge(other.clock.clone());
    }

    /// Returns each actor with its highest counter, sorted by actor.
    pub fn iter(&self) -> impl Iterator<Item = (Actor, u64)> {
        self.clock.dots.iter().map(|(&actor, &counter)| (actor, counter))
    }

    /// Like [`Self::iter`], but only for the actors from `first` to `last`.
    pub(super) fn within(&self, first: Actor, last: Actor) -> impl Iterator<Item = (Actor, u64)> {
        self.clock.dots.range(first..=last).map(|(&actor, &counter)| (actor, counter))
    }

    /// Returns the number of actors.
    pub fn len(&self) -> usize {
        self.clock.dots.len()
    }

    pub fn is_empty(&self) -> bool {
        self.clock.is_empty()
    }

    /// Truncates the context to `count` actors, preferring the actors in `keep` and then the newest epochs.
    ///
    /// At worst, a version that is no longer covered reappears as a concurrent version with an older stamp.
    pub(super) fn cut(&mut self, count: usize, keep: &Self) {
        if self.len() <= count {
            return;
        }

        let mut actors: Vec<Actor> = self.clock.dots.keys().copied().collect();
        actors.sort_by_key(|actor| (keep.counter(actor) == 0, core::cmp::Reverse(actor.epoch), *actor));
        for actor in actors.drain(count..) {
            self.clock.dots.remove(&actor);
        }
    }
}

impl From<Context> for Grouped {
    fn from(context: Context) -> Self {
        let mut groups: Grouped = Vec::new();
        for (actor, counter) in context.iter() {
            match groups.last_mut() {
                Some((node, epochs)) if *node == actor.node => epochs.push((actor.epoch, counter)),
                _ => groups.push((actor.node, alloc::vec![(actor.epoch, counter)])),
            }
        }
        groups
    }
}

/// The encoding of a context is not canonical.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a context has actors out of order or a zero counter")]
pub struct ContextError;

impl TryFrom<Grouped> for Context {
    type Error = ContextError;

    fn try_from(groups: Grouped) -> Result<Self, ContextError> {
        let mut dots = BTreeMap::new();
        let mut last: Option<Actor> = None;
        for (node, epochs) in groups {
            if epochs.is_empty() || last.is_some_and(|actor| actor.node >= node) {
                return Err(ContextError);
            }
            for (epoch, counter) in epochs {
                let actor = Actor { node, epoch };
                if counter == 0 || last.is_some_and(|last| last >= actor) {
                    return Err(ContextError);
                }
                last = Some(actor);
                dots.insert(actor, counter);
            }
        }

        Ok(Self { clock: VClock { dots } })
    }
}

impl FromIterator<(Actor, u64)> for Context {
    fn from_iter<I: IntoIterator<Item = (Actor, u64)>>(pairs: I) -> Self {
        let mut context = Self::default();
        for (actor, counter) in pairs.into_iter().filter(|(_, counter)| *counter > 0) {
            context.add(Dot::new(actor, counter));
        }
        context
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    fn actor(node: u8, epoch: u64) -> Actor {
        Actor { node: NodeId([node; 32]), epoch }
    }

    #[test]
    fn context_round_trips() {
        let context: Context = [(actor(1, 1), 4), (actor(1, 2), 9), (actor(3, 1), 1)].into_iter().collect();
        let groups = Grouped::from(context.clone());
        assert_eq!(groups.len(), 2);
        assert_eq!(Context::try_from(groups), Ok(context));
    }

    #[test]
    fn non_canonical_context_is_rejected() {
        let one = NodeId([1; 32]);
        let two = NodeId([2; 32]);

        for bad in [
            vec![(two, vec![(1, 1)]), (one, vec![(1, 1)])],
            vec![(one, vec![(1, 1)]), (one, vec![(2, 1)])],
            vec![(one, vec![(2, 1), (1, 1)])],
            vec![(one, vec![(1, 0)])],
            vec![(one, vec![])],
        ] {
            assert_eq!(Context::try_from(bad), Err(ContextError));
        }
    }

    #[test]
    fn cut_prefers_the_actors_to_keep() {
        let mut context: Context = (1..=9).map(|epoch| (actor(1, epoch), 1)).collect();
        let keep: Context = [(actor(1, 2), 1)].into_iter().collect();

        context.cut(3, &keep);
        let epochs: Vec<u64> = context.iter().map(|(actor, _)| actor.epoch).collect();
        assert_eq!(epochs, [2, 8, 9]);
    }
}

//! Remembers that this node is new or has been away, which distinguishes a return from a mere restart of the daemon.
//!
//! See `docs/internals/placement.md#stable-and-settled-nodes`.

use super::Context;
use crate::id::NodeId;
use crate::intent::Intent;
use crate::intent::model::service::devices::{self, GPU};
use crate::intent::model::service::generic;
use crate::membership::member::NodeMeta;
use crate::plan::capacity;
use crate::record::{Record, Restored};

#[derive(Clone, Debug)]
pub(crate) struct Absence {
    /// Whether the node has been away, and has yet to get its share of the tasks.
    pub(super) is_pending: bool,
    /// The value of `is_pending` on disk.
    is_persisted: bool,
}

impl Absence {
    /// Compares a starting node with its previous run. A node with other labels or resources counts as new. So does
    /// a node without an address block, which may have stopped before it could record that it was new.
    pub(crate) fn restore(own: &NodeId, meta: &NodeMeta, restored: &Restored, intent: &Intent) -> Self {
        let previous = restored.members.get(own).map(|member| &member.meta);
        let is_unchanged = previous.is_some_and(|previous| !previous.leaving && offers_the_same(previous, meta));
        let is_new = !is_unchanged || intent.block_of(own).is_none();
        Self { is_pending: restored.was_absent || is_new, is_persisted: restored.was_absent }
    }

    /// Writes the state to disk if it has changed.
    pub(super) fn persist(&mut self, ctx: &mut Context) {
        if self.is_pending != self.is_persisted {
            self.is_persisted = self.is_pending;
            ctx.outbox.persist(&Record::Absence(self.is_pending));
        }
    }

    /// Returns the record that a snapshot of the node's state must include.
    pub(crate) fn record(&self) -> Option<Record> {
        self.is_persisted.then_some(Record::Absence(true))
    }
}

/// Compares the capacity and the labels of two runs. Devices are ignored, because tasks with devices are not
/// rebalanced, and the first upgrade that announces them must not move other tasks.
fn offers_the_same(previous: &NodeMeta, current: &NodeMeta) -> bool {
    let is_for_devices =
        |key: &str| key.starts_with(devices::LABEL_PREFIX) || key.strip_prefix(generic::LABEL_PREFIX) == Some(GPU);
    let [before, now] = [previous, current].map(|meta| meta.labels.iter().filter(|(key, _)| !is_for_devices(key)));
    before.eq(now) && capacity(previous) == capacity(current)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::member::Role;
    use crate::name::Name;

    #[test]
    fn devices_do_not_make_a_node_new() {
        let before = NodeMeta::new(Name::new("a").unwrap(), ([10, 0, 0, 1], 1).into(), Role::Worker);
        for (key, is_same) in [("shoal.device.a.com/gpu", true), ("shoal.resource.gpu", true), ("disk", false)] {
            let now = NodeMeta { labels: [(key.into(), "0".into())].into(), ..before.clone() };
            assert_eq!(offers_the_same(&before, &now), is_same, "{key}");
        }
    }
}

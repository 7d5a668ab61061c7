//! The resource usage of tasks. It is coarse and rarely updated, because it is only displayed and never used for
//! decisions.

use alloc::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Reports;
use super::item::{Item, ItemKey};
use crate::id::TaskId;
use crate::limits::USAGES_PER_NODE_MAX;
use crate::wire;

/// The resource usage of one task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The average CPU usage since the previous sample, in thousandths of a CPU.
    pub millicpus: u32,
    /// The memory usage in MiB, excluding page cache that the kernel would reclaim first.
    pub memory_mib: u32,
}

impl Reports {
    /// Replaces the usage of this node's tasks. Only the [`USAGES_PER_NODE_MAX`] tasks with the lowest ids are
    /// reported.
    pub fn report_usage(&mut self, usage: BTreeMap<TaskId, Usage>) {
        let usage: BTreeMap<TaskId, Usage> = usage.into_iter().take(USAGES_PER_NODE_MAX).collect();
        let own = self.own();
        if own.usage == usage {
            return;
        }

        if usage.is_empty() {
            own.withdraw(&ItemKey::Usage);
        } else {
            own.put(&Item::make(0, &ItemKey::Usage, Some(wire::encode(&usage))));
        }
        self.changes += 1;
    }
}

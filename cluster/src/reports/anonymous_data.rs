//! Reports the services whose slots have changed anonymous volumes on a node, or may change them as they stop.
//!
//! Rebalancing leaves such services alone, and a single replica waits for that node's claim.

use alloc::collections::BTreeSet;

use super::Reports;
use super::item::{Item, ItemKey};
use crate::id::ServiceId;
use crate::limits::ITEM_BYTES_MAX;
use crate::wire;

/// The most services that fit in one item. A node has addresses for fewer tasks than that.
const SERVICES_MAX: usize = ITEM_BYTES_MAX / size_of::<ServiceId>() - 1;

impl Reports {
    /// Reports the first of these services that fit.
    pub(crate) fn report_anonymous_data(&mut self, services: &BTreeSet<ServiceId>) {
        let services: BTreeSet<_> = services.iter().copied().take(SERVICES_MAX).collect();
        if self.of(&self.own).is_some_and(|own| own.anonymous_data == services) {
            return;
        }

        let own = self.own();
        let effect = if services.is_empty() {
            own.withdraw(&ItemKey::AnonymousData)
        } else {
            Some(own.put(&Item::make(0, &ItemKey::AnonymousData, Some(wire::encode(&services)))))
        };

        if let Some(effect) = effect {
            self.count_change(self.own, effect);
        }
    }
}

//! Reports the services whose tasks have anonymous volumes on a node, so that rebalancing leaves them alone.
//!
//! The service spec does not show the volumes that an image declares. Only a node that has the image knows them.

use alloc::collections::BTreeSet;

use super::Reports;
use super::item::{Item, ItemKey};
use crate::id::ServiceId;
use crate::limits::ITEM_BYTES_MAX;
use crate::wire;

/// The most services that fit in one item. A node has addresses for fewer tasks than that.
const SERVICES_MAX: usize = ITEM_BYTES_MAX / size_of::<ServiceId>() - 1;

impl Reports {
    /// Reports the first of these services that fit. Returns `true` if the report has changed.
    pub(crate) fn report_anonymous_data(&mut self, services: &BTreeSet<ServiceId>) -> bool {
        let services: BTreeSet<_> = services.iter().copied().take(SERVICES_MAX).collect();
        if self.of(&self.own).is_some_and(|own| own.anonymous_data == services) {
            return false;
        }

        let own = self.own();
        let effect = if services.is_empty() {
            own.withdraw(&ItemKey::AnonymousData)
        } else {
            Some(own.put(&Item::make(0, &ItemKey::AnonymousData, Some(wire::encode(&services)))))
        };

        let Some(effect) = effect else { return false };
        self.count_change(self.own, effect);
        true
    }
}

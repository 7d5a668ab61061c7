//! Finds the services that differ between two views, so that a reader can keep its results for all other services.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::sync::Arc;

use super::Views;
use crate::id::ServiceId;
use crate::maps::changed_keys;

impl Views {
    /// Returns the services that may differ from any `earlier` views in their spec, their tasks, the listeners of
    /// their tasks or the addresses of their name. This includes new and removed services.
    pub fn changed_services(&self, earlier: &Self) -> BTreeSet<ServiceId> {
        let mut changed = self.services.changed(&earlier.services);
        changed.extend(self.tasks.changed_services(&earlier.tasks));

        if self.listening != earlier.listening {
            let ids: BTreeSet<_> = changed_keys(&self.listening, &earlier.listening).collect();
            let tasks = self.tasks.iter().filter(|task| ids.contains(&task.report.id));
            changed.extend(tasks.map(|task| task.report.service));
        }

        if !Arc::ptr_eq(&self.names, &earlier.names) {
            let names: BTreeSet<&str> =
                changed_keys(&self.names.services, &earlier.names.services).map(String::as_str).collect();
            let services = self.services.iter().filter(|service| names.contains(service.spec.name.folded()));
            changed.extend(services.map(|service| service.id));
        }
        changed
    }
}

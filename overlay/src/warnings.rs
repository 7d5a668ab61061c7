//! Warnings for operators that one thread produces and other threads read.

use std::sync::Arc;

use parking_lot::Mutex;

#[derive(Clone, Debug, Default)]
pub(crate) struct Warnings(Arc<Mutex<Vec<String>>>);

impl Warnings {
    pub(crate) fn get(&self) -> Vec<String> {
        self.0.lock().clone()
    }

    /// Replaces the warnings and logs the new ones.
    pub(crate) fn set(&self, warnings: Vec<String>) {
        let mut current = self.0.lock();
        for warning in warnings.iter().filter(|warning| !current.contains(warning)) {
            tracing::warn!("{warning}");
        }
        *current = warnings;
    }
}

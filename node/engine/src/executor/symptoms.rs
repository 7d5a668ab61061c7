//! Collects the failures of running tasks that the executor notices, for this node's report.

use std::sync::Arc;

use parking_lot::Mutex;
use shoal_cluster::reports::symptoms::{Symptom, Symptoms};

/// The current symptoms of this node's tasks. Clones share them.
#[derive(Clone, Default)]
pub struct TaskSymptoms(Arc<Mutex<Symptoms>>);

impl TaskSymptoms {
    pub fn current(&self) -> Symptoms {
        self.0.lock().clone()
    }

    pub(super) fn report(&self, symptom: Symptom, description: String) {
        self.0.lock().insert(symptom, description);
    }

    pub(super) fn withdraw(&self, symptom: &Symptom) {
        self.0.lock().remove(symptom);
    }
}

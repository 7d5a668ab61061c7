//! Collects the failures of running tasks that the executor notices, for this node's report.

use shoal_cluster::reports::symptoms::{Symptom, Symptoms};
use tokio::sync::watch;

/// The current symptoms of this node's tasks. Clones share them.
#[derive(Clone, Default)]
pub struct TaskSymptoms(watch::Sender<Symptoms>);

impl TaskSymptoms {
    pub fn current(&self) -> Symptoms {
        self.0.borrow().clone()
    }

    /// Returns a receiver that wakes when a symptom appears or disappears.
    pub fn subscribe(&self) -> watch::Receiver<Symptoms> {
        self.0.subscribe()
    }

    pub(super) fn report(&self, symptom: Symptom, description: String) {
        self.0.send_if_modified(|all| all.insert(symptom, description).is_none());
    }

    pub(super) fn withdraw(&self, symptom: &Symptom) {
        self.0.send_if_modified(|all| all.remove(symptom).is_some());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_symptom_wakes_a_receiver() {
        let symptoms = TaskSymptoms::default();
        let mut receiver = symptoms.subscribe();
        for is_new in [true, false] {
            symptoms.report(Symptom::PortsClosed, String::new());
            assert_eq!(receiver.borrow_and_update().has_changed(), is_new);
        }
    }
}

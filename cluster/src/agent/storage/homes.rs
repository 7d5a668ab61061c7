//! Reports this node's host paths, claims the homes that are chosen for it, and keeps slots without a home waiting.
//!
//! The choice itself is in [`crate::plan::host_paths`].

use alloc::collections::BTreeMap;

use crate::agent::outbox::{AgentAction, Outbox};
use crate::agent::tasks::task::Slot;
use crate::agent::turn::Turn;
use crate::intent::model::home::Home;
use crate::intent::model::service::Service;
use crate::intent::model::service::mounts::MountClass;
use crate::plan::StateRef;
use crate::plan::host_paths::{HomeChoices, PathObstacle, PathWait};
use crate::plan::rollout::Aim;
use crate::reports::host_paths::{PathFinding, PathKey, PathStates};
use crate::reports::waits::Wait;

#[derive(Clone, Debug, Default)]
pub(crate) struct HostPaths {
    /// The results of the daemon's latest checks.
    findings: BTreeMap<PathKey, PathFinding>,
    /// The slots that wait for a home, on any node.
    waits: BTreeMap<Slot, PathWait>,
}

impl HostPaths {
    pub(crate) fn set_findings(&mut self, findings: BTreeMap<PathKey, PathFinding>) {
        self.findings = findings;
    }

    pub(crate) fn watch(&mut self, turn: &Turn<'_>, outbox: &mut Outbox) {
        let cluster = turn.cluster;
        let HomeChoices { checks, waits, chosen } = HomeChoices::of(cluster);
        let findings = &self.findings;

        let states: PathStates = checks.keys().filter_map(|key| Some((*key, findings.get(key)?.state))).collect();
        let reported = cluster.reports.of(&turn.own).map(|report| &report.host_paths);
        if reported.map_or(!states.is_empty(), |reported| *reported != states) {
            outbox.push(AgentAction::ReportHostPaths(states));
        }

        for chosen in chosen.into_values().filter(|chosen| chosen.node == turn.own) {
            let file_system = findings.get(&chosen.key).and_then(|finding| finding.file_system);
            outbox.push(AgentAction::ClaimHome(Home { file_system, ..chosen.home }));
        }
        self.waits = waits;
    }

    /// Returns the reason why a slot must not start a task with one of its host paths.
    pub(crate) fn home_wait(&self, cluster: StateRef<'_>, service: &Service, slot: u32, aim: Aim<'_>) -> Option<Wait> {
        // The previous revision may not mount the path, and can then still be started.
        if let Some(wait) = self.waits.get(&(service.id, slot))
            && aim.task.container.host_path(&wait.path).is_some()
        {
            return Some(if wait.reason == PathObstacle::SecondWriter { Wait::SecondWriter } else { Wait::Home });
        }

        // Homes are chosen only for the target. A slot that has been kept off the previous revision's path waits for
        // the update to reach it.
        if aim.revision == service.revision || !service.spec.stays_with_data() {
            return None;
        }
        let claims = cluster.intent.claims();
        let is_kept_off = aim.task.container.classified().any(|(_, class)| {
            matches!(class, MountClass::HostPath(_))
                && claims.home(&service.spec, slot, class).is_none()
                && claims.home(&service.spec, 1, class).is_some()
        });
        is_kept_off.then_some(Wait::Home)
    }
}

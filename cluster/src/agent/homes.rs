//! Reports this node's host paths, claims the homes that are chosen for it, and keeps slots without a home waiting.
//!
//! The choice itself is in [`crate::plan::host_paths`].

use alloc::collections::BTreeMap;

use super::{Agent, AgentAction, Slot};
use crate::intent::model::home::Home;
use crate::intent::model::service::Service;
use crate::intent::model::service::mounts::MountClass;
use crate::plan::StateRef;
use crate::plan::host_paths::{HomeChoices, PathObstacle, PathWait};
use crate::plan::rollout::Aim;
use crate::reports::host_paths::{PathFinding, PathKey, PathStates};
use crate::reports::waits::Wait;

#[derive(Clone, Debug, Default)]
pub(super) struct HostPaths {
    /// The results of the daemon's latest checks.
    findings: BTreeMap<PathKey, PathFinding>,
    /// The slots that wait for a home, on any node.
    waits: BTreeMap<Slot, PathWait>,
}

impl Agent {
    /// Replaces the results of the daemon's checks. They take effect at the next reconciliation.
    pub fn set_host_paths(&mut self, findings: BTreeMap<PathKey, PathFinding>) {
        self.host_paths.findings = findings;
    }

    pub(super) fn watch_host_paths(&mut self, cluster: StateRef<'_>) {
        let HomeChoices { checks, waits, chosen } = HomeChoices::of(cluster);
        let findings = &self.host_paths.findings;

        let states: PathStates = checks.keys().filter_map(|key| Some((*key, findings.get(key)?.state))).collect();
        let reported = cluster.reports.of(&self.own).map(|report| &report.host_paths);
        if reported.map_or(!states.is_empty(), |reported| *reported != states) {
            self.actions.push_back(AgentAction::ReportHostPaths(states));
        }

        for chosen in chosen.into_values().filter(|chosen| chosen.node == self.own) {
            let file_system = findings.get(&chosen.key).and_then(|finding| finding.file_system);
            self.actions.push_back(AgentAction::ClaimHome(Home { file_system, ..chosen.home }));
        }
        self.host_paths.waits = waits;
    }

    /// Returns the reason why a slot must not start a task with one of its host paths.
    pub(super) fn home_wait(&self, cluster: StateRef<'_>, service: &Service, slot: u32, aim: Aim<'_>) -> Option<Wait> {
        // The previous revision may not mount the path, and can then still be started.
        if let Some(wait) = self.host_paths.waits.get(&(service.id, slot))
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

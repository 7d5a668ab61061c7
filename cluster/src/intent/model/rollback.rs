//! Defines the last version of a service that worked.
//!
//! Automatic rollbacks, stack rollbacks, backups and image retention all use this definition. See
//! `docs/internals/rollouts.md#the-last-version-that-worked`.

use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use super::canary::{self, Canary, Phase};
use super::contents::Pin;
use super::history::{Ended, Kept};
use super::object::{Encrypted, NetworkSpec, Objects};
use super::service::https::HTTPS_LABEL;
use super::service::restrictions::{Attachments, Restrictions};
use super::service::{PARTITION_LABEL, PlacementSpec, REBALANCE_LABEL, Service, ServiceSpec, TaskSpec};
use super::update::{Outcome, Verdict};
use crate::id::ObjectId;

/// The time of the claim on a restored route. A service that has taken the route in the meantime keeps it.
const RESTORED_CLAIM_MS: u64 = u64::MAX;

/// Whether a rollback restores the labels that affect the plan. Releases before format 17 do not, and all nodes must
/// compute the same plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlanLabels {
    Restore,
    Keep,
}

/// The result of `service rollback`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rollback {
    /// The version to which the service returns.
    pub version: u64,
    pub spec: ServiceSpec,
    /// The settings in which `spec` is narrower than that version.
    pub restrictions: Option<Restrictions>,
}

impl Service {
    /// Returns the last version that worked: the current spec once it has worked, and otherwise the spec to which
    /// an automatic rollback returns.
    pub fn last_working(&self, outcome: Outcome) -> Cow<'_, ServiceSpec> {
        if outcome.has_worked || self.failed_update().is_some() {
            return Cow::Borrowed(&self.spec);
        }

        let mut service = self.clone();
        if let Some(history) = self.history_after_rollback(outcome.ended(), &self.spec) {
            service.history = history;
        }
        service.apply_rollback(PlanLabels::Restore);
        Cow::Owned(service.spec)
    }

    /// Returns the history for an update that interrupts an operator's rollback, or `None` if it interrupts none.
    ///
    /// The release that the operator rejects is the base for as long as the rollback lasts, because slots still run
    /// it. It must not stay the base of the update, whose automatic rollback would bring it back.
    pub(crate) fn history_after_rollback(&self, ended: Ended, next: &ServiceSpec) -> Option<Vec<Kept>> {
        if ended == Ended::Completed || !self.rollout?.backward {
            return None;
        }

        // The newest versions can be writes during the rollback, such as scaling.
        let is_target = |kept: &Kept| kept.revision == self.revision;
        let own_writes = self.history.iter().take_while(|kept| is_target(kept)).count();
        let attempt = self.history.iter().skip(own_writes).position(is_target);

        match attempt {
            Some(position) if !self.has_worked(self.revision, Verdict::Progressing.into()) => {
                let mut service = self.clone();
                let rejected = &mut service.history[..own_writes + position];
                for kept in rejected.iter_mut().filter(|kept| kept.ended == Ended::Completed) {
                    kept.ended = Ended::RolledBack;
                }
                Some(service.history_with(ended, next))
            }
            // The history lacks a target that comes from the record of a deployment, or that keeps a newer secret.
            Some(_) | None => Some(self.history_with(Ended::Completed, next)),
        }
    }

    /// Returns what [`Self::last_working`] was while an earlier spec was being rolled out. Returns `None` unless the
    /// history shows that this rollout never completed, and has an older version that did.
    pub(crate) fn last_working_before(&self, spec: &ServiceSpec) -> Option<ServiceSpec> {
        let position = self.history.iter().position(|kept| kept.revision == spec.task.revision())?;
        // The current version counts as working, because returning to it replaces no task.
        if self.has_worked(self.history[position].revision, Outcome::DONE) {
            return None;
        }

        let then = Self {
            spec: spec.clone(),
            rollout: None,
            history: self.history[position + 1..].to_vec(),
            kept_secrets: BTreeSet::new(),
            keeps_restrictions: None,
            ..self.clone()
        };
        then.base().is_some().then(|| then.last_working(Verdict::Progressing.into()).into_owned())
    }

    /// Returns the version to which `service rollback` returns. As in Docker, that is the previous version, whether or
    /// not it has worked, unless the operator names version `to`.
    pub fn rollback_target(&self, to: Option<u64>, outcome: Outcome, canary: Option<Canary>) -> Option<Kept> {
        if let Some(version) = to {
            return self.earlier_versions().iter().find(|earlier| earlier.version == version).cloned();
        }

        let previous = self.earlier_versions().first()?;
        let Some(base) = self.base() else { return Some(previous.clone()) };

        // The previous version may be this unfinished update before it was scaled, or an earlier canary.
        let verdict = outcome.verdict;
        let is_open = matches!(verdict, Verdict::Progressing | Verdict::Paused) && !outcome.has_worked;
        let is_canary = (is_open || verdict.is_back()) && canary.is_some_and(|canary| canary.phase != Phase::Promoted);
        let is_updating =
            is_open && self.rollout.is_some_and(|rollout| !rollout.backward) && base.revision != self.revision;
        if is_canary || (is_updating && previous.revision == self.revision) {
            let mut spec = self.last_working(outcome).into_owned();
            // A `--canary` in the rejected command must not hold back the next update.
            for key in canary::LABELS {
                spec.labels.remove(key);
                spec.labels.extend(base.spec.labels.get(key).map(|value| (key.into(), value.clone())));
            }
            return Some(Kept { spec, ..base.clone() });
        }

        let has_failed = verdict.is_back() || previous.ended == Ended::RolledBack;
        if !has_failed {
            return Some(previous.clone());
        }

        // An automatic rollback does not change the replica count, so the base's count may be out of date.
        let spec = ServiceSpec { replicas: previous.spec.replicas, ..base.spec.clone() };
        Some(Kept { spec, ..base.clone() })
    }

    /// Returns the result of `service rollback`: its [target](Self::rollback_target) with the restrictions that stay.
    pub fn rollback(
        &self,
        to: Option<u64>,
        outcome: Outcome,
        canary: Option<Canary>,
        networks: &Objects<NetworkSpec>,
    ) -> Option<Rollback> {
        let Kept { version, mut spec, .. } = self.rollback_target(to, outcome, canary)?;
        let attachments = Attachments::of(&spec, &self.spec, networks);
        let restrictions = spec.keep_restrictions(&self.spec, &[], &attachments);
        Some(Rollback { version, spec, restrictions })
    }

    /// Returns the value of [`Self::keeps_restrictions`] for a service that is about to be written.
    pub(crate) fn restrictions_beyond_base(&self, networks: &Objects<NetworkSpec>) -> Option<Attachments> {
        let base = &self.base()?.spec;
        let attachments = Attachments::of(base, &self.spec, networks);
        self.restrict_base(&mut base.clone(), &self.spec, &attachments)?;
        Some(attachments)
    }

    /// Returns the restrictions of a failed update that its automatic rollback has kept.
    pub fn kept_restrictions(&self) -> Option<Restrictions> {
        let attachments = self.keeps_restrictions.as_ref()?;
        let failed = self.failed_update()?;
        let base = self.base()?;
        let original = self.history.iter().rfind(|kept| kept.version == base.version)?;
        self.restrict_base(&mut original.spec.clone(), &failed.spec, attachments)
    }

    /// Gives the spec of the base the restrictions of the update.
    fn restrict_base(
        &self,
        base: &mut ServiceSpec,
        update: &ServiceSpec,
        attachments: &Attachments,
    ) -> Option<Restrictions> {
        // Routes that survive the rollback need their protection too.
        if self.changes.is_label_set_alone(HTTPS_LABEL) {
            base.labels.extend(update.labels.get(HTTPS_LABEL).map(|routes| (HTTPS_LABEL.into(), routes.clone())));
        }
        base.keep_restrictions(update, &[], attachments)
    }

    /// Returns `true` if the tasks of a revision have worked, in the current version or in an earlier version.
    pub fn has_worked(&self, revision: u64, outcome: Outcome) -> bool {
        let is_current = outcome.ended() == Ended::Completed && self.spec_revision() == revision;
        is_current || self.history.iter().any(|kept| kept.revision == revision && kept.ended == Ended::Completed)
    }

    /// Gives an earlier spec, to which an operator returns, the secrets that have been replaced since.
    pub(crate) fn keep_replaced_secrets(&self, encrypted: &Encrypted, spec: &mut ServiceSpec) {
        let mut in_force = self.spec.clone();
        let kept = encrypted.secrets_to_keep(&in_force.task, &spec.task);

        // The service may have stopped using a secret that the earlier spec mounts.
        let mounted: Vec<_> = encrypted.all_mounted(&in_force.task).collect();
        in_force.task.container.files.extend_from_slice(&spec.task.container.files);
        encrypted.pin(&mut in_force, &mounted);

        self.copy_contents(&in_force.task, &kept, spec);
    }

    /// Turns a service as it was written into the service that is in force after its automatic rollback.
    ///
    /// All nodes must derive the same spec, because the rollback is only a verdict and the stored service stays.
    pub(in crate::intent) fn apply_rollback(&mut self, plan_labels: PlanLabels) {
        debug_assert!(self.failed_update().is_none(), "an update is rolled back only once");
        let failed = self.as_kept(Ended::RolledBack);
        let claims: Vec<_> = self.https_claims().collect();
        let routes_before = self.spec.https_routes();

        // The base comes first, because the settings are restored from it.
        self.add_adapted_base();
        if let Some(base) = self.base() {
            (self.revision, self.spec) = (base.revision, self.restored_spec(&base.spec, plan_labels));
        }
        self.history.insert(0, failed);

        let routes = self.spec.https_routes();
        if routes != routes_before {
            self.https_ms.clear();
            for (route, _) in routes.unwrap_or_default() {
                let claim = claims.iter().find(|(claimed, ..)| *claimed == route);
                self.https_ms.push(claim.map_or(RESTORED_CLAIM_MS, |(.., since_ms)| *since_ms));
            }
        }
    }

    /// Every field is named, so that a new setting does not compile until it is either restored or kept.
    fn restored_spec(&self, base: &ServiceSpec, plan_labels: PlanLabels) -> ServiceSpec {
        let latest = &self.spec;
        ServiceSpec {
            task: base.task.clone(),
            networks: base.networks.clone(),
            endpoint: base.endpoint.clone(),
            labels: self.restored_labels(base, plan_labels),
            // The limit per node, the replicas and the reservations describe the load, not the release.
            placement: PlacementSpec {
                replicas_per_node_max: latest.placement.replicas_per_node_max,
                ..base.placement.clone()
            },
            replicas: latest.replicas,
            reserved: latest.reserved,
            // These settings must also protect the next attempt.
            update: latest.update,
            rollback: latest.rollback,
            // No update changes the name or the mode, and the client's spelling has no effect.
            name: latest.name.clone(),
            mode: latest.mode,
            verbatim: latest.verbatim.clone(),
        }
    }

    fn restored_labels(&self, base: &ServiceSpec, plan_labels: PlanLabels) -> BTreeMap<String, String> {
        let mut labels = self.spec.labels.clone();

        let keys: BTreeSet<&String> = self.spec.labels.keys().chain(base.labels.keys()).collect();
        for key in keys {
            if self.label_survives_rollback(key, plan_labels) {
                continue;
            }

            match base.labels.get(key) {
                Some(value) => labels.insert(key.clone(), value.clone()),
                None => labels.remove(key),
            };
        }
        labels
    }

    /// Returns `true` if a rollback leaves a label as it is, instead of restoring its value from the base.
    fn label_survives_rollback(&self, key: &str, plan_labels: PlanLabels) -> bool {
        let affects_plan = key == PARTITION_LABEL || key == REBALANCE_LABEL;
        if affects_plan && plan_labels == PlanLabels::Keep {
            return true;
        }

        // Like the update settings, the canary settings must also protect the next attempt.
        canary::LABELS.contains(&key) || self.changes.is_label_set_alone(key)
    }

    /// Makes the rollback return to the base with the new contents of [`Self::kept_secrets`] and the new restrictions.
    /// The original base stays in the history, because it describes the tasks that the update never reached.
    fn add_adapted_base(&mut self) {
        let Some(position) = self.history.iter().position(|kept| kept.ended == Ended::Completed) else { return };
        if self.kept_secrets.is_empty() && self.keeps_restrictions.is_none() {
            return;
        }

        let mut base = self.history[position].clone();
        if !self.kept_secrets.is_empty() {
            self.copy_contents(&self.spec.task, &self.kept_secrets, &mut base.spec);
            base.revision = base.spec.task.revision();
        }
        if let Some(attachments) = &self.keeps_restrictions {
            let mut narrowed = base.spec.clone();
            self.restrict_base(&mut narrowed, &self.spec, attachments);
            // The next write stores this spec, and no node accepts a history with a spec that is too large.
            if narrowed.check().is_ok() {
                base.spec = narrowed;
            }
        }
        if base != self.history[position] {
            self.history.insert(position, base);
        }
    }

    /// Makes one of this service's earlier specs mount the same versions of some files as another task spec.
    fn copy_contents(&self, from: &TaskSpec, ids: &BTreeSet<ObjectId>, spec: &mut ServiceSpec) {
        let replaces_tasks = spec.restarts_for_contents();
        let before = spec.task.container.pins.clone();
        let container = &mut spec.task.container;

        for id in ids.iter().filter(|id| container.files.iter().any(|file| file.id == **id)) {
            container.pins.retain(|pin| pin.content.id != *id);
            container.pins.extend(from.pinned(id).map(|content| Pin { content, replaces_tasks }));
        }
        container.pins.sort_by_key(|pin| pin.content);

        if replaces_tasks && container.pins != before {
            spec.task.force_update = self.next_force_update(spec.task.force_update);
        }
    }

    /// Returns a `ForceUpdate` that no version has. Docker's spec has no field for pins, and clients compare specs to
    /// find the tasks that are up to date.
    pub(crate) fn next_force_update(&self, least: u64) -> u64 {
        self.versions().map(|(_, spec)| spec.task.force_update).fold(least, u64::max).saturating_add(1)
    }
}

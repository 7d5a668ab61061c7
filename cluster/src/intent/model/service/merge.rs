//! Merges concurrent versions of a service setting by setting. See `docs/internals/replication.md#merged-services`.

use alloc::collections::{BTreeMap, BTreeSet};

use super::https::HTTPS_LABEL;
use super::network::Port;
use super::settings::{self, Setting};
use super::{Service, ServiceSpec, TaskSpec};
use crate::crdt::{Context, Version};
use crate::hash;
use crate::id::RolloutId;
use crate::intent::model::history::Ended;
use crate::intent::model::rollback::PlanLabels;
use crate::intent::model::schedule;
use crate::intent::model::update::Rollout;

/// One of the concurrent versions of a service, or the merge of several.
pub(crate) struct Branch {
    pub(crate) service: Service,
    /// Whether the merge may have overridden a change whose author expects it to apply.
    pub(crate) has_conflict: bool,
    /// The writes that the service includes.
    seen: Context,
    /// The state of the service's rollout.
    ended: Ended,
    /// The settings whose last change was rolled back.
    undone: BTreeSet<Setting>,
}

impl Branch {
    pub(crate) fn new(service: Service, version: &Version, ended: Ended) -> Self {
        let mut seen = version.context.clone();
        seen.add(version.dot);
        Self { has_conflict: service.changes.is_empty(), service, seen, ended, undone: BTreeSet::new() }
    }

    /// Merges a version that was written later.
    pub(crate) fn merge(mut self, mut later: Self) -> Self {
        let both_roll_out = self.has_news(&later, Setting::ROLLOUT) && later.has_news(&self, Setting::ROLLOUT);
        if both_roll_out {
            self.undo_failed_update();
            later.undo_failed_update();
        }

        let mut has_conflict = self.has_conflict || later.has_conflict;
        let mut spec = settings::combine(&self.service.spec, &later.service.spec, &mut |setting| {
            let takes = later.beats(&self, setting);
            has_conflict |= if takes { later.overrides(&self, setting) } else { self.overrides(&later, setting) };
            takes
        });

        let follows_later = match likeness(&later, &spec.task).cmp(&likeness(&self, &spec.task)) {
            core::cmp::Ordering::Equal => later.service.spec.task == spec.task && later.beats(&self, Setting::ROLLOUT),
            order => order.is_gt(),
        };
        let (main, other) = if follows_later { (&later, &self) } else { (&self, &later) };

        let mut changes = main.service.changes.merged(&other.service.changes);
        if !is_usable(&spec, &main.service, &other.service) {
            spec.clone_from(&main.service.spec);
            changes.clone_from(&main.service.changes);
            has_conflict = true;
        }

        let mut service = with_spec(&main.service, &other.service, spec);
        if has_conflict || both_roll_out {
            let ended =
                if both_roll_out && knows_base(&other.service, &main.service) { other.ended } else { Ended::Replaced };
            keep_in_history(&mut service, &other.service, ended);
        }
        keep_in_history(&mut service, &main.service, main.ended);
        service.changes = changes;
        service.keeps_restrictions = service.keeps_restrictions.take().max(other.service.keeps_restrictions.clone());
        let least = main.service.stranded_reservation().least(other.service.stranded_reservation());
        service.reserved_before = Some(least).filter(|least| *least != service.spec.reserved);
        service.author = later.service.author;
        service.updated_ms = later.service.updated_ms;
        copy_user(&mut service, &later.service);

        let ended = if service.rollout == main.service.rollout { main.ended } else { Ended::Replaced };
        let mut seen = self.seen;
        seen.merge(&later.seen);
        Self { service, has_conflict, seen, ended, undone: BTreeSet::new() }
    }

    /// Replaces a spec that was rolled back with the spec in force, so that the merge does not deploy it again.
    fn undo_failed_update(&mut self) {
        if self.ended != Ended::RolledBack {
            return;
        }

        let service = &mut self.service;
        service.apply_rollback(PlanLabels::Keep);
        if let Some(failed) = service.failed_update() {
            self.undone = settings::differences(&failed.spec, &service.spec);
        }
        service.history = service.history_with(Ended::RolledBack, &service.spec);
        service.version = service.version.saturating_add(1);
        service.revision = service.spec.task.revision();
        service.kept_secrets.clear();
        if let Some(rollout) = &mut service.rollout {
            rollout.id = RolloutId(hash::quick([rollout.id.0, service.revision].into_iter()));
            rollout.backward = true;
        }
        self.ended = Ended::Completed;
        self.has_conflict = true;
    }

    /// Returns `true` if this branch has a change of a setting that the other branch has not seen.
    fn has_news(&self, other: &Self, setting: Setting) -> bool {
        self.service.changes.last_of(setting).is_some_and(|change| !other.seen.covers(&change.dot))
    }

    /// Returns `true` if this branch has changed a setting last. A change that was rolled back loses to any other.
    fn beats(&self, other: &Self, setting: Setting) -> bool {
        let is_undone = self.undone.contains(&setting);
        if is_undone != other.undone.contains(&setting)
            && self.has_news(other, setting)
            && other.has_news(self, setting)
        {
            return !is_undone;
        }

        match (self.service.changes.last_of(setting), other.service.changes.last_of(setting)) {
            (Some(ours), Some(theirs)) => ours.rank() > theirs.rank(),
            // If a branch has seen a change and has another value, the record of its later change was dropped.
            (Some(ours), None) => !other.seen.covers(&ours.dot),
            (None, Some(theirs)) => self.seen.covers(&theirs.dot),
            (None, None) => self.service.version > other.service.version,
        }
    }

    /// Returns `true` if this branch's value may replace a change that this branch has not seen.
    fn overrides(&self, loser: &Self, setting: Setting) -> bool {
        match loser.service.changes.last_of(setting) {
            Some(lost) => !self.seen.covers(&lost.dot),
            None => self.service.changes.last_of(setting).is_none(),
        }
    }
}

/// Ranks how close a branch's tasks are to the merged task spec. The closer branch supplies the rollout and history.
fn likeness(branch: &Branch, task: &TaskSpec) -> [bool; 4] {
    let own = &branch.service.spec.task;
    let forced = TaskSpec { force_update: task.force_update, ..own.clone() };
    [own == task, forced == *task, own.image == task.image, branch.ended == Ended::Completed]
}

/// Returns `false` if two valid changes exclude each other, or would together run a job once more.
fn is_usable(spec: &ServiceSpec, main: &Service, other: &Service) -> bool {
    let runs_again = spec.mode.is_job() && main.scheduled.is_none() && spec.task != main.spec.task;
    let has_schedule = schedule::has_same_labels(spec, &main.spec)
        || (schedule::has_same_labels(spec, &other.spec) && other.scheduled.is_some());
    spec.check().is_ok() && has_schedule && !runs_again
}

/// Returns the service `before` as it would be after an update to the merged spec, except for its history.
fn with_spec(before: &Service, other: &Service, spec: ServiceSpec) -> Service {
    let mut service = Service { version: before.version.max(other.version), spec, ..before.clone() };
    let spec = &service.spec;

    if spec.task != before.spec.task {
        service.revision = spec.task.revision();
        let rollouts = [before.rollout, other.rollout].into_iter().flatten();
        service.rollout = Some(Rollout {
            id: RolloutId(hash::quick(rollouts.map(|rollout| rollout.id.0).chain([service.revision]))),
            started_ms: before.updated_ms.max(other.updated_ms),
            backward: false,
        });
    }

    if !schedule::has_same_labels(spec, &before.spec) {
        service.scheduled.clone_from(&other.scheduled);
    }
    if spec.labels.get(HTTPS_LABEL) != before.spec.labels.get(HTTPS_LABEL) {
        service.https_ms.clone_from(&other.https_ms);
    }
    if spec.endpoint != before.spec.endpoint {
        let published = before.spec.endpoint.published();
        service.ports_ms = BTreeMap::new();
        for port in spec.endpoint.ports.iter().filter_map(Port::outside) {
            let publisher = if published.contains_key(&port) { before } else { other };
            service.ports_ms.insert(port, publisher.published_ms(port));
        }
    }
    for (id, revision) in &other.contents {
        let minimum = service.contents.entry(*id).or_default();
        *minimum = (*minimum).max(*revision);
    }
    service
}

/// Returns `true` unless `main` has completed a rollout that `other` lacks, to which a rollback must return.
fn knows_base(other: &Service, main: &Service) -> bool {
    main.base().is_none_or(|base| other.history.iter().any(|kept| kept.revision == base.revision))
}

/// Adds one of the merged versions to the history, under a number of its own.
fn keep_in_history(service: &mut Service, version: &Service, ended: Ended) {
    if version.spec.has_settings_of(&service.spec) {
        return;
    }

    let history = core::mem::take(&mut service.history);
    let renumbered = Service { version: service.version, history, ..version.clone() };
    service.history = renumbered.history_with(ended, &service.spec);
    copy_user(service, version);
    service.version = service.version.saturating_add(1);
}

fn copy_user(service: &mut Service, from: &Service) {
    service.users.remove(&service.version);
    if let Some(user) = from.users.get(&from.version) {
        service.users.insert(service.version, user.clone());
    }
}

//! Decides which alert is due and which manager sends it. This module has no side effects.
//!
//! Every manager keeps a schedule, so that it can take over at once. All waits use the local monotonic clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use shoal_api::problems::{Finding, Problem, ProblemKind};
use shoal_cluster::intent::model::monitoring::{Delivery, Monitoring, Receiver, SentAlert};
use shoal_cluster::{NodeId, ObjectId, hash};

use super::webhook::TIMEOUT;

/// The pause after a manager has appeared. The previous sender may be in the middle of a request.
const HANDOVER: Duration = TIMEOUT.saturating_add(Duration::from_secs(2));
/// A manager that appears twice within this time is ignored at first, so that it cannot renew the pause forever.
const FLAPPING: Duration = Duration::from_secs(30);
/// The pause after a manager has disappeared, in which its last record can still arrive.
const TAKEOVER: Duration = Duration::from_secs(1);
/// A longer gap between two observations means that this process was suspended, and that its views are out of date.
const GAP_MAX: Duration = Duration::from_secs(5);
/// Only a gap of this length restarts a pause. Otherwise an overloaded manager would never send.
const GAP_MAX_IN_PAUSE: Duration = Duration::from_mins(1);
const RETRY_FIRST: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_mins(5);
/// The maximum number of unresolved alerts for each receiver. Further problems wait until others are resolved.
const FIRING_MAX: usize = 500;
/// The maximum number of effects in the record of one alert.
const EFFECTS_MAX: usize = 2_000;
/// While its cause lasts, an effect must be gone for this long before its own alert is resolved. An effect that comes
/// and goes therefore sends one alert.
const EFFECT_GONE: Duration = Duration::from_mins(10);
/// Planned maintenance is reported after this time, because the node was then probably forgotten.
const MAINTENANCE_MAX: Duration = Duration::from_hours(24);

/// The kind and the subject of a problem.
type ProblemKey = (String, String);

/// The state of the cluster at one moment.
pub(super) struct Observation<'a> {
    pub(super) now: Instant,
    pub(super) now_ms: u64,
    /// The managers that are up and can send alerts.
    pub(super) managers: BTreeSet<NodeId>,
    pub(super) problems: &'a [Problem],
    pub(super) records: &'a Monitoring,
    /// Returns the result of the check that an alert has reported.
    pub(super) finding: &'a (dyn Fn(&SentAlert) -> Finding + Sync),
    /// Returns `true` if a problem concerns a whole service. A record lists this like an effect.
    pub(super) is_outage: &'a (dyn Fn(&Problem) -> bool + Sync),
}

/// A message that must be sent.
#[derive(Debug)]
pub(super) struct Due<'a> {
    /// The record to write once the receiver has accepted the message.
    pub(super) alert: SentAlert,
    /// `None` if the problem is resolved.
    pub(super) problem: Option<&'a Problem>,
}

#[derive(Debug)]
pub(super) struct Schedule {
    own: NodeId,
    observed_at: Option<Instant>,
    /// The managers that are up, each with the time from which it counts as one of `managers`.
    up: BTreeMap<NodeId, Instant>,
    /// The managers that have appeared within [`FLAPPING`].
    appeared_at: BTreeMap<NodeId, Instant>,
    managers: BTreeSet<NodeId>,
    paused_until: Instant,
    present_since: BTreeMap<ProblemKey, Instant>,
    /// The problems with an unresolved alert whose checks work.
    absent_since: BTreeMap<ProblemKey, Instant>,
    /// Whether each effect that is present or in a record is present, and since when that has been so.
    effects: BTreeMap<u64, (bool, Instant)>,
    /// The problems that have been the effect of a problem which still lasts, each with that cause.
    causes: BTreeMap<ProblemKey, ProblemKey>,
    /// The number of failures of each receiver, and the time at which this node learned of the last failure.
    failures: BTreeMap<ObjectId, (u64, Instant)>,
}

impl Schedule {
    pub(super) fn new(own: NodeId, now: Instant) -> Self {
        Self {
            own,
            observed_at: None,
            up: BTreeMap::new(),
            appeared_at: BTreeMap::new(),
            managers: BTreeSet::from([own]),
            paused_until: now,
            present_since: BTreeMap::new(),
            absent_since: BTreeMap::new(),
            effects: BTreeMap::new(),
            causes: BTreeMap::new(),
            failures: BTreeMap::new(),
        }
    }

    fn observe_managers(&mut self, now: Instant, up: &BTreeSet<NodeId>) {
        self.up.retain(|id, _| up.contains(id));
        self.appeared_at.retain(|_, at| now.duration_since(*at) < FLAPPING);
        for id in up {
            self.up.entry(*id).or_insert_with(|| {
                let is_flapping = self.appeared_at.insert(*id, now).is_some() && *id != self.own;
                if is_flapping { now + HANDOVER } else { now }
            });
        }
        let managers: BTreeSet<NodeId> = self.up.iter().filter(|(_, from)| now >= **from).map(|(id, _)| *id).collect();

        let was_suspended = self.observed_at.replace(now).is_some_and(|last| {
            let gap_max = if last < self.paused_until { GAP_MAX_IN_PAUSE } else { GAP_MAX };
            now.duration_since(last) > gap_max
        });
        if was_suspended || !managers.is_subset(&self.managers) {
            self.paused_until = now + HANDOVER;
        } else if managers != self.managers {
            self.paused_until = self.paused_until.max(now + TAKEOVER);
        }
        self.managers = managers;
    }

    /// Updates the timers. Call this about once a second.
    pub(super) fn observe(&mut self, observed: &Observation<'_>) {
        let now = observed.now;
        self.observe_managers(now, &observed.managers);
        let since = |known: &BTreeMap<ProblemKey, Instant>, key| (known.get(&key).copied().unwrap_or(now), key);

        let failing = observed.problems.iter().filter(|problem| problem.finding() == Finding::Fails);
        let present = failing.map(|problem| since(&self.present_since, key_of(problem)));
        self.present_since = present.map(|(since, key)| (key, since)).collect();

        let firing = observed.records.alerts.iter().filter(|alert| !alert.is_resolved);
        let working = firing.filter(|alert| (observed.finding)(alert) == Finding::Works);
        let absent = working.map(|alert| since(&self.absent_since, (alert.kind.clone(), alert.subject.clone())));
        self.absent_since = absent.map(|(since, key)| (key, since)).collect();

        let failures = observed.records.deliveries.iter().map(|Delivery { receiver, failures, .. }| {
            let known = self.failures.get(receiver).filter(|(count, _)| count == failures);
            (*receiver, known.copied().unwrap_or((*failures, now)))
        });
        self.failures = failures.collect();
        self.observe_effects(observed);
    }

    fn observe_effects(&mut self, observed: &Observation<'_>) {
        self.causes.retain(|key, cause| self.absent_since.contains_key(key) && self.present_since.contains_key(cause));

        let mut states = BTreeMap::new();
        for problem in observed.problems {
            for effect in separate_effects(problem) {
                self.causes.insert(key_of(effect), key_of(problem));
                states.insert(hash_of(effect), true);
            }
            if (observed.is_outage)(problem) {
                states.insert(hash_of(problem), true);
            }
        }
        // The effects of a problem are known only while it fails.
        for alert in observed.records.alerts.iter().filter(|alert| self.is_present(alert)) {
            for effect in &alert.effects {
                states.entry(*effect).or_insert(false);
            }
        }

        let timed = states.into_iter().map(|(effect, is_present)| {
            let unchanged = self.effects.get(&effect).filter(|(was_present, _)| *was_present == is_present);
            (effect, unchanged.copied().unwrap_or((is_present, observed.now)))
        });
        self.effects = timed.collect();
    }

    fn is_present(&self, alert: &SentAlert) -> bool {
        !alert.is_resolved && self.present_since.contains_key(&(alert.kind.clone(), alert.subject.clone()))
    }

    /// Returns the message that this node must send to a receiver now. Call [`Self::observe`] first.
    pub(super) fn due<'a>(&self, observed: &Observation<'a>, receiver: &Receiver) -> Option<Due<'a>> {
        let delivery = observed.records.deliveries.get(&receiver.id.to_string());
        if !self.may_send(observed.now, receiver, delivery) {
            return None;
        }

        // Each retry takes the next message, so that a message which the receiver rejects does not block the others.
        let mut due = self.resolved(observed, receiver);
        due.extend(self.firing(observed, receiver));
        if due.is_empty() {
            due.extend(self.recovery(observed, receiver));
        }
        let position = delivery.map_or(0, |delivery| delivery.in_a_row as usize).checked_rem(due.len())?;
        Some(due.swap_remove(position))
    }

    /// Returns a record that lists an effect which has ended, without that effect. Its return is then a new alert.
    pub(super) fn without_ended_effects(&self, observed: &Observation<'_>, receiver: &Receiver) -> Option<SentAlert> {
        let delivery = observed.records.deliveries.get(&receiver.id.to_string());
        // Writing the record would also mark a failing receiver as working.
        if !self.may_send(observed.now, receiver, delivery) || delivery.is_some_and(|last| last.in_a_row > 0) {
            return None;
        }

        let has_ended = |effect: &u64| matches!(self.effects.get(effect), Some((false, since)) if has_lasted(observed, *since, receiver));
        let mut own = observed.records.alerts.iter().filter(|alert| alert.receiver == receiver.id);
        let mut alert = own.find(|alert| alert.effects.iter().any(has_ended) && self.is_present(alert))?.clone();
        alert.effects.retain(|effect| !has_ended(effect));
        Some(alert)
    }

    fn may_send(&self, now: Instant, receiver: &Receiver, delivery: Option<&Delivery>) -> bool {
        now >= self.paused_until
            && self.sender(receiver, delivery) == Some(self.own)
            && !self.is_backing_off(now, delivery)
    }

    /// Chooses the sender. After a failure another manager tries, because the cause may be one manager's network.
    fn sender(&self, receiver: &Receiver, delivery: Option<&Delivery>) -> Option<NodeId> {
        let failures = delivery.map_or(0, |delivery| delivery.failures).to_be_bytes();
        let has_failed = |id: &NodeId| delivery.is_some_and(|delivery| delivery.failed_on == *id);
        let rank = |id: &NodeId| (has_failed(id), hash::rank64("alert-sender", &[&receiver.id.0, &failures, &id.0]));
        self.managers.iter().copied().min_by_key(rank)
    }

    fn is_backing_off(&self, now: Instant, delivery: Option<&Delivery>) -> bool {
        let Some(delivery) = delivery.filter(|delivery| delivery.in_a_row > 0) else { return false };
        let pause = RETRY_FIRST.saturating_mul(2_u32.saturating_pow(delivery.in_a_row - 1)).min(RETRY_MAX);
        let pause = pause.max(Duration::from_millis(delivery.retry_after_ms));
        self.failures.get(&delivery.receiver).is_some_and(|(_, since)| now.duration_since(*since) < pause)
    }

    fn resolved<'a>(&self, observed: &Observation<'a>, receiver: &Receiver) -> Vec<Due<'a>> {
        let alerts = self.absent_since.iter().filter_map(|(key, since)| {
            let alert = last_alert(observed, receiver, key)?;
            let may_return = self.causes.contains_key(key) && observed.now.duration_since(*since) < EFFECT_GONE;
            (!alert.is_resolved && !may_return && has_lasted(observed, *since, receiver)).then_some(alert)
        });
        let resolved = alerts.map(|alert| SentAlert { is_resolved: true, sent_ms: observed.now_ms, ..alert.clone() });
        resolved.map(|alert| Due { alert, problem: None }).collect()
    }

    /// Returns a message for a failing receiver that has no other. Only a delivery can show that it works again.
    fn recovery<'a>(&self, observed: &Observation<'a>, receiver: &Receiver) -> Option<Due<'a>> {
        let problem = observed.problems.iter().find(|problem| is_about(receiver, problem))?;
        let Due { alert, .. } = fire(observed, receiver, problem, *self.present_since.get(&key_of(problem))?)?;
        Some(Due { alert: SentAlert { is_resolved: true, ..alert }, problem: None })
    }

    fn firing<'a>(&self, observed: &Observation<'a>, receiver: &Receiver) -> Vec<Due<'a>> {
        let sent = &observed.records.alerts;
        if sent.iter().filter(|alert| alert.receiver == receiver.id && !alert.is_resolved).count() >= FIRING_MAX {
            return Vec::new();
        }

        let mut due = Vec::new();
        for problem in observed.problems {
            // This message could only arrive once it is no longer true.
            if is_about(receiver, problem) {
                continue;
            }

            let key = key_of(problem);
            let Some(sent) = last_alert(observed, receiver, &key).filter(|last| !last.is_resolved) else {
                due.extend(self.present_since.get(&key).and_then(|since| fire(observed, receiver, problem, *since)));
                continue;
            };
            due.extend(self.worsened(observed, receiver, problem, sent));

            // An effect that began after the alert of its cause is a new outage.
            for effect in separate_effects(problem) {
                let hash = hash_of(effect);
                if !sent.effects.contains(&hash) {
                    due.extend(self.effects.get(&hash).and_then(|(_, since)| fire(observed, receiver, effect, *since)));
                }
            }
        }
        due
    }

    /// Repeats an alert that has reported single tasks, if its problem has since become an outage.
    fn worsened<'a>(
        &self,
        observed: &Observation<'a>,
        receiver: &Receiver,
        problem: &'a Problem,
        sent: &SentAlert,
    ) -> Option<Due<'a>> {
        let hash = hash_of(problem);
        let Some(&(true, since)) = self.effects.get(&hash) else { return None };
        // A record from an earlier format does not list the outage that it has reported.
        let is_unchanged = sent.summary == problem.summary && self.present_since.get(&key_of(problem)) == Some(&since);
        let is_reported = sent.effects.contains(&hash) || is_unchanged;
        if is_reported || !has_lasted(observed, since, receiver) {
            return None;
        }

        let mut alert = SentAlert { summary: problem.summary.clone(), sent_ms: observed.now_ms, ..sent.clone() };
        alert.effects.insert(hash);
        Some(Due { alert, problem: Some(problem) })
    }
}

/// Returns the alert for a problem that has been present `since` then, unless it is too early or was already sent.
fn fire<'a>(observed: &Observation<'a>, receiver: &Receiver, problem: &'a Problem, since: Instant) -> Option<Due<'a>> {
    let key = key_of(problem);
    let last = last_alert(observed, receiver, &key);
    if !has_lasted(observed, since, receiver) || last.is_some_and(|last| !last.is_resolved) {
        return None;
    }
    if problem.kind == ProblemKind::NodeMaintenance && observed.now.duration_since(since) < MAINTENANCE_MAX {
        return None;
    }

    let outage = (observed.is_outage)(problem).then_some(problem);
    let (kind, subject) = key;
    let alert = SentAlert {
        receiver: receiver.id,
        kind,
        subject,
        summary: problem.summary.clone(),
        occurrence: last.map_or(0, |last| last.occurrence).saturating_add(1),
        is_resolved: false,
        since_ms: observed.now_ms.saturating_sub(observed.now.duration_since(since).as_millis() as u64),
        sent_ms: observed.now_ms,
        effects: outage.into_iter().chain(separate_effects(problem)).take(EFFECTS_MAX).map(hash_of).collect(),
    };
    Some(Due { alert, problem: Some(problem) })
}

fn is_about(receiver: &Receiver, problem: &Problem) -> bool {
    problem.kind == ProblemKind::AlertsFailing && problem.subject == receiver.name.as_str()
}

fn last_alert<'a>(
    observed: &Observation<'a>,
    receiver: &Receiver,
    (kind, subject): &ProblemKey,
) -> Option<&'a SentAlert> {
    observed.records.alerts.get(&SentAlert::name_of(&receiver.id, kind, subject))
}

/// Returns the effects that can be news, because they concern another object than their cause, or affect clients.
fn separate_effects(cause: &Problem) -> impl Iterator<Item = &Problem> {
    use ProblemKind::{PortNotListening, RouteFailing, ServiceDegraded};

    cause.effects.iter().filter(|effect| {
        effect.subject != cause.subject || matches!(effect.kind, ServiceDegraded | RouteFailing | PortNotListening)
    })
}

fn hash_of(effect: &Problem) -> u64 {
    hash::rank64("alert-effect", &[effect.kind.word().as_bytes(), effect.subject.as_bytes()])
}

fn has_lasted(observed: &Observation<'_>, since: Instant, receiver: &Receiver) -> bool {
    observed.now.duration_since(since) >= Duration::from_millis(receiver.delay_ms)
}

fn key_of(problem: &Problem) -> ProblemKey {
    (problem.kind.word().to_owned(), problem.subject.clone())
}

#[cfg(test)]
mod tests;

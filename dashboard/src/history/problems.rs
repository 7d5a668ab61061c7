//! Remembers the problems that a manager has seen and the alerts that the cluster has sent.
//!
//! This module has no side effects. Entries are in the order in which this node learned of them, and only their number
//! is limited, so a wrong clock neither reorders nor deletes any.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use shoal_api::escape::short_line;
use shoal_api::problems::Problem;
use shoal_cluster::hash;
use shoal_cluster::intent::model::monitoring::{Monitoring, SentAlert};

/// The maximum number of problems, and also of alerts and of gaps.
const ENTRIES_MAX: usize = 500;
const TEXT_BYTES_MAX: usize = 500;
/// A problem that returns within this time continues its entry, so that it cannot displace all other entries.
const RETURN_MS: u64 = 600_000;
/// A longer time between two observations is recorded as a gap. An upgrade takes less.
const GAP_MS: u64 = 90_000;

/// The state of the cluster at one moment.
pub struct Observation<'a> {
    pub now_ms: u64,
    /// Identifies the cluster, because a node can leave one cluster and join another.
    pub cluster: &'a str,
    pub problems: &'a [Problem],
    pub records: &'a Monitoring,
    /// Returns `true` if nothing is known at the moment about the problem with this code and subject.
    pub is_hidden: &'a dyn Fn(&str, &str) -> bool,
}

/// The part of the log that is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Stored {
    cluster: String,
    entries: Vec<Entry>,
    /// The hashes of the cluster's alert records. They already have an entry, or had one.
    known_alerts: BTreeSet<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub(crate) enum Entry {
    Problem(PastProblem),
    Alert {
        at_ms: u64,
        receiver: String,
        summary: String,
        is_resolved: bool,
    },
    /// A time in which this node recorded nothing.
    Gap {
        since_ms: u64,
        until_ms: u64,
    },
}

/// A problem with the texts that it had when it was first recorded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PastProblem {
    pub(crate) code: String,
    subject: String,
    pub(crate) is_critical: bool,
    pub(crate) summary: String,
    pub(crate) cause: String,
    pub(crate) since_ms: u64,
    /// `None` while the problem lasts.
    pub(crate) until_ms: Option<u64>,
    /// The number of times that the problem began.
    pub(crate) occurrences: u32,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ProblemLog {
    pub(super) stored: Stored,
    pub(super) observed_ms: Option<u64>,
    /// The code and the subject of the problems in the previous observation.
    previous: BTreeSet<(&'static str, String)>,
}

impl Entry {
    /// Returns the time at which a problem or a gap has ended.
    pub(crate) fn ended_ms(&self) -> Option<u64> {
        match self {
            Self::Problem(problem) => problem.until_ms,
            Self::Gap { until_ms, .. } => Some(*until_ms),
            Self::Alert { .. } => None,
        }
    }

    fn is_open(&self) -> bool {
        matches!(self, Self::Problem(problem) if problem.until_ms.is_none())
    }
}

impl ProblemLog {
    pub(super) fn resume(stored: Stored, observed_ms: Option<u64>) -> Self {
        Self { stored, observed_ms, previous: BTreeSet::new() }
    }

    pub(crate) fn newest_first(&self) -> impl Iterator<Item = &Entry> {
        self.stored.entries.iter().rev()
    }

    /// Returns the time at which a current problem began, once it has an entry.
    pub(crate) fn began_ms(&self, problem: &Problem) -> Option<u64> {
        self.newest_first().filter(|entry| entry.is_open()).find_map(|entry| match entry {
            Entry::Problem(past) if past.code == problem.kind.word() && past.subject == problem.subject => {
                Some(past.since_ms)
            }
            _ => None,
        })
    }

    pub(super) fn observe(&mut self, observed: &Observation<'_>) {
        if self.stored.cluster != observed.cluster {
            *self = Self::resume(Stored { cluster: observed.cluster.to_owned(), ..Stored::default() }, None);
        }

        let previous_ms = self.observed_ms.replace(observed.now_ms).unwrap_or(observed.now_ms);
        if observed.now_ms.saturating_sub(previous_ms) > GAP_MS {
            self.add(Entry::Gap { since_ms: previous_ms, until_ms: observed.now_ms });
            self.previous.clear();
        }

        let present = observed.problems.iter().map(|problem| (problem.kind.word(), problem.subject.clone())).collect();
        let previous = std::mem::replace(&mut self.previous, present);
        let open = self.end_absent(observed);

        // A problem must be seen twice, which leaves out the moments in which a task is replaced.
        for problem in observed.problems.iter().take(ENTRIES_MAX) {
            let code = problem.kind.word();
            let is_open = open.get(code).is_some_and(|subjects| subjects.contains(&problem.subject));
            if !is_open && previous.contains(&(code, problem.subject.clone())) {
                self.begin(problem, previous_ms);
            }
        }
        self.add_alerts(observed.records);
    }

    /// Ends the problems that are gone. Returns the subjects of those that continue, by code.
    fn end_absent(&mut self, observed: &Observation<'_>) -> BTreeMap<String, BTreeSet<String>> {
        let present: BTreeSet<(&str, &str)> =
            observed.problems.iter().map(|problem| (problem.kind.word(), problem.subject.as_str())).collect();

        let mut open: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for entry in self.stored.entries.iter_mut().filter(|entry| entry.is_open()) {
            let Entry::Problem(PastProblem { code, subject, until_ms, .. }) = entry else { continue };
            if present.contains(&(code.as_str(), subject.as_str())) || (observed.is_hidden)(code, subject) {
                open.entry(code.clone()).or_default().insert(subject.clone());
            } else {
                *until_ms = Some(observed.now_ms);
            }
        }
        open
    }

    fn begin(&mut self, problem: &Problem, since_ms: u64) {
        let code = problem.kind.word();
        let has_just_ended = |entry: &Entry| {
            matches!(entry, Entry::Problem(past) if past.code == code && past.subject == problem.subject
                && past.until_ms.is_some_and(|until_ms| since_ms.abs_diff(until_ms) <= RETURN_MS))
        };
        let earlier = self.stored.entries.iter().rposition(has_just_ended);

        let past = match earlier.map(|position| self.stored.entries.remove(position)) {
            Some(Entry::Problem(past)) => {
                PastProblem { until_ms: None, occurrences: past.occurrences.saturating_add(1), ..past }
            }
            _ => PastProblem {
                code: code.to_owned(),
                subject: problem.subject.clone(),
                is_critical: problem.with_effects().any(|problem| problem.kind.is_critical()),
                summary: short_line(&problem.summary, TEXT_BYTES_MAX),
                cause: short_line(&problem.cause, TEXT_BYTES_MAX),
                since_ms,
                until_ms: None,
                occurrences: 1,
            },
        };
        self.add(Entry::Problem(past));
    }

    /// Adds the messages of all managers. The cluster keeps only the last message about each problem.
    fn add_alerts(&mut self, records: &Monitoring) {
        let known = std::mem::take(&mut self.stored.known_alerts);
        for alert in records.alerts.iter() {
            let Some(receiver) = records.receivers.iter().find(|it| it.id == alert.receiver) else { continue };
            let hash = hash_of(alert);
            self.stored.known_alerts.insert(hash);

            if !known.contains(&hash) {
                self.add(Entry::Alert {
                    at_ms: alert.sent_ms,
                    receiver: receiver.name.to_string(),
                    summary: short_line(&alert.summary, TEXT_BYTES_MAX),
                    is_resolved: alert.is_resolved,
                });
            }
        }
    }

    /// Appends an entry. At the limit, it replaces the oldest entry of its type, but never a problem that still lasts.
    fn add(&mut self, entry: Entry) {
        let entries = &mut self.stored.entries;
        let has_same_type = |other: &Entry| std::mem::discriminant(other) == std::mem::discriminant(&entry);
        if entries.iter().filter(|other| has_same_type(other)).count() >= ENTRIES_MAX {
            let Some(oldest) = entries.iter().position(|other| has_same_type(other) && !other.is_open()) else {
                return;
            };
            entries.remove(oldest);
        }
        entries.push(entry);
    }
}

fn hash_of(alert: &SentAlert) -> u64 {
    let name = SentAlert::name_of(&alert.receiver, &alert.kind, &alert.subject);
    hash::rank64("sent-alert", &[name.as_bytes(), &alert.sent_ms.to_be_bytes(), &[u8::from(alert.is_resolved)]])
}

#[cfg(test)]
pub(super) mod tests {
    use shoal_api::problems::ProblemKind;
    use shoal_cluster::ObjectId;
    use shoal_cluster::intent::model::monitoring::Receiver;
    use shoal_cluster::intent::model::object::ObjectName;
    use shoal_cluster::intent::trust::keyring::Wrapped;

    use super::*;
    use crate::testing::problem;

    pub(in crate::history) fn at<T>(now_ms: u64, problems: &[Problem], then: impl FnOnce(Observation<'_>) -> T) -> T {
        let records = &Monitoring::default();
        then(Observation { now_ms, cluster: "one", problems, records, is_hidden: &|_, _| false })
    }

    fn observe(log: &mut ProblemLog, second: u64, subjects: &[&str]) {
        let problems: Vec<Problem> = subjects.iter().map(|name| problem(ProblemKind::ServiceDegraded, name)).collect();
        at(second * 1_000, &problems, |observed| log.observe(&observed));
    }

    /// Returns the subject, the start, the end and the number of occurrences of each problem.
    fn problems(log: &ProblemLog) -> Vec<(&str, u64, Option<u64>, u32)> {
        let all = log.stored.entries.iter().filter_map(|entry| match entry {
            Entry::Problem(it) => {
                Some((it.subject.as_str(), it.since_ms / 1_000, it.until_ms.map(|ms| ms / 1_000), it.occurrences))
            }
            _ => None,
        });
        all.collect()
    }

    #[test]
    fn problem_is_recorded_if_it_is_seen_twice() {
        let mut log = ProblemLog::default();
        observe(&mut log, 5, &["web", "brief"]);
        observe(&mut log, 10, &["web"]);
        observe(&mut log, 15, &["web"]);
        assert_eq!(problems(&log), [("web", 5, None, 1)]);

        observe(&mut log, 20, &[]);
        assert_eq!(problems(&log), [("web", 5, Some(20), 1)]);
    }

    #[test]
    fn flapping_problem_has_one_entry() {
        let mut log = ProblemLog::default();
        for start in (0..1_000).map(|round| round * 15).chain([20_000]) {
            observe(&mut log, start, &["web"]);
            observe(&mut log, start + 5, &["web"]);
            observe(&mut log, start + 10, &[]);
        }
        assert_eq!(problems(&log), [("web", 0, Some(14_995), 1_000), ("web", 20_000, Some(20_010), 1)]);
    }

    #[test]
    fn hidden_problem_does_not_end() {
        let mut log = ProblemLog::default();
        observe(&mut log, 5, &["web"]);
        observe(&mut log, 10, &["web"]);
        at(15_000, &[], |observed| log.observe(&Observation { is_hidden: &|_, _| true, ..observed }));
        assert_eq!(problems(&log), [("web", 5, None, 1)]);
    }

    #[test]
    fn oldest_problems_make_room_unless_they_last() {
        let mut log = ProblemLog::default();
        for round in 0..2 * ENTRIES_MAX as u64 {
            observe(&mut log, 10 * round, &["lasting", &round.to_string()]);
            observe(&mut log, 10 * round + 5, &["lasting", &round.to_string()]);
        }

        let kept = problems(&log);
        assert_eq!((kept.len(), kept[0].0, kept[1].0), (ENTRIES_MAX, "lasting", "501"));
    }

    #[test]
    fn each_alert_is_recorded_once_and_displaces_no_problem() {
        let receiver = Receiver {
            id: ObjectId([1; 16]),
            name: ObjectName::new("hook").unwrap(),
            format: "json".to_owned(),
            host: "example.com".to_owned(),
            url: Wrapped { ring: ObjectId([2; 16]), encrypted: Vec::new() },
            delay_ms: 0,
        };
        let mut records = Monitoring { receivers: [receiver].into_iter().collect(), ..Monitoring::default() };
        let mut log = ProblemLog::default();
        observe(&mut log, 5, &["web"]);
        observe(&mut log, 10, &["web"]);

        for sent_ms in 0..2 * ENTRIES_MAX as u64 {
            let alert = SentAlert {
                receiver: ObjectId([1; 16]),
                kind: "node-down".to_owned(),
                subject: "node2".to_owned(),
                summary: String::new(),
                occurrence: 1 + sent_ms / 2,
                is_resolved: sent_ms % 2 == 1,
                since_ms: 0,
                sent_ms,
                effects: BTreeSet::new(),
            };
            records.alerts = [alert].into_iter().collect();
            for _ in 0..2 {
                at(15_000, &[], |observed| log.observe(&Observation { records: &records, ..observed }));
            }
            assert_eq!(log.stored.entries.len(), 1 + ENTRIES_MAX.min(sent_ms as usize + 1));
        }
        assert_eq!(problems(&log), [("web", 5, Some(15), 1)]);
    }

    #[test]
    fn downtime_is_a_gap_but_a_clock_that_goes_back_is_not() {
        let mut log = ProblemLog::default();
        for second in [100, 130, 1_000, 5] {
            observe(&mut log, second, &[]);
        }
        assert_eq!(log.stored.entries, [Entry::Gap { since_ms: 130_000, until_ms: 1_000_000 }]);
    }

    #[test]
    fn another_cluster_starts_an_empty_log() {
        let mut log = ProblemLog::default();
        observe(&mut log, 5, &["web"]);
        observe(&mut log, 10, &["web"]);
        at(900_000, &[], |observed| log.observe(&Observation { cluster: "two", ..observed }));
        assert_eq!(log.stored.entries, []);
    }
}

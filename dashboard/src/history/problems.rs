//! Remembers the problems that a manager has seen and the alerts that the cluster has sent.
//!
//! This module has no side effects. Entries are in the order in which this node learned of them, and only their number
//! is limited, so a wrong clock neither reorders nor deletes any.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use shoal_api::escape::short_line;
use shoal_api::problems::{Extent, Finding, Problem};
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
    /// Returns the result of the check for the problem with this code and subject.
    pub finding: &'a dyn Fn(&str, &str) -> Finding,
    pub extent: &'a dyn Fn(&Problem) -> Extent,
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

/// A problem with the texts that it had in its worst state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    #[serde(default)]
    extent: Extent,
    /// The time since `since_ms` in which the subject worked, or nothing was known about it.
    #[serde(default)]
    pub(crate) paused_ms: u64,
    /// The time since which the problem is not known to last. It is not yet part of `paused_ms`.
    #[serde(default)]
    pub(crate) unknown_since_ms: Option<u64>,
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

impl PastProblem {
    /// Returns how long a problem that has ended was seen to fail.
    pub(crate) fn failed_ms(&self) -> Option<u64> {
        Some(self.until_ms?.saturating_sub(self.since_ms).saturating_sub(self.paused_ms))
    }

    fn record(&mut self, finding: Finding, now_ms: u64) {
        if finding == Finding::Unknown {
            self.unknown_since_ms.get_or_insert(now_ms);
            return;
        }

        if let Some(since_ms) = self.unknown_since_ms.take() {
            self.paused_ms = self.paused_ms.saturating_add(now_ms.saturating_sub(since_ms));
        }
        self.until_ms = (finding == Finding::Works).then_some(now_ms);
    }

    /// Takes the texts of a state that is worse than all earlier states, or of the first state.
    fn keep_worst(&mut self, problem: &Problem, observed: &Observation<'_>) {
        let is_critical = problem.with_effects().any(|problem| problem.kind.is_critical());
        let extent = problem.with_effects().map(observed.extent).max().unwrap_or_default();
        if self.summary.is_empty() || (is_critical, extent) > (self.is_critical, self.extent) {
            self.is_critical = is_critical;
            self.extent = extent;
            self.summary = short_line(&problem.summary, TEXT_BYTES_MAX);
            self.cause = short_line(&problem.cause, TEXT_BYTES_MAX);
        }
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
            for past in self.open_problems() {
                past.record(Finding::Unknown, previous_ms);
            }
        }

        let failing = observed.problems.iter().filter(|problem| problem.finding() == Finding::Fails);
        let present = failing.clone().map(|problem| (problem.kind.word(), problem.subject.clone())).collect();
        let previous = std::mem::replace(&mut self.previous, present);
        let open = self.update_open(observed);

        // A problem must be seen twice, which leaves out the moments in which a task is replaced.
        for problem in failing.take(ENTRIES_MAX) {
            let code = problem.kind.word();
            let is_open = open.get(code).is_some_and(|subjects| subjects.contains(&problem.subject));
            if !is_open && previous.contains(&(code, problem.subject.clone())) {
                self.begin(problem, previous_ms, observed);
            }
        }
        self.add_alerts(observed.records);
    }

    fn open_problems(&mut self) -> impl Iterator<Item = &mut PastProblem> {
        self.stored.entries.iter_mut().filter_map(|entry| match entry {
            Entry::Problem(past) if past.until_ms.is_none() => Some(past),
            _ => None,
        })
    }

    /// Records the findings of the open problems. Returns the subjects of those that continue, by code.
    fn update_open(&mut self, observed: &Observation<'_>) -> BTreeMap<String, BTreeSet<String>> {
        let all = observed.problems.iter().flat_map(Problem::with_effects);
        let failing: BTreeMap<_, _> = all.map(|it| ((it.kind.word(), it.subject.as_str()), it)).collect();

        let mut open: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for past in self.open_problems() {
            past.record((observed.finding)(&past.code, &past.subject), observed.now_ms);
            if let Some(&problem) = failing.get(&(past.code.as_str(), past.subject.as_str())) {
                past.keep_worst(problem, observed);
            }
            if past.until_ms.is_none() {
                open.entry(past.code.clone()).or_default().insert(past.subject.clone());
            }
        }
        open
    }

    fn begin(&mut self, problem: &Problem, since_ms: u64, observed: &Observation<'_>) {
        let code = problem.kind.word();
        let has_just_ended = |entry: &Entry| {
            matches!(entry, Entry::Problem(past) if past.code == code && past.subject == problem.subject
                && past.until_ms.is_some_and(|until_ms| since_ms.abs_diff(until_ms) <= RETURN_MS))
        };
        let earlier = self.stored.entries.iter().rposition(has_just_ended);

        let mut past = match earlier.map(|position| self.stored.entries.remove(position)) {
            // The time between two occurrences does not count.
            Some(Entry::Problem(past)) => PastProblem { unknown_since_ms: past.until_ms, ..past },
            _ => {
                PastProblem { code: code.to_owned(), subject: problem.subject.clone(), since_ms, ..Default::default() }
            }
        };
        past.occurrences = past.occurrences.saturating_add(1);
        past.record(Finding::Fails, since_ms);
        past.keep_worst(problem, observed);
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
        let finding = &|code: &str, subject: &str| {
            let listed = problems.iter().find(|problem| problem.kind.word() == code && problem.subject == subject);
            listed.map_or(Finding::Works, Problem::finding)
        };
        then(Observation { now_ms, cluster: "one", problems, records, finding, extent: &|_| Extent::Unmeasured })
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

    fn only_problem(log: &ProblemLog) -> &PastProblem {
        assert_eq!(problems(log).len(), 1);
        log.newest_first().find_map(|entry| if let Entry::Problem(past) = entry { Some(past) } else { None }).unwrap()
    }

    #[test]
    fn unknown_problem_neither_ends_nor_counts() {
        let mut log = ProblemLog::default();
        observe(&mut log, 5, &["web"]);
        observe(&mut log, 10, &["web"]);
        for now_ms in [15_000, 60_000] {
            at(now_ms, &[], |observed| log.observe(&Observation { finding: &|_, _| Finding::Unknown, ..observed }));
        }
        assert_eq!(problems(&log), [("web", 5, None, 1)]);

        observe(&mut log, 100, &[]);
        assert_eq!(only_problem(&log).failed_ms(), Some(10_000));
    }

    #[test]
    fn pauses_and_gaps_do_not_count() {
        let mut log = ProblemLog::default();
        for second in (0..=240).step_by(5) {
            let is_failing = second < 20 || (220..240).contains(&second);
            observe(&mut log, second, if is_failing { &["web"] } else { &[] });
        }
        assert_eq!(only_problem(&log).failed_ms(), Some(40_000));

        observe(&mut log, 250, &["web"]);
        observe(&mut log, 255, &["web"]);
        observe(&mut log, 9_000, &[]);
        assert_eq!(only_problem(&log).failed_ms(), Some(45_000));
    }

    #[test]
    fn entry_keeps_its_worst_state() {
        let mut log = ProblemLog::default();
        for (second, extent, kept) in [
            (5, Extent::Tasks(1), None),
            (10, Extent::Tasks(1), Some("10")),
            (15, Extent::Tasks(1), Some("10")),
            (20, Extent::Tasks(2), Some("20")),
            (25, Extent::Whole, Some("25")),
            (30, Extent::Tasks(1), Some("25")),
        ] {
            let problems = [Problem { summary: second.to_string(), ..problem(ProblemKind::ServiceDegraded, "web") }];
            at(second * 1_000, &problems, |observed| log.observe(&Observation { extent: &|_| extent, ..observed }));
            if let Some(kept) = kept {
                assert_eq!(only_problem(&log).summary, kept);
            }
        }
    }

    #[test]
    fn file_of_release_0_5_0_opens() {
        let stored = r#"{"cluster":"one","known_alerts":[],"entries":[{"type":"problem","code":"service-degraded",
            "subject":"web","is_critical":true,"summary":"old","cause":"","since_ms":5000,"until_ms":null,
            "occurrences":1}]}"#;
        let mut log = ProblemLog::resume(serde_json::from_str(stored).unwrap(), Some(10_000));
        observe(&mut log, 20, &[]);
        assert_eq!((only_problem(&log).summary.as_str(), only_problem(&log).failed_ms()), ("old", Some(15_000)));

        assert_eq!(serde_json::from_slice::<Stored>(&serde_json::to_vec(&log.stored).unwrap()).unwrap(), log.stored);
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

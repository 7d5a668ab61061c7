//! Runs the schedules of three managers against shared records, one second at a time.

use shoal_api::problems::ProblemKind;
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::intent::trust::keyring::Wrapped;
use shoal_engine::testing::cluster::node;

use super::*;

const DELAY_SECONDS: u64 = 30;

struct Managers {
    now: Instant,
    schedules: BTreeMap<NodeId, Schedule>,
    receiver: Receiver,
    records: Monitoring,
    problems: Vec<Problem>,
    /// The subjects of the problem's effects.
    effects: Vec<&'static str>,
    /// The kind of an effect that has the same subject as the problem.
    own_effect: Option<ProblemKind>,
    kind: ProblemKind,
    is_outage: bool,
    /// The finding of a problem that is not listed.
    otherwise: Finding,
    /// The managers whose requests fail.
    blocked: BTreeSet<NodeId>,
    attempts: usize,
    /// The occurrence of each accepted message, and whether the message was a resolution.
    received: Vec<(u64, bool)>,
}

impl Managers {
    fn new() -> Self {
        let now = Instant::now();
        let receiver = Receiver {
            id: ObjectId([1; 16]),
            name: ObjectName::new("hook").unwrap(),
            format: "json".to_owned(),
            host: "example.com".to_owned(),
            url: Wrapped { ring: ObjectId([2; 16]), encrypted: Vec::new() },
            delay_ms: DELAY_SECONDS * 1_000,
        };
        Self {
            now,
            schedules: (1..=3).map(|number| (node(number), Schedule::new(node(number), now))).collect(),
            receiver,
            records: Monitoring::default(),
            problems: Vec::new(),
            effects: Vec::new(),
            own_effect: None,
            kind: ProblemKind::ServiceDegraded,
            is_outage: false,
            otherwise: Finding::Works,
            blocked: BTreeSet::new(),
            attempts: 0,
            received: Vec::new(),
        }
    }

    fn run(&mut self, has_problem: bool, seconds: u64) {
        let text = || "db".to_owned();
        let mut problem = Problem {
            kind: self.kind,
            subject: text(),
            summary: text(),
            cause: text(),
            advice: text(),
            command: text(),
            effects: Vec::new(),
        };
        problem.effects =
            self.effects.iter().map(|name| Problem { subject: name.to_string(), ..problem.clone() }).collect();
        let own_effect = self.own_effect.map(|kind| Problem { kind, effects: Vec::new(), ..problem.clone() });
        problem.effects.extend(own_effect);
        self.problems = has_problem.then_some(problem).into_iter().collect();

        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            for (sender, alert) in self.due() {
                self.deliver(sender, alert);
            }
        }
    }

    fn run_with_effects(&mut self, effects: &[&'static str], seconds: u64) {
        self.effects = effects.to_vec();
        self.run(true, seconds);
    }

    fn firing(&self) -> Vec<&str> {
        let firing = self.records.alerts.iter().filter(|alert| !alert.is_resolved);
        firing.map(|alert| alert.subject.as_str()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn record(&mut self, alert: SentAlert) {
        self.records.alerts = self.records.alerts.iter().cloned().chain([alert]).collect();
    }

    /// Lets all managers decide at the same time, so that none of them sees what another has just sent.
    fn due(&mut self) -> Vec<(NodeId, SentAlert)> {
        let observed = Observation {
            now: self.now,
            now_ms: 0,
            managers: self.schedules.keys().copied().collect(),
            problems: &self.problems,
            records: &self.records,
            is_outage: &|_| self.is_outage,
            finding: &|alert| {
                let mut all = self.problems.iter().flat_map(Problem::with_effects);
                let listed = all.find(|problem| problem.kind.word() == alert.kind && problem.subject == alert.subject);
                listed.map_or(self.otherwise, Problem::finding)
            },
        };
        let due = self.schedules.iter_mut().filter_map(|(id, schedule)| {
            schedule.observe(&observed);
            Some((*id, schedule.due(&observed, &self.receiver)?.alert))
        });
        let due = due.collect();

        let mut schedules = self.schedules.values();
        if let Some(alert) = schedules.find_map(|schedule| schedule.without_ended_effects(&observed, &self.receiver)) {
            self.record(alert);
        }
        due
    }

    fn deliver(&mut self, sender: NodeId, alert: SentAlert) {
        self.attempts += 1;
        let last = self.records.deliveries.iter().next().cloned();

        if self.blocked.contains(&sender) {
            let (failures, in_a_row) = last.map_or((1, 1), |last| (last.failures + 1, last.in_a_row + 1));
            let delivery = Delivery {
                receiver: alert.receiver,
                failures,
                in_a_row,
                failed_on: sender,
                error: String::new(),
                retry_after_ms: 0,
            };
            self.records.deliveries = [delivery].into_iter().collect();
        } else {
            self.received.push((alert.occurrence, alert.is_resolved));
            self.records.deliveries = last.map(|last| Delivery { in_a_row: 0, ..last }).into_iter().collect();
            self.record(alert);
        }
    }

    fn sender(&self) -> NodeId {
        self.schedules.values().next().unwrap().sender(&self.receiver, None).unwrap()
    }
}

#[test]
fn each_change_is_sent_once() {
    let mut managers = Managers::new();
    for has_problem in [true, false, true] {
        managers.run(has_problem, 300);
    }
    assert_eq!(managers.received, [(1, false), (1, true), (2, false)]);
}

#[test]
fn unknown_neither_begins_nor_ends_an_alert() {
    use ProblemKind::{RouteFailing, RouteUnconfirmed};

    let mut managers = Managers::new();
    managers.otherwise = Finding::Unknown;
    for (kind, messages) in [(RouteUnconfirmed, 0), (RouteFailing, 1), (RouteUnconfirmed, 1), (RouteFailing, 1)] {
        managers.kind = kind;
        managers.run(true, 600);
        managers.schedules = [(node(1), Schedule::new(node(1), managers.now))].into();
        managers.run(false, 600);
        assert_eq!(managers.received, vec![(1, false); messages]);
    }

    managers.otherwise = Finding::Works;
    managers.run(false, DELAY_SECONDS + 1);
    assert_eq!(managers.received, [(1, false), (1, true)]);
}

#[test]
fn maintenance_is_reported_only_after_a_day() {
    let mut managers = Managers::new();
    managers.kind = ProblemKind::NodeMaintenance;
    managers.run(true, 600);
    assert_eq!(managers.received, []);

    managers.now += MAINTENANCE_MAX;
    managers.run(true, 60);
    managers.run(false, 60);
    assert_eq!(managers.received, [(1, false), (1, true)]);
}

#[test]
fn flapping_sends_nothing() {
    let mut managers = Managers::new();
    let flap = |managers: &mut Managers| {
        for has_problem in [true, false].repeat(10) {
            managers.run(has_problem, DELAY_SECONDS - 1);
        }
    };

    flap(&mut managers);
    assert_eq!(managers.received, []);

    managers.run(true, 2 * DELAY_SECONDS);
    flap(&mut managers);
    assert_eq!(managers.received, [(1, false)]);
}

#[test]
fn new_effect_of_an_old_problem_is_sent_also_after_a_restart() {
    let mut managers = Managers::new();
    managers.run_with_effects(&["web"], 300);
    assert_eq!(managers.firing(), ["db"]);

    managers.schedules = [(node(1), Schedule::new(node(1), managers.now))].into();
    managers.run_with_effects(&["web", "jobs"], 300);
    assert_eq!(managers.firing(), ["db", "jobs"]);

    managers.effects.clear();
    managers.run(false, 2 * DELAY_SECONDS);
    assert_eq!(managers.firing(), [""; 0]);
}

#[test]
fn effect_that_comes_and_goes_is_sent_once() {
    let mut managers = Managers::new();
    for _ in 0..10 {
        managers.run_with_effects(&["web"], 120);
        managers.run_with_effects(&[], 120);
    }
    assert_eq!((managers.firing(), managers.received.len()), (vec!["db", "web"], 2));

    managers.run_with_effects(&[], EFFECT_GONE.as_secs());
    assert_eq!(managers.firing(), ["db"]);
    managers.run_with_effects(&["web"], 120);
    assert_eq!(managers.firing(), ["db", "web"]);
}

#[test]
fn next_manager_takes_over_without_a_new_delay() {
    let mut managers = Managers::new();
    managers.run(true, DELAY_SECONDS);
    managers.schedules.remove(&managers.sender());
    managers.run(true, 2);
    assert_eq!(managers.received, [(1, false)]);

    managers.schedules.remove(&managers.sender());
    managers.run(true, 300);
    managers.run(false, 300);
    assert_eq!(managers.received, [(1, false), (1, true)]);
}

#[test]
fn returning_manager_lets_a_running_request_finish() {
    let mut managers = Managers::new();
    managers.run(true, DELAY_SECONDS);
    managers.schedules.insert(node(4), Schedule::new(node(4), managers.now));
    managers.run(true, TIMEOUT.as_secs());
    assert_eq!(managers.attempts, 0);

    managers.run(true, 300);
    assert_eq!(managers.received, [(1, false)]);
}

#[test]
fn retries_back_off_and_move_to_a_manager_that_gets_through() {
    let mut managers = Managers::new();
    managers.blocked = (1..=3).map(node).collect();
    managers.run(true, 3_600);
    assert!((15..25).contains(&managers.attempts), "{} attempts", managers.attempts);

    managers.blocked.remove(&node(2));
    managers.run(true, 3_600);
    assert_eq!(managers.received, [(1, false)]);

    let attempts = managers.attempts;
    managers.run(false, 300);
    assert_eq!(managers.attempts, attempts + 1, "the manager that got through keeps sending");
}

#[test]
fn suspended_manager_waits_for_current_records() {
    let mut managers = Managers::new();
    managers.run(true, DELAY_SECONDS);
    managers.now += Duration::from_mins(10);
    managers.run(true, TIMEOUT.as_secs());
    assert_eq!(managers.attempts, 0);
}

#[test]
fn overloaded_manager_still_sends() {
    let mut managers = Managers::new();
    for _ in 0..20 {
        managers.now += GAP_MAX;
        managers.run(true, 1);
    }
    assert_eq!(managers.received, [(1, false)]);
}

#[test]
fn retry_takes_the_next_message() {
    let mut managers = Managers::new();
    managers.run(true, 1);
    managers.problems.push(Problem { subject: "web".to_owned(), ..managers.problems[0].clone() });
    managers.blocked = managers.schedules.keys().copied().collect();

    let mut subjects = BTreeSet::new();
    for _ in 0..2 * DELAY_SECONDS {
        managers.now += Duration::from_secs(1);
        for (sender, alert) in managers.due() {
            subjects.insert(alert.subject.clone());
            managers.deliver(sender, alert);
        }
    }
    assert_eq!(Vec::from_iter(subjects), ["db", "web"]);
}

#[test]
fn later_effect_on_the_same_service_is_sent_only_if_it_affects_clients() {
    for (kind, messages) in [(ProblemKind::RouteFailing, 2), (ProblemKind::UpdatePaused, 1)] {
        let mut managers = Managers::new();
        managers.run(true, 300);
        managers.own_effect = Some(kind);
        managers.run(true, 300);
        assert_eq!(managers.received.len(), messages, "{kind:?}");
    }
}

#[test]
fn alert_is_repeated_once_for_each_outage() {
    let mut managers = Managers::new();
    for (is_outage, seconds, messages) in
        [(false, 300, 1), (true, 10, 1), (false, 10, 1), (true, 300, 2), (false, 300, 2), (true, 300, 3)]
    {
        managers.is_outage = is_outage;
        managers.run(true, seconds);
        assert_eq!(managers.received, vec![(1, false); messages]);
    }
}

#[test]
fn reported_outage_is_not_repeated_after_an_upgrade() {
    let mut managers = Managers::new();
    managers.is_outage = true;
    managers.run(true, 300);

    let alert = managers.records.alerts.iter().next().unwrap().clone();
    managers.records.alerts = [SentAlert { effects: BTreeSet::new(), ..alert }].into_iter().collect();
    managers.run(true, 300);
    assert_eq!(managers.received, [(1, false)]);
}

#[test]
fn restarting_manager_does_not_silence_the_others() {
    for restarting in (1..=3).map(node) {
        let mut managers = Managers::new();
        for _ in 0..6 {
            managers.schedules.insert(restarting, Schedule::new(restarting, managers.now));
            managers.run(true, 5);
            managers.schedules.remove(&restarting);
            managers.run(true, 3);
        }
        assert_eq!(managers.received, [(1, false)]);
    }
}

#[test]
fn failing_receiver_is_retried_after_the_problem_has_ended() {
    let mut managers = Managers::new();
    managers.blocked = (1..=3).map(node).collect();
    managers.run(true, 2 * DELAY_SECONDS);
    managers.blocked.clear();

    let failing =
        Problem { kind: ProblemKind::AlertsFailing, subject: "hook".to_owned(), ..managers.problems[0].clone() };
    for _ in 0..600 {
        let has_failed = managers.records.deliveries.iter().any(|last| last.in_a_row > 0);
        managers.problems = has_failed.then(|| failing.clone()).into_iter().collect();
        managers.now += Duration::from_secs(1);
        for (sender, alert) in managers.due() {
            managers.deliver(sender, alert);
        }
    }
    assert_eq!(managers.received, [(1, true)]);
}

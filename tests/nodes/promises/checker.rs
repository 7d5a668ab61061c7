//! Judges the history of a case by the promises in `docs/reference/promises.md`.
//!
//! The rules derive what must be true from the commands and their exit statuses. They read `shoal status` only where a
//! promise lets shoal report a problem instead of preventing it. A problem then excuses only what its code and its
//! subject name. The rules know nothing of states, faults or cases.

pub(super) mod alerts;
mod data;
pub(super) mod examples;
mod releases;
mod rollbacks;

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};

use super::application::FILES_REPLICAS;
use super::history::{Command, Entry, Event, Moment, Observation, Request, Role, Task};
use releases::Setting;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rule {
    /// Promises 1, 2 and 4: managers accept commands, and the requested tasks run and are reachable.
    Available,
    /// Promises 3 and 13: a success is true, and stays in force until a later command names that setting.
    Success,
    /// Promise 14: a rollback returns to the right release, and a restore to a release that once ran in all tasks.
    Rollback,
    /// Promises 3 and 14: a replaced secret is in no task, unless `status` says so.
    Secret,
    /// Promise 10: a service survives the loss of its tasks unchanged, unless `status` has announced that change.
    Green,
    /// Promise 12: data has one writer, which has all acknowledged rows, and a job runs once.
    Data,
    /// Promises 14 and 15: backups keep every row that they have seen, and a restore returns it.
    Backup,
    /// Promises 14 and 15: the image of every acknowledged deployment can still be started.
    Image,
    /// Promise 10: every outage of a minute sends an alert that names the service.
    Alert,
    /// Promise 10: no working service causes an alert.
    Red,
    /// Promise 17: a port that the operator has restricted stays closed to other clients.
    Restriction,
}

/// Returns what is wrong with an event, given the events before it.
type Check = fn(&[Event], &Event) -> Vec<String>;
/// The same for a rule that needs the times of the events.
type TimedCheck = fn(&[Entry], &Entry) -> Vec<String>;

const RULES: [(Rule, Check); 9] = [
    (Rule::Available, stays_available),
    (Rule::Success, releases::success_stays_in_force),
    (Rule::Rollback, rollbacks::rollback_is_exact),
    (Rule::Secret, releases::replaced_secret_is_gone),
    (Rule::Green, green_services_survive),
    (Rule::Data, data::one_writer_has_all_rows),
    (Rule::Backup, data::backups_keep_their_rows),
    (Rule::Image, releases::images_can_be_started),
    (Rule::Restriction, restrictions_hold),
];
const TIMED_RULES: [(Rule, TimedCheck); 2] =
    [(Rule::Alert, alerts::outage_sends_alert), (Rule::Red, alerts::working_service_sends_no_alert)];

impl Rule {
    fn all() -> impl Iterator<Item = Self> {
        RULES.iter().map(|(rule, _)| *rule).chain(TIMED_RULES.iter().map(|(rule, _)| *rule))
    }

    pub(super) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub(super) fn named(name: &str) -> Option<Self> {
        Self::all().find(|rule| rule.name() == name)
    }
}

#[derive(Debug)]
pub(super) struct Violation {
    pub(super) rule: Rule,
    /// The position of the event that shows the violation.
    pub(super) position: usize,
    pub(super) message: String,
}

impl Display for Violation {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule.name(), self.message)
    }
}

pub(super) fn check(entries: &[Entry]) -> Vec<Violation> {
    let events: Vec<Event> = entries.iter().map(|(_, event)| event.clone()).collect();
    let mut violations = Vec::new();

    for (position, event) in events.iter().enumerate() {
        let known;
        let mut before = &events[..position];
        if let Event::Observed(Observation { cut_off_at: Some(cut_off_at), .. }) = event {
            known = without_missed_commands(before, *cut_off_at);
            before = &known;
        }

        let untimed = RULES.map(|(rule, check)| (rule, check(before, event)));
        let timed = TIMED_RULES.map(|(rule, check)| (rule, check(&entries[..position], &entries[position])));
        for (rule, messages) in untimed.into_iter().chain(timed) {
            violations.extend(messages.into_iter().map(|message| Violation { rule, position, message }));
        }
    }
    violations
}

/// Returns the events without the commands that a cut-off node has missed. All other events keep their positions.
fn without_missed_commands(events: &[Event], cut_off_at: usize) -> Vec<Event> {
    let mut known = events.to_vec();
    for event in &mut known[cut_off_at..] {
        if matches!(event, Event::Command(Command { cut_off_at: None, .. })) {
            *event = Event::Note(String::new());
        }
    }
    known
}

/// A lasting violation shows in every later observation, but is reported once.
pub(super) fn first_of_each_kind(mut violations: Vec<Violation>) -> Vec<Violation> {
    let mut seen = BTreeSet::new();
    violations.retain(|violation| seen.insert((violation.rule, violation.message.clone())));
    violations
}

/// Returns the commands with the positions at which they have ended.
pub(super) fn commands(events: &[Event]) -> impl DoubleEndedIterator<Item = (usize, &Command)> {
    events.iter().enumerate().filter_map(|(position, event)| match event {
        Event::Command(command) => Some((position, command)),
        _ => None,
    })
}

/// Returns the position of the last command with this request that has succeeded.
fn last_success(events: &[Event], request: Request) -> Option<usize> {
    let found = commands(events).rfind(|(_, command)| command.has_succeeded && command.request == request);
    found.map(|(position, _)| position)
}

fn observations(events: &[Event]) -> impl DoubleEndedIterator<Item = &Observation> {
    events.iter().filter_map(|event| match event {
        Event::Observed(observation) => Some(observation),
        _ => None,
    })
}

/// Returns the tasks that serve after these events.
fn serving(events: &[Event]) -> Vec<&Task> {
    let mut tasks: Vec<&Task> = Vec::new();
    for event in events {
        match event {
            Event::Started(task) => tasks.push(task),
            Event::Stopped(task) => tasks.retain(|other| other.id != task.id),
            _ => {}
        }
    }
    tasks
}

/// Returns the events that decide which settings are in force. For a restored cluster, they end with its backup.
fn deciding_events(before: &[Event]) -> &[Event] {
    match last_success(before, Request::RestoreCluster) {
        Some(_) => &before[..last_success(before, Request::BackUpCluster).unwrap_or_default()],
        None => before,
    }
}

fn stays_available(before: &[Event], event: &Event) -> Vec<String> {
    match event {
        Event::Outage(what) => vec![what.clone()],
        // A deployment may fail, but it must come to an end.
        Event::Command(Command {
            request: Request::Deploy(_) | Request::DeployAndPause(_) | Request::DeployAndRollBack(_),
            has_timed_out: true,
            line,
            ..
        }) => vec![format!("`{line}` has not ended")],
        Event::Command(command) if !command.has_succeeded => {
            let is_restore = matches!(command.request, Request::RestoreRows | Request::RestoreCluster);
            let is_required = command.is_required || command.request == Request::RestoreCluster;
            // A restore may ask the operator to choose between backups of which none has everything.
            let may_refuse = (is_restore && data::have_backups_diverged(before))
                || (command.request == Request::RollBackStack && rollbacks::may_refuse(before, command));
            if !is_required || (may_refuse && !command.has_timed_out) {
                return Vec::new();
            }
            vec![format!("`{}` has failed", command.line)]
        }
        Event::Observed(seen) => {
            let missing = missing_tasks(before, seen.moment, &seen.tasks);
            [missing, unreported_writers(before, seen), seen.failed_requests.clone()].concat()
        }
        _ => Vec::new(),
    }
}

/// Returns the number of tasks that the operator has asked for. If a command has failed, it is the higher number.
fn requested_tasks(events: &[Event], role: Role) -> usize {
    let is_removed = last_success(events, Request::RemoveDatabase) > last_success(events, Request::RestoreDatabase);
    match role {
        Role::Web => releases::possible_values(events, Setting::Replicas).last().map_or(0, |count| *count as usize),
        Role::Files => FILES_REPLICAS as usize,
        Role::Database if is_removed => 0,
        Role::Database | Role::Directory | Role::Anonymous | Role::Share => 1,
        Role::Job => 0,
    }
}

/// While a fault lasts, a writer may wait for a missing node, but `status` must say so.
fn unreported_writers(before: &[Event], seen: &Observation) -> Vec<String> {
    let mut messages = Vec::new();
    for role in Role::WRITERS {
        let is_missing = seen.tasks_of(role).count() < requested_tasks(before, role);
        if seen.moment == Moment::Faulty && is_missing && seen.problem(role, "service-degraded").is_none() {
            messages.push(format!("{} lacks a task, and status does not say so", role.service()));
        }
    }
    messages
}

/// Returns how the tasks that serve differ from the requested numbers.
pub(super) fn missing_tasks(before: &[Event], moment: Moment, tasks: &[Task]) -> Vec<String> {
    let is_restored = last_success(before, Request::RestoreCluster).is_some();
    let mut replicas = releases::possible_values(deciding_events(before), Setting::Replicas);
    if !is_restored && releases::may_be_paused(before) {
        // The slots that a paused update has reached do not serve.
        replicas = (1..=replicas.last().copied().unwrap_or_default()).collect();
    }

    let mut expected = vec![(Role::Web, replicas)];
    if moment != Moment::Faulty {
        expected.extend([
            (Role::Database, [1].into()),
            (Role::Files, [FILES_REPLICAS].into()),
            (Role::Directory, [1].into()),
            (Role::Anonymous, [1].into()),
            (Role::Share, [1].into()),
        ]);
    }

    let mut messages = Vec::new();
    for (role, allowed) in expected {
        let count = tasks.iter().filter(|task| task.role == role).count();
        if !allowed.iter().any(|replicas| *replicas as usize == count) {
            messages.push(format!("{count} tasks of {} serve, instead of {allowed:?}", role.service()));
        }
    }
    messages
}

/// The set-up restricts the ports, and no command of a case asks to widen them.
fn restrictions_hold(_: &[Event], event: &Event) -> Vec<String> {
    match event {
        Event::Observed(seen) => seen.intrusions.clone(),
        _ => Vec::new(),
    }
}

fn green_services_survive(before: &[Event], event: &Event) -> Vec<String> {
    let Event::Observed(after @ Observation { moment: Moment::TasksKilled, .. }) = event else { return Vec::new() };
    let Some(earlier) = observations(before).next_back() else { return Vec::new() };

    let mut messages = Vec::new();
    for role in Role::ALL {
        let (change, codes): (&str, &[&str]) = if has_gained(earlier, after, role, |task| task.version) {
            ("with another release", &["update-paused"])
        } else if has_gained(earlier, after, role, |task| task.secret) {
            ("with another secret", &["secret-outdated"])
        } else if after.tasks_of(role).count() < earlier.tasks_of(role).count() {
            ("in a smaller number", &["update-paused", "object-missing"])
        } else {
            continue;
        };

        if !codes.iter().any(|code| earlier.problem(role, code).is_some()) {
            messages.push(format!("the tasks of {} came back {change}, and status gave no warning", role.service()));
        }
    }
    messages
}

/// Returns `true` if more tasks of a service have some value than before.
fn has_gained<T: PartialEq>(earlier: &Observation, later: &Observation, role: Role, value: fn(&Task) -> T) -> bool {
    later.tasks_of(role).any(|task| {
        let [then, now] =
            [earlier, later].map(|seen| seen.tasks_of(role).filter(|other| value(other) == value(task)).count());
        now > then
    })
}

//! Judges the history of a case by the promises in `docs/reference/promises.md`.
//!
//! The rules derive what must be true from the commands and their exit statuses. They read `shoal status` only where a
//! promise lets shoal report a problem instead of preventing it. They know nothing of states, faults or cases.

mod data;
pub(super) mod examples;
mod releases;

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};

use super::application::FILES_REPLICAS;
use super::history::{Command, Event, Moment, Observation, Request, Role, Task};
use releases::Setting;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rule {
    /// Promises 1, 2 and 4: managers accept commands, and the requested tasks run and are reachable.
    Available,
    /// Promises 3 and 13: a success is true, and stays in force until a later command names that setting.
    Success,
    /// Promise 14: a rollback, or a restore, returns to a release that once ran on all tasks.
    Rollback,
    /// Promises 3 and 14: a replaced secret is in no task, unless `status` says so.
    Secret,
    /// Promise 10: a service that `status` does not name survives the loss of its tasks unchanged.
    Green,
    /// Promise 12: data has one writer, which has all acknowledged rows, and a job runs once.
    Data,
    /// Promises 14 and 15: backups keep every row that they have seen, and a restore returns it.
    Backup,
    /// Promises 14 and 15: the image of every acknowledged deployment can still be started.
    Image,
}

/// Returns what is wrong with an event, given the events before it.
type Check = fn(&[Event], &Event) -> Vec<String>;

const RULES: [(Rule, Check); 8] = [
    (Rule::Available, stays_available),
    (Rule::Success, releases::success_stays_in_force),
    (Rule::Rollback, releases::rollback_returns_to_what_ran),
    (Rule::Secret, releases::replaced_secret_is_gone),
    (Rule::Green, green_services_survive),
    (Rule::Data, data::one_writer_has_all_rows),
    (Rule::Backup, data::backups_keep_their_rows),
    (Rule::Image, releases::images_can_be_started),
];

impl Rule {
    pub(super) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub(super) fn named(name: &str) -> Option<Self> {
        RULES.iter().map(|(rule, _)| *rule).find(|rule| rule.name() == name)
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

pub(super) fn check(events: &[Event]) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (position, event) in events.iter().enumerate() {
        for (rule, check) in RULES {
            let messages = check(&events[..position], event);
            violations.extend(messages.into_iter().map(|message| Violation { rule, position, message }));
        }
    }
    violations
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
            if !is_required || (is_restore && data::have_backups_diverged(before)) {
                return Vec::new();
            }
            vec![format!("`{}` has failed", command.line)]
        }
        Event::Observed(seen) => [missing_tasks(before, &seen.tasks), seen.failed_requests.clone()].concat(),
        _ => Vec::new(),
    }
}

/// Returns how the tasks that serve differ from the requested numbers.
pub(super) fn missing_tasks(before: &[Event], tasks: &[Task]) -> Vec<String> {
    let is_restored = last_success(before, Request::RestoreCluster).is_some();
    let mut replicas = releases::possible_values(deciding_events(before), Setting::Replicas);
    if !is_restored && releases::may_be_paused(before) {
        // The slots that a paused update has reached do not serve.
        replicas = (1..=replicas.last().copied().unwrap_or_default()).collect();
    }

    let expected = [
        (Role::Web, replicas),
        (Role::Database, [1].into()),
        (Role::Files, [FILES_REPLICAS].into()),
        (Role::Share, [1].into()),
    ];
    let mut messages = Vec::new();
    for (role, allowed) in expected {
        let count = tasks.iter().filter(|task| task.role == role).count();
        if !allowed.iter().any(|replicas| *replicas as usize == count) {
            messages.push(format!("{count} tasks of {} serve, instead of {allowed:?}", role.service()));
        }
    }
    messages
}

fn green_services_survive(before: &[Event], event: &Event) -> Vec<String> {
    let Event::Observed(after @ Observation { moment: Moment::TasksKilled, .. }) = event else { return Vec::new() };
    let Some(earlier) = observations(before).next_back() else { return Vec::new() };

    let mut messages = Vec::new();
    for role in Role::ALL {
        let [then, now] = [earlier, after].map(|seen| {
            let mut contents: Vec<_> = seen.tasks_of(role).map(|task| (task.version, task.secret)).collect();
            contents.sort();
            contents
        });
        if then != now && !earlier.status_names(role.service()) {
            messages.push(format!("status did not name {}, but its tasks came back different", role.service()));
        }
    }
    messages
}

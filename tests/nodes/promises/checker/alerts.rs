//! The rules about alerts: an outage sends an alert, and a working service does not.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{commands, last_success, requested_tasks, serving};
use crate::promises::history::{Alert, Command, Entry, Event, Request, Role};
use crate::promises::receiver;

/// An outage of this length must have sent an alert.
const LONG_OUTAGE: Duration = Duration::from_mins(1);
/// An alert is false if its service has worked for this long. The time beyond the delay is for a busy machine.
const WORKING_TIME: Duration = receiver::DELAY.saturating_add(Duration::from_secs(20));

/// Returns the events that decide about alerts, or `None` once the cluster is lost and nobody is expected to send any.
fn events_of_cluster(entries: &[Entry]) -> Option<Vec<Event>> {
    let is_lost = entries.iter().any(|(_, event)| matches!(event, Event::AllMachinesLost));
    (!is_lost).then(|| entries.iter().map(|(_, event)| event.clone()).collect())
}

/// Returns the time since which no task of a service has served, unless an alert has named the service.
///
/// An earlier alert counts too, if it was unresolved when the outage began.
fn unreported_outage(entries: &[Entry], role: Role) -> Option<Duration> {
    let events = events_of_cluster(entries)?;
    if requested_tasks(&events, role) == 0 || serving(&events).iter().any(|task| task.role == role) {
        return None;
    }

    let began = events.iter().rposition(|event| match event {
        Event::Stopped(task) => task.role == role,
        Event::FirstMachineBooted => true,
        // Nobody misses a service while it is removed.
        Event::Command(command) => role == Role::Database && command.request == Request::RestoreDatabase,
        _ => false,
    })?;

    let mut naming = BTreeSet::new();
    for (position, event) in events.iter().enumerate() {
        match event {
            Event::Alert(alert) if alert.is_firing && alert.problem.names(role.service()) => {
                naming.insert(&alert.id);
            }
            Event::Alert(alert) if !alert.is_firing && position < began => drop(naming.remove(&alert.id)),
            _ => {}
        }
    }
    naming.is_empty().then_some(entries[began].0)
}

/// Returns `true` if an outage has sent no alert yet, but still has time for that.
pub(in crate::promises) fn is_alert_pending(entries: &[Entry], now: Duration) -> bool {
    Role::ALL.into_iter().filter_map(|role| unreported_outage(entries, role)).any(|since| now < since + LONG_OUTAGE)
}

pub(super) fn outage_sends_alert(before: &[Entry], (now, event): &Entry) -> Vec<String> {
    let roles = match event {
        Event::Started(task) => &[task.role][..],
        Event::Observed(_) => &Role::ALL,
        _ => return Vec::new(),
    };

    let mut messages = Vec::new();
    for role in roles {
        if unreported_outage(before, *role).is_some_and(|since| *now >= since + LONG_OUTAGE) {
            messages.push(format!("{} had no task for a minute, and no alert has named it", role.service()));
        }
    }
    messages
}

pub(super) fn working_service_sends_no_alert(before: &[Entry], (now, event): &Entry) -> Vec<String> {
    let Event::Alert(alert @ Alert { is_firing: true, problem, .. }) = event else { return Vec::new() };
    let Some(role) = Role::ALL.into_iter().find(|role| role.service() == problem.subject) else { return Vec::new() };
    let Some(events) = events_of_cluster(before) else { return Vec::new() };

    let recent = before.partition_point(|(time, _)| *time + WORKING_TIME < *now);
    let has_worked = !has_failed_start(&events[recent..], role)
        && (recent..=events.len()).all(|end| has_all_tasks(&events[..end], role, &alert.sender));
    if !has_worked || has_lasting_cause(&events, role, &problem.code) {
        return Vec::new();
    }
    vec![format!("{} works, but has caused the alert {}", role.service(), problem.code)]
}

fn has_failed_start(events: &[Event], role: Role) -> bool {
    events.iter().any(|event| matches!(event, Event::FailedToStart(task) if task.role == role))
}

/// Returns `true` if the requested tasks serve on the nodes that the sender of an alert reaches.
fn has_all_tasks(events: &[Event], role: Role, sender: &str) -> bool {
    let connected = events.iter().rev().find_map(|event| match event {
        Event::Connected(nodes) => Some(nodes),
        _ => None,
    });
    let alone = BTreeSet::from([sender.to_owned()]);
    let reachable = connected.filter(|nodes| nodes.contains(sender)).unwrap_or(&alone);

    let tasks = serving(events).into_iter().filter(|task| task.role == role && reachable.contains(&task.node));
    tasks.count() >= requested_tasks(events, role)
}

/// Returns `true` if an alert reports something that the operator must know although all tasks serve.
fn has_lasting_cause(events: &[Event], role: Role, code: &str) -> bool {
    match code {
        "update-paused" | "update-rolled-back" => has_failed_start(events, role),
        "secret-outdated" => role == Role::Web && (has_earlier_secret(events) || have_concurrent_commands(events)),
        "object-missing" => last_success(events, Request::RemoveSpareSecret).is_some(),
        "write-conflict" => have_concurrent_commands(events),
        _ => false,
    }
}

/// Returns `true` if a web task lacks the last secret that a release or a rotation has brought.
fn has_earlier_secret(events: &[Event]) -> bool {
    let secrets = events.iter().filter_map(|event| match event {
        Event::Started(task) | Event::FailedToStart(task) => Some(task.secret),
        Event::Command(Command { request: Request::RotateSecret(secret), .. }) => Some(*secret),
        _ => None,
    });
    let last = secrets.max();
    serving(events).iter().any(|task| task.role == Role::Web && Some(task.secret) < last)
}

fn have_concurrent_commands(events: &[Event]) -> bool {
    commands(events).any(|(ended, command)| {
        command.cut_off_at.is_some() || commands(&events[command.began..ended]).next().is_some()
    })
}

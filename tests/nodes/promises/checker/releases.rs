//! The rules about what the web service runs: its releases, its replicas, its secret and its images.

use std::collections::BTreeSet;

use super::{commands, deciding_events, last_success, observations, serving};
use crate::promises::application::{PASSWORD, REPLICAS, SPARE_SECRET};
use crate::promises::history::{Command, Event, Number, Observation, Request, Role, Version};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Setting {
    Image,
    Config,
    Variable,
    Replicas,
}

/// Reads one setting from a version.
type Reader = fn(&Version) -> Number;

const PARTS: [(Setting, Reader); 3] = [
    (Setting::Image, |version| version.image),
    (Setting::Config, |version| version.config),
    (Setting::Variable, |version| version.setting),
];

/// Returns the versions that have at some time served in as many tasks as a release has.
pub(super) fn versions_that_ran(events: &[Event]) -> BTreeSet<Version> {
    let mut versions = BTreeSet::new();
    for (position, event) in events.iter().enumerate() {
        if let Event::Started(task) = event
            && count_tasks(&events[..=position], |version| version == task.version) >= REPLICAS as usize
        {
            versions.insert(task.version);
        }
    }
    versions
}

fn count_tasks(events: &[Event], matches: impl Fn(Version) -> bool) -> usize {
    serving(events).iter().filter(|task| task.role == Role::Web && matches(task.version)).count()
}

/// Returns the values that a command may give to a setting, or `None` if it does not name the setting.
fn values_of(events: &[Event], command: &Command, setting: Setting) -> Option<BTreeSet<Number>> {
    let is_count = setting == Setting::Replicas;
    match command.request {
        Request::Deploy(release) | Request::DeployAndPause(release) | Request::Canary(release) => {
            Some([if is_count { REPLICAS } else { release }].into())
        }
        Request::UpdateImage(release) if setting == Setting::Image => Some([release].into()),
        Request::Scale(replicas) if is_count => Some([replicas].into()),
        // This deployment must end where it began, so it adds no value.
        Request::DeployAndRollBack(_) if !is_count => Some(BTreeSet::new()),
        // The rule for rollbacks decides which of these releases is right.
        Request::RollBackService | Request::RollBackStack if !is_count => {
            let versions = versions_that_ran(&events[..command.began]);
            Some(versions.iter().flat_map(|version| [version.image, version.config, version.setting]).collect())
        }
        _ => None,
    }
}

/// Returns the values that a setting may have after these events.
///
/// A success replaces the values of all commands that had ended before it began. A failure may or may not have had its
/// effect, and a canary leaves the other tasks as they are.
pub(super) fn possible_values(events: &[Event], setting: Setting) -> BTreeSet<Number> {
    let mut candidates: Vec<(usize, BTreeSet<Number>)> = Vec::new();
    for (position, command) in commands(events) {
        let Some(values) = values_of(events, command, setting) else { continue };
        if command.has_succeeded && !matches!(command.request, Request::Canary(_) | Request::DeployAndRollBack(_)) {
            candidates.retain(|(ended, _)| *ended >= command.began);
        }
        candidates.push((position, values));
    }
    candidates.into_iter().flat_map(|(_, values)| values).collect()
}

/// Returns `true` if the service may still be set to a release that never serves.
pub(super) fn may_be_paused(events: &[Event]) -> bool {
    let images = possible_values(events, Setting::Image);
    commands(events).any(|(_, command)| matches!(command.request, Request::DeployAndPause(n) if images.contains(&n)))
}

pub(super) fn success_stays_in_force(before: &[Event], event: &Event) -> Vec<String> {
    match event {
        Event::Command(command) if command.has_succeeded => success_is_true(before, command).into_iter().collect(),
        Event::Observed(seen) => [settings_are_in_force(before, seen), spare_secret_is_right(before, seen)].concat(),
        _ => Vec::new(),
    }
}

fn success_is_true(before: &[Event], command: &Command) -> Option<String> {
    let (Request::Deploy(release)
    | Request::DeployAndPause(release)
    | Request::DeployAndRollBack(release)
    | Request::UpdateImage(release)) = command.request
    else {
        return None;
    };

    // A later command, or the return of a node, may already be replacing tasks when the client exits.
    let mut moments = command.began..=before.len();
    let has_run =
        moments.any(|end| count_tasks(&before[..end], |version| version.image == release) >= REPLICAS as usize);
    (!has_run).then(|| format!("the command has succeeded, but release {release} never ran in all tasks"))
}

fn settings_are_in_force(before: &[Event], seen: &Observation) -> Vec<String> {
    let mut messages = BTreeSet::new();
    for (setting, value_in) in PARTS {
        let deciding = deciding_events(before);
        let mut possible = possible_values(deciding, setting);
        // A backup may or may not have the effect of a command that was still running.
        for (_, command) in commands(&before[deciding.len()..]).filter(|(_, command)| command.began < deciding.len()) {
            possible.extend(values_of(before, command, setting).unwrap_or_default());
        }

        // A value may override the operator's choice only if `shoal conflicts` has shown both.
        for shown in observations(before).chain([seen]) {
            let rivals: BTreeSet<Number> = shown.conflicts.iter().map(value_in).collect();
            if !rivals.is_disjoint(&possible) {
                possible.extend(rivals);
            }
        }

        for task in seen.tasks_of(Role::Web) {
            if !possible.contains(&value_in(&task.version)) {
                messages.insert(format!("{} runs, but the operator last chose {possible:?}", task.version));
            }
        }
    }
    messages.into_iter().collect()
}

fn spare_secret_is_right(before: &[Event], seen: &Observation) -> Vec<String> {
    let events = deciding_events(before);
    let is_used = last_success(events, Request::UseSpareSecret).is_some();
    let is_removed = last_success(events, Request::RemoveSpareSecret).is_some();
    let is_reported = seen.problem(Role::Files, "object-missing").is_some_and(|problem| problem.names(SPARE_SECRET));

    match (seen.has_spare_secret, is_used, is_removed) {
        (true, false, true) => vec!["a removed secret exists".to_owned()],
        (false, true, _) if !is_reported => vec!["a service's secret is gone, and status does not say so".to_owned()],
        (false, false, false) => vec!["a secret that nobody has removed is gone".to_owned()],
        _ => Vec::new(),
    }
}

pub(super) fn replaced_secret_is_gone(before: &[Event], event: &Event) -> Vec<String> {
    let Event::Observed(seen) = event else { return Vec::new() };
    let rotation = commands(deciding_events(before)).rev().find_map(|(_, command)| match command.request {
        Request::RotateSecret(secret) if command.has_succeeded => Some(secret),
        _ => None,
    });
    if seen.problem(Role::Web, "secret-outdated").is_some_and(|problem| problem.names(PASSWORD)) {
        return Vec::new();
    }

    // Numbers grow, so a smaller number is an earlier secret. Each release brings the secret with its own number.
    let mut messages = BTreeSet::new();
    for task in seen.tasks_of(Role::Web) {
        let current = task.version.config.max(rotation.unwrap_or_default());
        if task.secret < current {
            messages.insert(format!("a task has secret {}, which secret {current} has replaced", task.secret));
        }
    }
    messages.into_iter().collect()
}

pub(super) fn images_can_be_started(before: &[Event], event: &Event) -> Vec<String> {
    let Event::Images(startable) = event else { return Vec::new() };
    let mut messages = Vec::new();
    for (_, command) in commands(before) {
        if let Request::Deploy(release) | Request::UpdateImage(release) = command.request
            && command.has_succeeded
            && !startable.contains(&release)
        {
            messages.push(format!("no node can start the image of release {release}"));
        }
    }
    messages
}

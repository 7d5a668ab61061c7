//! The rules about what the web service runs: its releases, its replicas, its secret and its images.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{commands, deciding_events, last_success, observations, serving};
use crate::promises::application::{PASSWORD, REPLICAS, SPARE_SECRET};
use crate::promises::history::{Command, Event, Moment, Number, Observation, Request, Role, Version};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Setting {
    Image,
    Config,
    Variable,
    Replicas,
}

/// Returns the versions that have at some time served in as many tasks as a release has.
fn versions_that_ran(events: &[Event]) -> BTreeSet<Version> {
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
        Request::RollBack if !is_count => {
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
    if observations(before).chain([seen]).any(|seen| seen.conflicts.contains(Role::Web.service())) {
        return Vec::new();
    }

    let mut messages = BTreeSet::new();
    for setting in [Setting::Image, Setting::Config, Setting::Variable] {
        let deciding = deciding_events(before);
        let mut possible = possible_values(deciding, setting);
        // A backup may or may not have the effect of a command that was still running.
        for (_, command) in commands(&before[deciding.len()..]).filter(|(_, command)| command.began < deciding.len()) {
            possible.extend(values_of(before, command, setting).unwrap_or_default());
        }

        for task in seen.tasks_of(Role::Web) {
            let value = match setting {
                Setting::Image => task.version.image,
                Setting::Config => task.version.config,
                _ => task.version.setting,
            };
            if !possible.contains(&value) {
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
    let is_reported = seen.status_names(SPARE_SECRET) || seen.status_names(Role::Files.service());

    match (seen.has_spare_secret, is_used, is_removed) {
        (true, false, true) => vec!["a removed secret exists".to_owned()],
        (false, true, _) if !is_reported => vec!["a service's secret is gone, and status does not say so".to_owned()],
        (false, false, false) => vec!["a secret that nobody has removed is gone".to_owned()],
        _ => Vec::new(),
    }
}

pub(super) fn rollback_returns_to_what_ran(before: &[Event], event: &Event) -> Vec<String> {
    let Event::Observed(seen) = event else { return Vec::new() };
    let versions: BTreeSet<Version> = seen.tasks_of(Role::Web).map(|task| task.version).collect();

    if seen.moment == Moment::Restored {
        // If an update was under way, its release may have finished between the backup and the loss of the cluster.
        let restore = last_success(before, Request::RestoreCluster).unwrap_or_default();
        let began = commands(&before[..=restore]).next_back().map_or(0, |(_, command)| command.began);
        let ran = versions_that_ran(&before[..began]);
        return versions
            .difference(&ran)
            .map(|version| format!("the restored {version} never ran in all tasks"))
            .collect();
    }

    let mut changes = commands(before).filter(|(_, command)| values_of(before, command, Setting::Image).is_some());
    let Some((_, rollback)) = changes.next_back() else { return Vec::new() };
    let previous = changes.next_back().map(|(_, command)| command);
    let expected = match rollback.request {
        Request::DeployAndRollBack(_) => 0..Number::MAX,
        Request::RollBack if rollback.has_succeeded => expected_releases(before, rollback, previous),
        _ => return Vec::new(),
    };

    let ran = versions_that_ran(&before[..rollback.began]);
    let mut messages = Vec::new();
    for version in versions {
        if !ran.contains(&version) {
            messages.push(format!("the rollback has brought {version}, which never ran in all tasks"));
        } else if !expected.contains(&version.image) {
            messages.push(format!("the rollback has brought {version}, instead of undoing one deployment"));
        } else if seen.label != Some(version.config) {
            messages.push(format!("the rollback has brought {version} with the labels of {:?}", seen.label));
        }
    }
    messages
}

/// Returns the releases between the deployment that a rollback undoes and the last success before that deployment.
fn expected_releases(events: &[Event], rollback: &Command, previous: Option<&Command>) -> Range<Number> {
    // A node that was cut off had its own order of deployments.
    let Some(undone) = previous.filter(|undone| !undone.is_isolated && !rollback.is_isolated) else {
        return 0..Number::MAX;
    };
    let (Request::Deploy(release)
    | Request::DeployAndPause(release)
    | Request::DeployAndRollBack(release)
    | Request::Canary(release)) = undone.request
    else {
        return 0..Number::MAX;
    };

    let earlier = commands(&events[..undone.began]).rev().find_map(|(_, command)| match command.request {
        Request::Deploy(earlier) if command.has_succeeded => Some(earlier),
        _ => None,
    });
    // Of two deployments at once, either can be the later one.
    let has_rival = commands(&events[undone.began..rollback.began])
        .any(|(_, command)| matches!(command.request, Request::Deploy(other) if other != release));
    earlier.unwrap_or_default()..if has_rival { Number::MAX } else { release }
}

pub(super) fn replaced_secret_is_gone(before: &[Event], event: &Event) -> Vec<String> {
    let Event::Observed(seen) = event else { return Vec::new() };
    let rotation = commands(deciding_events(before)).rev().find_map(|(_, command)| match command.request {
        Request::RotateSecret(secret) if command.has_succeeded => Some(secret),
        _ => None,
    });
    if seen.status_names(PASSWORD) {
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

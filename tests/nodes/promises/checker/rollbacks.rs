//! The rule for rollbacks. A model of the web service replays the commands, and names the release that must return.
//!
//! A history can leave open whether a failed command had its effect, and which of two concurrent commands was the
//! later one. The model follows each possibility, and drops the possibilities that an observation contradicts.

use std::collections::BTreeSet;
use std::mem;

use super::releases::versions_that_ran;
use super::{commands, deciding_events, last_success};
use crate::promises::history::{Command, Event, Moment, Observation, Request, Role, Version};

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Model {
    /// The last version that has worked.
    working: Option<Version>,
    /// The versions of the updates that have begun since then, and have not finished.
    unfinished: Vec<Version>,
    /// The version to which `service rollback` returns once the last update has ended.
    previous: Option<Version>,
    /// The version that worked when each update began. Each `stack rollback` returns to the last one.
    before_updates: Vec<Option<Version>>,
}

impl Model {
    /// Returns the states in which a command can leave the service. `ran` has the versions that ran in all tasks.
    fn after(&self, command: &Command, ran: &BTreeSet<Version>) -> Vec<Self> {
        let version = match command.request {
            Request::DeployAndRollBack(_) => return vec![self.begin_update(None).end_update(self.working)],
            Request::DeployAndPause(release) => return vec![self.begin_update(Some(Version::of(release)))],
            Request::Deploy(release) | Request::Canary(release) => Some(Version::of(release)),
            Request::UpdateImage(image) => {
                self.unfinished.last().copied().or(self.working).map(|version| Version { image, ..version })
            }
            _ => None,
        };

        let mut states = vec![match command.request {
            Request::RollBackService if self.unfinished.is_empty() => self.clone().end_update(self.previous),
            Request::RollBackService => self.clone().end_update(self.working),
            Request::RollBackStack => {
                let mut state = self.clone();
                let target = state.before_updates.pop().flatten();
                state.end_update(target)
            }
            Request::Deploy(_) | Request::UpdateImage(_) if command.has_succeeded => {
                self.begin_update(version).end_update(version)
            }
            _ => self.begin_update(version),
        }];

        if !command.has_succeeded {
            states.push(self.clone());
            // The update may have been rolled back, or may have finished after its command had given up.
            if let Some(version) = version {
                states.push(self.begin_update(None).end_update(self.working));
                if ran.contains(&version) {
                    states.push(self.begin_update(None).end_update(Some(version)));
                }
            }
        }
        states
    }

    fn begin_update(&self, version: Option<Version>) -> Self {
        let mut state = self.clone();
        state.before_updates.push(self.working);
        state.unfinished.extend(version);
        state
    }

    fn end_update(mut self, version: Option<Version>) -> Self {
        self.previous = mem::replace(&mut self.working, version);
        self.unfinished.clear();
        self
    }

    fn explains(&self, seen: &Observation) -> bool {
        seen.tasks_of(Role::Web)
            .all(|task| self.working == Some(task.version) || self.unfinished.contains(&task.version))
    }
}

/// Returns the commands that change the release, in the order in which they began, with the positions of their ends.
fn changes(events: &[Event]) -> Vec<(usize, &Command)> {
    let mut changes: Vec<_> = commands(events).collect();
    changes.retain(|(_, command)| {
        matches!(
            command.request,
            Request::Deploy(_)
                | Request::DeployAndPause(_)
                | Request::DeployAndRollBack(_)
                | Request::Canary(_)
                | Request::UpdateImage(_)
                | Request::RollBackService
                | Request::RollBackStack
        )
    });
    changes.sort_by_key(|(_, command)| command.began);
    changes
}

/// Returns the sequences of changes that can be in force.
fn possible_orders(events: &[Event]) -> Vec<Vec<(usize, &Command)>> {
    let changes = changes(events);
    let mut orders = vec![changes.clone()];

    // Of two deployments at once, either can be the later one.
    for (index, pair) in changes.windows(2).enumerate() {
        let are_deployments = pair.iter().all(|(_, command)| matches!(command.request, Request::Deploy(_)));
        if are_deployments && pair[1].1.began <= pair[0].0 {
            let mut swapped = changes.clone();
            swapped.swap(index, index + 1);
            orders.push(swapped);
        }
    }

    // If both sides of a partition have changed the release, the changes of either side can lose.
    let Some((first, cut_off_at)) = changes.iter().find_map(|(ended, change)| Some((*ended, change.cut_off_at?)))
    else {
        return orders;
    };
    let is_missed =
        |(ended, change): &(usize, &Command)| change.cut_off_at.is_none() && (cut_off_at..first).contains(ended);
    if changes.iter().any(is_missed) {
        for order in orders.clone() {
            orders.push(order.iter().copied().filter(|change| !is_missed(change)).collect());
        }
        orders.push(changes.iter().copied().filter(|(_, change)| change.cut_off_at.is_none()).collect());
    }
    orders
}

/// Returns the versions that can be in force after the last change, which is a rollback.
fn right_versions(events: &[Event], rollback: &Command) -> BTreeSet<Version> {
    let ran = versions_that_ran(events);
    let replay = |states: Vec<Model>, (_, command): &(usize, &Command)| -> Vec<Model> {
        states.iter().flat_map(|state| state.after(command, &ran)).collect()
    };

    // The probes look at the tasks before they roll back, which shows how the earlier commands have ended.
    let observed = events[..rollback.began].iter().enumerate().rev().find_map(|(position, event)| match event {
        Event::Observed(seen) => Some((position, seen)),
        _ => None,
    });
    let observed_at = observed.map_or(0, |(position, _)| position);

    let mut explaining = Vec::new();
    let mut others = Vec::new();
    for order in possible_orders(events) {
        let (earlier, later) = order.split_at(order.partition_point(|(ended, _)| *ended < observed_at));
        for state in earlier.iter().fold(vec![Model::default()], replay) {
            let explains = observed.is_none_or(|(_, seen)| state.explains(seen));
            let results = if explains { &mut explaining } else { &mut others };
            results.extend(later.iter().fold(vec![state], replay));
        }
    }

    // If no state explains the observation, that is a violation of its own, and this rollback is not to blame.
    let states = if explaining.is_empty() { others } else { explaining };
    states.iter().filter_map(|state| state.working).collect()
}

/// Returns `true` if a `stack rollback` may refuse, because something other than a deployment has set the release.
pub(super) fn may_refuse(before: &[Event], rollback: &Command) -> bool {
    let Some((ended, last)) = changes(before).pop() else { return false };
    let has_missed_changes = last.cut_off_at.is_some_and(|cut_off_at| {
        rollback.cut_off_at.is_none()
            && changes(&before[cut_off_at..ended]).iter().any(|(_, it)| it.cut_off_at.is_none())
    });
    has_missed_changes || matches!(last.request, Request::UpdateImage(_) | Request::RollBackService)
}

pub(super) fn rollback_is_exact(before: &[Event], event: &Event) -> Vec<String> {
    let Event::Observed(seen) = event else { return Vec::new() };
    let versions: BTreeSet<Version> = seen.tasks_of(Role::Web).map(|task| task.version).collect();
    let mut messages = Vec::new();

    if seen.moment == Moment::Restored {
        // If an update was under way, its release may have finished between the backup and the loss of the cluster.
        let restore = last_success(before, Request::RestoreCluster).unwrap_or_default();
        let began = commands(&before[..=restore]).next_back().map_or(0, |(_, command)| command.began);
        for version in versions.difference(&versions_that_ran(&before[..began])) {
            messages.push(format!("the restored {version} never ran in all tasks"));
        }
    }

    let events = deciding_events(before);
    let Some((_, rollback)) = changes(events).pop() else { return messages };
    match rollback.request {
        Request::DeployAndRollBack(_) => {}
        Request::RollBackService | Request::RollBackStack if rollback.has_succeeded => {}
        _ => return messages,
    }

    let right = right_versions(events, rollback);
    for version in versions {
        if !right.contains(&version) {
            let right: Vec<String> = right.iter().map(Version::to_string).collect();
            messages.push(format!("the rollback has brought {version}, instead of {}", right.join(" or ")));
        } else if seen.label != Some(version.config) {
            messages.push(format!("the rollback has brought {version} with the labels of {:?}", seen.label));
        }
    }
    messages
}

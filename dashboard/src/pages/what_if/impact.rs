//! Works out what a forecast means for each service.

use std::collections::{BTreeSet, HashMap};

use shoal_api::status::PlanAnswer;

use crate::snapshot::{Node, Service, Snapshot, State};
use crate::widgets::Badge;

/// The effect of a failure on one service.
pub(super) struct Impact<'a> {
    pub(super) service: &'a Service,
    /// The number of tasks that have a node now, and after the failure.
    pub(super) before: usize,
    pub(super) after: usize,
    /// The number of tasks that start again on another node.
    pub(super) moved: usize,
}

/// Starts with the worst outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Stops,
    Shrinks,
    /// All tasks are replaced, so there is a short outage.
    Restarts,
    Available,
}

impl Impact<'_> {
    pub(super) fn outcome(&self) -> Outcome {
        match self.after {
            0 => Outcome::Stops,
            after if after < self.before && !self.service.is_global => Outcome::Shrinks,
            after if after == self.moved => Outcome::Restarts,
            _ => Outcome::Available,
        }
    }
}

impl Outcome {
    pub(super) fn badge(self) -> Badge {
        match self {
            Self::Stops => Badge::new("bad", "Stops"),
            Self::Shrinks => Badge::new("warn", "Fewer tasks"),
            Self::Restarts => Badge::new("warn", "Short outage"),
            Self::Available => Badge::new("ok", "Keeps running"),
        }
    }
}

/// Returns the service of a slot such as `web.1`.
pub(super) fn service_of(slot: &str) -> &str {
    slot.rsplit_once('.').map_or(slot, |(service, _)| service)
}

/// Returns the nodes that are still up after the nodes at these positions have failed.
pub(super) fn survivors<'a>(snapshot: &'a Snapshot, failed: &BTreeSet<usize>) -> impl Iterator<Item = &'a Node> {
    let others = snapshot.nodes.iter().enumerate().filter(|(position, _)| !failed.contains(position));
    others.map(|(_, node)| node).filter(|node| node.state.is_up())
}

/// Returns `true` if no task of a service runs or will start. Its slots may move, but nothing happens.
pub(super) fn has_ended(service: &Service) -> bool {
    service
        .tasks
        .iter()
        .all(|task| matches!(task.state, State::GivenUp | State::Failed | State::Complete | State::Stopped))
}

/// Returns the affected services, starting with the worst outcome.
pub(super) fn of_services<'a>(snapshot: &'a Snapshot, plan: &PlanAnswer) -> Vec<Impact<'a>> {
    let unaffected = |service| Impact { service, before: 0, after: 0, moved: 0 };
    let mut impacts: HashMap<&str, Impact<'a>> =
        snapshot.services.iter().map(|service| (service.name.as_str(), unaffected(service))).collect();

    for assigned in &plan.assignments {
        if let Some(impact) = impacts.get_mut(service_of(&assigned.slot)) {
            impact.before += 1;
            impact.after += 1;
        }
    }
    for moved in &plan.moves {
        let Some(impact) = impacts.get_mut(service_of(&moved.slot)) else { continue };
        match (&moved.from, &moved.to) {
            (Some(_), Some(_)) => impact.moved += 1,
            (Some(_), None) => impact.before += 1,
            (None, _) => impact.before = impact.before.saturating_sub(1),
        }
    }

    let mut affected = Vec::new();
    for impact in impacts.into_values() {
        if (impact.moved > 0 || impact.after < impact.before) && !has_ended(impact.service) {
            affected.push(impact);
        }
    }

    affected.sort_by_key(|impact| (impact.outcome(), &impact.service.name));
    affected
}

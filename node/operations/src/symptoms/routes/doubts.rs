//! Remembers the routes that have failed, until requests show that they work. This module has no side effects.
//!
//! The errors of a broken site also stop when its visitors give up, or when a new version starts.

use std::collections::{BTreeMap, BTreeSet};

use shoal_api::problems::ProblemKind;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::symptoms::{Symptom, Symptoms};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{NodeId, ServiceId, TaskId, Views};
use shoal_engine::monitoring::traffic::{ClusterTraffic, Meter};

use super::{ERRORS_MIN_IF_QUIET, Requests, RouteKey, route_of};
use crate::describe::tasks;
use crate::problems::{SUCCESSES_MIN, ignores_doubts, tasks_that_fail_requests};

/// This many successes in a row are enough for a route that was down. Other failures can hide among so few.
const SUCCESSES_MIN_IF_DOWN: u64 = 3;

#[derive(Default)]
pub(super) struct Doubts {
    has_resumed: bool,
    /// The route is `None` if it is unknown. The requests of all routes of the service then count.
    open: BTreeMap<(ServiceId, Option<String>), Doubt>,
    meters: BTreeMap<NodeId, Meter>,
}

#[derive(Default)]
struct Doubt {
    failed_ms: u64,
    successes_in_a_row: u64,
    was_down: bool,
    /// The tasks that have failed while the others worked. The doubt ends when they are gone.
    tasks: BTreeSet<TaskId>,
}

/// The requests for one route on one node since the last review.
struct Growth {
    route: RouteKey,
    has_errors: bool,
    /// The successes after the last error.
    successes: u64,
}

impl Doubts {
    /// Returns the routes in doubt. This includes the routes that fail now, so that no gap follows their failure.
    pub(super) fn review(
        &mut self,
        views: &Views,
        counts: &ClusterTraffic,
        routes: &BTreeMap<RouteKey, Requests>,
        now_ms: u64,
    ) -> Symptoms {
        if !std::mem::replace(&mut self.has_resumed, true) {
            self.resume(views, counts, now_ms);
        }

        let growth = self.growth(views, counts);
        self.open.retain(|(id, route), doubt| {
            let is_covered = |key: &RouteKey| key.0 == *id && route.as_ref().is_none_or(|route| *route == key.1);
            doubt.count(growth.iter().filter(|it| is_covered(&it.route)), now_ms);

            let requests = routes.iter().filter(|(key, _)| is_covered(key)).map(|(_, requests)| requests);
            !doubt.is_confirmed(requests)
                && views.service(id).is_some_and(|service| doubt.has_subject(views, service, route.as_deref()))
        });
        // This comes last, so that the successes of other tasks do not end the doubt about a task that fails.
        self.add_failures(views, routes, now_ms);

        let mut symptoms = Symptoms::from([(Symptom::RoutesJudged, String::new())]);
        for ((service, route), doubt) in &self.open {
            symptoms.insert(Symptom::RouteInDoubt(*service, route.clone()), doubt.failed_ms.to_string());
        }
        symptoms
    }

    /// Continues after another judge or a restart. The proxies and the alerts remember what has failed.
    fn resume(&mut self, views: &Views, counts: &ClusterTraffic, now_ms: u64) {
        // A node keeps its last errors for ever if the clients have moved to another node.
        let working = counts.series().filter(|series| series.successes_since_error >= SUCCESSES_MIN);
        let working: BTreeSet<RouteKey> = working.filter_map(|series| route_of(views, series)).collect();
        for series in counts.series().filter(|series| series.errors_since_success >= ERRORS_MIN_IF_QUIET) {
            if let Some((service, route)) = route_of(views, series).filter(|route| !working.contains(route)) {
                self.open.insert((service, Some(route)), Doubt { was_down: true, ..Doubt::new(now_ms) });
            }
        }

        let known: BTreeSet<ServiceId> = self.open.keys().map(|(service, _)| *service).collect();
        for alert in views.monitoring.alerts.iter() {
            if !alert.is_resolved
                && alert.kind == ProblemKind::RouteFailing.word()
                && let Some(service) = views.services.named(&alert.subject)
                && !known.contains(&service.id)
            {
                self.open.insert((service.id, None), Doubt::new(alert.sent_ms));
            }
        }
    }

    fn growth(&mut self, views: &Views, counts: &ClusterTraffic) -> Vec<Growth> {
        self.meters.retain(|node, _| views.is_up(node));

        let mut growth = Vec::new();
        for (node, reading) in &counts.nodes {
            let grown = self.meters.entry(*node).or_default().advance(reading);
            for (series, (_, new)) in reading.iter().zip(grown).filter(|(_, (_, new))| new.requests > 0) {
                let Some(route) = route_of(views, series) else { continue };
                let has_errors = new.errors > 0;
                let successes = if has_errors { series.successes_since_error } else { new.requests };
                growth.push(Growth { route, has_errors, successes });
            }
        }
        growth
    }

    fn add_failures(&mut self, views: &Views, routes: &BTreeMap<RouteKey, Requests>, now_ms: u64) {
        for ((service, route), requests) in routes.iter().filter(|(_, requests)| requests.are_failing()) {
            let doubt = self.open.entry((*service, Some(route.clone()))).or_insert_with(|| {
                let successes_in_a_row = requests.successes_after_errors.unwrap_or(0);
                Doubt { successes_in_a_row, ..Doubt::new(now_ms) }
            });
            doubt.was_down |= requests.are_down();
        }

        for service in views.services.iter() {
            let tasks = tasks_that_fail_requests(views, service);
            if !tasks.is_empty() {
                // Start counting again, because the successful requests so far went to other tasks.
                self.open.insert((service.id, None), Doubt { tasks, ..Doubt::new(now_ms) });
            }
        }
    }
}

impl Doubt {
    fn new(failed_ms: u64) -> Self {
        Self { failed_ms, ..Self::default() }
    }

    fn count<'a>(&mut self, growth: impl Iterator<Item = &'a Growth> + Clone, now_ms: u64) {
        // The order of requests on different nodes is unknown, so the successes of other nodes may have come first.
        if let Some(after_errors) = growth.clone().filter(|it| it.has_errors).map(|it| it.successes).min() {
            self.failed_ms = now_ms;
            self.successes_in_a_row = after_errors;
        } else {
            self.successes_in_a_row = growth.map(|it| it.successes).fold(self.successes_in_a_row, u64::saturating_add);
        }
    }

    fn is_confirmed<'a>(&self, routes: impl Iterator<Item = &'a Requests> + Clone) -> bool {
        if routes.clone().any(Requests::are_failing) {
            return false;
        }

        // A busy route always has a few errors, so its successes need not be in a row.
        let latest = routes.map(|it| it.latest.requests.saturating_sub(it.latest.errors)).fold(0, u64::saturating_add);
        let needed = if self.was_down { SUCCESSES_MIN_IF_DOWN } else { SUCCESSES_MIN };
        self.successes_in_a_row >= needed || latest >= SUCCESSES_MIN
    }

    /// Returns `false` if no request could end the doubt, or if the operator is not interested in it.
    fn has_subject(&self, views: &Views, service: &Service, route: Option<&str>) -> bool {
        let mut claims = service.https_claims();
        let mut running = views.tasks_of(&service.id).iter().filter(|task| task.report.state == TaskState::Running);

        claims.any(|(claimed, ..)| route.is_none_or(|route| claimed.to_string() == route))
            // A global service has no slots while its nodes are away, and then returns as it was.
            && (service.spec.mode.is_global() || !tasks::numbers(views, service).is_empty())
            && (self.tasks.is_empty() || running.any(|task| task.reachable && self.tasks.contains(&task.report.id)))
            && !ignores_doubts(service)
    }
}

#[cfg(test)]
mod tests;

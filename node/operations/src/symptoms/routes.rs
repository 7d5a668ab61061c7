//! Finds the HTTPS routes whose requests often fail on all nodes, and the tasks that fail on this node's proxy.
//!
//! The counts are in the proxies, so any manager can continue. Only the [`Doubts`] are in the judge's memory.

mod doubts;

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_api::timestamp::now_ms;
use shoal_cluster::reports::symptoms::{Symptom, Symptoms};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{ServiceId, TaskId, Views};
use shoal_engine::monitoring::traffic::{self, FailingTask, Failure, Series, Tally};
use tokio::sync::watch;

use crate::canary::is_judge;
use crate::monitoring::MonitoringAccess;
use crate::problems::SUCCESSES_MIN;
use doubts::Doubts;

const INTERVAL: Duration = Duration::from_secs(5);
/// A route fails if this many requests have failed, and more than [`PERCENT_MAX`] of all.
const ERRORS_MIN: u64 = 10;
const PERCENT_MAX: u64 = 5;
/// This many failed requests are enough if they are the majority.
const ERRORS_MIN_IF_QUIET: u64 = 5;
/// A failing route is down if this share of its latest requests fails.
const PERCENT_IF_DOWN: u64 = 90;

/// A service, and the host and path of one of its routes.
type RouteKey = (ServiceId, String);

/// The requests of one route on all nodes.
#[derive(Default)]
struct Requests {
    five_minutes: Tally,
    latest: Tally,
    /// The errors since each node's last success, however old they are.
    errors_in_a_row: u64,
    /// The fewest successes that have followed the last error of a node.
    successes_after_errors: Option<u64>,
}

/// Keeps `failing` up to date while this node is the judge. It runs by itself, because a node may be slow to respond.
pub(super) async fn judge(node: &MonitoringAccess, failing: watch::Sender<Symptoms>) {
    let Some(member) = &node.monitoring.member else { return };
    let mut doubts = Doubts::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let views = node.cluster.views();
        if !views.settled || views.https.is_empty() || !is_judge(&views, node.cluster.about.id) {
            doubts = Doubts::default();
            failing.send_replace(Symptoms::new());
            continue;
        }

        let counts = traffic::collect(&member.queries, None).await;
        let views = node.cluster.views();
        let routes = by_route(&views, counts.series());
        let mut symptoms = of_routes(&routes);
        symptoms.extend(doubts.review(&views, &counts, &routes, now_ms()));
        failing.send_replace(symptoms);
    }
}

/// Returns the route of a series, if its requests say something about the tasks that run now.
fn route_of(views: &Views, Series { key, .. }: &Series) -> Option<RouteKey> {
    let service = views.services.named(&key.service)?;
    // Requests that found no task have another cause, and a replaced revision gets no more requests.
    let mut running = views.tasks_of(&service.id).iter().filter(|task| task.report.state == TaskState::Running);
    let is_current = running.any(|task| Some(task.report.revision) == key.revision);
    is_current.then(|| (service.id, format!("{}{}", key.host, key.path)))
}

fn by_route<'a>(views: &Views, all: impl Iterator<Item = &'a Series>) -> BTreeMap<RouteKey, Requests> {
    let mut routes: BTreeMap<RouteKey, Requests> = BTreeMap::new();
    for series in all {
        if let Some(route) = route_of(views, series) {
            routes.entry(route).or_default().add(series);
        }
    }
    routes
}

fn of_routes(routes: &BTreeMap<RouteKey, Requests>) -> Symptoms {
    let mut symptoms = Symptoms::new();
    for ((service, route), requests) in routes.iter().filter(|(_, requests)| requests.are_failing()) {
        if requests.are_down() {
            symptoms.insert(Symptom::RouteDown(*service), String::new());
        }

        let Tally { requests, errors } = requests.five_minutes;
        let sentence = format!("{errors} of {requests} requests for {route} failed in the last 5 minutes.");
        let text = symptoms.entry(Symptom::RouteErrors(*service)).or_default();
        *text = if text.is_empty() { sentence } else { format!("{text} {sentence}") };
    }
    symptoms
}

impl Requests {
    fn add(&mut self, series: &Series) {
        self.five_minutes += series.five_minutes;
        self.latest += series.latest;

        if series.five_minutes.errors > 0 {
            self.errors_in_a_row = self.errors_in_a_row.saturating_add(series.errors_since_success);
            let fewest = self.successes_after_errors.unwrap_or(u64::MAX);
            self.successes_after_errors = Some(fewest.min(series.successes_since_error));
        }
    }

    fn are_failing(&self) -> bool {
        let Tally { requests, errors } = self.five_minutes;
        let has_many_errors = errors >= ERRORS_MIN && errors.saturating_mul(100) > requests.saturating_mul(PERCENT_MAX);
        let mostly_fails = errors.max(self.errors_in_a_row) >= ERRORS_MIN_IF_QUIET && errors > requests / 2;
        let successes = self.latest.requests.max(self.successes_after_errors.unwrap_or(0));
        let has_recovered = self.latest.errors == 0 && successes >= SUCCESSES_MIN;
        (has_many_errors || mostly_fails) && !has_recovered
    }

    /// Looks only at the last requests, because one failing task can already have filled the five minutes with errors.
    fn are_down(&self) -> bool {
        let Tally { requests, errors } = self.latest;
        errors.max(self.errors_in_a_row) >= ERRORS_MIN_IF_QUIET
            && errors.saturating_mul(100) >= requests.saturating_mul(PERCENT_IF_DOWN)
    }
}

/// Converts the verdicts of this node's proxy.
pub(super) fn of_tasks(failing: &[FailingTask]) -> Symptoms {
    let mut symptoms = Symptoms::new();
    for task in failing {
        // The routes come in no fixed order, and a changing description would be sent to all nodes.
        let description = describe(task);
        let known = symptoms.entry(Symptom::RequestsFail(TaskId(task.id))).or_default();
        if description > *known {
            *known = description;
        }
    }
    symptoms
}

/// Completes a sentence that starts with the name of the task.
fn describe(task: &FailingTask) -> String {
    let FailingTask { route, failures, requests, .. } = task;
    let share = format!("{failures} of its last {requests} requests for {route}");
    let mut text = match task.failure {
        Failure::Status => format!("has answered {share} with a server error"),
        Failure::Broken => format!("has sent no valid response to {share}"),
        Failure::Hang => format!("has left {share} unanswered"),
        Failure::Connection => format!("accepts no connections for {route}"),
    };
    if task.is_ejected {
        text += ". The proxy sends the requests to the other tasks, and tries this task again from time to time";
    }
    text
}

#[cfg(test)]
mod tests {
    use shoal_engine::monitoring::traffic::SeriesKey;

    use super::*;

    fn series(errors: u64, requests: u64) -> Series {
        let key = SeriesKey { host: "a.test".into(), service: "web".into(), revision: Some(2), ..SeriesKey::default() };
        Series { key, five_minutes: Tally { requests, errors }, ..Series::default() }
    }

    fn reported(nodes: &[Series]) -> Option<String> {
        of_routes(&by_route(&shoal_engine::testing::views(), nodes.iter())).into_values().next()
    }

    #[test]
    fn requests_of_all_nodes_are_added_up() {
        assert_eq!(reported(&[series(5, 5), series(0, 700)]), None);
        assert_eq!(
            reported(&[series(30, 100), series(8, 20)]).unwrap(),
            "38 of 120 requests for a.test failed in the last 5 minutes."
        );
    }

    #[test]
    fn failing_writes_and_failing_quiet_sites_are_reported() {
        for (errors, requests, fails) in
            [(10, 100, true), (9, 100, false), (50, 1_000, false), (5, 6, true), (4, 4, false)]
        {
            assert_eq!(reported(&[series(errors, requests)]).is_some(), fails, "{errors} of {requests}");
        }
    }

    #[test]
    fn problem_ends_when_requests_succeed_again() {
        let after = |successes_since_error, errors| {
            reported(&[Series {
                successes_since_error,
                latest: Tally { requests: errors, errors },
                ..series(500, 900)
            }])
        };
        assert!(after(20, 0).is_none(), "the route may be idle since");
        assert!(after(3, 0).is_some() && after(20, 1).is_some());

        let idle = Series { successes_since_error: 100, ..series(0, 100) };
        let busy = Series { latest: Tally { requests: 20, errors: 0 }, ..idle.clone() };
        assert!(reported(&[series(50, 50), idle]).is_some() && reported(&[series(50, 50), busy]).is_none());
    }

    #[test]
    fn rare_requests_that_all_fail_are_reported() {
        let probed = |errors_since_success| Series { errors_since_success, ..series(2, 2) };
        assert!(reported(&[probed(5)]).is_some());
        assert_eq!([reported(&[probed(4)]), reported(&[probed(5), series(0, 9)])], [None, None]);
    }

    #[test]
    fn earlier_successes_on_another_node_hide_no_outage() {
        let earlier = Series { successes_since_error: 25, ..series(1, 26) };
        assert!(reported(&[earlier, series(50, 50)]).is_some());
    }

    #[test]
    fn route_is_down_only_if_nearly_all_of_its_last_requests_fail() {
        let views = shoal_engine::testing::views();
        for (errors, requests, errors_since_success, is_down) in
            [(10, 30, 1, false), (29, 30, 2, true), (0, 0, 5, true), (0, 0, 1, false), (0, 3, 5, false)]
        {
            let counts = [Series { latest: Tally { requests, errors }, errors_since_success, ..series(100, 300) }];
            let symptoms = of_routes(&by_route(&views, counts.iter()));
            assert_eq!(symptoms.contains_key(&Symptom::RouteDown(views.services[1].id)), is_down, "{counts:?}");
        }
    }

    #[test]
    fn only_running_revisions_count() {
        for revision in [None, Some(99)] {
            let mut failing = series(50, 50);
            failing.key.revision = revision;
            assert_eq!(reported(&[failing]), None);
        }
    }
}

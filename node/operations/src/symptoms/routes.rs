//! Finds the HTTPS routes whose requests often fail on all nodes, and the tasks that fail on this node's proxy.
//!
//! This module keeps no state. The counts are in the proxies, so any manager can continue.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_cluster::reports::symptoms::{Symptom, Symptoms};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{ServiceId, TaskId, Views};
use shoal_engine::monitoring::traffic::{self, FailingTask, Failure, Series, Tally};
use tokio::sync::watch;

use crate::canary::is_judge;
use crate::monitoring::MonitoringAccess;

const INTERVAL: Duration = Duration::from_secs(5);
/// A route fails if this many requests have failed, and more than [`PERCENT_MAX`] of all.
const ERRORS_MIN: u64 = 10;
const PERCENT_MAX: u64 = 5;
/// This many failed requests are enough if they are the majority.
const ERRORS_MIN_IF_QUIET: u64 = 5;
/// A route works again after this many successes, if its latest period has no error.
const SUCCESSES_MIN: u64 = 20;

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
    loop {
        tokio::time::sleep(INTERVAL).await;
        let mut symptoms = Symptoms::new();
        if is_judge(&node.cluster.views(), node.cluster.about.id) {
            let counts = traffic::collect(&member.queries, None).await;
            symptoms = of_routes(&node.cluster.views(), counts.series());
        }
        failing.send_replace(symptoms);
    }
}

fn of_routes<'a>(views: &Views, all: impl Iterator<Item = &'a Series>) -> Symptoms {
    let mut routes: BTreeMap<(ServiceId, String), Requests> = BTreeMap::new();
    for series in all {
        let key = &series.key;
        let Some(service) = views.services.named(&key.service) else { continue };

        // Requests that found no task have another cause, and the errors of a replaced revision have ended.
        let mut running = views.tasks_of(&service.id).iter().filter(|task| task.report.state == TaskState::Running);
        if running.any(|task| Some(task.report.revision) == key.revision) {
            routes.entry((service.id, format!("{}{}", key.host, key.path))).or_default().add(series);
        }
    }

    let mut symptoms = Symptoms::new();
    for ((service, route), requests) in routes.into_iter().filter(|(_, requests)| requests.are_failing()) {
        let Tally { requests, errors } = requests.five_minutes;
        let sentence = format!("{errors} of {requests} requests for {route} failed in the last 5 minutes.");
        let text = symptoms.entry(Symptom::RouteErrors(service)).or_default();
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
        of_routes(&shoal_engine::testing::views(), nodes.iter()).into_values().next()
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
    fn only_running_revisions_count() {
        for revision in [None, Some(99)] {
            let mut failing = series(50, 50);
            failing.key.revision = revision;
            assert_eq!(reported(&[failing]), None);
        }
    }
}

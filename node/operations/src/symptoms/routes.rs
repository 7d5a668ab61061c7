//! Finds the HTTPS routes whose requests often fail on this node's proxy, and the tasks that fail them.

use std::collections::{BTreeMap, VecDeque};

use shoal_cluster::reports::symptoms::{Symptom, Symptoms};
use shoal_cluster::{ServiceId, TaskId, Views};
use shoal_engine::https::Https;
use shoal_engine::monitoring::traffic::{Counts, FailingTask, Failure, Meter, SeriesKey, Status};

/// A busy route is judged by the requests of this period.
const WINDOW_MS: u64 = 30_000;
/// For a quiet route, the period grows until it has this number of requests, up to [`WINDOW_MS_MAX`].
const REQUESTS_WANTED: u64 = 10;
const WINDOW_MS_MAX: u64 = 3_600_000;
const ERRORS_MIN: u64 = 5;

#[derive(Default)]
pub(super) struct RouteErrors {
    meter: Meter,
    /// The recent requests, by service, version of the service, and route.
    windows: BTreeMap<(ServiceId, u64, String), Window>,
    /// The proxy's last verdicts. They remain while it does not respond.
    tasks: Vec<FailingTask>,
}

#[derive(Default)]
struct Window(VecDeque<Sample>);

struct Sample {
    at_ms: u64,
    requests: u64,
    errors: u64,
}

impl RouteErrors {
    /// Reads what has happened in the proxy since the last call.
    pub(super) async fn read(&mut self, https: &Https, views: &Views, now_ms: u64) {
        let status = if views.https.is_empty() { Some(Status::default()) } else { https.metrics().await };
        let Some(status) = status else { return };

        for (key, counts) in self.meter.advance(&status.traffic) {
            self.count(views, &key, &counts, now_ms);
        }
        self.tasks = status.failing_tasks;
    }

    fn count(&mut self, views: &Views, key: &SeriesKey, counts: &Counts, now_ms: u64) {
        let Some(service) = views.services.named(&key.service) else {
            return;
        };

        // Requests that found no task have another cause, and must not count once the service is back.
        if counts.requests > 0 && key.revision.is_some() {
            let window =
                self.windows.entry((service.id, service.version, format!("{}{}", key.host, key.path))).or_default();
            window.0.push_back(Sample { at_ms: now_ms, requests: counts.requests, errors: counts.errors });
        }
    }

    /// Returns the failing routes and tasks, and forgets the requests from before the last update of each service.
    pub(super) fn symptoms(&mut self, views: &Views, now_ms: u64) -> Symptoms {
        self.windows.retain(|(id, version, _), window| {
            window.trim(now_ms);
            !window.0.is_empty() && views.service(id).is_some_and(|service| service.version == *version)
        });

        let mut failing: BTreeMap<ServiceId, Vec<&str>> = BTreeMap::new();
        for ((id, _, route), window) in &self.windows {
            let has_outlier = self.tasks.iter().any(|task| task.is_outlier && task.route == *route);
            if window.is_failing(has_outlier) {
                failing.entry(*id).or_default().push(route);
            }
        }

        let mut symptoms = Symptoms::new();
        for task in &self.tasks {
            // If all tasks fail alike, the share of the route's errors decides. A request that no task has accepted is
            // not among those errors.
            let is_route_failing = failing.values().flatten().any(|route| *route == task.route);
            if task.is_outlier || task.failure == Failure::Connection || is_route_failing {
                // The routes come in no fixed order, and a changing description would be sent to all nodes.
                let description = describe(task);
                let known = symptoms.entry(Symptom::RequestsFail(TaskId(task.id))).or_default();
                if description > *known {
                    *known = description;
                }
            }
        }
        symptoms.extend(failing.into_iter().map(|(id, routes)| (Symptom::RouteErrors(id), routes.join(", "))));
        symptoms
    }
}

/// Completes a sentence that starts with the name of the task.
fn describe(task: &FailingTask) -> String {
    let route = &task.route;
    let mut text = match task.failure {
        Failure::Status => format!("answers requests for {route} with status 5xx"),
        Failure::Broken => format!("sends no valid response to requests for {route}"),
        Failure::Hang => format!("leaves requests for {route} unanswered until the clients give up"),
        Failure::Connection => format!("accepts no connections for {route}"),
    };
    if task.is_ejected {
        text += ". The proxy sends the requests to the other tasks, and tries this task again from time to time";
    }
    text
}

impl Window {
    fn requests(&self) -> u64 {
        self.0.iter().map(|sample| sample.requests).sum()
    }

    fn trim(&mut self, now_ms: u64) {
        while let Some(oldest) = self.0.front() {
            let is_needed = self.requests() - oldest.requests < REQUESTS_WANTED;
            if now_ms.abs_diff(oldest.at_ms) <= if is_needed { WINDOW_MS_MAX } else { WINDOW_MS } {
                break;
            }
            self.0.pop_front();
        }
    }

    /// An outlier is reported by itself, and explains up to half of the errors.
    fn is_failing(&self, has_outlier: bool) -> bool {
        let tolerated = self.requests() / if has_outlier { 2 } else { 4 };
        let errors: u64 = self.0.iter().map(|sample| sample.errors).sum();
        errors >= ERRORS_MIN && errors > tolerated
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each sample is a time in seconds, a number of requests and a number of errors.
    fn is_failing(samples: &[(u64, u64, u64)], now_seconds: u64) -> bool {
        let samples = samples.iter().map(|&(at, requests, errors)| Sample { at_ms: at * 1_000, requests, errors });
        let mut window = Window(samples.collect());
        window.trim(now_seconds * 1_000);
        window.is_failing(false)
    }

    #[test]
    fn recent_requests_decide() {
        assert!(is_failing(&[(0, 9_000, 0), (40, 20, 11)], 40));
        assert!(!is_failing(&[(0, 9_000, 9_000), (40, 20, 0)], 40));
        assert!(!is_failing(&[(0, 100, 25)], 0));
        assert!(is_failing(&[(0, 100, 33)], 0));
    }

    #[test]
    fn task_that_fails_like_the_others_is_reported_only_with_its_route() {
        let views = shoal_engine::testing::views();
        let key = SeriesKey { host: "a.test".into(), service: "web".into(), revision: Some(2), ..SeriesKey::default() };
        let reported = |failure, is_outlier, errors| {
            let task = FailingTask { id: [1; 16], route: key.host.clone(), failure, is_outlier, is_ejected: false };
            let mut routes = RouteErrors { tasks: vec![task], ..RouteErrors::default() };
            routes.count(&views, &key, &Counts { requests: 100, errors, ..Counts::default() }, 0);
            routes.symptoms(&views, 0).contains_key(&Symptom::RequestsFail(TaskId([1; 16])))
        };

        assert!(!reported(Failure::Status, false, 20));
        assert!(reported(Failure::Status, false, 60));
        assert!(reported(Failure::Status, true, 0));
        assert!(reported(Failure::Connection, false, 0));
    }

    #[test]
    fn quiet_route_is_judged_over_a_longer_period() {
        let probes = [0, 300, 600, 900, 1_200].map(|at| (at, 1, 1));
        assert!(!is_failing(&probes[..4], 1_200));
        assert!(is_failing(&probes, 1_400));
        assert!(!is_failing(&probes, 9_000));
    }
}

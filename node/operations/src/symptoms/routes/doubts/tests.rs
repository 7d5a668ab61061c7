//! Follows the doubts about the routes of `web` through the readings of one proxy.

use shoal_cluster::ObjectId;
use shoal_cluster::intent::model::monitoring::SentAlert;
use shoal_cluster::intent::model::service::https::HTTPS_LABEL;
use shoal_cluster::reports::symptoms::IGNORE_LABEL;
use shoal_engine::monitoring::traffic::{Series, SeriesKey, Tally};
use shoal_engine::testing::cluster::node;

use super::super::by_route;
use super::*;

struct Site {
    views: Views,
    doubts: Doubts,
    /// The counts of `a.test` and `b.test`.
    series: Vec<Series>,
}

impl Site {
    fn new() -> Self {
        let mut views = shoal_engine::testing::views();
        views.services[1].spec.labels.insert(HTTPS_LABEL.to_owned(), "a.test:80,b.test:80".to_owned());
        views.services[1].https_ms = [1, 1].into_iter().collect();

        let series = [(1, "a.test"), (2, "b.test")].map(|(id, host)| {
            let key = SeriesKey { host: host.into(), service: "web".into(), revision: Some(2), ..SeriesKey::default() };
            Series { id, key, ..Series::default() }
        });
        let mut site = Self { views, doubts: Doubts::default(), series: series.into() };
        assert!(!site.is_in_doubt());
        site
    }

    /// Returns a site whose visitors have given up after these responses.
    fn abandoned_after(responses: &str) -> Self {
        let mut site = Self::new();
        assert!(site.respond(0, responses));
        assert!(site.wait());
        site
    }

    /// Counts responses, where `x` is an error, and returns `true` if a doubt remains.
    fn respond(&mut self, route: usize, responses: &str) -> bool {
        let series = &mut self.series[route];
        for response in responses.chars() {
            let is_error = response == 'x';
            let one = Tally { requests: 1, errors: is_error.into() };
            series.five_minutes += one;
            series.latest += one;
            series.total.requests += 1;
            series.total.errors += one.errors;
            series.errors_since_success = if is_error { series.errors_since_success + 1 } else { 0 };
            series.successes_since_error = if is_error { 0 } else { series.successes_since_error + 1 };
        }
        self.is_in_doubt()
    }

    /// Lets more than five minutes pass.
    fn wait(&mut self) -> bool {
        for series in &mut self.series {
            series.five_minutes = Tally::default();
            series.latest = Tally::default();
        }
        self.is_in_doubt()
    }

    fn is_in_doubt(&mut self) -> bool {
        let counts = ClusterTraffic { nodes: [(node(1), self.series.clone())].into(), ..ClusterTraffic::default() };
        let symptoms = self.doubts.review(&self.views, &counts, &by_route(&self.views, counts.series()), 0);
        assert!(symptoms.contains_key(&Symptom::RoutesJudged));
        symptoms.len() > 1
    }
}

#[test]
fn route_that_was_down_needs_three_successes_in_a_row() {
    let mut site = Site::abandoned_after("xxxxx");
    assert!(site.respond(1, &".".repeat(50)), "another route says nothing about it");

    for responses in ["..", "x", ".", "."] {
        assert!(site.respond(0, responses) && site.wait());
    }
    assert!(!site.respond(0, "."));
}

#[test]
fn successes_count_before_the_errors_have_expired() {
    let mut site = Site::new();
    assert!(site.respond(0, "xxxxxxxxxx") && site.respond(0, "..."));
    assert!(!site.wait());
}

#[test]
fn occasional_errors_need_more_successes() {
    let mut site = Site::abandoned_after(&"x....".repeat(10));
    assert!(site.respond(0, &".".repeat(15)));
    assert!(!site.respond(0, "."));

    let mut busy = Site::abandoned_after(&"x....".repeat(10));
    assert!(!busy.respond(0, &format!("{}x", ".".repeat(50))));
}

#[test]
fn few_errors_cause_no_doubt() {
    let mut site = Site::new();
    assert!(!site.respond(0, "xx") && !site.wait());
}

#[test]
fn new_version_needs_successes_too() {
    let mut site = Site::new();
    site.respond(0, "xxxxx");
    for task in site.views.tasks.to_mut() {
        task.report.revision = 3;
    }
    assert!(site.is_in_doubt());

    let key = SeriesKey { revision: Some(3), ..site.series[0].key.clone() };
    site.series.push(Series { id: 3, key, ..Series::default() });
    assert!(!site.respond(2, "..."));
}

#[test]
fn doubt_ends_with_its_subject() {
    let changes: [fn(&mut Service); 4] = [
        |web| web.id.0[0] ^= 1,
        |web| web.spec.replicas = 0,
        |web| drop(web.spec.labels.insert(HTTPS_LABEL.to_owned(), "b.test:80".to_owned())),
        |web| drop(web.spec.labels.insert(IGNORE_LABEL.to_owned(), "route-failing".to_owned())),
    ];
    for change in changes {
        let mut site = Site::abandoned_after("xxxxx");
        change(&mut site.views.services[1]);
        assert!(!site.is_in_doubt());
    }
}

#[test]
fn failing_task_is_in_doubt_until_it_is_replaced_or_requests_succeed() {
    for is_replaced in [false, true] {
        let mut site = Site::new();
        let symptom = Symptom::RequestsFail(site.views.tasks[1].report.id);
        site.views.symptoms.insert(node(1), [(symptom, String::new())].into());
        assert!(site.respond(0, &".".repeat(50)) && site.wait());

        site.views.symptoms.clear();
        assert!(site.respond(0, "..."));
        if is_replaced {
            site.views.tasks.to_mut()[1].report.state = TaskState::Shutdown;
        }
        assert!(!site.respond(0, &".".repeat(if is_replaced { 0 } else { 17 })));
    }
}

#[test]
fn old_errors_of_an_unused_node_cause_no_new_doubt() {
    let mut site = Site::abandoned_after("xxxxx");
    site.series[1].key = site.series[0].key.clone();
    assert!(!site.respond(1, &".".repeat(20)) && !site.wait());

    site.doubts = Doubts::default();
    assert!(!site.is_in_doubt());
}

#[test]
fn next_judge_continues_from_the_proxies_or_from_an_alert() {
    let mut site = Site::abandoned_after("xxxxx");
    site.doubts = Doubts::default();
    assert!(site.is_in_doubt());
    assert!(!site.respond(0, "..."));

    let alert = SentAlert {
        receiver: ObjectId([1; 16]),
        kind: "route-failing".to_owned(),
        subject: "web".to_owned(),
        summary: String::new(),
        occurrence: 1,
        is_resolved: false,
        since_ms: 0,
        sent_ms: 0,
        effects: BTreeSet::new(),
    };
    let mut site = Site::new();
    site.views.monitoring.alerts = [alert].into_iter().collect();
    site.doubts = Doubts::default();
    assert!(site.is_in_doubt());
    assert!(!site.respond(1, &".".repeat(20)));
}

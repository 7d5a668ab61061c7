//! Tests which problems end in fixed views.

use std::sync::Arc;

use shoal_cluster::intent::model::node::{Availability, NodeIntent, NodeSpec};
use shoal_cluster::intent::model::service::Mode;
use shoal_cluster::intent::model::service::https::HTTPS_LABEL;
use shoal_cluster::membership::member::MemberState;
use shoal_cluster::reports::symptoms::{IGNORE_LABEL, Symptom};
use shoal_cluster::reports::task::TaskState;
use shoal_engine::testing::cluster::{NOW_MS, node};

use super::super::tests::{hourly_job, only_web, report, run, views};
use super::super::{Fix, of_cluster, problem};
use super::*;

fn problems(views: &Views) -> Vec<Problem> {
    let mut problems = of_cluster(views, NOW_MS);
    problems.extend(unconfirmed::routes(views, &problems));
    problems
}

fn finding(views: &Views, code: &str, name: &str) -> Finding {
    Findings::new(views, &problems(views), NOW_MS).of(code, name)
}

/// Returns views without problems, in which `web` has a route.
fn site() -> Views {
    let mut views = only_web(&[TaskState::Running]);
    views.services[1].spec.labels.insert(HTTPS_LABEL.to_owned(), "*.web.test:80".to_owned());
    views.services[1].https_ms = [1].into_iter().collect();
    report(&mut views, 1, Symptom::RoutesJudged, "");
    views
}

#[test]
fn every_kind_ends_when_its_subject_works_or_is_removed() {
    let views = site();
    for kind in ProblemKind::ALL {
        let names = match kind.subject_kind() {
            SubjectKind::Service => ["web", "removed"],
            SubjectKind::Node => ["node-a", "node-c"],
            SubjectKind::Container => ["node-a/cache", "node-c/cache"],
            SubjectKind::Cluster | SubjectKind::Host | SubjectKind::Conflict => [certificates::ROOT, "node-a"],
        };
        for name in names {
            assert_eq!(finding(&views, kind.word(), name), Finding::Works, "{kind:?} of {name}");
        }
    }
}

#[test]
fn down_node_and_missing_tasks_leave_other_checks_unknown() {
    let views = views();
    for (code, name, expected) in [
        ("node-down", "node-c", Finding::Fails),
        ("disk-full", "node-c", Finding::Unknown),
        ("certificate-expiring", "node-c", Finding::Unknown),
        ("container-unhealthy", "node-c/cache", Finding::Unknown),
        ("crash-loop", "web", Finding::Unknown),
        ("route-failing", "db", Finding::Unknown),
        ("port-not-listening", "db", Finding::Unknown),
        ("out-of-memory", "db", Finding::Unknown),
        // Two of its three tasks run.
        ("port-not-listening", "web", Finding::Works),
        ("out-of-memory", "web", Finding::Works),
    ] {
        assert_eq!(finding(&views, code, name), expected, "{code} of {name}");
    }
}

#[test]
fn effect_fails_and_a_worse_problem_resolves_nothing() {
    let views = site();
    let found = |kind| problem(kind, "it", "", "", Fix::new("", ""));
    let effects = vec![found(ProblemKind::BackupFailed)];
    let problems = [Problem { effects, ..found(ProblemKind::HttpsCertificateMissing) }];

    let findings = Findings::new(&views, &problems, NOW_MS);
    assert_eq!(findings.of("backup-failed", "it"), Finding::Fails);
    assert_eq!(findings.of("backup-overdue", "it"), Finding::Unknown);
    assert_eq!(findings.of("https-certificate-expiring", "it"), Finding::Unknown);
}

#[test]
fn unknown_code_ends_unless_a_later_release_can_check_it() {
    let mut views = site();
    assert_eq!(finding(&views, "data-left-behind", "db"), Finding::Works);

    Arc::make_mut(&mut views.members[1].meta).wire_version = FORMAT + 1;
    assert_eq!(finding(&views, "data-left-behind", "db"), Finding::Unknown);
}

#[test]
fn closed_port_is_unknown_in_a_new_grace_period() {
    let mut views = only_web(&[TaskState::Running]);
    views.tasks[0].report.since_ms = NOW_MS;
    let symptom = Symptom::LoopbackOnly(views.tasks[0].report.id);
    report(&mut views, 1, symptom, "80");
    assert_eq!(finding(&views, "port-not-listening", "web"), Finding::Unknown);
}

#[test]
fn missing_task_is_unknown_while_its_replacement_starts() {
    let mut views = only_web(&[TaskState::Starting]);
    views.tasks[0].report.since_ms = NOW_MS;
    assert_eq!(finding(&views, "service-degraded", "web"), Finding::Unknown);
}

#[test]
fn job_that_runs_again_is_unknown_until_it_completes() {
    let mut views = site();
    views.services[1].spec.mode = Mode::ReplicatedJob { concurrent: 1 };
    assert_eq!(finding(&views, "job-failed", "web"), Finding::Unknown);

    views.completed.entry(views.services[1].id).or_default().insert(0);
    assert_eq!(finding(&views, "job-failed", "web"), Finding::Works);
}

#[test]
fn replaced_run_is_no_success() {
    let succeeded = run(Some(Outcome::Succeeded));
    let replaced = hourly_job(vec![run(None), run(Some(Outcome::Replaced)), succeeded]);
    assert_eq!(finding(&replaced, "job-failed", "db"), Finding::Unknown);
    assert_eq!(finding(&hourly_job(vec![run(None), succeeded]), "job-failed", "db"), Finding::Works);
}

#[test]
fn global_service_without_a_node_resolves_nothing() {
    let mut views = only_web(&[]);
    views.services[1].spec.mode = Mode::Global;
    views.assignments = Default::default();
    for code in ["service-degraded", "crash-loop", "out-of-memory", "port-not-listening"] {
        assert_eq!(finding(&views, code, "web"), Finding::Unknown, "{code}");
    }
}

#[test]
fn route_in_doubt_is_listed_with_the_step_that_confirms_it() {
    let mut views = site();
    let doubt = Symptom::RouteInDoubt(views.services[1].id, None);
    report(&mut views, 9, doubt.clone(), "60000");
    assert_eq!(problems(&views), [], "only a manager judges");

    report(&mut views, 1, doubt, "60000");
    let [listed] = problems(&views).try_into().unwrap();
    assert!(!listed.kind.is_critical() && listed.finding() == Finding::Unknown);
    assert!(listed.cause.starts_with("Not confirmed since 1970-01-01T00:01:00"), "{listed:?}");
    assert!(listed.command.ends_with(" 'https://www.web.test#[1-20]'"), "{listed:?}");
    assert_eq!(finding(&views, "route-failing", "web"), Finding::Unknown);

    views.services[1].spec.labels.insert(IGNORE_LABEL.to_owned(), "route-failing".to_owned());
    assert_eq!(finding(&views, "route-failing", "web"), Finding::Works);
}

#[test]
fn route_is_unknown_without_a_judge() {
    let mut views = site();
    views.symptoms.clear();
    assert_eq!(finding(&views, "route-failing", "web"), Finding::Unknown);
    assert_eq!(finding(&views, "route-failing", "db"), Finding::Works, "it has no routes");

    Arc::make_mut(&mut views.members[0].meta).wire_version = 18;
    assert_eq!(finding(&views, "route-failing", "web"), Finding::Works, "release 0.5.0 reports only failures");
}

#[test]
fn extent_grows_from_single_tasks_to_the_whole_service() {
    let mut views = views();
    let web = views.services[1].id;
    let extents = |views: &Views| -> Vec<Extent> {
        let problems = problems(views);
        problems.iter().map(|problem| Findings::new(views, &problems, NOW_MS).extent(problem)).collect()
    };

    let failing = Symptom::RequestsFail(views.tasks[1].report.id);
    report(&mut views, 1, failing, "fails");
    report(&mut views, 1, Symptom::RouteErrors(web), "");
    assert_eq!(extents(&views), [Extent::Unmeasured, Extent::Whole, Extent::Tasks(1), Extent::Tasks(1)]);

    report(&mut views, 1, Symptom::RouteDown(web), "");
    assert_eq!(extents(&views)[3], Extent::Whole);
}

#[test]
fn only_a_drained_node_that_was_stopped_is_in_maintenance() {
    for (availability, state, code) in [
        (Availability::Drain, MemberState::Left, "node-maintenance"),
        (Availability::Drain, MemberState::Down, "node-down"),
        (Availability::Active, MemberState::Left, "node-down"),
    ] {
        let mut views = views();
        let spec = NodeSpec { availability, ..NodeSpec::default() };
        views.nodes.insert(node(3), NodeIntent { node: node(3), version: 1, index: 1, removed: false, spec });
        views.members[2].state = state;

        let of_node = problems(&views).into_iter().filter(|problem| problem.subject == "node-c");
        assert_eq!(Vec::from_iter(of_node.map(|problem| problem.kind.word())), [code]);
        assert_ne!(finding(&views, "node-down", "node-c"), Finding::Works);
    }
}

#[test]
fn global_service_does_not_recover_by_losing_the_node_on_which_it_fails() {
    let mut views = views();
    views.services[1].spec.mode = shoal_cluster::intent::model::service::Mode::Global;
    views.assignments = [((views.services[1].id, 1), views.tasks[1].node)].into_iter().collect();
    let finding = |views: &Views| Findings::new(views, &[], NOW_MS).of("service-degraded", "web");
    assert_eq!(finding(&views), Finding::Works);

    assert!(!views.tasks[3].reachable);
    views.tasks[3].report.state = TaskState::Failed;
    assert_eq!(finding(&views), Finding::Unknown);
}

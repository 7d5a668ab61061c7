//! Tests the problems of fixed views.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_cluster::crdt::Actor;
use shoal_cluster::id::{ObjectId, RolloutId};
use shoal_cluster::intent::Intent;
use shoal_cluster::intent::model::canary::{Canary, Phase, Policy};
use shoal_cluster::intent::model::contents::{ContentRef, Pin};
use shoal_cluster::intent::model::deployment::STACK_LABEL;
use shoal_cluster::intent::model::history::{Ended, Kept};
use shoal_cluster::intent::model::home::HomeKind;
use shoal_cluster::intent::model::object::{DataKind, ObjectName};
use shoal_cluster::intent::model::runs::{Outcome, Run, Runs, Scheduled};
use shoal_cluster::intent::model::schedule::SCHEDULE_LABEL;
use shoal_cluster::intent::model::service::Mode;
use shoal_cluster::intent::model::service::file::FileMount;
use shoal_cluster::intent::model::service::health::{HealthCheck, HealthTest};
use shoal_cluster::intent::model::service::https::HTTPS_LABEL;
use shoal_cluster::intent::model::service::network::{Attachment, Port, Protocol, PublishMode};
use shoal_cluster::intent::model::update::{Rollout, Verdict};
use shoal_cluster::intent::trust::keyring::Content;
use shoal_cluster::name::Name;
use shoal_cluster::plan::host_paths::PathObstacle;
use shoal_cluster::plan::placement::{Inputs, Job, Placement, ServiceInput};
use shoal_cluster::reports::attempts::{Attempts, Next};
use shoal_cluster::reports::condition::NodeCondition;
use shoal_cluster::reports::listening::{Families, Listener};
use shoal_cluster::reports::standing::{Failover, Standing};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::reports::waits::Wait;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::view::RolloutView;
use shoal_engine::testing::cluster::{NOW_MS, node, node_input};

use super::*;
use crate::describe::evidence;
use crate::describe::ties::tests::{DB, add_home, add_wait};
use crate::status::ServiceStatus;

const HOUR_MS: u64 = 3_600_000;

/// Returns views in which `db` has no task, and `web` has two of three tasks. All slots are assigned.
pub(super) fn views() -> Views {
    let mut views = shoal_engine::testing::views();
    views.conflicts.clear();
    let services = views.services.iter().map(|service| ServiceInput::plain(service.id, service.spec.replicas));
    views.inputs = Arc::new(Inputs::new(services.collect(), vec![node_input(1, "node-a"), node_input(2, "node-b")]));
    views.assignments = Placement::of(Inputs::clone(&views.inputs)).assignments();
    views
}

fn kinds(views: &Views, subject: &str, now_ms: u64) -> Vec<&'static str> {
    let problems = of_cluster(views, now_ms).into_iter().filter(|problem| problem.subject == subject);
    problems.map(|problem| problem.kind.word()).collect()
}

fn with_verdict(verdict: Verdict) -> Views {
    let mut views = views();
    let web = &mut views.services[1];
    web.rollout = Some(Rollout { id: RolloutId(1), started_ms: 1, backward: false });
    let rollout = RolloutView {
        verdict,
        has_worked: verdict.is_completed(),
        blocked: 0,
        task: None,
        ruled_ms: None,
        written_since: false,
        authority: Default::default(),
        slots: 3,
        arrived: 1,
        failed: 0,
        canary: None,
    };
    views.rollouts.insert(web.id, rollout);
    views
}

pub(super) fn hourly_job(recent: Vec<Run>) -> Views {
    let mut views = views();
    let job = &mut views.services[0];
    job.spec.mode = Mode::ReplicatedJob { concurrent: 1 };
    job.spec.labels.insert(SCHEDULE_LABEL.to_owned(), "@hourly".to_owned());
    job.scheduled = Some(Scheduled { since_ms: 1, runs: Runs { handled_ms: HOUR_MS, since_ms: 1, recent } });

    // The slots of a job are numbered from 0.
    let input =
        ServiceInput { job: Some(Job { slots: 1, done: Default::default() }), ..ServiceInput::plain(job.id, 1) };
    views.assignments = Placement::of(Inputs::new(vec![input], vec![node_input(1, "node-a")])).assignments();
    views
}

pub(super) fn run(outcome: Option<Outcome>) -> Run {
    let end = outcome.map(|outcome| (outcome, 9));
    Run { revision: 1, order: 1, spec: 1, tick_ms: None, started_ms: 1, missed: 0, skipped: 0, end }
}

#[test]
fn down_node_and_missing_tasks_are_reported() {
    let summaries: Vec<String> = of_cluster(&views(), NOW_MS).into_iter().map(|problem| problem.summary).collect();
    let expected =
        ["Node node-c is down", "Service db has 0 of 1 tasks running", "Service web has 2 of 3 tasks running"];
    assert_eq!(summaries, expected);
}

#[test]
fn node_with_a_home_explains_the_wait_and_must_not_be_removed() {
    let mut views = views();
    add_home(&mut views, DB, "/srv/db", HomeKind::Written, 3);

    let down = effects::group(&views, of_cluster(&views, NOW_MS), NOW_MS).remove(0);
    assert!(down.advice.contains("Do not remove the node"), "{down:?}");
    assert!(
        down.effects.iter().any(|effect| effect.cause.starts_with("db.1: waits for host path /srv/db")),
        "{down:?}"
    );

    views.attempts.insert((views.services[DB].id, 1), Attempts { next: Next::Done, ..Attempts::default() });
    assert_eq!(kinds(&views, "db", NOW_MS), [""; 0]);
}

#[test]
fn only_a_lasting_wait_for_a_home_blocks_the_placement() {
    for (reason, command) in [
        (PathObstacle::Unclaimed(node(2)), None),
        (PathObstacle::Unclaimed(node(3)), Some("shoal node ls")),
        (PathObstacle::SecondWriter, Some("shoal service scale db=1")),
    ] {
        let mut views = views();
        add_wait(&mut views, reason);
        let found = placement::blocked(&ServiceStatus::of(&views, &views.services[DB], NOW_MS));
        assert_eq!(found.map(|problem| problem.command).as_deref(), command, "{reason:?}");

        let reported = of_cluster(&views, NOW_MS).into_iter().find(|problem| problem.subject == "db");
        assert_eq!(reported.map(|problem| problem.command).as_deref(), command, "{reason:?}");
    }
}

#[test]
fn removed_node_and_completed_slot_are_no_problem() {
    let mut views = views();
    views.removed.insert(node(3), node(3));
    views.attempts.insert((views.services[0].id, 1), Attempts { next: Next::Done, ..Attempts::default() });

    assert_eq!(kinds(&views, "node-c", NOW_MS), [""; 0]);
    assert_eq!(kinds(&views, "db", NOW_MS), [""; 0]);
}

#[test]
fn healthy_update_is_no_problem() {
    let mut views = with_verdict(Verdict::Progressing);
    assert_eq!(kinds(&views, "web", NOW_MS), [""; 0]);

    views.attempts.insert((views.services[1].id, 3), Attempts { in_a_row: 1, ..Attempts::default() });
    assert_eq!(kinds(&views, "web", NOW_MS), ["service-degraded"], "the new task has failed");
    assert_eq!(kinds(&with_verdict(Verdict::Paused), "web", NOW_MS), ["service-degraded", "update-paused"]);
}

#[test]
fn job_has_failed_until_a_run_succeeds() {
    let failed = run(Some(Outcome::Failed));
    assert_eq!(kinds(&hourly_job(vec![run(None), failed]), "db", HOUR_MS), ["job-failed"]);
    assert_eq!(kinds(&hourly_job(vec![run(Some(Outcome::Succeeded)), failed]), "db", HOUR_MS), [""; 0]);
}

#[test]
fn overdue_missed_and_skipped_runs_are_reported() {
    assert_eq!(kinds(&hourly_job(Vec::new()), "db", 2 * HOUR_MS), [""; 0]);
    assert_eq!(kinds(&hourly_job(Vec::new()), "db", 3 * HOUR_MS), ["job-missed"]);
    assert_eq!(kinds(&hourly_job(vec![Run { missed: 1, ..run(None) }]), "db", HOUR_MS), ["job-missed"]);
    assert_eq!(kinds(&hourly_job(vec![Run { skipped: 1, ..run(None) }]), "db", HOUR_MS), ["job-missed"]);
}

#[test]
fn conditions_of_a_node_are_reported() {
    let mut views = views();
    let condition = |text: &str| NodeCondition { text: text.to_owned(), blocks: BTreeSet::new() };
    views
        .conditions
        .insert(node(1), vec![condition("the disk of /data is nearly full: free it [disk-full]"), condition("other")]);

    assert_eq!(kinds(&views, "node-a", NOW_MS), ["disk-full", "node-condition"]);
    assert!(of_cluster(&views, NOW_MS).iter().any(|problem| problem.cause == "the disk of /data is nearly full"));
}

#[test]
fn skipped_run_does_not_suggest_another_run() {
    let problems = of_cluster(&hourly_job(vec![Run { skipped: 1, ..run(None) }]), HOUR_MS);
    assert!(problems.iter().any(|problem| problem.command == "shoal service ps db"), "{problems:?}");
}

#[test]
fn node_without_a_majority_does_not_suggest_another_run() {
    for (standing, command) in [(Standing::Majority, "shoal service run db"), (Standing::Minority, "shoal node ls")] {
        let problems = of_cluster(&Views { standing, ..hourly_job(Vec::new()) }, 3 * HOUR_MS);
        assert_eq!(problems.iter().find(|problem| problem.kind == ProblemKind::JobMissed).unwrap().command, command);
    }
}

#[test]
fn update_whose_task_does_not_start_becomes_a_problem() {
    let mut views = with_verdict(Verdict::Progressing);
    let task = views.tasks.to_mut().last_mut().unwrap();
    (task.reachable, task.desired) = (true, true);
    (task.report.state, task.report.since_ms) = (TaskState::Starting, NOW_MS);

    assert_eq!(kinds(&views, "web", NOW_MS + 60_000), [""; 0]);
    assert_eq!(kinds(&views, "web", NOW_MS + HOUR_MS), ["service-degraded"]);
}

#[test]
fn crash_loop_is_a_problem_until_a_task_is_stable() {
    let mut views = views();
    let task = views.tasks.to_mut().last_mut().unwrap();
    (task.reachable, task.report.since_ms) = (true, NOW_MS);
    assert_eq!(kinds(&views, "web", NOW_MS), [""; 0]);

    views.attempts.insert((views.services[1].id, 3), Attempts { in_a_row: 3, since_ms: NOW_MS, ..Attempts::default() });
    assert_eq!(kinds(&views, "web", NOW_MS + 5_000), ["service-degraded"]);
    assert_eq!(kinds(&views, "web", NOW_MS + HOUR_MS), [""; 0]);
}

#[test]
fn skipped_run_is_a_problem_until_a_run_ends_in_time() {
    let in_time = run(Some(Outcome::Succeeded));
    let slow = Run { skipped: 1, ..in_time };
    assert_eq!(kinds(&hourly_job(vec![run(None), slow]), "db", HOUR_MS), ["job-missed"]);
    assert_eq!(kinds(&hourly_job(vec![in_time, slow]), "db", HOUR_MS), [""; 0]);
}

#[test]
fn minority_says_that_it_may_be_disconnected() {
    let cause = |majority| of_cluster(&Views { majority, ..views() }, NOW_MS).remove(0).cause;
    assert!(cause(false).contains("minority") && !cause(true).contains("minority"));
}

#[test]
fn schedule_from_an_earlier_release_is_reported() {
    let mut views = hourly_job(Vec::new());
    views.services[0].scheduled = None;
    assert!(kinds(&views, "db", NOW_MS).contains(&"label-inactive"));
}

#[test]
fn reported_name_cannot_change_the_command() {
    let mut views = views();
    let symptom = Symptom::ContainerRestarts("--a'; b\n".to_owned());
    views.symptoms.insert(node(1), [(symptom, String::new())].into());

    let found = of_cluster(&views, NOW_MS).into_iter().find(|found| found.kind == ProblemKind::ContainerRestarting);
    assert_eq!(found.unwrap().command, r"shoal logs --tail 50 'a'\''; b\n'");
}

#[test]
fn failing_rollback_does_not_suggest_another_rollback() {
    for (backward, is_suggested) in [(false, true), (true, false)] {
        let mut views = with_verdict(Verdict::Paused);
        views.services[1].rollout.as_mut().unwrap().backward = backward;
        for task in views.tasks.to_mut() {
            task.report.state = TaskState::Failed;
        }

        let problems = of_cluster(&views, NOW_MS);
        assert_eq!(problems.iter().any(|found| found.command == "shoal service rollback web"), is_suggested);
    }
}

#[test]
fn power_cut_is_not_blamed_on_the_version() {
    for backward in [false, true] {
        let mut views = with_verdict(Verdict::Paused);
        views.services[1].rollout.as_mut().unwrap().backward = backward;
        for task in views.tasks.to_mut() {
            task.report.state = TaskState::Failed;
            task.report.exit_code = None;
            task.report.error = shoal_cluster::reports::task::INTERRUPTED.to_owned();
        }

        let problems = of_cluster(&views, NOW_MS);
        let web = problems.iter().find(|it| it.kind == ProblemKind::ServiceDegraded && it.subject == "web").unwrap();
        assert!(web.advice.starts_with("The task was interrupted"), "{web:?}");
    }
}

#[test]
fn replaced_run_is_a_problem_until_a_run_ends_in_time() {
    let replaced = run(Some(Outcome::Replaced));
    let open = Run { tick_ms: Some(HOUR_MS), ..run(None) };
    let in_time = Run { tick_ms: Some(HOUR_MS), ..run(Some(Outcome::Succeeded)) };

    assert_eq!(kinds(&hourly_job(vec![open, replaced]), "db", HOUR_MS), ["job-missed"]);
    assert_eq!(kinds(&hourly_job(vec![in_time, replaced]), "db", HOUR_MS), [""; 0]);
    assert_eq!(kinds(&hourly_job(vec![run(None), replaced]), "db", HOUR_MS), [""; 0], "an operator replaced it");
}

#[test]
fn completed_server_is_a_problem_unless_it_is_scaled_to_zero() {
    let mut views = views();
    let port =
        Port { name: String::new(), protocol: Protocol::Tcp, target: 80, published: 80, mode: PublishMode::Ingress };
    views.services[0].spec.endpoint.ports.push(port);
    views.attempts.insert((views.services[0].id, 1), Attempts { next: Next::Done, ..Attempts::default() });
    assert!(kinds(&views, "db", NOW_MS).contains(&"port-not-listening"));

    views.services[0].spec.replicas = 0;
    assert!(!kinds(&views, "db", NOW_MS).contains(&"port-not-listening"));
}

#[test]
fn full_image_list_is_a_problem() {
    let mut views = views();
    for (names, expected) in [(999, false), (1_000, true)] {
        let images = (0..names).map(|number| (format!("app:{number}@sha256:00"), BTreeSet::from([node(1)])));
        Arc::make_mut(&mut views.images).extend(images);
        assert_eq!(kinds(&views, "node-a", NOW_MS).contains(&"image-list-full"), expected);
        assert!(!kinds(&views, "node-b", NOW_MS).contains(&"image-list-full"));
    }
}

const KEY: ObjectId = ObjectId([7; 16]);

fn mount_key(views: &mut Views, kind: DataKind) {
    let name = ObjectName::new("key").unwrap();
    let file = FileMount { kind, id: KEY, name, target: "key".into(), uid: 0, gid: 0, mode: 0o444 };
    views.services[1].spec.task.container.files = vec![file];
}

fn command_for(views: &Views, kind: ProblemKind) -> Option<String> {
    of_cluster(views, NOW_MS).into_iter().find(|problem| problem.kind == kind).map(|problem| problem.command)
}

/// Returns views in which `web` is updated to new contents, and all its tasks still have the first contents.
fn with_replaced(kind: DataKind, verdict: Verdict) -> Views {
    let ring = ObjectId([9; 16]);
    let version = |number: u8| ContentRef { id: KEY, number: number.into(), parts: ObjectId([number; 16]), ring };
    let mut intent = Intent::new(Actor { node: node(1), epoch: 1 }, HashSigner::manager());
    intent.write_parts(1, version(1).parts, b"old");
    let content = Content { revision: 1, parts: version(2).parts, ring, was_shared: false, original: Some(version(1)) };
    intent.write_content(1, &KEY, content, b"new");

    let mut views = with_verdict(verdict);
    views.encrypted = intent.encrypted().clone();
    mount_key(&mut views, kind);

    let web = &mut views.services[1];
    let revision = web.revision;
    let spec = web.spec.clone();
    web.history = vec![Kept { version: 1, revision, author: node(1), written_ms: 1, ended: Ended::Completed, spec }];
    if !verdict.is_back() {
        web.spec.task.container.pins = vec![Pin { content: version(2), replaces_tasks: true }];
        web.revision += 1;
    }
    views
}

#[test]
fn replaced_secret_is_a_problem_unless_its_update_is_progressing() {
    let command = |views: &Views| command_for(views, ProblemKind::SecretOutdated);
    let mut views = with_replaced(DataKind::Secret, Verdict::Progressing);
    assert_eq!(command(&views), None);

    for (hold_ms, expected) in [(Some(1), None), (None, Some("shoal service promote web"))] {
        let policy = Policy { tasks: 1, hold_ms, ..Policy::default() };
        let rollout = views.rollouts.values_mut().next().unwrap();
        rollout.canary = Some(Canary { policy, phase: Phase::Holding { since_ms: 1 } });
        assert_eq!(command(&views).as_deref(), expected);
    }

    assert_eq!(command(&with_replaced(DataKind::Secret, Verdict::Paused)).unwrap(), "shoal service update web");
    let rolled_back = |kind| command(&with_replaced(kind, Verdict::RollbackCompleted));
    assert_eq!(rolled_back(DataKind::Secret).unwrap(), "shoal secret update key FILE");
    assert_eq!(rolled_back(DataKind::Config), None);
}

#[test]
fn removed_secret_and_removed_network_are_problems() {
    let mut views = views();
    views.services[1].spec.networks = vec![Attachment::new(ObjectName::new("gone").unwrap(), Vec::new())];
    assert_eq!(command_for(&views, ProblemKind::ObjectMissing).unwrap(), "shoal network create gone");

    mount_key(&mut views, DataKind::Secret);
    let expected = "shoal secret create key FILE && shoal service update --secret-rm key --secret-add key web";
    assert_eq!(command_for(&views, ProblemKind::ObjectMissing).unwrap(), expected);
}

/// Returns the code of each problem, followed by the subjects of its effects.
fn grouped(views: &Views) -> Vec<String> {
    let problems = effects::group(views, of_cluster(views, NOW_MS), NOW_MS);
    let describe = |problem: &Problem| {
        let effects = problem.effects.iter().map(|effect| format!(" {}", effect.subject));
        format!("{}{}", problem.kind.word(), String::from_iter(effects))
    };
    problems.iter().map(describe).collect()
}

#[test]
fn dead_node_is_one_problem_with_its_effects() {
    let mut views = views();
    assert_eq!(grouped(&views), ["node-down web", "service-degraded"], "db has had no task on that node");

    let waiting =
        Failover { standing: Standing::Minority, waiting: [views.services[1].id].into(), ..Failover::default() };
    views.failovers = [(node(1), waiting.clone()), (node(2), waiting)].into();
    assert_eq!(grouped(&views), ["node-down web cluster", "service-degraded"]);

    let problems = effects::group(&views, of_cluster(&views, NOW_MS), NOW_MS);
    assert!(problems[0].cause.ends_with("Affected services: web."), "{}", problems[0].cause);
}

#[test]
fn confirmed_failover_leaves_no_doubt_about_the_network() {
    let mut views = Views { majority: false, ..views() };
    views.failovers.insert(node(1), Failover { standing: Standing::TakenOver, ..Failover::default() });

    let problem = of_cluster(&views, NOW_MS).remove(0);
    assert!(!problem.cause.contains("minority"));
    assert_eq!(problem.command, "shoal node rm node-c");
}

/// Returns views without a missing node, in which `web` is the only service and has these tasks on `node-a`.
pub(super) fn only_web(states: &[TaskState]) -> Views {
    let mut views = views();
    views.removed.insert(node(3), node(3));
    views.services[0].spec.replicas = 0;
    views.services[1].spec.replicas = 1;

    let template = views.tasks[1].clone();
    let tasks = states.iter().zip(1..).map(|(state, number)| {
        let mut task = template.clone();
        task.report.id = TaskId([number; 16]);
        task.report.state = *state;
        task.desired = !state.is_final();
        task
    });
    views.tasks = Vec::from_iter(tasks).into();
    views
}

/// Records that the slot of `web` has exited this many times in a row, last at [`NOW_MS`].
fn record_exits(views: &mut Views, in_a_row: u64) {
    let past = Attempts { ended: in_a_row, in_a_row, since_ms: NOW_MS, ..Attempts::default() };
    views.attempts.insert((views.services[1].id, 1), past);
}

pub(super) fn report(views: &mut Views, on: u8, symptom: Symptom, text: &str) {
    views.symptoms.entry(node(on)).or_default().insert(symptom, text.to_owned());
}

fn publish(views: &mut Views) {
    let port =
        Port { name: String::new(), protocol: Protocol::Tcp, target: 80, published: 80, mode: PublishMode::Ingress };
    views.services[1].spec.endpoint.ports.push(port);
}

#[test]
fn first_deployment_has_time_to_start() {
    let mut views = only_web(&[TaskState::Starting]);
    assert_eq!(kinds(&views, "web", NOW_MS + 60_000), [""; 0]);
    assert_eq!(kinds(&views, "web", NOW_MS + HOUR_MS), ["service-degraded"]);

    let check = HealthCheck { start_period_ms: Some(HOUR_MS), ..HealthCheck::new(HealthTest::Tcp { port: 80 }) };
    views.services[1].spec.task.health = Some(check);
    assert_eq!(kinds(&views, "web", NOW_MS + HOUR_MS), [""; 0]);

    let replaced = only_web(&[TaskState::Starting, TaskState::Shutdown]);
    assert_eq!(kinds(&replaced, "web", NOW_MS), ["service-degraded"], "its clients have lost the service");
}

#[test]
fn worker_that_exits_on_purpose_is_no_problem() {
    let is_degraded = |edit: fn(&mut Views), now_ms| {
        let mut views = only_web(&[TaskState::Complete]);
        record_exits(&mut views, 5);
        edit(&mut views);
        kinds(&views, "web", now_ms).contains(&"service-degraded")
    };
    fn exit_at_once(views: &mut Views) {
        let symptom = Symptom::ExitsAtOnce(views.services[1].id);
        report(views, 1, symptom, "");
    }

    assert!(!is_degraded(|_| {}, NOW_MS));
    assert!(is_degraded(|_| {}, NOW_MS + HOUR_MS), "the next run is overdue");
    assert!(is_degraded(publish, NOW_MS));
    assert!(is_degraded(|views| views.tasks[0].report.error = "a server".to_owned(), NOW_MS));
    assert!(is_degraded(exit_at_once, NOW_MS));

    let hourly = |views: &mut Views| {
        exit_at_once(views);
        views.services[1].spec.task.restart.delay_ms = HOUR_MS;
    };
    assert!(!is_degraded(hourly, NOW_MS + HOUR_MS));

    let mut views = only_web(&[TaskState::Running, TaskState::Complete]);
    record_exits(&mut views, 5);
    assert_eq!(kinds(&views, "web", NOW_MS), [""; 0], "short runs are no crash loop");
}

#[test]
fn restored_task_of_the_previous_revision_serves_its_slot() {
    let mut views = only_web(&[TaskState::Running, TaskState::Failed]);
    record_exits(&mut views, 3);
    assert_eq!(kinds(&views, "web", NOW_MS), ["service-degraded"]);

    views.tasks[0].report.revision = 1;
    assert_eq!(kinds(&views, "web", NOW_MS), [""; 0]);
}

#[test]
fn only_the_node_of_a_task_reports_its_symptoms() {
    let task = TaskId([1; 16]);
    for (symptom, code) in [
        (Symptom::ProcessLimit(task), "process-limit"),
        (Symptom::LoopbackOnly(task), "port-not-listening"),
        (Symptom::ReloadFailed(task), "reload-failed"),
    ] {
        let mut views = only_web(&[TaskState::Running]);
        views.services[1].spec.task.limits.pids_max = Some(8);
        report(&mut views, 2, symptom.clone(), "80");
        assert_eq!(kinds(&views, "web", NOW_MS + HOUR_MS), [""; 0]);

        report(&mut views, 1, symptom, "80");
        assert_eq!(kinds(&views, "web", NOW_MS + HOUR_MS), [code]);
        assert!(of_cluster(&views, NOW_MS + HOUR_MS)[0].cause.contains("web.1 on node-a"));
    }
}

#[test]
fn advice_never_names_another_open_port() {
    let mut views = only_web(&[TaskState::Running]);
    publish(&mut views);
    let debugger = Listener { protocol: Protocol::Tcp, port: 5005, families: Families::V4 };
    Arc::make_mut(&mut views.listening).insert(TaskId([1; 16]), [debugger].into_iter().collect());

    let found = of_cluster(&views, NOW_MS + HOUR_MS).remove(0);
    assert!(found.cause.contains("5005") && !found.next_step().contains("5005"), "{found:?}");
}

#[test]
fn advice_for_a_stack_names_the_key_in_the_file() {
    let mut views = only_web(&[TaskState::Running]);
    views.services[1].spec.task.limits.pids_max = Some(8);
    views.services[1].spec.labels.insert(STACK_LABEL.to_owned(), "shop".to_owned());
    report(&mut views, 1, Symptom::ProcessLimit(TaskId([1; 16])), "");
    assert_eq!(of_cluster(&views, NOW_MS)[0].command, "shoal service update --limit-pids 16 web");

    views.services[1].spec.name = Name::new("shop_web").unwrap();
    let found = of_cluster(&views, NOW_MS).remove(0);
    assert!(found.advice.contains("set `services.web.deploy.resources.limits.pids` to `16`"), "{found:?}");
    assert_eq!(found.command, "shoal stack deploy -c FILE shop");
}

#[test]
fn job_is_slow_compared_with_its_successful_runs() {
    let is_slow = |earlier_ms: &[u64], elapsed_ms| {
        let earlier = earlier_ms.iter().map(|ms| Run { end: Some((Outcome::Succeeded, 1 + ms)), ..run(None) });
        let mut views = hourly_job([run(None)].into_iter().chain(earlier).collect());
        let mut task = views.tasks[1].clone();
        task.report.service = views.services[0].id;
        task.report.revision = 1;
        task.report.since_ms = HOUR_MS;
        views.tasks = vec![task].into();
        kinds(&views, "db", HOUR_MS + elapsed_ms).contains(&"job-slow")
    };

    assert!(is_slow(&[1_000, 2_000], 63_000) && !is_slow(&[1_000, 2_000], 61_000));
    assert!(is_slow(&[1_000, 600_000], 1_801_000) && !is_slow(&[1_000, 600_000], 1_799_000));
    assert!(!is_slow(&[1_000], HOUR_MS), "one run says too little");
}

#[test]
fn missing_bind_path_is_one_problem() {
    let mut views = only_web(&[TaskState::Failed]);
    views.rollouts = with_verdict(Verdict::Paused).rollouts;
    record_exits(&mut views, 3);
    let missing = NodeCondition { text: "/srv is missing".to_owned(), blocks: [views.services[1].id].into() };
    views.conditions = [(node(1), vec![missing.clone()]), (node(2), vec![missing])].into();
    assert_eq!(grouped(&views), ["service-degraded web node-a node-b"]);

    let clock = NodeCondition { text: "the clock is wrong".to_owned(), blocks: BTreeSet::new() };
    views.conditions.get_mut(&node(2)).unwrap().push(clock);
    assert_eq!(grouped(&views), ["service-degraded web node-a", "node-condition"]);

    views.tasks[0].report.exit_code = Some(1);
    assert_eq!(grouped(&views), ["service-degraded web", "node-condition", "node-condition"], "the task has started");
}

#[test]
fn lack_of_memory_explains_the_missing_task_and_the_paused_update() {
    let mut views = only_web(&[TaskState::Failed]);
    views.rollouts = with_verdict(Verdict::Paused).rollouts;
    let symptom = Symptom::OomKills(views.services[1].id);
    report(&mut views, 1, symptom, "");
    views.services[1].spec.task.limits.memory_bytes = Some(64 << 20);
    assert_eq!(grouped(&views), ["out-of-memory web web"]);

    views.services[1].spec.replicas = 4;
    assert_eq!(grouped(&views), ["service-degraded", "out-of-memory web"], "no node takes the fourth slot");
}

#[test]
fn full_node_is_not_blamed_on_the_limit() {
    let mut views = only_web(&[TaskState::Running]);
    let web = views.services[1].id;
    views.services[1].spec.task.limits.memory_bytes = Some(64 << 20);
    report(&mut views, 1, Symptom::OomKills(web), "");
    report(&mut views, 1, Symptom::NodeFull(web), "");

    assert_eq!(grouped(&views), ["node-struggling web"]);
    assert_eq!(of_cluster(&views, NOW_MS)[0].command, "shoal stats --all");
}

#[test]
fn busy_node_is_a_problem_only_if_it_explains_a_failure() {
    for pressure in [Symptom::MemoryPressure, Symptom::CpuPressure] {
        let mut views = only_web(&[TaskState::Running]);
        report(&mut views, 1, pressure.clone(), "");
        assert_eq!(grouped(&views), [""; 0]);

        report(&mut views, 1, Symptom::ConnectionsFail(TaskId([1; 16])), "hangs");
        assert_eq!(grouped(&views), ["node-struggling web"]);

        let mut crashed = only_web(&[TaskState::Failed]);
        record_exits(&mut crashed, 1);
        for number in [1, 2] {
            report(&mut crashed, number, pressure.clone(), "");
        }
        assert_eq!(grouped(&crashed), ["service-degraded"], "the task has exited by itself");

        crashed.tasks[0].report.revision += 1;
        assert_eq!(grouped(&crashed), ["service-degraded"], "the revision of the task does not matter");
    }
}

#[test]
fn busy_node_does_not_explain_a_slot_that_waits() {
    let mut views = only_web(&[TaskState::Shutdown]);
    let slot = (views.services[1].id, 1);
    views.assignments = [(slot, node(1))].into_iter().collect();
    report(&mut views, 1, Symptom::CpuPressure, "");
    assert_eq!(grouped(&views), ["node-struggling web"]);

    views.waits.insert(slot, Wait::NoMajority);
    assert_eq!(grouped(&views), ["service-degraded"]);
}

#[test]
fn hung_disk_explains_that_its_node_is_down_but_earlier_returns_do_not() {
    let roots = |views: &Views, stalled: BTreeSet<NodeId>| {
        let problems = [of_cluster(views, NOW_MS), struggling::nodes(views, &stalled)].concat();
        Vec::from_iter(effects::group(views, problems, NOW_MS).iter().map(|problem| problem.kind.word()))
    };
    let mut views = views();
    assert_eq!(roots(&views, [node(3)].into()), ["node-struggling", "service-degraded"]);

    let witness = Failover { flapping: [node(3)].into(), ..Failover::default() };
    views.failovers = [(node(1), witness.clone()), (node(2), witness)].into();
    assert_eq!(roots(&views, [].into()), ["node-down", "node-struggling", "service-degraded"]);
}

#[test]
fn node_flaps_only_if_most_other_nodes_say_so() {
    let mut views = views();
    let accuse = |number| Failover { flapping: [node(number)].into(), ..Failover::default() };
    views.failovers = [(node(1), accuse(3))].into();
    assert_eq!(struggling::nodes(&views, &BTreeSet::new()), []);

    views.failovers.insert(node(2), accuse(3));
    let summaries = struggling::nodes(&views, &[node(1)].into()).into_iter().map(|problem| problem.summary);
    assert_eq!(
        Vec::from_iter(summaries),
        ["The disk of node node-a does not respond", "Node node-c keeps going down and returning"]
    );
}

#[test]
fn service_without_any_check_is_not_called_healthy() {
    let is_unchecked = |edit: fn(&mut Views)| {
        let mut views = only_web(&[TaskState::Running]);
        edit(&mut views);
        evidence::is_unchecked(&views, &views.services[1])
    };

    assert!(is_unchecked(|_| {}));
    assert!(is_unchecked(|views| views.services[1].spec.task.health = Some(HealthCheck::new(HealthTest::Image))));
    assert!(!is_unchecked(publish));
    assert!(!is_unchecked(|views| {
        let symptom = Symptom::CheckedByImage(views.services[1].id);
        report(views, 1, symptom, "");
    }));
}

#[test]
fn second_closed_port_is_a_new_outage() {
    let mut views = only_web(&[TaskState::Running]);
    views.tasks[0].report.since_ms = now_ms() - HOUR_MS;
    for (target, published) in [(22, 22), (22, 2222)] {
        let unused =
            Port { name: String::new(), protocol: Protocol::Tcp, target, published, mode: PublishMode::Ingress };
        views.services[1].spec.endpoint.ports.push(unused);
    }
    publish(&mut views);

    for (port, is_closed) in [(80, false), (5005, true)] {
        let open = Listener { protocol: Protocol::Tcp, port, families: Families::V4 };
        Arc::make_mut(&mut views.listening).insert(TaskId([1; 16]), [open].into_iter().collect());

        let problems = of_cluster(&views, now_ms());
        let found = problems.iter().find(|problem| problem.kind == ProblemKind::PortNotListening).unwrap();
        let extent = Findings::new(&views, &problems, now_ms()).extent(found);
        assert_eq!(extent == shoal_api::problems::Extent::Whole, is_closed, "{found:?}");
        assert_eq!(found.summary.ends_with("port 22/tcp or 80/tcp"), is_closed, "{found:?}");
    }
}

#[test]
fn closed_port_explains_only_the_tasks_that_refuse_the_proxy() {
    let task = TaskId([1; 16]);
    let mut views = only_web(&[TaskState::Running]);
    views.services[1].spec.labels.insert(HTTPS_LABEL.to_owned(), "web.test:8080".to_owned());
    views.services[1].https_ms = [1].into_iter().collect();
    publish(&mut views);
    report(&mut views, 1, Symptom::RequestsFail(task), "fails");

    for (port, is_reported) in [(80, false), (8080, true)] {
        let open = Listener { protocol: Protocol::Tcp, port, families: Families::V4 };
        Arc::make_mut(&mut views.listening).insert(task, [open].into_iter().collect());

        let found = kinds(&views, "web", NOW_MS + HOUR_MS);
        assert!(found.contains(&"port-not-listening"));
        assert_eq!(found.contains(&"route-failing"), is_reported, "port {port} is open");
    }
}

#[test]
fn host_that_keeps_waiting_for_its_certificate_is_a_problem() {
    use shoal_cluster::intent::model::certificates::zones::{DnsProvider, Zone, ZoneMethod};

    let mut views = views();
    views.services[1].spec.labels.insert(HTTPS_LABEL.to_owned(), "web.lan:8080".to_owned());
    views.services[1].https_ms = [NOW_MS].into_iter().collect();
    views.https = Arc::new(shoal_cluster::plan::https::Https::of(views.services.iter()));

    assert_eq!(kinds(&views, "web.lan", NOW_MS + 10_000), [""; 0]);
    assert_eq!(kinds(&views, "web.lan", NOW_MS + 130_000), ["https-certificate-missing"]);

    let secret = shoal_cluster::intent::model::object::ObjectName::new("dns").unwrap();
    let provider = DnsProvider { name: "provider".to_owned(), secret, propagation_ms: 300_000, resolver: None };
    for (method, is_late) in [(ZoneMethod::Dns(provider), false), (ZoneMethod::InternalCa, true)] {
        views.certificates.zones = [Zone { name: "lan".to_owned(), method }].into_iter().collect();
        assert_eq!(kinds(&views, "web.lan", NOW_MS + 130_000).len(), usize::from(is_late));
    }
}

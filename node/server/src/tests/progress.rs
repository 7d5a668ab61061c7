//! Tests what `/shoal/progress` says about writes that real cores have carried out.

use std::time::Duration;

use shoal_api::progress::{Progress, Write, WriteResult as R};
use shoal_cluster::Command;
use shoal_cluster::intent::model::canary::CANARY_LABEL;
use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::intent::model::service::{Mode, RestartCondition, Service, ServiceSpec};
use shoal_cluster::intent::model::update::FailureAction;
use shoal_cluster::name::Name;
use shoal_cluster::plan::canary::Evidence;

use super::cores::BROKEN;
use super::*;

/// The cores, and the name of the service that a test changes.
struct World(Cores, &'static str);

impl World {
    fn new() -> Self {
        Self(Cores::new(), "web")
    }

    /// Creates another service from the spec of `web`.
    fn with_service(edit: impl FnOnce(&mut ServiceSpec)) -> Self {
        let mut world = Self::new();
        let mut spec = ServiceSpec { name: Name::new("other").unwrap(), ..world.service().spec };
        edit(&mut spec);
        world.0.apply(Command::CreateService(spec)).unwrap();
        Self(world.0, "other")
    }

    fn service(&mut self) -> Service {
        self.0.views().services.named(self.1).unwrap().clone()
    }

    fn update(&mut self, edit: impl FnOnce(&mut ServiceSpec)) -> Write {
        let Service { id, index, version, mut spec, .. } = self.service();
        edit(&mut spec);
        self.0.apply(Command::UpdateService { id, version: index, spec }).unwrap();
        Write::version(version + 1)
    }

    fn progress(&mut self, write: Write) -> Progress {
        let service = self.service();
        shoal_operations::progress::of(&self.0.views(), &service, write, 0)
    }

    /// Asserts the result of a write, and that scaling does not change it.
    #[track_caller]
    fn assert_result(&mut self, write: Write, expected: R) {
        assert_eq!(self.progress(write).result, expected, "{:?}", self.progress(write));
        self.update(|spec| spec.replicas += 1);
        assert_eq!(self.progress(write).result, expected, "after scaling: {:?}", self.progress(write));
    }
}

fn release(spec: &mut ServiceSpec, argument: &str) {
    spec.task.args = vec![argument.to_owned()];
}

#[test]
fn write_is_followed_through_later_writes() {
    let mut world = World::new();
    let first = world.update(|spec| release(spec, "1"));
    world.assert_result(first, R::Succeeded);
    assert_eq!(world.progress(Write::version(100)).result, R::Running, "the write has not arrived");

    let second = world.update(|spec| release(spec, "2"));
    world.assert_result(first, R::Superseded);

    world.update(|spec| release(spec, "1"));
    world.assert_result(second, R::RolledBack);
    assert_eq!(world.progress(first).result, R::Succeeded);
}

#[test]
fn scaling_hides_no_failed_update() {
    for (action, expected, for_scaling) in
        [(FailureAction::Pause, R::Paused, R::Paused), (FailureAction::Rollback, R::RolledBack, R::Succeeded)]
    {
        let mut world = World::new();
        let write = world.update(|spec| {
            spec.update.failure_action = action;
            release(spec, BROKEN);
        });

        let progress = world.progress(write);
        assert!(progress.failure.is_some() && !progress.has_completed, "{progress:?}");
        world.assert_result(write, expected);
        assert_eq!(world.progress(Write::default()).result, for_scaling);
    }
}

/// The history merges the update with the first of them, and then no longer says that it was rolled back.
#[test]
fn rollback_between_two_other_writes_is_found() {
    let mut world = World::new();
    let write = world.update(|spec| {
        spec.update.failure_action = FailureAction::Rollback;
        spec.reserved.nano_cpus = 3_000_000_000;
        release(spec, BROKEN);
    });
    assert_eq!(world.progress(write).result, R::Blocked);

    world.update(|spec| spec.reserved.nano_cpus = 0);
    world.assert_result(write, R::RolledBack);
}

#[test]
fn replica_without_a_node_blocks_the_write() {
    let mut world = World::new();
    let write = world.update(|spec| {
        spec.replicas = 3;
        spec.placement.replicas_per_node_max = 1;
        release(spec, "1");
    });
    world.assert_result(write, R::Blocked);
    assert!(world.progress(write).reason.unwrap().contains("max replicas"), "{:?}", world.progress(write));

    world.update(|spec| spec.replicas = 2);
    assert_eq!(world.progress(write).result, R::Succeeded);
}

#[test]
fn room_that_a_job_holds_blocks_nothing() {
    for (mode, expected) in [(Mode::ReplicatedJob { concurrent: 2 }, R::Running), (Mode::Replicated, R::Blocked)] {
        let mut world = World::with_service(|spec| {
            spec.mode = mode;
            spec.task.restart.condition = RestartCondition::OnFailure;
            spec.reserved.nano_cpus = 100_000_000;
        });

        // Each of the two nodes has room for one replica.
        let name = Name::new("late").unwrap();
        let mut spec = ServiceSpec { name, mode: Mode::Replicated, replicas: 3, ..world.service().spec };
        spec.reserved.nano_cpus = 1_500_000_000;
        world.0.apply(Command::CreateService(spec)).unwrap();
        let progress = World(world.0, "late").progress(Write::version(1));
        assert_eq!((progress.result, progress.lacks_resources), (expected, true), "{mode:?}");
    }
}

#[test]
fn slot_that_is_given_up_needs_a_forced_update() {
    for mode in [Mode::Replicated, Mode::Global, Mode::ReplicatedJob { concurrent: 1 }, Mode::GlobalJob] {
        let mut world = World::with_service(|spec| {
            spec.mode = mode;
            spec.task.restart.condition = RestartCondition::None;
            release(spec, BROKEN);
        });

        let progress = world.progress(Write::version(1));
        assert!(progress.needs_forced_update && progress.has_started, "{progress:?}");
        world.assert_result(Write::version(1), R::GivenUp);
    }
}

#[test]
fn canary_waits_for_its_promotion_until_it_is_replaced() {
    let mut world = World::new();
    let write = world.update(|spec| {
        spec.labels.insert(CANARY_LABEL.to_owned(), "1".to_owned());
        release(spec, "1");
    });
    let service = world.service();
    let evidence = Evidence { total: Vec::new(), recent: Vec::new() };
    world.0.apply(Command::JudgeCanary { service: service.id, rollout: service.rollout_id(), evidence }).unwrap();

    world.assert_result(write, R::NeedsPromotion);
    assert_eq!(world.progress(Write::default()).result, R::Succeeded, "scaling waits for no promotion");

    world.update(|spec| release(spec, "2"));
    world.assert_result(write, R::Replaced);
}

#[test]
fn global_update_names_the_nodes_that_it_leaves_out() {
    let mut paused = World::with_service(|spec| spec.mode = Mode::Global);
    let version = paused.0.views().nodes.get(&node(2)).map_or(0, |node| node.index);
    let spec = NodeSpec { availability: Availability::Pause, ..NodeSpec::default() };
    paused.0.apply(Command::UpdateNode { node: node(2), version, spec }).unwrap();

    let mut down = World::with_service(|spec| spec.mode = Mode::Global);
    down.0.stop(node(2));

    for (mut world, expected, text) in
        [(paused, R::Incomplete, "node-b is paused"), (down, R::Succeeded, "node-b is down")]
    {
        let before = world.progress(Write::version(1));
        assert_eq!((before.result, before.left_out), (R::Succeeded, None));

        let write = world.update(|spec| release(spec, "1"));
        let progress = world.progress(write);
        assert_eq!(progress.result, expected, "{progress:?}");
        assert!(progress.left_out.unwrap().ends_with(text));
        assert_eq!(world.progress(Write::default()).result, R::Succeeded, "scaling asks for no version");
    }
}

/// `stack deploy` would otherwise deploy a dependent service against the old version.
#[test]
fn old_tasks_of_a_paused_update_do_not_count_as_started() {
    let mut world = World::new();
    let write = world.update(|spec| release(spec, BROKEN));
    let service = world.service();

    // Only the old task of the second slot remains, as if the new task had never got a process.
    let mut views = (*world.0.views()).clone();
    views.tasks.to_mut().retain(|task| task.report.revision != service.revision);
    let progress = shoal_operations::progress::of(&views, &service, write, 0);
    assert_eq!((progress.result, progress.has_started), (R::Paused, false));
}

#[test]
fn global_services_and_jobs_need_a_node() {
    for mode in [Mode::Global, Mode::GlobalJob] {
        let mut world = World::with_service(|spec| {
            spec.mode = mode;
            spec.task.restart.condition = RestartCondition::OnFailure;
            spec.placement.constraints = vec![Constraint::parse("node.role==worker").unwrap()];
        });
        let progress = world.progress(Write::version(1));
        assert_eq!((progress.result, progress.has_completed), (R::Blocked, false), "{mode:?}");
    }
}

#[tokio::test]
async fn request_waits_until_its_response_changes() {
    let cluster = TestCluster::running();
    let poll = async |body: Value| ask(&cluster, Method::POST, "/shoal/progress", body.to_string()).await;
    let services = json!({ "web": { "version": 1 }, "WEB": {}, "absent": {} });

    let (_, first) = poll(json!({ "services": services })).await;
    assert_eq!(first["services"]["WEB"]["result"], "succeeded", "{first}");
    assert_eq!(first["services"]["absent"]["result"], "removed");
    assert_eq!(first["services"].get("web"), None, "a service is reported once");

    let again = |wait_ms: u64| json!({ "services": services, "seen": first["digest"], "wait_ms": wait_ms });
    let started = std::time::Instant::now();
    assert_eq!(poll(again(100)).await.1, first);
    assert!(started.elapsed() >= Duration::from_millis(100));

    let ((_, changed), _) = tokio::join!(poll(again(u64::MAX)), ask(&cluster, Method::DELETE, "/services/web", ""));
    assert_eq!(changed["services"]["WEB"]["result"], "removed");

    let many: serde_json::Map<_, _> = (0..=10_000).map(|number| (number.to_string(), json!({}))).collect();
    assert_eq!(poll(json!({ "services": many })).await.0, StatusCode::BAD_REQUEST);
}

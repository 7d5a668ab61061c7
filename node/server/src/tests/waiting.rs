//! Tests the messages about slots that cannot be placed and members that do not respond.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_cluster::NodeId;
use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::membership::member::MemberState;
use shoal_cluster::plan::placement::{Amounts, Inputs, NodeInput, ServiceInput};

use super::*;

const WEB: ServiceId = ServiceId([21; 16]);

/// Returns views in which no node meets the constraint of `web`.
fn unmet() -> shoal_cluster::Views {
    let node = |number: u8| NodeInput {
        id: NodeId([number; 32]),
        hostname: format!("n{number}"),
        manager: true,
        os: "linux".to_owned(),
        architecture: "amd64".to_owned(),
        labels: BTreeMap::new(),
        engine_labels: BTreeMap::new(),
        capacity: Amounts::default(),
        active: true,
    };

    let constraints = vec![Constraint::parse("node.role==worker").unwrap()];
    let mut views = views();
    views.services[1].spec.placement.constraints.clone_from(&constraints);
    let services = vec![ServiceInput { constraints, ..ServiceInput::plain(WEB, 3) }];
    let inputs = Inputs::new(services, vec![node(1), node(2)]);
    shoal_cluster::Views { inputs: Arc::new(inputs), ..views }
}

/// Returns the error shown for the slot of `web` that has no task.
async fn pending_error(views: shoal_cluster::Views) -> Value {
    let (_, tasks) = ask(&TestCluster::with(views), Method::GET, r#"/tasks?filters={"service":["web"]}"#, "").await;
    assert_eq!(tasks[4]["Slot"], 3, "{tasks:#}");
    tasks[4]["Status"]["Err"].clone()
}

#[tokio::test]
async fn pending_slot_explains_why_it_waits() {
    let why = "no suitable node (scheduling constraint node.role==worker not satisfied on 2 nodes)";
    assert_eq!(pending_error(unmet()).await, why);

    let past = |next| Attempts { ended: 1, next, in_a_row: 1, ..Attempts::default() };
    let mut tried = unmet();
    tried.attempts.insert((WEB, 3), past(Next::Another));
    assert_eq!(pending_error(tried.clone()).await, why);

    tried.attempts.insert((WEB, 3), past(Next::GivenUp));
    assert_eq!(pending_error(tried).await, "given up after 1 attempt");

    let placed = shoal_cluster::Views { assignments: [((WEB, 3), NodeId([1; 32]))].into_iter().collect(), ..unmet() };
    assert_eq!(pending_error(placed.clone()).await, Value::Null);

    let mut full = placed;
    full.waits.insert((WEB, 3), shoal_cluster::reports::waits::Wait::Addresses);
    let why = "waits for an address: its node has none left";
    assert_eq!(pending_error(full.clone()).await, why);

    for (views, code) in [(unmet(), "no-suitable-node"), (full, "waits-on-node")] {
        let (_, tasks) = ask(&TestCluster::with(views), Method::GET, r#"/tasks?filters={"service":["web"]}"#, "").await;
        assert_eq!(tasks[4]["Labels"]["shoal.task.pending"], code);
    }
}

#[tokio::test]
async fn list_says_that_it_leaves_out_pending_tasks() {
    // Two slots have a task.
    for (replicas, is_cut) in [(10_002, false), (10_003, true)] {
        let mut views = unmet();
        views.services[1].spec.replicas = replicas;
        let cluster = TestCluster::with(views);

        // The ID matches no task, which keeps the response small.
        let path = "/tasks?filters=%7B%22service%22:%5B%22web%22%5D,%22id%22:%5B%22zzzzzzzz%22%5D%7D";
        let request = Request::get(path).body(Body::empty()).unwrap();
        let response = router(cluster.handle.clone()).oneshot(request).await.unwrap();
        assert_eq!(response.headers().contains_key(shoal_api::status::WARNING_HEADER), is_cut);
    }
}

#[tokio::test]
async fn task_after_a_crash_loop_runs_for_docker_but_does_not_work_yet() {
    let mut views = views();
    let since_ms = shoal_api::timestamp::now_ms();
    views.tasks[1].report.since_ms = since_ms;
    views.attempts.insert((WEB, 1), Attempts { ended: 3, in_a_row: 3, since_ms, ..Attempts::default() });
    let cluster = TestCluster::with(views);

    let (_, services) = ask(&cluster, Method::GET, "/services?status=true", "").await;
    assert_eq!(services[1]["ServiceStatus"]["RunningTasks"], 2);
    assert_eq!(ask(&cluster, Method::GET, "/shoal/status", "").await.1["tasks_running"], 1);
}

#[tokio::test]
async fn isolated_node_suggests_a_new_seed() {
    let warnings =
        async |views| ask(&TestCluster::with(views), Method::GET, "/shoal/status", "").await.1["warnings"].clone();
    let mut down = views();
    assert!(warnings(down.clone()).await.to_string().contains("shoal conflicts"));
    down.conflicts.clear();
    down.services = Default::default();
    let said = warnings(down.clone()).await;
    assert!(said.as_array().unwrap().len() == 1 && said.to_string().contains("Node node-c is down"), "{said}");

    down.members[1].state = MemberState::Down;
    let said = warnings(down.clone()).await.to_string();
    assert!(said.contains("none of the other members (2) answers") && said.contains("shoal up --seed"), "{said}");

    down.removed = [2, 3].map(|gone| (NodeId([gone; 32]), NodeId([1; 32]))).into();
    assert_eq!(warnings(down).await, serde_json::json!([]));
}

#[tokio::test]
async fn task_errors_are_escaped() {
    let mut views = views();
    for task in views.tasks.to_mut() {
        task.report.error = "no user \x1b[2J\nFAKE".to_owned();
    }

    let (_, tasks) = ask(&TestCluster::with(views), Method::GET, r#"/tasks?filters={"service":["web"]}"#, "").await;
    assert_eq!(tasks[1]["Status"]["Err"], r"no user \u001b[2J\nFAKE");
}

/// Proxies such as Traefik send requests only to tasks whose desired state is `running`.
#[tokio::test]
async fn task_stays_desired_while_no_node_can_take_its_slot() {
    for (is_moving, expected) in [(false, "running"), (true, "shutdown")] {
        let mut views = unmet();
        let task = &mut views.tasks.to_mut()[1];
        task.desired = false;
        let (path, slot) = (format!("/tasks/{}", task.report.id), (task.report.service, task.report.slot));
        views.assignments = is_moving.then_some((slot, NodeId([2; 32]))).into_iter().collect();

        let (_, task) = ask(&TestCluster::with(views), Method::GET, &path, "").await;
        assert_eq!(task["Status"]["State"], "running");
        assert_eq!(task["DesiredState"], expected);
    }
}

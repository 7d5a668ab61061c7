//! What is said of slots that no node can run, and of members that do not answer.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_cluster::NodeId;
use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::membership::member::MemberState;
use shoal_cluster::plan::placement::{Amounts, Inputs, NodeInput, ServiceInput};

use super::*;

const WEB: ServiceId = ServiceId([21; 16]);

/// The shoal's views, with a service `web` whose constraint no node meets.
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
    let services = vec![ServiceInput { constraints, ..ServiceInput::plain(WEB, 3) }];
    let inputs = Inputs::new(services, vec![node(1), node(2)]);
    shoal_cluster::Views { inputs: Arc::new(inputs), ..views() }
}

/// Returns what is said of the slot of `web` that has no task.
async fn said(views: shoal_cluster::Views) -> Value {
    let (_, tasks) = ask(&Shoal::with(views), Method::GET, r#"/tasks?filters={"service":["web"]}"#, "").await;
    assert_eq!(tasks[4]["Slot"], 3, "{tasks:#}");
    tasks[4]["Status"]["Err"].clone()
}

#[tokio::test]
async fn a_slot_that_fits_nowhere_says_why_until_it_is_over_or_has_a_node() {
    let why = "no suitable node (scheduling constraint node.role==worker not satisfied on 2 nodes)";
    assert_eq!(said(unmet()).await, why);

    let past = |next| Attempts { ended: 1, next, in_a_row: 1, ..Attempts::default() };
    let mut tried = unmet();
    tried.attempts.insert((WEB, 3), past(Next::Another));
    assert_eq!(said(tried.clone()).await, why);
    tried.attempts.insert((WEB, 3), past(Next::GivenUp));
    assert_eq!(said(tried).await, "given up after 1 attempt");

    let placed = shoal_cluster::Views { assignments: [((WEB, 3), NodeId([1; 32]))].into_iter().collect(), ..unmet() };
    assert_eq!(said(placed.clone()).await, Value::Null);

    let mut full = placed;
    let other = full.tasks[1].clone();
    full.tasks.extend((0..252).map(|_| {
        let mut task = other.clone();
        (task.report.service, task.desired) = (ServiceId([20; 16]), false);
        task
    }));
    let why = "waits for an address: node node-a runs 253 tasks, as many as one node may";
    assert_eq!(said(full).await, why);
}

#[tokio::test]
async fn a_node_that_no_other_answers_says_what_to_type() {
    let warnings = async |views| ask(&Shoal::with(views), Method::GET, "/shoal/status", "").await.1["warnings"].clone();
    let mut down = views();
    assert_eq!(warnings(down.clone()).await, serde_json::json!([]));
    down.members[1].state = MemberState::Down;
    let said = warnings(down.clone()).await.to_string();
    assert!(said.contains("none of the other members (2) answers") && said.contains("shoal up --seed"), "{said}");
    down.removed = [2, 3].map(|gone| (NodeId([gone; 32]), NodeId([1; 32]))).into();
    assert_eq!(warnings(down).await, serde_json::json!([]));
}

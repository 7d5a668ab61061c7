//! Builds the values that the unit tests share.

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::Reserved;
use shoal_cluster::membership::member::MemberState;
use shoal_cluster::{NodeId, ServiceId};

use crate::snapshot::{Amounts, Node, Service, State, Task};

pub(crate) fn problem(kind: ProblemKind, subject: &str) -> Problem {
    let fields = serde_json::json!({
        "kind": kind, "subject": subject, "summary": "summary", "cause": "cause", "advice": "", "command": "",
    });
    serde_json::from_value(fields).unwrap()
}

pub(crate) fn node(name: &str, state: MemberState) -> Node {
    Node {
        id: NodeId(Default::default()),
        name: name.to_owned(),
        state,
        is_manager: true,
        availability: Availability::Active,
        address: String::new(),
        version: String::new(),
        platform: String::new(),
        capacity: Amounts::default(),
        reserved: Amounts::default(),
        labels: Vec::new(),
        conditions: Vec::new(),
        problem: None,
    }
}

/// Returns a replicated service with a health check, and with one slot for each state.
pub(crate) fn service(name: &str, states: &[State]) -> Service {
    let task = |(slot, state): (u32, &State)| Task {
        id: None,
        slot,
        node: None,
        address: None,
        state: *state,
        is_outdated: false,
        is_failing: false,
        since_ms: None,
        detail: String::new(),
    };

    Service {
        id: ServiceId(Default::default()),
        name: name.to_owned(),
        stack: None,
        mode: "replicated",
        is_job: false,
        is_global: false,
        has_health_check: true,
        is_checked: true,
        image: String::new(),
        updated_ms: 0,
        has_history: false,
        replicas: states.len() as u32,
        wanted: states.iter().filter(|state| **state != State::Complete).count() as u64,
        running: states.iter().filter(|state| **state == State::Running).count() as u64,
        completed: states.iter().filter(|state| **state == State::Complete).count() as u64,
        reserved: Reserved::default(),
        ports: Vec::new(),
        routes: Vec::new(),
        deployments: Vec::new(),
        problem: None,
        rollout: None,
        schedule: None,
        tasks: (1..).zip(states).map(task).collect(),
        unlisted: 0,
    }
}

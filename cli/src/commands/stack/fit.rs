//! Finds the services of a deployment that no node can run, before anything is changed.

use bollard::models::{Node, NodeSpecRoleEnum, ServiceSpec};
use shoal_cluster::NodeId;
use shoal_cluster::intent::model::constraint::{Attribute, Constraint};
use shoal_cluster::plan::placement::{Amounts, NodeInput};

/// Returns a warning if no node meets the constraints and has the reserved resources of a service. Nodes that are
/// down, drained or full count too, because that can change without a deployment.
pub(super) fn warning(spec: &ServiceSpec, nodes: &[Node]) -> Option<String> {
    let name = spec.name.as_deref()?;
    let task = spec.task_template.as_ref()?;
    let texts = task.placement.as_ref().and_then(|placement| placement.constraints.as_deref()).unwrap_or_default();
    let constraints: Vec<Constraint> = texts.iter().filter_map(|text| Constraint::parse(text).ok()).collect();
    let reservations = task.resources.as_ref().and_then(|resources| resources.reservations.as_ref());
    let reserved = reservations.map_or_default(|reserved| amounts(reserved.nano_cpus, reserved.memory_bytes));

    let mut eligible = nodes.iter().filter(|node| constraints.iter().all(|one| meets(node, one))).peekable();
    let reason = if eligible.peek().is_none() {
        format!("meets the constraints of {name} ({})", texts.join(", "))
    } else if !eligible.any(|node| reserved.fits(&input(node).capacity)) {
        format!("that may run {name} is large enough for its reservations")
    } else {
        return None;
    };
    Some(format!("no node {reason}, so no new task can start: compare them with `shoal node inspect`"))
}

fn meets(node: &Node, constraint: &Constraint) -> bool {
    // The API shows only a part of a node's id, and constraints use the same part.
    if constraint.attribute == Attribute::Id {
        return node.id.as_ref().is_some_and(|id| id.eq_ignore_ascii_case(&constraint.value)) == constraint.equal;
    }
    input(node).meets(constraint)
}

fn input(node: &Node) -> NodeInput {
    let spec = node.spec.clone().unwrap_or_default();
    let description = node.description.clone().unwrap_or_default();
    let platform = description.platform.unwrap_or_default();
    let resources = description.resources.unwrap_or_default();

    NodeInput {
        id: NodeId([0; 32]),
        hostname: description.hostname.unwrap_or_default(),
        manager: spec.role == Some(NodeSpecRoleEnum::MANAGER),
        os: platform.os.unwrap_or_default(),
        architecture: platform.architecture.unwrap_or_default(),
        labels: spec.labels.into_iter().flatten().collect(),
        engine_labels: description.engine.and_then(|engine| engine.labels).into_iter().flatten().collect(),
        capacity: amounts(resources.nano_cpus, resources.memory_bytes),
        active: true,
    }
}

fn amounts(nano_cpus: Option<i64>, memory_bytes: Option<i64>) -> Amounts {
    let [nano_cpus, memory_bytes] = [nano_cpus, memory_bytes].map(|amount| amount.map_or(0, i64::unsigned_abs));
    Amounts { nano_cpus, memory_bytes }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_a_service_that_fits_no_node_gets_a_warning() {
        let node = json!({
            "ID": "abc",
            "Spec": { "Role": "manager", "Labels": { "tier": "web" } },
            "Description": { "Hostname": "one", "Resources": { "MemoryBytes": 100 } },
        });
        let nodes: [Node; 1] = [from_value(node).unwrap()];
        let warning = |constraint: &str, memory: u64| {
            let task = json!({
                "Placement": { "Constraints": ["node.role==manager", constraint] },
                "Resources": { "Reservations": { "MemoryBytes": memory } },
            });
            warning(&from_value(json!({ "Name": "web", "TaskTemplate": task })).unwrap(), &nodes)
        };

        for constraint in ["node.labels.tier == web", "node.id==abc", "node.hostname!=two"] {
            assert_eq!(warning(constraint, 100), None, "{constraint}");
        }
        assert!(warning("node.labels.teir==web", 0).unwrap().contains("node.labels.teir==web"));
        assert!(warning("node.id!=abc", 0).unwrap().contains("constraints"));
        assert!(warning("node.hostname==one", 101).unwrap().contains("reservations"));
    }
}

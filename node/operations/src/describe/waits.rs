//! Explains why a slot is waiting: for its data, or for a reason that its node reports.

use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::devices::{GPU, vendor_in};
use shoal_cluster::intent::model::service::generic::Supply;
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::membership::member::MemberState;
use shoal_cluster::plan::placement::VolumeObstacle;
use shoal_cluster::plan::volumes::VolumeAffinity;
use shoal_cluster::reports::waits::Wait;
use shoal_cluster::{NodeId, Views};
use shoal_engine::network::ports::shown;

use super::names::{node_name, service_name};
use super::plugins;
use super::ties::{self, Data, Tie};

/// The maximum number of ports, and of services for each port, in one explanation.
const NAMED_MAX: usize = 4;

/// Explains a reason that a node reports for starting no task in a slot.
pub(crate) fn on_node(service: &Service, wait: Wait) -> &'static str {
    match wait {
        Wait::Occupied | Wait::Job | Wait::Takeover => "waits until its previous task has exited",
        Wait::RestartPolicy => "waits for its restart delay",
        Wait::Home | Wait::SecondWriter => "waits until a node is chosen for its host paths",
        Wait::VolumeElsewhere => "waits for data that is on another node",
        Wait::VolumeHeld => "waits for a volume that is being moved, or whose copy on its node is outdated",
        Wait::NoMajority => "fenced: this side has no majority of the members",
        Wait::Addresses => "waits for an address: its node has none left",
        Wait::OtherWriter if service.spec.is_fenced() => "fenced: waits until no other node can still run its task",
        Wait::OtherWriter => "waits until no other node can still write to its data",
        Wait::RemovedWriter => "waits until a task of a removed service has stopped writing to its data",
        Wait::Resources => "waits until other tasks release the host ports or generic resources that it needs",
        Wait::Room => "waits for room there, which a running task of an unassigned slot still occupies",
        Wait::Key => "waits for the key of its environment and command: make sure that a manager is running",
        Wait::Turn => "waits until the update reaches it, and keeps its task on another node until then",
    }
}

/// Explains why its data keeps a slot from starting. Returns `None` if the slot does not depend on any data.
pub fn waits_for(views: &Views, service: &Service, slot: u32) -> Option<String> {
    if let Some(reason) = plugins::waits_for(views, service) {
        return Some(reason);
    }

    let affinity = match views.slot_affinities.get(&(service.id, slot)) {
        Some(VolumeAffinity::Makes(_)) => return None,
        Some(VolumeAffinity::At { .. }) => return waits_for_own(views, service, slot),
        Some(affinity) => affinity,
        None => views.volume_affinities.get(&service.id)?,
    };

    match affinity {
        // The first slot creates the volume.
        VolumeAffinity::Makes(_) if slot == 1 => None,
        VolumeAffinity::Makes(volume) => {
            Some(format!("waits for volume {volume}, which the service's first task creates"))
        }
        VolumeAffinity::Waits { volume, maker } => {
            let maker = views.service(maker);
            let maker = maker.map_or_default(|maker| maker.spec.name.to_string());
            Some(format!("waits for volume {volume}, which service {maker} creates"))
        }
        VolumeAffinity::At { volume, node } => {
            let state = state_of(views, node).map(|state| format!(", which {state}"));
            let data = Data::of(views, service, volume);
            Some(format!("waits for {data} on node {}{}", node_name(views, node), state.unwrap_or_default()))
        }
        VolumeAffinity::Conflict { one, other } => Some(apart(views, service, [one, other])),
    }
}

/// Describes two claims of a slot that are on different nodes.
pub fn apart(views: &Views, service: &Service, claims: [&(VolumeName, NodeId); 2]) -> String {
    let mut places = claims.map(|(name, node)| (Data::of(views, service, name), node_name(views, node)));
    places.sort();
    let [(stays, here), (other, there)] = places;

    let step = match other.volume() {
        Some(volume) => format!("run `shoal volume move {volume} {here}`"),
        None => "copy the files to one node, and record that with `shoal volume place --force`".to_owned(),
    };
    format!("its data is on two nodes: {stays} on {here}, {other} on {there}; {step}")
}

/// Explains why a slot cannot run on the node that holds its own data, and names what frees the slot.
fn waits_for_own(views: &Views, service: &Service, slot: u32) -> Option<String> {
    let obstacle = VolumeObstacle::of(&views.inputs, &views.assignments, &(service.id, slot))?;
    let tie = Tie::of(views, service, slot)?;
    let state = state_of(views, &tie.node).or(obstacle.of_node())?;
    let mut parts = vec![format!("waits for {} on node {}, which {state}", tie.data(), node_name(views, &tie.node))];

    // A named volume cannot be moved from a node that is down.
    let is_down = obstacle == VolumeObstacle::NodeDown;
    if !is_down && let Data::Anonymous(name, Some(_)) = tie.data() {
        parts.push(ties::move_command(name));
    }
    if !is_down || !tie.is_expected() {
        parts.push(tie.remedy());
    }
    if is_down {
        let lost: Vec<&str> = tie.names().map(VolumeName::as_str).collect();
        parts.push(format!(
            "if the data is lost, `shoal volume rm --force {}` lets the slot start empty elsewhere",
            lost.join(" ")
        ));
    }
    Some(parts.join("; "))
}

/// Returns a message suffix that names the host-mode ports and generic resources which limit a service's placement.
pub fn exclusive_note(views: &Views, service: &Service) -> String {
    let mut notes = vec![String::new()];
    if service.spec.endpoint.is_on_hosts() {
        notes.push("a port published with mode=host allows only one task on each node".to_owned());
    }

    let Some(input) = views.inputs.services.iter().find(|input| input.id == service.id) else {
        return notes.join("; ");
    };
    for port in input.exclusive.ports.iter().take(NAMED_MAX) {
        let others = views.ports.get(port).into_iter().flatten().filter(|claim| claim.service != service.id);
        let names: Vec<String> = others.take(NAMED_MAX).map(|claim| service_name(views, &claim.service)).collect();
        notes.push(format!("port {} is also published by {}", shown(*port), names.join(", ")));
    }
    for (kind, count) in &input.exclusive.resources {
        let supplies = views.inputs.nodes.iter().filter_map(|node| Supply::of_node(&node.engine_labels, kind));
        let total = supplies.map(|supply| supply.count()).fold(0, u64::saturating_add);
        notes.push(if let Some(vendor) = vendor_in(kind) {
            format!("the nodes that are up have {total} of the vendor {vendor}")
        } else if kind == GPU {
            let gpus = if *count == 1 { "a GPU".to_owned() } else { format!("{count} GPUs") };
            let advice = if total > 0 { " (to share GPUs, use `count: all` or `--gpus all`)" } else { "" };
            format!(
                "each task needs {gpus} that no other task has reserved, and the nodes that are up have {total}{advice}"
            )
        } else {
            format!(
                "each task reserves {kind}={count}, and the nodes declare {total} in total \
                 (`shoal up --node-generic-resource`)"
            )
        });
    }
    notes.join("; ")
}

/// Explains why a node cannot run tasks, as a phrase such as "is down". Returns `None` if it can run tasks.
pub fn state_of(views: &Views, node: &NodeId) -> Option<&'static str> {
    let Some(member) = views.member(node) else { return Some("is no longer a member") };
    if views.removed.get(node).is_some_and(|by| by != node) {
        return Some("was removed");
    }

    match member.state {
        MemberState::Down => return Some("is down"),
        MemberState::Left => return Some("has left"),
        MemberState::Alive | MemberState::Suspect => {}
    }

    match views.nodes.get(node).map_or_default(|node| node.spec.availability) {
        Availability::Active => None,
        Availability::Pause => Some("is paused"),
        Availability::Drain => Some("is drained"),
    }
}

/// Returns a warning if a task's reservation is larger than every node.
pub fn fits_nowhere(views: &Views, spec: &ServiceSpec) -> Option<String> {
    let reserved = spec.reserved;
    let mut nodes = views.listed().map(|member| &member.meta);
    let fits = nodes.any(|node| reserved.nano_cpus <= node.nano_cpus && reserved.memory_bytes <= node.memory_bytes);
    (!fits).then(|| format!("no node is large enough for the reservations of {}, so no new task can start", spec.name))
}

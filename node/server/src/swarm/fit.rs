//! Warns about a spec that no node can run.

use shoal_cluster::Views;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::plan::placement::Amounts;
use shoal_operations::describe::waits;

/// Nodes that are drained or full count too, because that can change without another write.
pub(super) fn warning(views: &Views, previous: Option<&ServiceSpec>, spec: &ServiceSpec) -> Option<String> {
    if let Some(too_large) = waits::fits_nowhere(views, spec) {
        return Some(too_large);
    }

    let constraints = &spec.placement.constraints;
    let is_unchanged =
        previous.is_some_and(|old| old.placement.constraints == *constraints && old.reserved == spec.reserved);
    if constraints.is_empty() || is_unchanged {
        return None;
    }

    let name = &spec.name;
    let reserved = Amounts { nano_cpus: spec.reserved.nano_cpus, memory_bytes: spec.reserved.memory_bytes };
    let eligible: Vec<_> =
        views.inputs.nodes.iter().filter(|node| constraints.iter().all(|one| node.meets(one))).collect();
    let reason = if eligible.is_empty() {
        let texts: Vec<String> = constraints.iter().map(ToString::to_string).collect();
        format!("meets the constraints of {name} ({})", texts.join(", "))
    } else if !eligible.iter().any(|node| reserved.fits(&node.capacity)) {
        format!("that may run {name} is large enough for its reservations")
    } else {
        return None;
    };

    let nodes = if views.listed().all(|member| member.state.is_up()) { "no node" } else { "no available node" };
    Some(format!("{nodes} {reason}, so no new task can start: compare them with `shoal node inspect`"))
}

//! Explains what a node without a majority waits for.

use std::collections::BTreeSet;

use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_engine::driver::commands::{isolation, out_of_date};

use super::names::{node_name, service_name};

const ADVICE: &str = "if the missing nodes are off, run `shoal failover now`";

/// Explains why a node does not take over the slots of a service, if that is so.
pub fn waits_at(views: &Views, node: &NodeId, service: &ServiceId) -> Option<String> {
    let failover = views.failovers.get(node).filter(|failover| failover.waiting.contains(service))?;
    Some(match isolation(failover.standing) {
        Some(state) => format!("waits because node {} {state}; {ADVICE}", node_name(views, node)),
        None => format!("waits for the failover delay; {ADVICE}"),
    })
}

/// Returns the warnings of `shoal status`.
pub fn warnings(views: &Views) -> Vec<String> {
    let mut warnings = Vec::from_iter(out_of_date(views.standing));

    let waiting = views.failovers.values().flat_map(|failover| &failover.waiting);
    let names: BTreeSet<String> = waiting.map(|id| service_name(views, id)).collect();
    if !names.is_empty() {
        warnings.push(format!("tasks of {} wait for a failover: {ADVICE}", Vec::from_iter(names).join(", ")));
    }

    let mut jobs = views.services.iter().filter(|job| job.scheduled.is_some());
    if views.standing.is_isolated() && jobs.any(|job| !job.spec.runs_on_both_sides()) {
        warnings.push(format!("scheduled jobs wait if the missing nodes could run them: {ADVICE}"));
    }
    warnings
}

//! Lists this node's standalone containers for the dashboard and the metrics.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use shoal_api::escape::short_line;
use shoal_api::resources::{NodeContainers, StandaloneContainer};
use shoal_containers::Stats;

use super::resources;
use crate::standalone::{Container, Standalone};

/// The maximum number of containers that a node lists for other nodes.
pub const LISTED_MAX: usize = 500;
const PORTS_MAX: usize = 8;
const TEXT_BYTES_MAX: usize = 300;

/// Returns all containers without their usage. Active containers come first, and then the newest.
pub fn list(standalone: &Standalone) -> Vec<StandaloneContainer> {
    let mut containers = standalone.list();
    containers.sort_by_cached_key(|container| {
        let record = container.record();
        Reverse((record.state.is_active(), record.created_ms))
    });
    containers.iter().map(|container| describe(standalone, container)).collect()
}

/// Returns the counters of the running containers by their IDs.
pub async fn stats(standalone: &Standalone) -> BTreeMap<String, Stats> {
    let running = standalone.list().into_iter().filter(|container| container.record().state.is_running());
    let ids: Vec<String> = running.map(|container| container.id.clone()).collect();
    resources::of_containers(&standalone.runtime, ids).await.into_iter().collect()
}

/// Returns the first [`LISTED_MAX`] containers with their usage.
pub(super) async fn read(standalone: &Standalone) -> NodeContainers {
    let mut containers = list(standalone);
    let left_out = containers.len().saturating_sub(LISTED_MAX);
    containers.truncate(LISTED_MAX);

    let stats = stats(standalone).await;
    for container in &mut containers {
        container.usage = stats.get(&container.id).map(resources::summarise);
    }
    NodeContainers { containers, left_out }
}

fn describe(standalone: &Standalone, container: &Container) -> StandaloneContainer {
    let description = standalone.describe(container);
    let state = &description.state;
    let health = if state.is_running() { state.health.as_ref() } else { None };

    // A port is listed once for each address family.
    let open = description.open_ports();
    let ports: BTreeSet<_> = open.iter().filter_map(|port| Some((port.public_port?, port.private_port))).collect();

    StandaloneContainer {
        id: container.id.clone(),
        name: description.settings.name.clone(),
        image: short_line(&description.settings.image_name, TEXT_BYTES_MAX),
        status: state.status.word().to_owned(),
        health: health.map(|health| health.status.word().to_owned()),
        exit_code: state.exit_code,
        error: short_line(&state.error, TEXT_BYTES_MAX),
        is_oom_killed: state.is_oom_killed,
        restarts: state.restart_count,
        started_ms: state.started_ms,
        finished_ms: state.finished_ms,
        more_ports: ports.len().saturating_sub(PORTS_MAX),
        ports: ports.into_iter().take(PORTS_MAX).collect(),
        usage: None,
    }
}

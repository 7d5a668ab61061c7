//! Describes the paths of the tunnels between nodes, for `shoal status` and `shoal doctor`.

use std::collections::BTreeSet;

use futures::StreamExt;
use shoal_api::status::{PathStatus, RelayStatus};
use shoal_cluster::{NodeId, Views};
use shoal_overlay::{Overlay, RelayLoad, Via};

use super::queries::{Queries, Query};

/// Returns the paths from this node to all members that are up and need a tunnel, sorted by name.
pub fn local(own: &NodeId, overlay: &Overlay, views: &Views) -> Vec<PathStatus> {
    let working = overlay.paths().borrow().clone();
    let idle = overlay.stats().idle;
    let mut paths = Vec::new();

    for peer in views.routes.peers.keys().filter(|peer| !idle.contains(peer)) {
        let mut status = PathStatus { from: name(views, own), to: name(views, peer), ..PathStatus::default() };
        if let Some(path) = working.get(peer) {
            status.round_trip_us = u64::try_from(path.round_trip.as_micros()).ok();
            status.mtu = Some(path.mtu);
            match path.via {
                Via::Direct(address) => status.address = Some(address),
                Via::Relay(relay) => status.relay = Some(name(views, &relay)),
            }
        }
        paths.push(status);
    }

    paths.sort_unstable();
    paths
}

/// Returns the paths from all nodes that respond, sorted by name.
pub async fn of_all_nodes(queries: &Queries, views: &Views) -> Vec<PathStatus> {
    let asked = views.members.iter().map(|member| (member.id, Query::Paths)).collect();
    let responses: Vec<_> = queries.ask_each::<Vec<PathStatus>>(asked).collect().await;

    let names: BTreeSet<&str> = views.members.iter().map(|member| member.meta.name.as_str()).collect();
    let has_known_names = |path: &PathStatus| path.relay.iter().chain([&path.to]).all(|name| names.contains(&**name));

    let mut paths = Vec::new();
    for (node, response) in responses {
        // A node can describe only its own paths.
        let reported = response.unwrap_or_default().into_iter().filter(has_known_names).take(names.len());
        paths.extend(reported.map(|path| PathStatus { from: name(views, &node), ..path }));
    }

    paths.sort_unstable();
    paths
}

pub fn relay(overlay: &Overlay) -> RelayStatus {
    let RelayLoad { forwarded_bytes, dropped_bytes, limit_mbit } = overlay.relay_load();
    RelayStatus { forwarded_bytes, dropped_bytes, limit_mbit }
}

fn name(views: &Views, node: &NodeId) -> String {
    views.member(node).map_or_else(|| node.to_string(), |member| member.meta.name.to_string())
}

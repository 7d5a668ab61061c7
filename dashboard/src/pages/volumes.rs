//! The list of volumes. Locations come from the snapshot, and sizes and unassigned volumes from the nodes.

use std::collections::BTreeMap;

use askama::Template;
use shoal_api::storage::ClusterVolume;

use super::{Content, Context};
use crate::address::matches;
use crate::format::bytes;
use crate::widgets::{Badge, Empty, Pager, Search};

#[derive(Template)]
#[template(path = "volumes.html")]
struct Volumes<'a> {
    search: Search<'a>,
    rows: Vec<Row<'a>>,
    is_loading: bool,
    notes: Vec<String>,
    pager: Pager,
    empty: Empty,
}

struct Row<'a> {
    name: &'a str,
    driver: &'a str,
    node: Option<&'a str>,
    badge: Badge,
    size: String,
    services: &'a [String],
}

pub(super) fn render(context: &Context<'_>) -> Content {
    let snapshot = context.snapshot;
    let (measured, notes): (&[ClusterVolume], Vec<String>) = match &context.measurements.volumes {
        None => (&[], Vec::new()),
        Some(Err(error)) => (&[], vec![format!("Sizes are unknown: {error}")]),
        Some(Ok(found)) => {
            let notes = found.unanswered.iter().map(|(node, reason)| format!("Sizes on {node} are unknown: {reason}."));
            (&found.volumes, notes.collect())
        }
    };
    let sizes: BTreeMap<&str, u64> = measured
        .iter()
        .filter(|volume| volume.assigned)
        .filter_map(|volume| Some((volume.name.as_str(), volume.bytes?)))
        .collect();

    let assigned = snapshot.volumes.iter().map(|volume| {
        let node = volume.node.map(|node| &snapshot.nodes[node]);
        Row {
            name: &volume.name,
            driver: "local",
            node: node.map(|node| node.name.as_str()),
            badge: badge(!node.is_some_and(|node| node.state.is_up()), &volume.services),
            size: sizes.get(volume.name.as_str()).copied().map(bytes).unwrap_or_default(),
            services: &volume.services,
        }
    });
    let others = measured.iter().filter(|volume| !volume.assigned).map(|volume| Row {
        name: &volume.name,
        driver: &volume.driver,
        node: volume.node.as_deref(),
        badge: badge(volume.lost, &volume.services),
        size: volume.bytes.map(bytes).unwrap_or_default(),
        services: &volume.services,
    });

    let mut rows: Vec<Row<'_>> = assigned.chain(others).collect();
    let empty = if rows.is_empty() {
        Empty::new("No volumes yet", "A volume is created on a node when the first task that mounts it starts.")
    } else {
        Empty::no_matches()
    };
    rows.retain(|row| matches(context.term(), [row.name].into_iter().chain(row.node)));
    rows.sort_by_key(|row| (row.name, row.node));
    let pager = Pager::cut(&mut rows, context.address);

    let is_loading = context.measurements.volumes.is_none();
    Content::new(
        "Volumes",
        "Volumes",
        &Volumes { search: context.search("Search volumes"), rows, is_loading, notes, pager, empty },
    )
}

fn badge(is_lost: bool, services: &[String]) -> Badge {
    match services {
        _ if is_lost => Badge::new("bad", "Node is down"),
        [] => Badge::new("idle", "Unused"),
        _ => Badge::new("ok", "In use"),
    }
}

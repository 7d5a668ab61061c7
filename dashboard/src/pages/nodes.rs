//! The list of nodes, and the page of one node.

use std::collections::BTreeSet;

use askama::Template;
use shoal_api::escape::short_line;
use shoal_cluster::intent::model::node::Availability;

use super::{Content, Context};
use crate::address::matches;
use crate::format::counted;
use crate::history::Subject;
use crate::snapshot::Node;
use crate::widgets::{
    Badge, Charts, ContainerTable, DETAIL_BYTES_MAX, Empty, Meter, Pager, Problems, Search, Squares, TaskTable,
};

#[derive(Template)]
#[template(path = "nodes.html")]
struct List<'a> {
    search: Search<'a>,
    rows: Vec<Row<'a>>,
    pager: Pager,
    empty: Empty,
}

struct Row<'a> {
    node: &'a Node,
    badge: Badge,
    meters: [Meter; 3],
    tasks: String,
    squares: Squares,
}

#[derive(Template)]
#[template(path = "node.html")]
struct Detail<'a> {
    node: &'a Node,
    badge: Badge,
    may_change: bool,
    problems: Problems,
    meters: [Meter; 3],
    charts: Charts<'a>,
    containers: ContainerTable<'a>,
    labels: Vec<String>,
    volumes: BTreeSet<&'a str>,
    tasks: TaskTable<'a>,
}

pub(super) fn list(context: &Context<'_>) -> Content {
    let snapshot = context.snapshot;
    let mut nodes: Vec<_> = snapshot.nodes.iter().zip(snapshot.tasks_by_node()).collect();
    nodes.retain(|(node, _)| {
        matches(context.term(), [&node.name, &node.address].into_iter().chain(&node.labels).map(String::as_str))
    });
    let pager = Pager::cut(&mut nodes, context.address);

    let limit = Squares::limit_for(nodes.len());
    let rows = nodes.into_iter().map(|(node, tasks)| Row {
        node,
        badge: Badge::of_node(node),
        meters: Meter::of_nodes(&[node], context.measurements),
        tasks: counted(tasks.len(), "task"),
        squares: Squares::of_tasks(snapshot, tasks.into_iter(), limit),
    });

    let page = List { search: context.search("Search nodes"), rows: rows.collect(), pager, empty: Empty::no_matches() };
    Content::new("Nodes", "Nodes", &page)
}

pub(super) async fn show(context: &Context<'_>, name: &str) -> Content {
    let snapshot = context.snapshot;
    let Some(position) = snapshot.node_position(name) else { return Content::not_found("This node") };
    let node = &snapshot.nodes[position];

    let mut services: Vec<_> = snapshot.services.iter().collect();
    services.retain(|service| service.tasks.iter().any(|task| task.node == Some(position)));

    // The volumes of global services and of standalone containers are not assigned, so only their node knows them.
    let assigned = snapshot.volumes.iter().filter(|volume| volume.node == Some(position));
    let mut volumes: BTreeSet<&str> = assigned.map(|volume| volume.name.as_str()).collect();
    if let Some(Ok(found)) = &context.measurements.volumes {
        let here = found.volumes.iter().filter(|volume| volume.node.as_ref() == Some(&node.name));
        volumes.extend(here.map(|volume| volume.name.as_str()));
    }

    let page = Detail {
        charts: Charts::new(context, Subject::Node(node.id), &services, context.measurements.load_of(&[node])).await,
        containers: ContainerTable::new(context),
        node,
        badge: Badge::of_node(node),
        may_change: context.may_change(None),
        problems: Problems::of_page(context, &format!("/nodes/{}", node.name)),
        meters: Meter::of_nodes(&[node], context.measurements),
        labels: node.labels.iter().map(|label| short_line(label, DETAIL_BYTES_MAX)).collect(),
        volumes,
        tasks: TaskTable::new(context, snapshot.tasks().filter(|(_, task)| task.node == Some(position)).collect()),
    };
    Content::new("Nodes", &node.name, &page)
}

//! Searches the objects of all kinds.

use askama::Template;
use shoal_api::escape::short_line;

use super::{Content, Context};
use crate::address::{Address, matches};
use crate::format::counted;
use crate::snapshot::{Inventory, Snapshot};
use crate::widgets::{Badge, Empty, containers, page_of};

/// The maximum number of results of each kind.
const SHOWN_MAX: usize = 12;
const TEXT_BYTES_MAX: usize = 200;
/// A shorter term would match IDs by chance.
const ID_BYTES_MIN: usize = 4;

#[derive(Template)]
#[template(path = "search.html")]
struct Results<'a> {
    term: &'a str,
    /// The title and the results of each kind that has any.
    groups: Vec<(&'static str, Vec<Hit>)>,
    notes: Vec<String>,
    empty: Empty,
}

struct Hit {
    name: String,
    link: String,
    detail: String,
    badge: Option<Badge>,
}

impl Hit {
    fn new(name: &str, link: String, detail: &str, badge: Option<Badge>) -> Self {
        Self { name: short_line(name, TEXT_BYTES_MAX), link, detail: short_line(detail, TEXT_BYTES_MAX), badge }
    }

    /// Describes an object that has no page of its own, and links to its row in a list.
    fn in_list(list: &str, name: &str, detail: &str) -> Self {
        Self::new(name, format!("/{list}{}", Address::default().with("q", name)), detail, None)
    }
}

pub(super) fn render(context: &Context<'_>) -> Content {
    let term = context.term().trim();
    let hint = "Find a service, task, node, container, image, volume, network, secret, config, host name or problem.";
    let empty = Empty::new(if term.is_empty() { "Search the whole cluster" } else { "Nothing matches" }, hint);
    let mut page = Results { term: context.term(), groups: Vec::new(), notes: Vec::new(), empty };

    if !term.is_empty() {
        let snapshot = context.snapshot;
        let (rows, notes) = containers(context);
        let found = rows.into_iter().map(|row| Hit {
            badge: Some(row.badge),
            ..Hit::in_list("containers", &row.name, &format!("{} on {}", row.image, row.node))
        });

        page.notes = notes;
        page.groups = vec![
            ("Problems", problems(snapshot, term)),
            ("Services and jobs", services(snapshot, term)),
            ("Nodes", nodes(snapshot, term)),
            ("Containers", found.collect()),
        ];
        page.groups.extend(named_objects(snapshot, &context.backend.inventory(), term));
        page.groups.push(("Tasks", tasks(snapshot, term)));
    }

    page.groups.retain(|(_, hits)| !hits.is_empty());
    for (_, hits) in &mut page.groups {
        hits.sort_by_key(|hit| !hit.name.eq_ignore_ascii_case(term));
    }
    Content::new("Search", "Search", &page)
}

fn is_id(term: &str, id: impl ToString) -> bool {
    term.len() >= ID_BYTES_MIN && id.to_string().starts_with(term)
}

fn problems(snapshot: &Snapshot, term: &str) -> Vec<Hit> {
    let found = snapshot.problems.iter().filter(|one| matches(term, [one.kind.word(), &one.summary, &one.cause]));
    found.map(|one| Hit::new(&one.summary, page_of(one).unwrap_or("/".to_owned()), one.kind.word(), None)).collect()
}

fn services(snapshot: &Snapshot, term: &str) -> Vec<Hit> {
    let mut hits = Vec::new();
    for service in &snapshot.services {
        let details = [&service.image].into_iter().chain(&service.routes).chain(&service.ports);
        let detail = details.map(String::as_str).collect::<Vec<_>>().join(" · ");
        let stack = service.stack.as_deref().unwrap_or_default();
        if matches(term, [stack, &service.name, &detail]) || is_id(term, service.id) {
            let link = format!("/services/{}", service.name);
            hits.push(Hit::new(&service.name, link, &detail, Some(Badge::of_service(service))));
        }
    }
    hits
}

fn nodes(snapshot: &Snapshot, term: &str) -> Vec<Hit> {
    let mut hits = Vec::new();
    for node in &snapshot.nodes {
        let texts = node.labels.iter().chain([&node.name, &node.address]);
        if matches(term, texts.map(String::as_str)) || is_id(term, node.id) {
            hits.push(Hit::new(&node.name, format!("/nodes/{}", node.name), &node.address, Some(Badge::of_node(node))));
        }
    }
    hits
}

/// An ended task is found only by its ID or its error, because its name and its address pass to other tasks.
fn tasks(snapshot: &Snapshot, term: &str) -> Vec<Hit> {
    let mut hits = Vec::new();
    for (service, task) in snapshot.tasks() {
        let Some(id) = task.id else { continue };
        let name = snapshot.task_name(service, task);
        let address = task.address.map_or_default(|address| address.to_string());
        let is_current_match = !task.state.is_history() && (matches(term, [&*name]) || address == term);
        if is_current_match || matches(term, [&*task.detail]) || is_id(term, id) {
            let node = task.node.map_or("a removed node", |node| &snapshot.nodes[node].name);
            let mut details = vec![node, &address, &task.detail];
            details.retain(|detail| !detail.is_empty());
            hits.push(Hit::new(
                &name,
                format!("/tasks/{id}"),
                &details.join(" · "),
                Some(Badge::of_task(service, task)),
            ));
        }
    }
    hits
}

fn named_objects(snapshot: &Snapshot, inventory: &Inventory, term: &str) -> [(&'static str, Vec<Hit>); 5] {
    let mut hosts = Vec::new();
    for service in &snapshot.services {
        let names = service.routes.iter().filter_map(|route| route.split('/').next());
        hosts.extend(names.map(|host| Hit::in_list("certificates", host, &service.name)));
    }
    let images = inventory.images.iter().map(|one| Hit::in_list("images", &one.name, &used_by(&one.services)));
    let volumes = snapshot.volumes.iter().map(|one| Hit::in_list("volumes", &one.name, &used_by(&one.services)));
    let networks = snapshot.networks.iter().map(|one| Hit::in_list("networks", &one.name, &used_by(&one.services)));
    let data = inventory.data.iter().map(|one| Hit::in_list("secrets", &one.name, one.kind.word()));

    let mut groups = [
        ("Certificates", hosts),
        ("Images", images.collect()),
        ("Volumes", volumes.collect()),
        ("Networks", networks.collect()),
        ("Secrets and configs", data.collect()),
    ];
    for (_, hits) in &mut groups {
        hits.retain(|hit| matches(term, [&*hit.name]));
    }
    groups
}

fn used_by(services: &[String]) -> String {
    format!("Used by {}", counted(services.len(), "service"))
}

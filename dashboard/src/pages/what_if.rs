//! Shows what would happen if the selected nodes failed. The forecast comes from the planner, as for `shoal plan`.

use std::collections::{BTreeSet, HashMap};

use askama::Template;
use shoal_api::escape::short_line;
use shoal_api::forecast::{Impact, Outcome};
use shoal_api::status::{Moved, PlanAnswer};
use shoal_client::ClientError;

use super::{Content, Context};
use crate::format::counted;
use crate::snapshot::{Amounts, Node, Service, Snapshot, Volume};
use crate::widgets::{Badge, DETAIL_BYTES_MAX, Meter, Pager, Square, Squares};

/// The maximum number of affected services and of waiting volumes on the page.
const LISTED_MAX: usize = 50;

#[derive(Template)]
#[template(path = "what_if.html")]
struct WhatIf<'a> {
    cards: Vec<Card<'a>>,
    /// `None` if no node is selected.
    forecast: Option<Forecast<'a>>,
}

/// A node with the tasks that it would run.
struct Card<'a> {
    node: &'a Node,
    is_failed: bool,
    tasks: String,
    arriving: usize,
    squares: Squares,
    meters: [Meter; 2],
}

struct Forecast<'a> {
    tone: &'static str,
    headline: String,
    notes: Vec<&'static str>,
    moved: usize,
    stuck: usize,
    waiting_volumes: usize,
    volumes: Vec<(&'a Volume, &'a str)>,
    affected: usize,
    services: Vec<(Badge, Impact)>,
    /// The moves, starting with the slots that would get no node.
    moves: Vec<Moved>,
    pager: Pager,
}

pub(super) async fn render(context: &Context<'_>) -> Result<Content, ClientError> {
    let snapshot = context.snapshot;
    let named = context.address.all("fail").filter_map(|name| snapshot.node_position(name));
    let failed: BTreeSet<usize> = named.filter(|position| snapshot.nodes[*position].state.is_up()).collect();

    let changes: Vec<String> = failed.iter().map(|position| format!("fail:{}", snapshot.nodes[*position].id)).collect();
    let plan = context.api.plan(&changes).await?;

    let page = WhatIf {
        cards: cards(snapshot, &failed, &plan),
        forecast: (!failed.is_empty()).then(|| forecast(context, &failed, &plan)),
    };
    Ok(Content::new("What if", "What if", &page))
}

fn cards<'a>(snapshot: &'a Snapshot, failed: &BTreeSet<usize>, plan: &PlanAnswer) -> Vec<Card<'a>> {
    let services: HashMap<&str, &Service> =
        snapshot.services.iter().map(|service| (service.name.as_str(), service)).collect();
    let moves: HashMap<&str, &Moved> = plan.moves.iter().map(|moved| (moved.slot.as_str(), moved)).collect();
    let is_global = |slot: &str| services.get(service_of(slot)).is_some_and(|service| service.is_global);
    let name = |slot: &str| if is_global(slot) { service_of(slot).to_owned() } else { slot.to_owned() };

    let mut squares: HashMap<&str, Vec<Square>> = HashMap::new();
    let mut reserved: HashMap<&str, Amounts> = HashMap::new();
    for assigned in &plan.assignments {
        let square = match moves.get(assigned.slot.as_str()).and_then(|moved| moved.from.as_ref()) {
            Some(from) => Square { class: "new", title: format!("{} from {from}", assigned.slot) },
            None => Square { class: "stay", title: name(&assigned.slot) },
        };
        squares.entry(&assigned.node).or_default().push(square);
        if let Some(service) = services.get(service_of(&assigned.slot)) {
            reserved.entry(&assigned.node).or_default().add(service.reserved);
        }
    }

    let failed_names: BTreeSet<&str> = failed.iter().map(|position| snapshot.nodes[*position].name.as_str()).collect();
    for moved in &plan.moves {
        let Some(from) = moved.from.as_deref().filter(|from| failed_names.contains(from)) else { continue };
        squares.entry(from).or_default().push(match &moved.to {
            Some(to) => Square { class: "gone", title: format!("{} moves to {to}", moved.slot) },
            None if is_global(&moved.slot) => Square { class: "gone", title: format!("{} ends", name(&moved.slot)) },
            None => Square { class: "bad", title: format!("{} gets no node", moved.slot) },
        });
    }

    let limit = Squares::limit_for(snapshot.nodes.len());
    let card = |(position, node): (usize, &'a Node)| {
        let name = if node.state.is_up() { node.name.as_str() } else { "" };
        let mut squares = squares.remove(name).unwrap_or_default();
        squares.sort_by_key(|square| matches!(square.class, "new" | "bad"));
        let tasks = counted(squares.len(), "task");
        Card {
            node,
            is_failed: failed.contains(&position),
            arriving: squares.iter().filter(|square| square.class == "new").count(),
            squares: Squares::new(squares, limit, "stay", tasks.clone()),
            tasks,
            meters: Meter::of_reservations(reserved.get(name).copied().unwrap_or_default(), node.capacity),
        }
    };
    snapshot.nodes.iter().enumerate().map(card).collect()
}

fn forecast<'a>(context: &Context<'a>, failed: &BTreeSet<usize>, plan: &PlanAnswer) -> Forecast<'a> {
    let snapshot = context.snapshot;
    let (tone, headline) = headline(&plan.impacts);

    let mut notes = Vec::new();
    let mut survivors = snapshot.nodes.iter().enumerate().filter(|(position, _)| !failed.contains(position));
    if !survivors.any(|(_, node)| node.state.is_up() && node.is_manager) {
        notes.push("No manager would be left, so the cluster would accept no changes until one returns.");
    }

    if plan.moved > plan.moves.len() as u64 {
        notes.push("So many tasks would move that only some of them are counted and listed.");
    }

    // Moves matter only for services with a working task, and the tasks of a global service never move.
    let mut listed: BTreeSet<&str> = plan.impacts.iter().map(|impact| impact.service.as_str()).collect();
    for service in snapshot.services.iter().filter(|service| service.is_global) {
        listed.remove(service.name.as_str());
    }
    let moves = plan.moves.iter().filter(|moved| moved.from.is_some() && listed.contains(service_of(&moved.slot)));
    let mut moves: Vec<&Moved> = moves.collect();
    moves.sort_by_key(|moved| (moved.to.is_some(), service_of(&moved.slot)));
    let stuck = moves.iter().filter(|moved| moved.to.is_none()).count();
    let moved = moves.len() - stuck;
    let pager = Pager::cut(&mut moves, context.address);

    let volumes = snapshot.volumes.iter().filter_map(|volume| {
        let node = volume.node.filter(|node| failed.contains(node))?;
        Some((volume, snapshot.nodes[node].name.as_str()))
    });
    Forecast {
        tone,
        headline,
        notes,
        moved,
        stuck,
        waiting_volumes: volumes.clone().count(),
        volumes: volumes.take(LISTED_MAX).collect(),
        affected: plan.impacts.len(),
        services: plan.impacts.iter().take(LISTED_MAX).map(|impact| (badge(impact.outcome), impact.clone())).collect(),
        moves: moves
            .into_iter()
            .map(|moved| Moved { why: short_line(&moved.why, DETAIL_BYTES_MAX), ..moved.clone() })
            .collect(),
        pager,
    }
}

/// Describes the worst outcome. `impacts` is sorted by outcome.
fn headline(impacts: &[Impact]) -> (&'static str, String) {
    let worst = impacts.first().map_or(Outcome::Available, |impact| impact.outcome);
    let services = match impacts.iter().take_while(|impact| impact.outcome == worst).count() {
        _ if worst == Outcome::Available => "Every working service".to_owned(),
        1 => impacts[0].service.clone(),
        several => counted(several, "service"),
    };
    (badge(worst).tone, format!("{services} {}", worst.predicate()))
}

fn badge(outcome: Outcome) -> Badge {
    match outcome {
        Outcome::Stops => Badge::new("bad", "Stops"),
        Outcome::Outage => Badge::new("warn", "Outage"),
        Outcome::Interrupted => Badge::new("warn", "Interrupted"),
        Outcome::Shrinks => Badge::new("warn", "Fewer tasks"),
        Outcome::Available => Badge::new("ok", "Keeps running"),
    }
}

/// Returns the service of a slot such as `web.1`.
fn service_of(slot: &str) -> &str {
    slot.rsplit_once('.').map_or(slot, |(service, _)| service)
}

//! The overview, which says whether everything is fine.

mod summary;

use askama::Template;
use shoal_api::timestamp::now_ms;

use self::summary::Summary;
use super::{Content, Context};
use crate::format::counted;
use crate::history::Subject;
use crate::snapshot::{Node, Service};
use crate::widgets::{Badge, Charts, Empty, Meter, PastRow, PastTable, Problems, ServiceTable, Squares};

/// The number of services that the overview lists.
const SERVICES_SHOWN: usize = 8;
/// The overview lists this many of the problems that have ended within [`RECENT_MS`].
const PAST_SHOWN: usize = 5;
const RECENT_MS: u64 = 24 * 3_600_000;

#[derive(Template)]
#[template(path = "overview.html")]
struct Overview<'a> {
    summary: Summary,
    subtitle: String,
    meters: [Meter; 3],
    charts: Charts<'a>,
    problems: Problems,
    /// The services whose canary only an operator can promote.
    canaries: Vec<&'a Service>,
    past: PastTable,
    nodes: Vec<NodeCard<'a>>,
    services: Result<ServiceTable<'a>, Empty>,
    service_count: usize,
}

struct NodeCard<'a> {
    node: &'a Node,
    badge: Badge,
    squares: Squares,
    tasks: String,
}

pub(super) async fn render(context: &Context<'_>) -> Content {
    let snapshot = context.snapshot;
    let up: Vec<&Node> = snapshot.nodes.iter().filter(|node| node.state.is_up()).collect();
    let mut services: Vec<&Service> = snapshot.services.iter().collect();
    let charts = Charts::new(context, Subject::Cluster, &services, context.measurements.load_of(&up)).await;

    services.retain(|service| !service.is_job);
    let service_count = services.len();
    services.sort_by_cached_key(|service| {
        (service.problem.is_none(), matches!(Badge::of_service(service).tone, "ok" | "idle"))
    });
    services.truncate(SERVICES_SHOWN);

    let limit = Squares::limit_for(snapshot.nodes.len());
    let nodes = snapshot.nodes.iter().zip(snapshot.tasks_by_node()).map(|(node, tasks)| NodeCard {
        node,
        badge: Badge::of_node(node),
        tasks: counted(tasks.len(), "task"),
        squares: Squares::of_tasks(snapshot, tasks.into_iter(), limit),
    });

    let managers = up.iter().filter(|node| node.is_manager).count();
    let page = Overview {
        summary: Summary::of(snapshot),
        subtitle: format!("{} up. The cluster accepts changes as long as one is.", counted(managers, "manager")),
        service_count,
        meters: Meter::of_nodes(&up, context.measurements),
        charts,
        problems: Problems::new(context, snapshot.problems.iter()),
        canaries: snapshot.services.iter().filter(|service| needs_promotion(service)).collect(),
        past: recently_ended(context),
        nodes: nodes.collect(),
        services: if services.is_empty() {
            Err(super::services::none_yet())
        } else {
            Ok(ServiceTable::new(snapshot, &services))
        },
    };
    Content::new("Overview", "Overview", &page)
}

fn needs_promotion(service: &Service) -> bool {
    service.rollout.as_ref().is_some_and(|rollout| rollout.needs_promotion)
}

fn recently_ended(context: &Context<'_>) -> PastTable {
    let since_ms = now_ms().saturating_sub(RECENT_MS);
    let log = context.history.problems();
    let recent = log.newest_first().filter(|entry| entry.ended_ms().is_some_and(|ended_ms| ended_ms >= since_ms));
    PastTable { rows: recent.take(PAST_SHOWN).map(PastRow::new).collect() }
}

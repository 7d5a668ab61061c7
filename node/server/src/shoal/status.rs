//! Handles `/shoal/status`, `/shoal/usage` and `/shoal/upgrade`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{RawQuery, State};
use axum::http::StatusCode;
use data_encoding::HEXLOWER;
use shoal_api::problems::Problem;
use shoal_api::status::{
    DigestReport, HoldFormat, MemberStatus, NodeBehind, NodeStatus, Reserved, Status, UpgradeStatus,
};
use shoal_api::timestamp::now_ms;
use shoal_cluster::address::{BLOCK_PREFIX_V4, BLOCK_PREFIX_V6};
use shoal_cluster::membership::member::{Member, MemberState};
use shoal_cluster::reports::usage::Usage;
use shoal_cluster::view::PeerAgreement;
use shoal_cluster::{Command, Views};
use shoal_engine::driver::commands::CommandRequest;
use shoal_engine::monitoring::paths;
use shoal_operations::cluster::{ClusterAccess, NodeInfo};
use shoal_operations::describe::upgrade::{is_held_back, runs_recorded_release};
use shoal_operations::describe::{evidence, ties};
use shoal_operations::monitoring::MonitoringAccess;
use shoal_operations::problems;
use shoal_operations::status::{self, ServiceStatus};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::swarm::nodes::role_word;

/// Timeout for collecting fresh digests from the other members.
const COMPARE_MAX: Duration = Duration::from_millis(500);
/// Number of members to ask first. If these disagree, the plan is still changing and asking the rest is pointless.
const SAMPLE: usize = 8;

/// `GET /shoal/status`
pub async fn status(State(node): State<MonitoringAccess>, RawQuery(query): RawQuery) -> Json<Status> {
    let views = compared(&node.cluster).await;
    let about = &node.cluster.about;
    let tunnels = (about.tunnels)();
    let mut members: Vec<MemberStatus> = views
        .members
        .iter()
        .filter(|found| found.id == about.id || !views.removed.contains_key(&found.id))
        .map(|found| member(&views, found, tunnels.get(&found.id).copied()))
        .collect();
    members.sort_by(|one, other| (&one.name, &one.id).cmp(&(&other.name, &other.id)));

    let sources = node.monitoring.member.as_ref();
    let wants_all = query.is_some_and(|query| query.split('&').any(|pair| pair == "paths=all"));
    let overlay = || sources?.overlay.upgrade();
    let paths = match sources.filter(|_| wants_all && node.cluster.check_manager().is_ok()) {
        Some(sources) => paths::of_all_nodes(&sources.queries, &views).await,
        None => overlay().map_or_default(|overlay| paths::local(&about.id, &overlay, &views)),
    };

    let problems = problems::current(&node.cluster, &views);
    let services: Vec<ServiceStatus<'_>> = status::all(&views, now_ms()).collect();
    let notes = node.cluster.ignored_settings();
    let unchecked = views.services.iter().filter(|service| evidence::is_unchecked(&views, service));

    Json(Status {
        shoal: shoal_mesh::identity::short(&about.shoal),
        agreed: agreed(&views, about),
        warnings: problems
            .iter()
            .flat_map(Problem::with_effects)
            .map(as_warning)
            .chain(notes.iter().cloned())
            .collect(),
        problems: Some(problems),
        notes,
        node: own(&views, &node.cluster),
        intent: HEXLOWER.encode(&views.agreement.intent),
        plan: HEXLOWER.encode(&views.agreement.plan),
        members,
        services: views.services.len() as u64,
        tasks_wanted: services.iter().map(ServiceStatus::wanted).sum(),
        tasks_running: services.iter().map(ServiceStatus::working).sum(),
        unchecked: unchecked.map(|service| service.spec.name.to_string()).collect(),
        ties: ties::notes(&views),
        reserved: Reserved::of(&views.inputs, &views.assignments),
        upgrade: upgrade(&views),
        paths,
        relay: overlay().map_or_default(|overlay| paths::relay(&overlay)),
    })
}

fn as_warning(problem: &Problem) -> String {
    format!("{}: {}. {}", problem.summary, problem.cause.trim_end_matches('.'), problem.next_step())
}

/// Returns this node's current advertised address.
pub fn advertised(views: &Views, about: &NodeInfo) -> String {
    views.member(&about.id).map_or_else(|| about.advertised.clone(), |own| own.meta.gossip.to_string())
}

/// `POST /shoal/upgrade`
pub(crate) async fn hold_format(
    State(cluster): State<ClusterAccess>,
    Parsed(HoldFormat { hold }): Parsed<HoldFormat>,
) -> Result<StatusCode, ApiError> {
    cluster.apply(Command::HoldFormat(hold)).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn upgrade(views: &Views) -> UpgradeStatus {
    let upgrade = &views.upgrade;
    let newest = upgrade.members.values().copied().max().unwrap_or_default();
    let behind = upgrade.behind(newest).into_iter().filter_map(|id| views.member(&id)).map(|member| NodeBehind {
        name: member.meta.name.to_string(),
        version: member.meta.software.clone(),
        format: member.meta.wire_version,
        up: runs_recorded_release(views, member),
    });

    let mut behind: Vec<NodeBehind> = behind.collect();
    behind.sort_by(|one, other| one.name.cmp(&other.name));
    let frozen = views.services.iter().filter(|service| upgrade.frozen.contains_key(&service.id));

    UpgradeStatus {
        in_force: upgrade.in_force,
        possible: upgrade.possible,
        newest,
        held: is_held_back(upgrade),
        behind,
        frozen: frozen.map(|service| service.spec.name.to_string()).collect(),
        will_wait: ties::after_upgrade(views),
    }
}

/// `GET /shoal/usage`: returns the last reported resource usage of each task, keyed by task ID.
pub async fn usage(State(cluster): State<ClusterAccess>) -> Json<BTreeMap<String, Usage>> {
    Json(cluster.views().usage.iter().map(|(task, usage)| (task.to_string(), *usage)).collect())
}

/// Returns the views. If the members' digests differ, they may just be stale, so this first requests fresh digests.
async fn compared(cluster: &ClusterAccess) -> Arc<Views> {
    let mut views = cluster.views.clone();
    let ask = async {
        for (most, enough) in [(SAMPLE, SAMPLE / 2), (usize::MAX, usize::MAX)] {
            let is_enough = |views: &Arc<Views>| {
                let agreeing = views.agreement.peers.values().filter(|peer| agrees(views, peer));
                agreeing.count() >= enough || agreed(views, &cluster.about)
            };
            if !is_enough(&cluster.views()) {
                let request = CommandRequest { command: Command::Compare { most }, answer: oneshot::channel().0 };
                // If the command queue is full, the driver is busy and the comparison can be skipped.
                let _ = cluster.commands.try_send(request);
                let _ = views.wait_for(is_enough).await;
            }
        }
    };

    let _ = timeout(COMPARE_MAX, ask).await;
    cluster.views()
}

/// Returns `true` if this node has settled and all members that are up last reported the same digests as this node.
fn agreed(views: &Views, about: &NodeInfo) -> bool {
    let others = views.members.iter().filter(|member| member.id != about.id && member.state.is_up());
    let agrees = |member: &Member| views.agreement.peers.get(&member.id).is_some_and(|peer| agrees(views, peer));
    let is_removed = views.removed.contains_key(&about.id);
    views.settled && !is_removed && others.into_iter().all(agrees)
}

pub(crate) fn agrees(views: &Views, peer: &PeerAgreement) -> bool {
    peer.intent == views.agreement.intent && peer.plan == views.agreement.plan
}

fn own(views: &Views, cluster: &ClusterAccess) -> NodeStatus {
    let about = &cluster.about;
    NodeStatus {
        id: about.id.to_string(),
        name: about.name.to_string(),
        role: role_word(cluster.role()).to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        settled: views.settled,
        started_ms: about.started_ms,
        rss_bytes: shoal_sys::host::resident_bytes(),
        traffic: (about.traffic)(),
        data_dir: about.data_dir.display().to_string(),
        advertised: advertised(views, about),
        dns: about.dns.clone(),
    }
}

fn member(views: &Views, member: &Member, tunnel: Option<&str>) -> MemberStatus {
    let state = match member.state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Down => "down",
        MemberState::Left => "left",
    };

    let block = views.blocks.get(&member.id);
    let said = views.agreement.peers.get(&member.id).map(|peer| DigestReport {
        intent: HEXLOWER.encode(&peer.intent),
        plan: HEXLOWER.encode(&peer.plan),
        agrees: agrees(views, peer),
        behind: peer.behind,
        age_ms: peer.age_ms,
    });

    MemberStatus {
        id: member.id.to_string(),
        name: member.meta.name.to_string(),
        state: state.to_owned(),
        incarnation: member.incarnation,
        role: role_word(member.meta.role).to_owned(),
        gossip: member.meta.gossip.to_string(),
        block_v4: block.and_then(|block| block.v4).map(|v4| format!("{v4}/{BLOCK_PREFIX_V4}")),
        block_v6: block.map(|block| format!("{}/{BLOCK_PREFIX_V6}", block.v6)),
        said,
        tunnel: tunnel.map(str::to_owned),
    }
}

//! `/shoal/status`, `/shoal/join`, `/shoal/usage` and `/shoal/upgrade`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use shoal_cluster::address::{BLOCK_PREFIX_V4, BLOCK_PREFIX_V6};
use shoal_cluster::membership::member::{Member, MemberState};
use shoal_cluster::reports::usage::Usage;
use shoal_cluster::view::PeerAgreement;
use shoal_cluster::{Command, CommandError, Views};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::ca;
use crate::api::http::body::Parsed;
use crate::api::http::error::ApiError;
use crate::api::swarm::nodes::role_word;
use crate::api::swarm::services::{running, wanted};
use crate::api::swarm::{conditions, ports};
use crate::api::{NodeHandle, NodeInfo, lookup};
use crate::driver::commands::CommandRequest;
use crate::transport::duplicates::WHAT_TO_TYPE;
use shoal_api::status::{
    HoldFormat, MemberStatus, NodeBehind, NodeStatus, PlaneReport, Reserved, Status, UpgradeStatus,
};
use shoal_api::timestamp::now_ms;

/// How long other members may take to answer whether they agree.
const COMPARE_MAX: Duration = Duration::from_millis(500);
/// So many are asked first. While plans change they hardly ever agree, and then it would be in vain to ask all.
const SAMPLE: usize = 8;
/// How long a node that has started looks for the others before it says that none answers.
const SEARCH: Duration = Duration::from_secs(20);

/// `GET /shoal/status`
pub(crate) async fn status(State(node): State<NodeHandle>) -> Json<Status> {
    let (views, about) = (compared(&node).await, &node.about);
    let mut members: Vec<MemberStatus> = views.members.iter().map(|found| member(&views, found)).collect();
    members.sort_by(|one, other| (&one.name, &one.id).cmp(&(&other.name, &other.id)));
    Json(Status {
        shoal: crate::identity::short(&about.shoal),
        agreed: agreed(&views, about),
        warnings: warnings(&views, &node),
        node: own(&views, &node),
        intent: hex(&views.agreement.intent),
        plan: hex(&views.agreement.plan),
        members,
        services: views.services.len() as u64,
        tasks_wanted: views.services.iter().map(|service| wanted(&views, service)).sum(),
        tasks_running: views.services.iter().map(|service| running(&views, service.id)).sum(),
        reserved: Reserved::of(&views.inputs, &views.assignments),
        upgrade: upgrade(&views),
    })
}

fn warnings(views: &Views, node: &NodeHandle) -> Vec<String> {
    let removed = node.is_removed().then(|| CommandError::Removed.to_string());
    let copies = node.copies.known().into_iter().filter_map(|(id, there)| {
        let Member { meta, .. } = views.member(&id)?;
        Some(format!("{} runs at {} and was started again at {there}: {WHAT_TO_TYPE}", meta.name, meta.gossip))
    });
    let own = ports::warnings(views, node).into_iter().chain(conditions::warnings(views));
    let throttled = (node.about.throttled)().into_iter().map(|id| {
        let name = lookup::node_name(views, &id);
        format!("{name} sends or asks far more than any member needs, and is read slowly: `shoal node rm --force {name}` keeps it out")
    });
    let own = own.chain(throttled).chain(ca::warning(views));
    removed.into_iter().chain(copies).chain(unanswered(views, &node.about)).chain(own).collect()
}

/// Returns where others reach this node now.
pub(crate) fn advertised(views: &Views, about: &NodeInfo) -> String {
    views.member(&about.id).map_or_else(|| about.advertised.clone(), |own| own.meta.gossip.to_string())
}

/// Says what to type if no other member answers, as when all machines have come back with other addresses.
fn unanswered(views: &Views, about: &NodeInfo) -> Option<String> {
    let is_missed = |member: &&Member| member.id != about.id && !views.removed.contains_key(&member.id);
    let others: Vec<&Member> = views.members.iter().filter(is_missed).collect();
    let are_down = !others.is_empty() && others.iter().all(|member| member.state == MemberState::Down);
    let is_new = now_ms().saturating_sub(about.started_ms) < u64::try_from(SEARCH.as_millis()).unwrap_or(u64::MAX);
    (are_down && !is_new).then(|| {
        format!(
            "none of the other members ({}) answers at its last address. If they have new ones, start this node once \
             more with one of them: shoal up --seed ADDRESS:7946 (a service: SHOAL_SEED=ADDRESS:7946 in \
             /etc/default/shoal)",
            others.len()
        )
    })
}

/// `POST /shoal/upgrade`
pub(crate) async fn hold_format(
    State(node): State<NodeHandle>,
    Parsed(HoldFormat { hold }): Parsed<HoldFormat>,
) -> Result<StatusCode, ApiError> {
    node.apply(Command::HoldFormat(hold)).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn upgrade(views: &Views) -> UpgradeStatus {
    let upgrade = &views.upgrade;
    let newest = upgrade.members.values().copied().max().unwrap_or_default();
    let behind = upgrade.behind(newest).into_iter().filter_map(|id| views.member(&id)).map(|member| NodeBehind {
        name: member.meta.name.to_string(),
        version: member.meta.software.clone(),
        format: member.meta.wire_version,
        up: member.state.is_up(),
    });
    let mut behind: Vec<NodeBehind> = behind.collect();
    behind.sort_by(|one, other| one.name.cmp(&other.name));
    let frozen = views.services.iter().filter(|service| upgrade.frozen.contains_key(&service.id));
    UpgradeStatus {
        in_force: upgrade.in_force,
        possible: upgrade.possible,
        newest,
        held: upgrade.held.is_some_and(|held| held < upgrade.possible),
        behind,
        frozen: frozen.map(|service| service.spec.name.to_string()).collect(),
    }
}

/// `GET /shoal/usage`: what tasks use, by their ids, as their nodes told last.
pub(crate) async fn usage(State(node): State<NodeHandle>) -> Json<BTreeMap<String, Usage>> {
    Json(node.views().usage.iter().map(|(task, usage)| (task.to_string(), *usage)).collect())
}

/// Returns the views. What the others said last may be older than the last change: then they are asked first.
async fn compared(node: &NodeHandle) -> Arc<Views> {
    let mut views = node.views.clone();
    let ask = async {
        for (most, enough) in [(SAMPLE, SAMPLE / 2), (usize::MAX, usize::MAX)] {
            let is_enough = |views: &Arc<Views>| {
                let agreeing = views.agreement.peers.values().filter(|peer| agrees(views, peer));
                agreeing.count() >= enough || agreed(views, &node.about)
            };
            if !is_enough(&node.views()) {
                let request = CommandRequest { command: Command::Compare { most }, answer: oneshot::channel().0 };
                // A driver with that many commands waiting has better things to do.
                let _ = node.commands.try_send(request);
                let _ = views.wait_for(is_enough).await;
            }
        }
    };
    let _ = timeout(COMPARE_MAX, ask).await;
    node.views()
}

/// Returns `true` if all members that are up have last said what this node would say.
fn agreed(views: &Views, about: &NodeInfo) -> bool {
    let others = views.members.iter().filter(|member| member.id != about.id && member.state.is_up());
    let agrees = |member: &Member| views.agreement.peers.get(&member.id).is_some_and(|peer| agrees(views, peer));
    let is_out = views.removed.contains_key(&about.id);
    views.settled && !is_out && others.into_iter().all(agrees)
}

fn agrees(views: &Views, peer: &PeerAgreement) -> bool {
    peer.intent == views.agreement.intent && peer.plan == views.agreement.plan
}

fn own(views: &Views, node: &NodeHandle) -> NodeStatus {
    let about = &node.about;
    NodeStatus {
        id: about.id.to_string(),
        name: about.name.to_string(),
        role: role_word(node.role()).to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        settled: views.settled,
        started_ms: about.started_ms,
        rss_bytes: rss_bytes(),
        traffic: (about.traffic)(),
        data_dir: about.data_dir.display().to_string(),
        advertised: advertised(views, about),
        dns: about.dns.clone(),
    }
}

fn member(views: &Views, member: &Member) -> MemberStatus {
    let state = match member.state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Down => "down",
        MemberState::Left => "left",
    };
    let block = views.blocks.get(&member.id);
    let said = views.agreement.peers.get(&member.id).map(|peer| PlaneReport {
        intent: hex(&peer.intent),
        plan: hex(&peer.plan),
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
    }
}

/// Returns this process's resident memory.
fn rss_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// Returns bytes as hexadecimal digits.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::with_capacity(bytes.len() * 2), |mut text, byte| {
        // Writing to a String cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

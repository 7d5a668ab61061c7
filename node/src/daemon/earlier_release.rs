//! Ends the daemon if members with an earlier release still follow the rules of a format that this release lacks.
//!
//! The transport rejects such members. A node that ran without them would be cut off from its cluster, and would start
//! their tasks a second time. See `docs/internals/protocol.md#the-guard`.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use shoal_api::release::PREVIOUS_VERSION;
use shoal_cluster::crdt::Actor;
use shoal_cluster::intent::Intent;
use shoal_cluster::record::{self, Record, Restored};
use shoal_cluster::wire::extension::{FORMAT_FIRST, FORMAT_OLDEST};
use shoal_cluster::{NodeId, Views};
use shoal_engine::store;
use shoal_mesh::identity::Identity;
use shoal_mesh::transport::Transport;
use shoal_mesh::transport::duplicates::DuplicateNodes;
use shoal_mesh::transport::guard::{Incompatible, KnownFormats};
use shoal_mesh::transport::hello::{self, Hello};
use shoal_sys::supervisor;
use tokio::sync::watch;
use tokio::time::timeout;

use super::UpArgs;

/// How long a member gets to answer at startup. A member that does not answer counts as stopped.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// How long a node without state delays its start to learn the cluster's format.
const LEARN_MAX: Duration = Duration::from_secs(3);

/// A member's release cannot run next to this one. Starting again does not help until an operator has acted.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "node {name} runs an earlier release, and the cluster uses format {format} as far as this node knows. Install \
     {PREVIOUS_VERSION} on this node and then on the others, and run `shoal upgrade --finish`, or stop shoal on all \
     nodes before you start this release"
)]
pub struct EarlierRelease {
    name: String,
    format: u16,
}

/// Returns the cluster's format, or `None` if this node has yet to receive it.
fn cluster_format(identity: &Identity, stored: u16) -> Option<u16> {
    // Format 1 stored no format. Only its nodes got a data key, which they keep until the format has been raised.
    (stored > FORMAT_FIRST || identity.has_data_key()).then_some(stored)
}

/// Fails if the stored format is too old and a member answers with an earlier release. Changes nothing on disk.
///
/// Member records cannot replace the question: after all daemons were stopped, they still show the old release as up.
pub(super) async fn check(args: &UpArgs, unlocked: Option<&Identity>) -> anyhow::Result<()> {
    let records = store::peek(&args.data_dir);
    if records.is_empty() || records.iter().any(|bytes| record::raised_format(bytes) >= Some(FORMAT_OLDEST)) {
        return Ok(());
    }

    if let Some(identity) = unlocked {
        return ask_members(args, identity, &records).await;
    }
    // A locked manager is checked once it is unlocked, and the start reports every other error.
    let Ok(identity) = Identity::load(&args.data_dir) else { return Ok(()) };
    ask_members(args, &identity, &records).await
}

async fn ask_members(args: &UpArgs, identity: &Identity, records: &[Vec<u8>]) -> anyhow::Result<()> {
    let own = identity.node_id();
    let mut restored = Restored::default();
    for record in records.iter().filter_map(|bytes| Record::decode(bytes).ok()) {
        restored.add(record);
    }

    let mut intent = Intent::new(Actor { node: own, epoch: 0 }, identity.signer()?);
    restored.fill(&mut intent);
    let Some(format) = cluster_format(identity, intent.stored_format()) else { return Ok(()) };

    // A removed node must not be able to prevent the upgrade.
    let mut members = restored.members;
    members.retain(|node, _| *node != own && !intent.out().contains_key(node));
    identity.trust(intent.trust());
    let client = identity.gossip_client()?;
    let hello = Hello::new(args.listen.port(), DuplicateNodes::default().started_us());

    let mut answers: FuturesUnordered<_> =
        members.values().map(|member| hello::ask(Arc::clone(&client), member.meta.gossip, hello, ANSWER_MAX)).collect();
    while let Some(answer) = answers.next().await {
        if let Some(answer) = answer
            && answer.hello.is_none_or(|hello| hello.format.is_none())
            && let Some(member) = members.get(&answer.node)
        {
            return Err(EarlierRelease { name: member.meta.name.to_string(), format }.into());
        }
    }
    Ok(())
}

/// Gives the transport the formats that it needs to reject members, and notices if it has accepted one too early.
pub(super) struct Watcher(watch::Receiver<Finding>);

#[derive(Clone)]
enum Finding {
    /// The node has no state yet, and accepts every member.
    Pending,
    Compatible,
    Earlier(EarlierRelease),
}

impl Watcher {
    pub(super) fn start(identity: Arc<Identity>, transport: Transport, views: watch::Receiver<Arc<Views>>) -> Self {
        let (sender, findings) = watch::channel(Finding::Pending);
        supervisor::spawn("formats", follow(identity, transport, views, sender));
        Self(findings)
    }

    /// Waits briefly until the node knows the cluster's format, so that a join fails instead of reporting success.
    pub(super) async fn check(&self) -> Result<(), EarlierRelease> {
        let mut findings = self.0.clone();
        // After the timeout, `found` reports the result.
        let _ = timeout(LEARN_MAX, findings.wait_for(|finding| !matches!(finding, Finding::Pending))).await;

        match &*self.0.borrow() {
            Finding::Pending | Finding::Compatible => Ok(()),
            Finding::Earlier(earlier) => Err(earlier.clone()),
        }
    }

    /// Waits until a connected member turns out to follow the rules of an old format.
    pub(super) async fn found(&self) -> EarlierRelease {
        let mut findings = self.0.clone();
        loop {
            if let Finding::Earlier(earlier) = &*findings.borrow_and_update() {
                return earlier.clone();
            }
            if findings.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}

async fn follow(
    identity: Arc<Identity>,
    transport: Transport,
    mut views: watch::Receiver<Arc<Views>>,
    findings: watch::Sender<Finding>,
) {
    let mut stored = FORMAT_FIRST;
    loop {
        let current = Arc::clone(&views.borrow_and_update());
        // The format is missing for a moment if the manager that raised it is removed.
        stored = stored.max(current.upgrade.stored);
        let cluster = cluster_format(&identity, stored);
        let outdated = current.members.iter().filter(|member| member.meta.wire_version < FORMAT_OLDEST);
        let formats = KnownFormats { cluster, outdated: outdated.map(|member| member.id).collect() };

        for (node, reason) in transport.set_formats(formats) {
            if let Incompatible::ClusterFormat(format) = reason {
                findings.send_replace(Finding::Earlier(EarlierRelease { name: name_of(&current, &node), format }));
                return;
            }
        }
        if cluster.is_some() {
            findings.send_replace(Finding::Compatible);
        }

        if views.changed().await.is_err() {
            return;
        }
    }
}

fn name_of(views: &Views, node: &NodeId) -> String {
    views.member(node).map_or_else(|| node.to_string(), |member| member.meta.name.to_string())
}

//! Computes the views from the replicated state and the plan.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;

use super::{Agreement, PeerAgreement, RolloutView, TaskView, Views};
use crate::clock::{Instant, Now, Stamp};
use crate::control::upgrade;
use crate::crdt::Dot;
use crate::gossip::rounds::{Rounds, Settling};
use crate::id::{NodeId, RolloutId, ServiceId, TaskId};
use crate::intent::conflict::Conflict;
use crate::intent::key::Key;
use crate::intent::model::object::DataKind;
use crate::intent::model::service::Service;
use crate::limits::TOMBSTONE_HORIZON;
use crate::membership::member::{Member, Role};
use crate::plan::rollout::{Goal, Progress};
use crate::plan::{self, Planes};
use crate::reports::attempts::{Attempts, AttemptsKey};
use crate::reports::condition::NodeCondition;
use crate::reports::usage::Usage;

pub(crate) fn views(planes: Planes<'_>, rounds: &Rounds, now: Now, conflicts: Vec<Conflict>) -> Views {
    Views {
        pool: planes.plan.pool,
        settled: rounds.settling() == Settling::Settled,
        majority: planes.membership.has_majority(),
        members: planes.membership.members().values().map(|member| with_current_role(planes, member)).collect(),
        blocks: planes.plan.blocks.clone(),
        services: planes.intent.shared_services().cloned().collect(),
        rollouts: rollouts(planes),
        removed: planes.intent.out().clone(),
        nodes: planes.intent.nodes().clone(),
        node_times: Arc::clone(planes.intent.node_times()),
        settings: planes.intent.settings(),
        assignments: planes.plan.assignments.clone(),
        completed: planes.intent.jobs().map(|job| (job.id, planes.intent.completed(job))).collect(),
        volumes: planes.intent.volumes().clone(),
        shares: planes.intent.shares(),
        volume_affinities: plan::volumes::affinities(planes.intent),
        networks: Arc::clone(planes.intent.networks()),
        secrets: Arc::clone(planes.intent.data(DataKind::Secret)),
        configs: Arc::clone(planes.intent.data(DataKind::Config)),
        encrypted: planes.intent.encrypted().clone(),
        inputs: Arc::clone(planes.plan.inputs()),
        tasks: tasks(planes),
        attempts: attempts(planes),
        images: images(planes, true),
        images_away: images(planes, false),
        usage: usage(planes),
        conditions: conditions(planes),
        names: planes.plan.names.clone(),
        ports: plan::ports::ports(planes.intent),
        routes: plan::routes(&planes.intent.actor().node, planes.plan, planes.membership),
        agreement: agreement(planes, rounds, now.mono),
        upgrade: upgrade::status(planes.intent, planes.membership),
        conflicts,
        set_aside: planes.intent.set_aside(now.wall_ms.saturating_sub(TOMBSTONE_HORIZON.as_millis() as u64)),
        trust: Arc::clone(planes.intent.trust()),
        revoked: planes.intent.role_log().revoked().collect(),
    }
}

/// Returns a member with the role that the role log gives it, which may differ from the role in its metadata.
fn with_current_role(planes: Planes<'_>, member: &Member) -> Member {
    let manages = plan::manages(planes.intent, member);
    let mut member = member.clone();
    if manages != (member.meta.role == Role::Manager) {
        Arc::make_mut(&mut member.meta).role = if manages { Role::Manager } else { Role::Worker };
    }
    member
}

fn tasks(planes: Planes<'_>) -> Vec<TaskView> {
    let mut tasks = Vec::new();
    for (node, reported) in planes.reports.iter() {
        let reachable = planes.membership.is_up(node);
        tasks.extend(reported.tasks.values().map(|report| {
            let assigned = planes.plan.assignments.get(&(report.service, report.slot)) == Some(node);
            TaskView { node: *node, report: report.clone(), reachable, desired: assigned && !report.state.is_final() }
        }));
    }

    tasks.sort_by_cached_key(|task| {
        let report = &task.report;
        (report.service, report.slot, report.state.is_final(), Reverse(report.since_ms), task.node, report.id)
    });
    tasks
}

fn attempts(planes: Planes<'_>) -> BTreeMap<(ServiceId, u32), Attempts> {
    let keys: BTreeSet<&AttemptsKey> = planes.reports.iter().flat_map(|(_, report)| report.attempts.keys()).collect();

    let mut attempts = BTreeMap::new();
    for &(id, slot, revision) in keys {
        let Some(service) = planes.intent.service(&id).filter(|service| service.spec.has_slot(slot)) else { continue };
        let (effective_revision, _) = service.effective(planes.intent.verdict(service));

        if effective_revision == revision
            && let Some(known) = plan::attempts::known(planes.reports, service, slot, revision)
        {
            attempts.insert((id, slot), known.clone());
        }
    }
    attempts
}

fn rollouts(planes: Planes<'_>) -> BTreeMap<ServiceId, RolloutView> {
    let services = planes.intent.services().filter(|service| service.rollout.is_some() && !service.spec.mode.is_job());
    services.map(|service| (service.id, rollout(planes, service))).collect()
}

fn rollout(planes: Planes<'_>, service: &Service) -> RolloutView {
    let verdict = planes.intent.verdict(service);
    let ruling = planes.intent.ruling(service);

    // Progress is computed only while the rollout is running.
    let progress = if verdict.is_open() {
        Progress::of(service, &Goal::of(service, verdict), planes)
    } else {
        Progress::default()
    };
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);

    RolloutView {
        verdict,
        task: ruling.and_then(|(ruling, _)| ruling.task),
        ruled_ms: ruling.map(|(_, stamp)| stamp.wall_ms),
        written_since: ruling.is_some_and(|(_, stamp)| updated_since(planes, service, stamp)),
        slots: count(progress.slots.len()),
        arrived: count(progress.arrived.len()),
        failed: count(progress.failed.len()),
    }
}

/// Returns `true` if a service was updated after a verdict, by a write that did not start the rollout.
///
/// Services and verdicts have separate hybrid clocks. If both have the same wall time, the service counts as later.
fn updated_since(planes: Planes<'_>, service: &Service, verdict: Stamp) -> bool {
    let Some(written) = planes.intent.versions(&Key::service(&service.spec.name)).first() else { return false };
    let Dot { actor, counter } = written.dot;
    let started_rollout =
        service.rollout.is_some_and(|rollout| rollout.id == RolloutId::derive(&actor.node, actor.epoch, counter));

    written.stamp.wall_ms >= verdict.wall_ms && !started_rollout
}

fn images(planes: Planes<'_>, up: bool) -> BTreeMap<String, BTreeSet<NodeId>> {
    let mut images: BTreeMap<String, BTreeSet<NodeId>> = BTreeMap::new();
    let is_included = |node: &NodeId| planes.membership.is_up(node) == up && !planes.intent.out().contains_key(node);

    for (node, report) in planes.reports.iter().filter(|(node, _)| is_included(node)) {
        for image in &report.images {
            images.entry(image.clone()).or_default().insert(*node);
        }
    }
    images
}

fn usage(planes: Planes<'_>) -> BTreeMap<TaskId, Usage> {
    let reported = planes.reports.iter().flat_map(|(_, report)| &report.usage);
    reported.map(|(task, usage)| (*task, *usage)).collect()
}

fn conditions(planes: Planes<'_>) -> BTreeMap<NodeId, Vec<NodeCondition>> {
    let reports =
        planes.reports.iter().filter(|(node, report)| !report.conditions.is_empty() && planes.membership.is_up(node));
    reports.map(|(node, report)| (*node, report.conditions.clone())).collect()
}

fn agreement(planes: Planes<'_>, rounds: &Rounds, now: Instant) -> Agreement {
    let peers = rounds.peers().filter(|(peer, _)| planes.membership.is_up(peer));

    let peers = peers.map(|(peer, peer_state)| {
        let age_ms = u64::try_from(now.since(peer_state.at).as_millis()).unwrap_or(u64::MAX);
        let peer_agreement = PeerAgreement {
            intent: peer_state.hashes.intent,
            plan: peer_state.hashes.plan,
            behind: peer_state.behind,
            age_ms,
        };
        (*peer, peer_agreement)
    });

    Agreement { intent: planes.intent.digest(), plan: planes.plan.digest, peers: peers.collect() }
}

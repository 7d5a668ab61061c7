//! Computes the views from the replicated state and the plan.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::IpAddr;

use super::reported::{Reported, images};
use super::{Agreement, ContainerView, PeerAgreement, RolloutView, Views, decrypted};
use crate::clock::{Instant, Stamp};
use crate::control::{Context, upgrade};
use crate::crdt::Dot;
use crate::gossip::rounds::{Rounds, Settling};
use crate::id::{NodeId, RolloutId, ServiceId};
use crate::intent::Feature;
use crate::intent::conflict::Conflict;
use crate::intent::key::Key;
use crate::intent::model::object::{BUILT_IN, DataKind, ObjectName};
use crate::intent::model::service::Service;
use crate::intent::model::update::Authority;
use crate::limits::TOMBSTONE_HORIZON;
use crate::membership::member::{Member, Role};
use crate::plan::rollout::{Goal, Step, Tally};
use crate::plan::{self, StateRef};
use crate::reports::attempts::{Attempts, AttemptsKey};
use crate::reports::condition::NodeCondition;
use crate::reports::plugins::PluginStates;
use crate::reports::standing::Failover;
use crate::reports::symptoms::Symptoms;
use crate::reports::waits::Waits;

pub(crate) fn views(ctx: &Context, reported: &Reported, conflicts: Vec<Conflict>) -> Views {
    let cluster = ctx.state();
    let rounds = ctx.gossip.rounds();
    let now = ctx.now;
    let scopes = plan::plugins::Plugins::new(cluster.membership, cluster.reports);
    let affinities = plan::volumes::Affinities::with_plugins(cluster.intent, scopes);
    let revoked_writes =
        cluster.intent.revoked_writes(now.wall_ms.saturating_sub(TOMBSTONE_HORIZON.as_millis() as u64));

    Views {
        pool: cluster.plan.pool,
        settled: rounds.settling() == Settling::Settled,
        is_recovering: rounds.settling() == Settling::Recovering,
        has_own_tasks: cluster.reports.has_begun(),
        majority: cluster.membership.has_majority(),
        standing: cluster.reports.standing(&cluster.membership.own().id),
        knowledge: ctx.knowledge(),
        failovers: failovers(cluster),
        members: cluster.membership.members().values().map(|member| with_current_role(cluster, member)).collect(),
        blocks: cluster.plan.blocks.clone(),
        services: reported.decrypted.services.clone(),
        rollouts: rollouts(cluster),
        unproven_creations: unproven_creations(cluster),
        removed: cluster.intent.out().clone(),
        nodes: cluster.intent.nodes().clone(),
        node_times: Arc::clone(cluster.intent.node_times()),
        settings: cluster.intent.settings(),
        assignments: cluster.plan.assignments.clone(),
        completed: cluster.intent.jobs().map(|job| (job.id, cluster.intent.completed(job))).collect(),
        volumes: cluster.intent.volumes().clone(),
        homes: Arc::clone(cluster.intent.homes()),
        home_choices: plan::host_paths::HomeChoices::of(cluster),
        created_volumes: Arc::clone(cluster.intent.created_volumes()),
        backups: cluster.intent.backups().clone(),
        backed_up_volumes: cluster.intent.backed_up_volumes(),
        shares: cluster.intent.shares(),
        plugin_volumes: cluster.intent.plugin_volumes(),
        plugins: plugins(cluster),
        volume_affinities: affinities.services,
        slot_affinities: affinities.slots,
        networks: Arc::clone(cluster.intent.networks()),
        secrets: Arc::clone(cluster.intent.data(DataKind::Secret)),
        configs: Arc::clone(cluster.intent.data(DataKind::Config)),
        encrypted: cluster.intent.encrypted().clone(),
        inputs: Arc::clone(cluster.plan.inputs()),
        tasks: reported.tasks.clone(),
        attempts: attempts(cluster),
        images: Arc::clone(&reported.images),
        images_away: images(cluster, false),
        deployments: reported.decrypted.deployments.clone(),
        releases: cluster.intent.releases().clone(),
        image_tags: cluster.intent.image_tags().clone(),
        monitoring: cluster.intent.monitoring().clone(),
        certificates: cluster.intent.certificates().clone(),
        usage: Arc::clone(&reported.usage),
        conditions: conditions(cluster),
        start_errors: start_errors(cluster),
        symptoms: symptoms(cluster),
        waits: waits(cluster),
        listening: Arc::clone(&reported.listening),
        host_addresses: host_addresses(cluster),
        containers: containers(cluster),
        names: Arc::clone(&cluster.plan.names),
        ports: plan::ports::ports(cluster.intent),
        https: Arc::clone(&reported.https),
        routes: plan::routes(&cluster.intent.actor().node, cluster.plan, cluster.membership),
        agreement: agreement(cluster, rounds, now.mono),
        upgrade: upgrade::status(cluster.intent, cluster.membership),
        conflicts: decrypted::conflicts(cluster.intent, conflicts),
        revoked_writes: decrypted::conflicts(cluster.intent, revoked_writes),
        trust: Arc::clone(cluster.intent.trust()),
        revoked: cluster.intent.role_log().revoked().collect(),
    }
}

/// Returns a member with the role that the role log gives it, which may differ from the role in its metadata.
fn with_current_role(cluster: StateRef<'_>, member: &Member) -> Member {
    let manages = plan::manages(cluster.intent, member);
    let mut member = member.clone();
    if manages != (member.meta.role == Role::Manager) {
        Arc::make_mut(&mut member.meta).role = if manages { Role::Manager } else { Role::Worker };
    }
    member
}

fn attempts(cluster: StateRef<'_>) -> BTreeMap<(ServiceId, u32), Attempts> {
    let keys: BTreeSet<&AttemptsKey> = cluster.reports.iter().flat_map(|(_, report)| report.attempts.keys()).collect();

    let mut attempts = BTreeMap::new();
    for &(id, slot, revision) in keys {
        let Some(service) = cluster.intent.service(&id).filter(|service| service.spec.has_slot(slot)) else { continue };

        if service.revision == revision
            && let Some(known) = plan::attempts::known(cluster.reports, service, slot, revision)
        {
            attempts.insert((id, slot), known.clone());
        }
    }
    attempts
}

fn rollouts(cluster: StateRef<'_>) -> BTreeMap<ServiceId, RolloutView> {
    let services = cluster.intent.services_with(Feature::Rollout).filter(|service| !service.spec.mode.is_job());
    services.map(|service| (service.id, rollout(cluster, service))).collect()
}

fn unproven_creations(cluster: StateRef<'_>) -> BTreeSet<ServiceId> {
    cluster.intent.awaiting_verdict().filter(|service| service.rollout.is_none()).map(|service| service.id).collect()
}

fn rollout(cluster: StateRef<'_>, service: &Service) -> RolloutView {
    let outcome = cluster.intent.outcome(service);
    let ruling = cluster.intent.ruling(service);

    // The slots are counted only while the rollout is open.
    let tally = if outcome.verdict.is_open() {
        Tally::of(service, &Goal::of(service, outcome), cluster)
    } else {
        Tally::default()
    };
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);

    RolloutView {
        verdict: outcome.verdict,
        has_worked: outcome.has_worked,
        task: ruling.and_then(|(ruling, _)| ruling.task),
        ruled_ms: ruling.map(|(_, stamp)| stamp.wall_ms),
        written_since: ruling.is_some_and(|(ruling, stamp)| match ruling.basis {
            Some(basis) => service.version > basis.version,
            None => updated_since(cluster, service, stamp),
        }),
        authority: ruling.map_or(Authority::Full, |(ruling, _)| ruling.rank().0),
        slots: count(tally.steps.len()),
        arrived: count(tally.count(&[Step::Stable, Step::Passed])),
        blocked: count(tally.count(&[Step::Blocked])),
        failed: count(tally.failures.slots.len()),
        canary: cluster.intent.canary(service),
    }
}

/// Returns `true` if a service was updated after a verdict from before format 17, without starting the rollout.
///
/// Services and verdicts have separate hybrid clocks. If both have the same wall time, the service counts as later.
fn updated_since(cluster: StateRef<'_>, service: &Service, verdict: Stamp) -> bool {
    let Some(written) = cluster.intent.versions(&Key::service(&service.spec.name)).first() else { return false };
    let Dot { actor, counter } = written.dot;
    let started_rollout =
        service.rollout.is_some_and(|rollout| rollout.id == RolloutId::derive(&actor.node, actor.epoch, counter));

    written.stamp.wall_ms >= verdict.wall_ms && !started_rollout
}

fn conditions(cluster: StateRef<'_>) -> BTreeMap<NodeId, Vec<NodeCondition>> {
    let all = cluster.reports.iter().map(|(node, report)| (*node, report.all_conditions()));
    all.filter(|(node, conditions)| !conditions.is_empty() && cluster.membership.is_up(node)).collect()
}

fn start_errors(cluster: StateRef<'_>) -> BTreeSet<String> {
    let failures = cluster.reports.iter().flat_map(|(_, report)| report.start_failures.iter());
    failures.map(|(_, failure)| failure.error.clone()).collect()
}

fn symptoms(cluster: StateRef<'_>) -> BTreeMap<NodeId, Symptoms> {
    let reports =
        cluster.reports.iter().filter(|(node, report)| !report.symptoms.is_empty() && cluster.membership.is_up(node));
    reports.map(|(node, report)| (*node, report.symptoms.clone())).collect()
}

fn waits(cluster: StateRef<'_>) -> Waits {
    let mut waits = Waits::new();
    for (node, report) in cluster.reports.iter() {
        waits.extend(report.waits.iter().filter(|(slot, _)| cluster.plan.assignments.get(slot) == Some(node)));
    }
    waits
}

fn failovers(cluster: StateRef<'_>) -> BTreeMap<NodeId, Failover> {
    let reported = cluster.reports.iter().filter_map(|(node, report)| Some((*node, report.failover.clone()?)));
    reported.filter(|(node, _)| cluster.membership.is_up(node)).collect()
}

fn plugins(cluster: StateRef<'_>) -> BTreeMap<NodeId, PluginStates> {
    let reports =
        cluster.reports.iter().filter(|(node, report)| !report.plugins.is_empty() && cluster.membership.is_up(node));
    reports.map(|(node, report)| (*node, report.plugins.clone())).collect()
}

fn host_addresses(cluster: StateRef<'_>) -> BTreeMap<NodeId, Vec<IpAddr>> {
    let reports = cluster.reports.iter().filter(|(node, _)| !cluster.intent.out().contains_key(node));
    reports.filter_map(|(node, report)| Some((*node, report.host_addresses.clone()?))).collect()
}

fn containers(cluster: StateRef<'_>) -> Vec<ContainerView> {
    let exists = |name: &str| ObjectName::new(name).is_ok_and(|name| cluster.intent.networks().get(&name).is_some());

    let mut containers = Vec::new();
    for (node, reported) in cluster.reports.iter() {
        for (host, report) in reported.containers.iter() {
            let is_in_block = cluster.plan.blocks.get(node).is_some_and(|block| block.host(*host) == report.addresses);
            if !is_in_block || cluster.intent.out().contains_key(node) {
                continue;
            }

            let mut report = report.clone();
            report.networks.retain(|name, _| name == BUILT_IN || exists(name));
            containers.push(ContainerView { node: *node, report, reachable: cluster.membership.is_up(node) });
        }
    }
    containers
}

fn agreement(cluster: StateRef<'_>, rounds: &Rounds, now: Instant) -> Agreement {
    let peers = rounds.peers().filter(|(peer, _)| cluster.membership.is_up(peer));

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

    Agreement { intent: cluster.intent.digest(), plan: cluster.plan.digest, peers: peers.collect() }
}

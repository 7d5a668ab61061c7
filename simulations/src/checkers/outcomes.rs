//! Promises 13 and 14: the outcome of an update is true.
//!
//! 1. An update is completed only if every wanted replica has passed its monitor period, or has a tolerated failure.
//! 2. A version has worked only if a replica has passed, and only a version that has run becomes the base.
//! 3. A version that has worked is not rolled back automatically.
//!
//! Each write is judged in the turn in which its author makes it, with the spec that the author knows. Scaling and
//! partitions therefore need no exceptions. The evidence comes from the [containers](super::trials), and not from
//! reports or from the core's rollout code.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::crdt::{Dot, Version};
use shoal_cluster::id::RolloutId;
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::Kind;
use shoal_cluster::intent::model::service::{Mode, Service};
use shoal_cluster::intent::model::update::{FORMAT_WITH_PROOFS, FailureAction, Outcome, Ruling, UpdateConfig, Verdict};
use shoal_cluster::wire::extension;
use shoal_cluster::{Cluster, ServiceId};

use super::assertions::Assertion;
use super::trials::{Release, Trial};
use crate::world::World;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum Violation {
    #[error("completes the update, although slot {0} has neither passed its monitor period nor failed")]
    CompletedEarly(u32),
    #[error("completes the update with {failed} failed slots, but {tolerated} are tolerated")]
    TooManyFailures { failed: u64, tolerated: u64 },
    #[error("says that the version has worked, although no slot has passed its monitor period")]
    NoProof,
    #[error("says that the version has worked, although slot {0} has a working node and has not passed")]
    WorkedEarly(u32),
    #[error("takes version {0} as the last version that worked, although none of its containers has ever run")]
    BaseNeverRan(u64),
    #[error("rolls back a version, although it knows that the version has worked")]
    WorkedVersionRolledBack,
}

/// All writes of services and verdicts, as their authors have made them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Writes {
    services: BTreeMap<ServiceId, ServiceWrites>,
    verdicts: BTreeMap<(ServiceId, RolloutId), Vec<VerdictWrite>>,
    /// The revisions that have worked by some verdict.
    worked: BTreeSet<(ServiceId, u64)>,
}

#[derive(Clone, Debug)]
struct ServiceWrites {
    first: Release,
    last: Dot,
    /// Whether an author has not known the write before its own, so that nodes may merge the two.
    has_diverged: bool,
    /// Whether an author has used a format in which a first version needs no proof.
    has_old_format: bool,
    monitors: Vec<Monitors>,
}

/// The monitor periods in one version of a service.
#[derive(Clone, Copy, Debug)]
struct Monitors {
    rollout: RolloutId,
    update_ms: u64,
    rollback_ms: u64,
}

#[derive(Clone, Debug)]
struct VerdictWrite {
    version: Version,
    outcome: Outcome,
}

/// Records and judges the writes that a node has made in this turn.
pub(crate) fn written(world: &mut World, node: usize, entries: &[Entry]) {
    let machine = &world.nodes[node];
    let Some(daemon) = &machine.daemon else { return };
    let own = (machine.id, daemon.epoch());

    for entry in entries {
        let author = entry.version.dot.actor;
        if (author.node, author.epoch) != own {
            continue;
        }

        if let Some(service) = entry.service() {
            service_written(world, node, entry, &service);
        } else if entry.key.kind() == Some(Kind::Verdict)
            && let Some(Ok((ruling, _))) = entry.version.value.as_deref().map(extension::decode::<Ruling>)
        {
            verdict_written(world, node, entry, &ruling);
        }
    }
}

fn service_written(world: &mut World, node: usize, entry: &Entry, service: &Service) {
    let Version { dot, context, .. } = &entry.version;
    let writes = world.watch.writes.services.entry(service.id).or_insert_with(|| ServiceWrites {
        first: Release::of(&service.spec.task),
        last: *dot,
        has_diverged: false,
        has_old_format: false,
        monitors: Vec::new(),
    });

    writes.has_diverged |= writes.last != *dot && !context.covers(&writes.last);
    writes.last = *dot;
    writes.has_old_format |= !world.nodes[node].core().is_some_and(needs_proofs);
    writes.monitors.push(Monitors {
        rollout: service.rollout_id(),
        update_ms: service.spec.update.monitor_ms,
        rollback_ms: service.spec.rollback.monitor_ms,
    });

    let result = base_has_run(world, service);
    report(world, node, service, result);
}

fn verdict_written(world: &mut World, node: usize, entry: &Entry, ruling: &Ruling) {
    let write = VerdictWrite { version: entry.version.clone(), outcome: ruling.outcome() };

    // The author still has the service that it judged, unless a command has changed it in the same turn.
    if let Some(core) = world.nodes[node].core()
        && let Some(service) = core.intent().service(&ruling.service).cloned()
        && ruling.basis.is_some_and(|basis| basis.version == service.version)
        && service.rollout_id() == ruling.rollout
    {
        let all = world.watch.writes.verdicts.get(&(ruling.service, ruling.rollout)).into_iter().flatten();
        let known = all.filter(|earlier| entry.version.context.covers(&earlier.version.dot));
        let known: Vec<_> = known.filter(|earlier| core.intent().is_accepted(&entry.key, &earlier.version)).collect();
        let result = judge_verdict(world, core, &service, write.outcome, &known);
        report(world, node, &service, result);
        if write.outcome.has_worked {
            world.watch.writes.worked.insert((service.id, service.revision));
        }
    }

    world.watch.writes.verdicts.entry((ruling.service, ruling.rollout)).or_default().push(write);
}

fn report(world: &mut World, node: usize, service: &Service, result: Result<(), Violation>) {
    if let Err(violation) = result {
        world.ledger.violations.push(format!("outcomes: {}: node {node} {violation}", service.spec.name));
    }
}

fn needs_proofs(core: &Cluster) -> bool {
    core.intent().format() >= FORMAT_WITH_PROOFS
}

/// Judges what a verdict adds to the verdicts that its author has `known`.
fn judge_verdict(
    world: &World,
    core: &Cluster,
    service: &Service,
    outcome: Outcome,
    known: &[&VerdictWrite],
) -> Result<(), Violation> {
    let Outcome { verdict, has_worked } = outcome;
    let is_new = known.iter().all(|earlier| earlier.outcome.verdict != verdict);
    let had_worked = known.iter().any(|earlier| earlier.outcome.has_worked);

    if verdict == Verdict::RolledBack && is_new {
        Assertion::OutcomesRollback.reach();
        if had_worked {
            return Err(Violation::WorkedVersionRolledBack);
        }
        return base_has_run(world, service);
    }

    let trials = trials(world, service, verdict);
    let is_update = service.rollout.is_some() && service.spec.mode == Mode::Replicated;
    if verdict.is_completed() && is_new && is_update && needs_proofs(core) {
        all_replicas_are_through(service, config(service, verdict), &trials)?;
    }

    // An update that is resumed after a late failure is a new rollout, whose first verdict repeats the earlier proof.
    let repeats_proof = verdict == Verdict::Progressing
        && known.is_empty()
        && world.watch.writes.worked.contains(&(service.id, service.revision));
    if has_worked && !had_worked && !repeats_proof && verdict != Verdict::RollbackCompleted {
        Assertion::OutcomesWorked.reach();
        if !trials.values().any(|trial| *trial == Trial::Passed) {
            return Err(Violation::NoProof);
        }
        if verdict.is_open() {
            return only_blocked_are_left(world, core, service, &trials);
        }
    }
    Ok(())
}

/// Returns `true` if the rollback settings apply.
fn goes_back(service: &Service, verdict: Verdict) -> bool {
    verdict.is_back() || service.rollout.is_some_and(|rollout| rollout.backward)
}

fn config(service: &Service, verdict: Verdict) -> &UpdateConfig {
    if goes_back(service, verdict) { &service.spec.rollback } else { &service.spec.update }
}

/// Returns the results of the slots with the service's target.
///
/// A task's node may know another version of the service than the verdict's author, so the shortest monitor period of
/// the rollout counts. A merge can give a rollout the period of any version.
pub(super) fn trials(world: &World, service: &Service, verdict: Verdict) -> BTreeMap<u32, Trial> {
    let rollout = service.rollout_id();
    let mut monitor_ms = config(service, verdict).monitor_ms;
    if let Some(writes) = world.watch.writes.services.get(&service.id) {
        for version in writes.monitors.iter().filter(|version| writes.has_diverged || version.rollout == rollout) {
            let period_ms = if goes_back(service, verdict) { version.rollback_ms } else { version.update_ms };
            monitor_ms = monitor_ms.min(period_ms);
        }
    }

    world.watch.trials.of_revision(world.at_us, &world.nodes, (service.id, service.revision), monitor_ms)
}

/// Rule 1, for a replicated service.
fn all_replicas_are_through(
    service: &Service,
    config: &UpdateConfig,
    trials: &BTreeMap<u32, Trial>,
) -> Result<(), Violation> {
    let replicas = service.spec.replicas;
    Assertion::OutcomesCompleted.reach_if(replicas > 0);

    let mut failed = 0;
    for slot in 1..=replicas {
        match trials.get(&slot) {
            Some(Trial::Passed) => {}
            Some(Trial::Failed) => failed += 1,
            Some(Trial::Open) | None => return Err(Violation::CompletedEarly(slot)),
        }
    }

    // A slot may have been given up on the base long before the update, which is no failure of the way back.
    let returns_to_base = service.base().is_some_and(|base| base.revision == service.revision);
    let tolerated = if returns_to_base || config.failure_action == FailureAction::Continue {
        u64::from(replicas)
    } else {
        u64::from(replicas) * u64::from(config.failure_ratio_max_ppm) / 1_000_000
    };
    if failed > tolerated { Err(Violation::TooManyFailures { failed, tolerated }) } else { Ok(()) }
}

/// Rule 2, for a version that has worked while its update is open.
fn only_blocked_are_left(
    world: &World,
    core: &Cluster,
    service: &Service,
    trials: &BTreeMap<u32, Trial>,
) -> Result<(), Violation> {
    Assertion::OutcomesBlocked.reach();
    for (slot, node) in core.plan().assignments.slots(&service.id).filter(|(slot, _)| service.spec.has_slot(*slot)) {
        let is_open = trials.get(&slot).is_none_or(|trial| *trial == Trial::Open);
        if is_open && !world.watch.trials.has_refused(service.id, service.revision, node) {
            return Err(Violation::WorkedEarly(slot));
        }
    }
    Ok(())
}

/// Rule 2, for the version to which an automatic rollback returns.
fn base_has_run(world: &World, service: &Service) -> Result<(), Violation> {
    // An updated job starts again, and is never rolled back automatically.
    let Some(base) = service.base().filter(|_| !service.spec.mode.is_job()) else { return Ok(()) };
    let Some(writes) = world.watch.writes.services.get(&service.id) else { return Ok(()) };

    // By rule 2, a first version counts as working in the previous format and in a merge.
    let release = Release::of(&base.spec.task);
    if release == writes.first && (writes.has_old_format || writes.has_diverged) {
        return Ok(());
    }

    Assertion::OutcomesBase.reach();
    if world.watch.trials.has_run(service.id, release) { Ok(()) } else { Err(Violation::BaseNeverRan(base.version)) }
}

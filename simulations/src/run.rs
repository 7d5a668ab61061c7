//! The phases of one run.
//!
//! A run has a fault phase, a heal and a liveness phase. Depending on its options, it then tests a node failure, an
//! upgrade, a drain, a lone survivor, tombstone collection, a join and a host that cannot start containers.

mod broken_host;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_cluster::Command;
use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::plan::forecast::Change;
use shoal_cluster::plan::placement::Assignments;

use crate::checkers::assertions::Assertion;
use crate::checkers::drift::{self, Drift};
use crate::checkers::exceptions::Exception;
use crate::checkers::{self, forecast, kept, over, rebalancing, schedules, survivor};
use crate::options::Fault;
use crate::progress;
use crate::report::{Moved, Outcome, Report};
use crate::script::Script;
use crate::state_journal;
use crate::workload::{ZONE, trust};
use crate::world::{World, kept_out};

/// How often the liveness phase runs the checkers.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long all checks must keep passing before the world is considered stable.
const STEADY: Duration = Duration::from_secs(3);
/// How soon all nodes must detect a failed node.
const DETECTION_MAX: Duration = Duration::from_secs(12);
/// How long the world runs undisturbed before a node is unplugged. Members that were slow get longer timeouts until
/// they have responded on time for a few rounds.
const QUIET: Duration = Duration::from_secs(15);
/// How often an operator retries labelling a joining node.
const LABEL_RETRY: Duration = Duration::from_millis(10);
/// The time between the upgrades of two nodes.
const UPGRADE_EACH: Duration = Duration::from_secs(1);
/// How soon after its start the responsible manager must activate a new format. It catches up for at most 4 s, and
/// then waits for 1 s.
const ACTIVATION_MAX: Duration = Duration::from_secs(5);
/// How long the nodes have to find each other before the fault phase begins.
const GATHER: Duration = Duration::from_secs(2);
/// How often the fault phase samples stale DNS answers and shared addresses.
const SAMPLE: Duration = Duration::from_secs(1);
/// How long two connected nodes may share an IPv4 address. A container may take ten seconds to exit, and a slow node
/// needs more time to receive the other node's claim.
const SHARED_MAX: Duration = Duration::from_secs(30);
/// How long tombstones may remain beyond twice the horizon: a base time plus a time per node, because every pair of
/// nodes must run anti-entropy once.
const COLLECTION_S: u64 = 60;
const COLLECTION_PER_NODE_S: u64 = 15;
/// How often to check whether the tombstones have been collected.
const COLLECTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a script to its end.
pub fn run(script: &Script) -> Report {
    let kept_out = kept_out(script.bare_steps(), script.options.nodes);
    let mut world = World::new(script.options.clone(), kept_out);
    let mut report = Report::new(script);

    safety(&mut world, &mut report, script);
    world.heal();
    if let Err(outcome) = liveness(&mut world, &mut report) {
        report.outcome = outcome;
        state_journal::print_state(&world);
    }

    report.close(&world);
    report
}

fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}

fn safety(world: &mut World, report: &mut Report, script: &Script) {
    world.run_until(micros(GATHER));
    let end = world.at_us + script.options.safety_s * 1_000_000;
    let mut sample_at = world.at_us;

    for timed in &script.steps {
        let at_us = (micros(GATHER) + timed.at_ms * 1_000).min(end);
        sample(world, report, &mut sample_at, at_us);
        world.run_until(at_us);
        world.step(&timed.step);
    }

    sample(world, report, &mut sample_at, end);
    world.run_until(end);
}

/// Advances the world to `end`, and samples stale DNS answers and shared addresses on the way.
fn sample(world: &mut World, report: &mut Report, at: &mut u64, end: u64) {
    while *at < end {
        world.run_until((*at).max(world.at_us));
        report.stale_us = report.stale_us.max(checkers::stale(world));
        report.shared_address_us = report.shared_address_us.max(checkers::shared_addresses(world));
        if report.shared_address_us > micros(SHARED_MAX * world.options.pace) && world.ledger.violations.is_empty() {
            let text = format!("addresses: two connected nodes have shared an IPv4 address for {SHARED_MAX:?}");
            world.ledger.violations.push(text);
        }
        progress::print(world, None);
        *at += micros(SAMPLE * world.options.pace);
    }
}

fn liveness(world: &mut World, report: &mut Report) -> Result<(), Outcome> {
    let quiet = settle(world)?;
    report.converged = Some(quiet.took);
    report.idle_bytes = quiet.bytes_per_node_second;

    if world.options.loss && world.nodes.len() >= 3 {
        lose(world, report)?;
        let stay = kept::note(world);
        world.heal();
        report.rejoined = Some(settle_fresh(world)?.took);
        kept::check(world, &stay, None).map_err(|what| Outcome::Failed(vec![what]))?;
    }

    upgrade(world)?;
    await_tick(world)?;
    if world.options.drain {
        drain(world)?;
    }

    if world.options.survivor {
        survive(world, report)?;
        await_tick(world)?;
        // Nodes that all return at once may talk to each other before they learn what the survivor knows.
        Exception::OverAfterSurvivor.record();
        world.watch.over = over::Over::default();
        world.heal();
        settle(world)?;
    }

    collect_tombstones(world)?;
    if world.options.join {
        join(world)?;
    }
    if world.options.has(Fault::Refuse) { broken_host::run(world) } else { Ok(()) }
}

/// Runs until the next tick of the scheduled jobs must have started, if this run has any.
fn await_tick(world: &mut World) -> Result<(), Outcome> {
    if !world.options.schedules {
        return Ok(());
    }

    let now_ms = world.nodes[0].now(world.at_us).wall_ms;
    let wait_ms = schedules::MINUTE_MS - now_ms % schedules::MINUTE_MS + schedules::START_MAX_MS;
    world.run_until(world.at_us + wait_ms * 1_000);
    settle(world).map(drop)
}

/// How long the world took to become stable, and its traffic while it was stable.
struct Quiet {
    took: Duration,
    bytes_per_node_second: f64,
}

/// Like [`settle`], but also requires that no name resolves to an exited task for longer than failure detection takes.
fn settle_fresh(world: &mut World) -> Result<Quiet, Outcome> {
    settle_while(world, fresh)
}

/// Like [`settle_fresh`], but also requires that the plan of node `at` moves only a few slots at a time.
fn settle_rebalancing(world: &mut World, at: usize, earlier: &Assignments) -> Result<Quiet, Outcome> {
    settle_while(world, |world| fresh(world).and_then(|()| rebalancing::respects_parallelism(world, at, earlier)))
}

/// Checks promise 5, with [`DETECTION_MAX`] as the limit.
fn fresh(world: &World) -> Result<(), String> {
    checkers::fresh(world, DETECTION_MAX * world.options.pace)
}

/// Waits until the last fault has happened, and all checks pass and keep passing.
fn settle(world: &mut World) -> Result<Quiet, Outcome> {
    settle_while(world, |_| Ok(()))
}

fn settle_while(world: &mut World, holds: impl Fn(&World) -> Result<(), String>) -> Result<Quiet, Outcome> {
    let interval = micros(CHECK_INTERVAL * world.options.pace);
    let steady = micros(STEADY * world.options.pace);
    let began = world.at_us;
    let stuck_at = began + micros(world.options.liveness_max() / 3);
    let sent = world.network.sent.1;
    let mut passing_since: Option<(u64, u64, over::Over)> = None;
    let mut last_violation = None;
    let mut deadline = began + micros(world.options.liveness_max());
    let mut ever_avoided = BTreeSet::new();

    loop {
        holds(world).map_err(|what| Outcome::Failed(vec![what]))?;
        if !world.ledger.violations.is_empty() {
            return Err(Outcome::Failed(checkers::violations(world)));
        }
        world.upgrade_latecomers();
        confirm_failures(world, world.at_us > stuck_at);
        let violation = checkers::first_violation(world);
        if world.revokes() && !violation.as_ref().is_some_and(|what| what.starts_with("agreement")) {
            trust::restore_roles(world);
        }

        if violation.is_none() {
            let (since, before, over) =
                passing_since.get_or_insert_with(|| (world.at_us, world.network.sent.1, over::note(world)));
            let since = *since;
            let before = *before;
            if world.at_us - since >= steady && !world.has_pending_stops() {
                world.watch.over = over.intersection(&over::note(world)).copied().collect();
                let seconds = (world.at_us - since) as f64 / 1e6;
                let nodes = world.nodes.iter().filter(|node| node.is_up()).count().max(1) as f64;
                let bytes_per_node_second = (world.network.sent.1 - before) as f64 / seconds / nodes;
                return Ok(Quiet { took: Duration::from_micros(since - began), bytes_per_node_second });
            }
        } else {
            passing_since = None;
            last_violation.clone_from(&violation);
        }

        // A slot that cannot start tries one node after another, with a restart delay of up to a minute for each.
        let count_before = ever_avoided.len();
        ever_avoided.extend(world.up().take(1).flat_map(|(_, core)| drift::avoided(core)));
        if Exception::LivenessExtended.when(ever_avoided.len() > count_before) {
            deadline = world.at_us + micros(world.options.liveness_max());
        }

        progress::print(world, violation.as_ref());
        if world.at_us > deadline {
            let silence = if world.network.sent.1 == sent { " (and no node sends messages)" } else { "" };
            let recent = last_violation.filter(|_| violation.is_none()).map(|line| format!("{line} (a moment ago)"));
            let lines = checkers::violations(world).into_iter().chain(recent).map(|line| format!("{line}{silence}"));
            return Err(Outcome::NoProgress(lines.collect()));
        }
        world.run_until(world.at_us + interval);
    }
}

/// Does what an operator does when most machines are off, or when the others have no majority for a long time.
fn confirm_failures(world: &mut World, is_stuck: bool) {
    let running = world.nodes.iter().filter(|node| !node.unplugged).count();
    if running == world.nodes.len() || (2 * running > world.nodes.len() && !is_stuck) {
        return;
    }

    let isolated = world.up().find(|(node, core)| {
        core.others_up_count() < running && core.reports().standing(&world.nodes[*node].id).is_isolated()
    });
    if let Some((node, _)) = isolated {
        world.count("takeovers confirmed");
        world.command(node, Command::TakeOver);
    }
}

/// Unplugs one node, and measures how soon the others detect the failure and recover from it.
fn lose(world: &mut World, report: &mut Report) -> Result<(), Outcome> {
    world.run_until(world.at_us + micros(QUIET * world.options.pace));

    let gone = world.options.stream("victim").below(world.nodes.len() as u64) as usize;
    let needed = world.nodes[gone].containers.running().count() as u64;
    let began = world.at_us;
    let before = world.ledger.containers_started;
    let id = world.nodes[gone].id;
    let stay = kept::note_bystanders(world);
    world.watch.drift = Drift::note(world);
    let predicted = forecast::predict(world, Change::Fail(id));

    world.unplug(gone);
    let interval = CHECK_INTERVAL * world.options.pace;
    while !checkers::unnoticed(world, gone).is_empty() {
        if world.at_us - began > micros(DETECTION_MAX * world.options.pace) {
            let unaware = checkers::unnoticed(world, gone);
            let text = format!("detection: nodes {unaware:?} did not detect the failure of node {gone}");
            return Err(Outcome::NoProgress(vec![text]));
        }
        world.run_until(world.at_us + micros(interval));
    }
    let detected = Duration::from_micros(world.at_us - began);

    let replaced = settle_fresh(world)?.took;
    let wrong = |what: String| Outcome::Failed(vec![what]);
    kept::check(world, &stay, Some(id)).map_err(wrong)?;
    forecast::check(world, predicted, Assertion::ForecastOfFailure, "the loss of a node").map_err(wrong)?;

    report.detected = Some(detected);
    report.replaced = Some(detected + replaced);
    report.moved = Some(Moved { started: world.ledger.containers_started - before, needed });
    Ok(())
}

/// Promise 9: upgrades the nodes that still run a released core, one at a time. Every container must keep running.
fn upgrade(world: &mut World) -> Result<(), Outcome> {
    let released = world.released();
    world.watch.drift = Drift::note(world);
    let before = checkers::upgraded::note(world);

    for node in &released {
        world.install(*node, false);
        world.run_until(world.at_us + micros(UPGRADE_EACH));
    }
    if !released.is_empty() {
        settle_fresh(world)?;
    }
    await_activation(world)?;

    checkers::upgraded::check(world, &before).map_err(|what| Outcome::Failed(vec![what]))
}

/// Waits for the current format and its effects, if the world became stable before the format was activated.
fn await_activation(world: &mut World) -> Result<(), Outcome> {
    if checkers::upgraded::is_activated(world) {
        return Ok(());
    }

    // In a stable world, every node has been up for at least `STEADY`.
    let remaining = ACTIVATION_MAX.saturating_sub(STEADY) + CHECK_INTERVAL;
    world.run_until(world.at_us + micros(remaining * world.options.pace));
    if !checkers::upgraded::is_activated(world) {
        let text = format!("upgraded: no node activated the current format within {ACTIVATION_MAX:?}");
        return Err(Outcome::Failed(vec![text]));
    }

    settle_fresh(world).map(drop)
}

/// Drains a node, checks the resulting plan against the forecast, and restores the node's availability.
fn drain(world: &mut World) -> Result<(), Outcome> {
    let wrong = |what: String| Outcome::Failed(vec![what]);
    let node = world.options.stream("drained").below(world.nodes.len() as u64) as usize;
    let id = world.nodes[node].id;
    let at = world.manager(node + 1);
    let before = availability(world, at, node);

    let stay = kept::note_bystanders(world);
    world.watch.drift = Drift::note(world);
    let predicted = forecast::predict(world, Change::Drain(id));
    set_availability(world, at, node, Availability::Drain).map_err(wrong)?;
    settle_fresh(world)?;
    kept::check(world, &stay, Some(id)).map_err(wrong)?;
    forecast::check(world, predicted, Assertion::ForecastOfDrain, "draining a node").map_err(wrong)?;

    let stay = kept::note(world);
    let earlier = rebalancing::assignments(world, at);
    set_availability(world, at, node, before).map_err(wrong)?;
    settle_rebalancing(world, at, &earlier)?;
    kept::check(world, &stay, (before == Availability::Drain).then_some(id)).map_err(wrong)
}

/// Adds a node with a label, and checks that pinned slots stay and that other slots move a few at a time.
fn join(world: &mut World) -> Result<(), Outcome> {
    let wrong = |what: String| Outcome::Failed(vec![what]);
    let labels = BTreeMap::from([(ZONE.to_owned(), "b".to_owned())]);
    let stay = kept::note(world);
    world.watch.drift = Drift::note(world);
    let joining = forecast::joining_node(world, labels.clone()).map_err(wrong)?;
    let earlier = rebalancing::assignments(world, 0);

    world.admit(&joining);
    let spec = NodeSpec { labels, ..NodeSpec::default() };
    let began = world.at_us;
    let update = Command::UpdateNode { node: joining.id, version: 0, spec };
    while !matches!(world.command(0, update.clone()), Some(Ok(_))) {
        if world.at_us - began > micros(DETECTION_MAX * world.options.pace) {
            return Err(wrong("join: the labels of the joining node were never accepted".to_owned()));
        }
        world.run_until(world.at_us + micros(LABEL_RETRY));
    }

    settle_rebalancing(world, 0, &earlier)?;
    kept::check(world, &stay, None).map_err(wrong)
}

fn availability(world: &mut World, at: usize, node: usize) -> Availability {
    let id = world.nodes[node].id;
    let wanted = world.core(at).and_then(|core| core.intent().nodes().get(&id).cloned());
    wanted.map_or_default(|wanted| wanted.spec.availability)
}

/// Sets the availability of `node` with a command on node `at`.
fn set_availability(world: &mut World, at: usize, node: usize, availability: Availability) -> Result<(), String> {
    match world.set_availability(at, node, availability) {
        Some(Ok(_)) => Ok(()),
        other => Err(format!("drained: updating node {node} on node {at} returned {other:?}")),
    }
}

/// Promise 8: waits until all tombstones are collected, if this run has a short horizon.
fn collect_tombstones(world: &mut World) -> Result<(), Outcome> {
    let Some(horizon_s) = world.options.horizon_s else { return Ok(()) };
    let time_limit =
        Duration::from_secs(2 * horizon_s + COLLECTION_S + COLLECTION_PER_NODE_S * world.nodes.len() as u64);
    let end = world.at_us + micros(time_limit * world.options.pace);

    while !checkers::kept(world).is_empty() {
        if world.at_us > end {
            let text = format!("tombstones: nodes {:?} never collect their tombstones", checkers::kept(world));
            return Err(Outcome::NoProgress(vec![text]));
        }
        world.run_until(world.at_us + micros(COLLECTION_CHECK_INTERVAL * world.options.pace));
    }

    settle(world)?;
    Ok(())
}

/// Promise 1: unplugs all nodes but one. The survivor must run everything, accept commands and resolve a new name.
fn survive(world: &mut World, report: &mut Report) -> Result<(), Outcome> {
    let wrong = |what: String| Outcome::Failed(vec![what]);
    let last = world.options.stream("survivor").below(world.options.managers() as u64) as usize;
    let began = world.at_us;

    for node in (0..world.nodes.len()).filter(|node| *node != last) {
        world.unplug(node);
    }

    // The survivor has pulled its images by now.
    world.nodes[last].has_returned = false;
    if availability(world, last, last) != Availability::Active {
        set_availability(world, last, last, Availability::Active).map_err(wrong)?;
    }

    let id = survivor::creates(world, last).map_err(wrong)?;
    settle(world)?;
    report.survived = Some(Duration::from_micros(world.at_us - began) - STEADY * world.options.pace);
    survivor::serves(world, last, id).map_err(wrong)
}

//! One run: safety phase, heal, liveness phase, then one node is lost and comes back, then, in some runs, all but one.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_cluster::Command;
use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::plan::forecast::Change;

use crate::checkers::available::Available;
use crate::checkers::{self, forecast, kept, over, survivor};
use crate::progress;
use crate::report::{Moved, Outcome, Report};
use crate::script::Script;
use crate::workload::{ZONE, trust};
use crate::world::{World, kept_out};

/// How often the liveness phase looks whether all is right.
const LOOK: Duration = Duration::from_millis(250);
/// How long everything must stay right before it counts.
const STEADY: Duration = Duration::from_secs(3);
/// How soon all others must know of a lost node.
const DETECTION_MAX: Duration = Duration::from_secs(12);
/// For how long all is quiet before a plug is pulled: members that were slow are given time until they have answered
/// in time for some turns.
const QUIET: Duration = Duration::from_secs(15);
/// How often an operator tries to give labels to a node that joins.
const LABEL: Duration = Duration::from_millis(10);
/// How long after one node the next is upgraded.
const UPGRADE_EACH: Duration = Duration::from_secs(1);
/// How long nodes have to find each other before the safety phase begins.
const GATHER: Duration = Duration::from_secs(2);
/// How often is looked for stale answers and shared addresses while faults last.
const SAMPLE: Duration = Duration::from_secs(1);
/// For how long two nodes that hear each other may share an IPv4 address: a container may take ten seconds to end, and
/// a slow node some more to hear of the other's claim.
const SHARED_MAX: Duration = Duration::from_secs(30);
/// How long tombstones may stay beyond twice the horizon, and for each node: all pairs must have compared once.
const BURIAL_S: u64 = 60;
const BURIAL_EACH_S: u64 = 15;
/// How often is looked whether they are gone.
const BURIAL_LOOK: Duration = Duration::from_secs(1);

/// Runs the world of this script to its end.
pub fn run(script: &Script) -> Report {
    let kept_out = kept_out(script.bare_steps(), script.options.nodes);
    let mut world = World::new(script.options.clone(), kept_out);
    let mut report = Report::new(script);
    safety(&mut world, &mut report, script);
    world.heal();
    if let Err(outcome) = liveness(&mut world, &mut report) {
        report.outcome = outcome;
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

/// Looks at the names that nodes answer, and at the addresses that they use, now and then until `end`.
fn sample(world: &mut World, report: &mut Report, at: &mut u64, end: u64) {
    while *at < end {
        world.run_until((*at).max(world.at_us));
        report.stale_us = report.stale_us.max(checkers::stale(world));
        report.twins_us = report.twins_us.max(checkers::twins(world));
        if report.twins_us > micros(SHARED_MAX * world.options.pace) && world.ledger.violations.is_empty() {
            let text = format!("addresses: two nodes that hear each other share an IPv4 address for {SHARED_MAX:?}");
            world.ledger.violations.push(text);
        }
        progress::tell(world, None);
        *at += micros(SAMPLE * world.options.pace);
    }
}

fn liveness(world: &mut World, report: &mut Report) -> Result<(), Outcome> {
    let quiet = settle(world)?;
    (report.converged, report.idle_bytes) = (Some(quiet.took), quiet.bytes_per_node_second);
    if world.options.loss && world.nodes.len() >= 3 {
        lose(world, report)?;
        let stay = kept::note(world);
        world.heal();
        report.rejoined = Some(settle_fresh(world)?.took);
        kept::check(world, &stay, None).map_err(|what| Outcome::Wrong(vec![what]))?;
    }
    upgrade(world)?;
    if world.options.drain {
        drain(world)?;
    }
    if world.options.survivor {
        survive(world, report)?;
        // Those that come back all at once may hear of each other before they hear what the last node knows.
        world.watch.over = over::Over::default();
        world.heal();
        settle(world)?;
    }
    collect_one(world)?;
    if world.options.join { join(world) } else { Ok(()) }
}

/// The end of a wait: how long it took, and what the nodes said to each other when all was right.
struct Quiet {
    took: Duration,
    bytes_per_node_second: f64,
}

/// Waits until everything is right and stays so, while no name answers with tasks that are gone for longer than a node
/// may take to notice a loss.
fn settle_fresh(world: &mut World) -> Result<Quiet, Outcome> {
    settle_while(world, fresh)
}

/// Promise 5, with its bound.
fn fresh(world: &World) -> Result<(), String> {
    checkers::fresh(world, DETECTION_MAX * world.options.pace)
}

/// Waits until everything is right and stays so.
fn settle(world: &mut World) -> Result<Quiet, Outcome> {
    settle_while(world, |_| Ok(()))
}

fn settle_while(world: &mut World, holds: impl Fn(&World) -> Result<(), String>) -> Result<Quiet, Outcome> {
    let (look, steady) = (micros(LOOK * world.options.pace), micros(STEADY * world.options.pace));
    let (began, sent) = (world.at_us, world.network.sent.1);
    let mut right_since: Option<(u64, u64, over::Over)> = None;
    loop {
        holds(world).map_err(|what| Outcome::Wrong(vec![what]))?;
        let violations = checkers::violations(world);
        if !world.ledger.violations.is_empty() {
            return Err(Outcome::Wrong(violations));
        }
        if world.revokes() && !violations.iter().any(|what| what.starts_with("agreement")) {
            trust::mend(world);
        }
        if violations.is_empty() {
            let (since, before, over) =
                right_since.get_or_insert_with(|| (world.at_us, world.network.sent.1, over::note(world)));
            let (since, before) = (*since, *before);
            if world.at_us - since >= steady {
                world.watch.available = Available::note(world);
                world.watch.over = over.intersection(&over::note(world)).copied().collect();
                let seconds = (world.at_us - since) as f64 / 1e6;
                let nodes = world.nodes.iter().filter(|node| node.is_up()).count().max(1) as f64;
                let bytes_per_node_second = (world.network.sent.1 - before) as f64 / seconds / nodes;
                return Ok(Quiet { took: Duration::from_micros(since - began), bytes_per_node_second });
            }
        } else {
            right_since = None;
        }
        progress::tell(world, violations.first());
        if world.at_us - began > micros(world.options.liveness_max()) {
            let still = if world.network.sent.1 == sent { " (and nobody says anything)" } else { "" };
            let told = violations.into_iter().map(|line| format!("{line}{still}"));
            return Err(Outcome::NoProgress(told.collect()));
        }
        world.run_until(world.at_us + look);
    }
}

/// Pulls one node out: how soon do all others know, and how soon is all right without it?
fn lose(world: &mut World, report: &mut Report) -> Result<(), Outcome> {
    world.run_until(world.at_us + micros(QUIET * world.options.pace));
    let gone = world.options.stream("victim").below(world.nodes.len() as u64) as usize;
    let needed = world.nodes[gone].containers.running().count() as u64;
    let started = |world: &World| world.counts.get("containers started").copied().unwrap_or(0);
    let (began, before) = (world.at_us, started(world));
    let (id, stay) = (world.nodes[gone].id, kept::note(world));
    let foreseen = forecast::foresee(world, Change::Fail(id));
    world.unplug(gone);
    let looks = LOOK * world.options.pace;
    while !checkers::unnoticed(world, gone).is_empty() {
        if world.at_us - began > micros(DETECTION_MAX * world.options.pace) {
            let blind = checkers::unnoticed(world, gone);
            let text = format!("detection: nodes {blind:?} did not notice that {gone} is gone");
            return Err(Outcome::NoProgress(vec![text]));
        }
        world.run_until(world.at_us + micros(looks));
    }
    let detected = Duration::from_micros(world.at_us - began);
    let replaced = settle_fresh(world)?.took;
    let wrong = |what: String| Outcome::Wrong(vec![what]);
    kept::check(world, &stay, Some(id)).map_err(wrong)?;
    forecast::check(world, foreseen, "the loss of a node").map_err(wrong)?;
    (report.detected, report.replaced) = (Some(detected), Some(detected + replaced));
    report.moved = Some(Moved { started: started(world) - before, needed });
    Ok(())
}

/// Promise 9: the nodes that still have the released binary get today's, one after the other, and every container runs
/// on.
fn upgrade(world: &mut World) -> Result<(), Outcome> {
    let (released, before) = (world.released(), checkers::upgraded::note(world));
    for node in &released {
        world.install(*node, false);
        world.run_until(world.at_us + micros(UPGRADE_EACH));
    }
    if !released.is_empty() {
        settle_fresh(world)?;
    }
    checkers::upgraded::check(world, &before).map_err(|what| Outcome::Wrong(vec![what]))
}

/// Drains a node, which must lead to the plan that was foreseen, and puts it back.
fn drain(world: &mut World) -> Result<(), Outcome> {
    let wrong = |what: String| Outcome::Wrong(vec![what]);
    let node = world.options.stream("drained").below(world.nodes.len() as u64) as usize;
    let (id, at) = (world.nodes[node].id, world.manager(node + 1));
    let (before, stay) = (availability(world, at, node), kept::note(world));
    let foreseen = forecast::foresee(world, Change::Drain(id));
    set_availability(world, at, node, Availability::Drain).map_err(wrong)?;
    settle_fresh(world)?;
    kept::check(world, &stay, Some(id)).map_err(wrong)?;
    forecast::check(world, foreseen, "draining a node").map_err(wrong)?;
    let stay = kept::note(world);
    set_availability(world, at, node, before).map_err(wrong)?;
    settle_fresh(world)?;
    kept::check(world, &stay, Some(id).filter(|_| before == Availability::Drain)).map_err(wrong)
}

/// Lets a node join that was foreseen, with the id, the name, the resources and the labels that the forecast gave it:
/// that must lead to the plan that was foreseen. It gets its labels at once, or what stays would stay where it ran
/// without them.
fn join(world: &mut World) -> Result<(), Outcome> {
    let wrong = |what: String| Outcome::Wrong(vec![what]);
    let labels = BTreeMap::from([(ZONE.to_owned(), "b".to_owned())]);
    let stay = kept::note(world);
    let (foreseen, joining) = forecast::foresee_joining(world, labels.clone()).map_err(wrong)?;
    world.admit(&joining);
    let spec = NodeSpec { labels, ..NodeSpec::default() };
    let (began, update) = (world.at_us, Command::UpdateNode { node: joining.id, version: 0, spec });
    while !matches!(world.command(0, update.clone()), Some(Ok(_))) {
        if world.at_us - began > micros(DETECTION_MAX * world.options.pace) {
            return Err(wrong("forecast: nobody takes labels of a node that joins".to_owned()));
        }
        world.run_until(world.at_us + micros(LABEL));
    }
    settle_fresh(world)?;
    kept::check(world, &stay, None).map_err(wrong)?;
    forecast::check(world, foreseen, "a node that joined").map_err(wrong)
}

fn availability(world: &mut World, at: usize, node: usize) -> Availability {
    let id = world.nodes[node].id;
    let wanted = world.core(at).and_then(|core| core.intent().nodes().get(&id).cloned());
    wanted.map(|wanted| wanted.spec.availability).unwrap_or_default()
}

/// Lets an operator at node `at` write the availability of a node.
fn set_availability(world: &mut World, at: usize, node: usize, availability: Availability) -> Result<(), String> {
    let id = world.nodes[node].id;
    let present = world.core(at).and_then(|core| core.intent().nodes().get(&id).cloned());
    let (version, spec) = present.map_or((0, NodeSpec::default()), |present| (present.index, present.spec));
    let spec = NodeSpec { availability, ..spec };
    match world.command(at, Command::UpdateNode { node: id, version, spec }) {
        Some(Ok(_)) => Ok(()),
        other => Err(format!("drained: node {at} answers a write of node {node} with {other:?}")),
    }
}

/// Promise 8: waits until tombstones are forgotten, if this run keeps them for a short time.
fn collect_one(world: &mut World) -> Result<(), Outcome> {
    let Some(horizon_s) = world.options.horizon_s else { return Ok(()) };
    let patience = Duration::from_secs(2 * horizon_s + BURIAL_S + BURIAL_EACH_S * world.nodes.len() as u64);
    let end = world.at_us + micros(patience * world.options.pace);
    while !checkers::kept(world).is_empty() {
        if world.at_us > end {
            let text = format!("tombstones: nodes {:?} keep tombstones for ever", checkers::kept(world));
            return Err(Outcome::NoProgress(vec![text]));
        }
        world.run_until(world.at_us + micros(BURIAL_LOOK * world.options.pace));
    }
    settle(world)?;
    Ok(())
}

/// Promise 1: pulls out all nodes but one, which must run everything, accept commands and answer the name of a new
/// service.
fn survive(world: &mut World, report: &mut Report) -> Result<(), Outcome> {
    let wrong = |what: String| Outcome::Wrong(vec![what]);
    let last = world.options.stream("survivor").below(world.options.managers() as u64) as usize;
    let began = world.at_us;
    // It takes the others for alive until it has noticed one loss after the other, and moves slots to them.
    world.watch.available = Available::default();
    (0..world.nodes.len()).filter(|node| *node != last).for_each(|node| world.unplug(node));
    // By now it has its images.
    world.nodes[last].has_returned = false;
    if availability(world, last, last) != Availability::Active {
        set_availability(world, last, last, Availability::Active).map_err(wrong)?;
    }
    let id = survivor::creates(world, last).map_err(wrong)?;
    settle(world)?;
    report.survived = Some(Duration::from_micros(world.at_us - began) - STEADY * world.options.pace);
    survivor::serves(world, last, id).map_err(wrong)
}

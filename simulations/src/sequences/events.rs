//! The steps that happen to machines. Nothing heals by itself: a machine that is off stays off until it boots.

use std::time::Duration;

use shoal_cluster::plan::forecast::Change;

use super::machines::{Ending, Power};
use super::nodes::{NODES_MAX, Nodes};
use super::scenario::Scenario;
use super::sequence::Kind;
use crate::step::Step;

/// How long a machine is off in a reboot, and how long a daemon is down in a restart.
const REBOOT: Duration = Duration::from_secs(20);
const RESTART: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_secs(6);

pub(super) static EVENTS: [Kind; 9] = [
    Kind::event("power-cut", |it, nodes| it.model.machines.running().includes(nodes), cut_power).on_many().basic(),
    Kind::event("shutdown", are_responsive, shut_down).on_many(),
    Kind::event("boot", can_boot, boot).on_many(),
    Kind::event("reboot", are_responsive, reboot).on_one().basic(),
    Kind::event("restart-daemon", are_responsive, restart_daemon).on_one().basic(),
    Kind::event("pause", are_responsive, pause).on_one(),
    Kind::event("partition", can_cut_off, partition).on_one().basic(),
    Kind::event("heal", |it, _| !it.model.machines.cut_off.is_empty(), |it, _| heal(it)),
    Kind::event("join", can_join, join),
];

fn are_responsive(scenario: &Scenario, nodes: Nodes) -> bool {
    scenario.model.machines.responsive(scenario.model.now_us).includes(nodes)
}

fn type_on_each(scenario: &mut Scenario, nodes: Nodes, line: &str) {
    for node in nodes.iter() {
        scenario.say(format!("node{node}$ {line}"));
    }
}

fn cut_power(scenario: &mut Scenario, nodes: Nodes) {
    scenario.ask_plan("--fail", nodes, Change::Fail);
    scenario.say(format!("# Cut the power of {nodes}."));
    scenario.model.begin_event();
    for node in nodes.iter() {
        scenario.world.unplug(node);
        scenario.model.machines.cut_power(node, scenario.model.now_us);
    }
}

fn shut_down(scenario: &mut Scenario, nodes: Nodes) {
    scenario.ask_plan("--fail", nodes, Change::Fail);
    type_on_each(scenario, nodes, "systemctl poweroff");
    scenario.model.begin_event();
    for node in nodes.iter() {
        scenario.world.shut_down(node, None);
    }
}

/// A machine that the operator has removed stays off.
fn can_boot(scenario: &Scenario, nodes: Nodes) -> bool {
    let machines = &scenario.model.machines;
    let removed = (0..NODES_MAX).fold(Nodes::NONE, |all, node| all | machines.requests(node).removed);
    let unplugged: Nodes = (0..NODES_MAX).filter(|node| scenario.world.nodes[*node].unplugged).collect();
    (unplugged - removed).includes(nodes)
}

fn boot(scenario: &mut Scenario, nodes: Nodes) {
    scenario.say(format!("# Boot {nodes}."));
    scenario.model.begin_event();
    for node in nodes.iter() {
        scenario.world.boot(node);
    }
}

fn reboot(scenario: &mut Scenario, node: Nodes) {
    type_on_each(scenario, node, "systemctl reboot");
    scenario.model.begin_event();
    for node in node.iter() {
        scenario.world.shut_down(node, Some(REBOOT));
    }
}

fn restart_daemon(scenario: &mut Scenario, node: Nodes) {
    type_on_each(scenario, node, "systemctl kill --kill-whom=main --signal=KILL shoal");
    scenario.model.begin_event();
    for node in node.iter() {
        scenario.world.kill(node, RESTART);
        scenario.model.machines.end_daemon(node, Ending::Killed);
        silence(scenario, node, RESTART);
    }
}

fn pause(scenario: &mut Scenario, node: Nodes) {
    scenario.say(format!("# Pause the machine {node} for {} s.", PAUSE.as_secs()));
    scenario.model.begin_event();
    for node in node.iter() {
        scenario.world.step(&Step::Pause { node, ms: PAUSE.as_millis() as u64 });
        silence(scenario, node, PAUSE);
    }
}

fn silence(scenario: &mut Scenario, node: usize, time: Duration) {
    let now_us = scenario.model.now_us;
    scenario.model.machines.silence(node, now_us, now_us + time.as_micros() as u64 + 1);
}

/// A machine that is off can be cut off too, and then boots behind the partition.
fn can_cut_off(scenario: &Scenario, node: Nodes) -> bool {
    let machines = &scenario.model.machines;
    let members = machines.running() | machines.with_power(Power::Off);
    // With two members, it does not matter which of them is cut off.
    let candidates = if members.len() == NODES_MAX { members } else { members - Nodes::one(0) };
    machines.cut_off.is_empty() && candidates.includes(node)
}

fn partition(scenario: &mut Scenario, node: Nodes) {
    scenario.say(format!("# Drop all packets between {node} and the other nodes."));
    scenario.world.network.split(node.iter().collect());
    set_cut_off(scenario, node);
}

fn heal(scenario: &mut Scenario) {
    scenario.say("# End the partition.".to_owned());
    scenario.world.network.join();
    set_cut_off(scenario, Nodes::NONE);
}

fn set_cut_off(scenario: &mut Scenario, nodes: Nodes) {
    scenario.model.begin_event();
    scenario.model.machines.cut_off = nodes;
    scenario.model.machines.changed_us = scenario.model.now_us;
}

/// New machines join through the first node.
fn can_join(scenario: &Scenario, _: Nodes) -> bool {
    are_responsive(scenario, Nodes::one(0)) && !scenario.model.machines.with_power(Power::Absent).is_empty()
}

fn join(scenario: &mut Scenario, _: Nodes) {
    let node = scenario.model.machines.with_power(Power::Absent).iter().next().expect("a machine is left");
    let role = if scenario.model.machines.managers().contains(node) { "MANAGER" } else { "WORKER" };
    scenario.say(format!("node{node}$ shoal up --seed node0:7946 --token ${role}_TOKEN"));
    scenario.model.begin_event();
    scenario.world.boot(node);
}

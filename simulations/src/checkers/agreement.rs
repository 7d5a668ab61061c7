//! Promise 2: after the last change and the last fault, all nodes converge on the same state and the same plan.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use shoal_cluster::intent::Entry;
use shoal_cluster::intent::conflict::Conflict;
use shoal_cluster::{Cluster, NodeId};

use super::assertions::Assertion;
use super::exceptions::Exception;
use crate::daemon::Daemon;
use crate::world::World;

/// The addresses of the nodes that are up.
type Up = BTreeMap<NodeId, SocketAddr>;

/// The state that must be equal on all nodes.
struct NodeState {
    intent_digest: [u8; 32],
    plan_digest: [u8; 32],
    conflicts: Vec<Conflict>,
}

/// Compares the state of all nodes that are up. Each node has computed its plan independently.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let machines = world.nodes.iter().filter(|node| node.is_up());
    let up: Up = machines.map(|machine| (machine.id, machine.address())).collect();
    if let Some(away) = world.nodes.iter().position(|node| !node.is_up() && !node.unplugged) {
        return Err(format!("node {away} has not restarted yet"));
    }

    let mut first: Option<(usize, NodeState)> = None;
    for (index, core) in world.up() {
        let mut seen = 0;
        for member in core.membership().members().values() {
            let address = up.get(&member.id);
            if member.state.is_up() != address.is_some() {
                return Err(format!("node {index} considers {} to be {:?}", member.meta.name, member.state));
            }
            if address.is_some_and(|address| *address != member.meta.gossip) {
                return Err(format!("node {index} has an outdated address for {}", member.meta.name));
            }
            seen += usize::from(member.state.is_up());
        }
        if seen != up.len() {
            return Err(format!("node {index} sees only {seen} of the {} members that are up", up.len()));
        }

        // With a tombstone horizon of seconds, a node may forget a removal before the conflicting write arrives.
        let conflicts = if Exception::AgreementShortHorizon.when(world.options.horizon_s.is_some()) {
            Vec::new()
        } else {
            lasting_conflicts(world, core)
        };
        let state = NodeState { intent_digest: core.intent().digest(), plan_digest: core.plan().digest, conflicts };
        let Some((other, expected)) = &first else {
            first = Some((index, state));
            continue;
        };

        Assertion::Agreement.reach();
        let difference = if expected.intent_digest != state.intent_digest {
            "have different intent"
        } else if expected.plan_digest != state.plan_digest {
            "have different plans"
        } else if expected.conflicts != state.conflicts {
            "show different conflicts"
        } else {
            continue;
        };
        let detail = world.nodes[*other].core().map_or_default(|first| describe_difference(first, core));
        return Err(format!("nodes {other} and {index} {difference}{detail}"));
    }

    first.map_or(Ok(()), |(index, state)| check_released(world, &up, index, &state))
}

/// Returns the conflicts on a node, without the removals that some node has collected because a clock has jumped.
fn lasting_conflicts(world: &World, core: &Cluster) -> Vec<Conflict> {
    let mut conflicts = core.conflicts();
    for Conflict { key, versions } in &mut conflicts {
        let is_collected = |dot| world.up().any(|(_, other)| other.intent().is_gone(key, &dot));
        versions.retain(|write| {
            write.value.is_some() || !Exception::AgreementCollectedRemoval.when(is_collected(write.dot))
        });
    }

    conflicts.retain(|conflict| conflict.versions.iter().any(|write| write.value != conflict.versions[0].value));
    conflicts
}

/// Describes a value that only one of the two nodes has.
fn describe_difference(one: &Cluster, other: &Cluster) -> String {
    let only = |one: &Cluster, other: &Cluster, who: &str| {
        let is_missing = |entry: &Entry| {
            entry.version.value.is_some() && !other.intent().versions(&entry.key).contains(&entry.version)
        };
        let Entry { key, version } = one.intent().entries().find(is_missing)?;
        let known = if other.intent().vector().knows(&version.dot) { ", although both know the dot" } else { "" };
        Some(format!(": only the {who} has {:?} of {} (kind {}){known}", version.dot, key.name, key.kind))
    };

    only(one, other, "first").or_else(|| only(other, one, "second")).unwrap_or_default()
}

/// Compares the nodes that run a released core with node `other`. While the released format is in force, all nodes
/// must compute the same plan.
fn check_released(world: &World, up: &Up, other: usize, expected: &NodeState) -> Result<(), String> {
    for (index, node) in world.nodes.iter().enumerate() {
        let Some(Daemon::Released(core)) = &node.daemon else { continue };
        Assertion::AgreementWithRelease.reach();
        let (intent_digest, plan_digest) = core.digests();
        let subject = if core.up() != *up {
            "the live members or their addresses"
        } else if intent_digest != expected.intent_digest {
            "intent"
        } else if plan_digest != expected.plan_digest {
            "the plan"
        } else {
            continue;
        };
        return Err(format!("node {index} runs a released core and disagrees with node {other} about {subject}"));
    }

    Ok(())
}

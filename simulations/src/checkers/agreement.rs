//! Promise 2: after the last change and the last fault, all planes and all plans become equal.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use shoal_cluster::intent::Entry;
use shoal_cluster::intent::conflict::Conflict;
use shoal_cluster::{Cluster, NodeId};

use crate::daemon::Daemon;
use crate::world::World;

/// The nodes that are up, and where.
type Up = BTreeMap<NodeId, SocketAddr>;

/// What a node holds: the digests of its intent and its plan, and the conflicts that it shows.
type Held = ([u8; 32], [u8; 32], Vec<Conflict>);

/// Compares what all nodes that are up know. Each of them has computed its plan by itself.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let machines = world.nodes.iter().filter(|node| node.is_up());
    let up: Up = machines.map(|machine| (machine.id, machine.address())).collect();
    if let Some(away) = world.nodes.iter().position(|node| !node.is_up() && !node.unplugged) {
        return Err(format!("node {away} is still to come back"));
    }
    let mut first: Option<(usize, Held)> = None;
    for (index, core) in world.up() {
        let mut seen = 0;
        for member in core.membership().members().values() {
            let address = up.get(&member.id);
            if member.state.is_up() != address.is_some() {
                return Err(format!("node {index} holds {} for {:?}", member.meta.name, member.state));
            }
            if address.is_some_and(|address| *address != member.meta.gossip) {
                return Err(format!("node {index} knows an old address of {}", member.meta.name));
            }
            seen += usize::from(member.state.is_up());
        }
        if seen != up.len() {
            return Err(format!("node {index} knows {seen} members that are up, not all {}", up.len()));
        }
        let (intent, plan) = (core.intent().digest(), core.plan().digest);
        // Where tombstones last for seconds, some have forgotten a removal before its rival came.
        let conflicts = if world.options.horizon_s.is_none() { core.conflicts() } else { Vec::new() };
        let Some((other, theirs)) = &first else {
            first = Some((index, (intent, plan, conflicts)));
            continue;
        };
        let differ = if theirs.0 != intent {
            "hold different intent"
        } else if theirs.1 != plan {
            "plan differently"
        } else if theirs.2 != conflicts {
            "show different conflicts"
        } else {
            continue;
        };
        let which = world.nodes[*other].core().map(|first| apart(first, core)).unwrap_or_default();
        return Err(format!("nodes {other} and {index} {differ}{which}"));
    }
    first.map_or(Ok(()), |first| released(world, &up, &first))
}

/// Names a value that one of two nodes holds and the other does not.
fn apart(one: &Cluster, other: &Cluster) -> String {
    let only = |one: &Cluster, other: &Cluster, who: &str| {
        let lacks = |entry: &Entry| {
            entry.version.value.is_some() && !other.intent().versions(&entry.key).contains(&entry.version)
        };
        let Entry { key, version } = one.intent().entries().find(lacks)?;
        let known = if other.intent().vector().knows(&version.dot) { ", though it is known" } else { "" };
        Some(format!(": only the {who} holds {:?} of {} (kind {}){known}", version.dot, key.name, key.kind))
    };
    only(one, other, "first").or_else(|| only(other, one, "second")).unwrap_or_default()
}

/// Compares what nodes of the last release know with what all others do: as long as their rules are in force they plan
/// alike.
fn released(world: &World, up: &Up, (other, (intent, plan, _)): &(usize, Held)) -> Result<(), String> {
    for (index, node) in world.nodes.iter().enumerate() {
        let Some(Daemon::Released(core)) = &node.daemon else { continue };
        let theirs = core.digests();
        let wrong = if core.up() != *up {
            "holds others to be up, or elsewhere,"
        } else if theirs.0 != *intent {
            "holds other intent"
        } else if theirs.1 != *plan {
            "plans otherwise"
        } else {
            continue;
        };
        return Err(format!("node {index}, of the last release, {wrong} than node {other}"));
    }
    Ok(())
}

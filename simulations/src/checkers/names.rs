//! Promise 5: a name resolves to the addresses of exactly the running tasks.
//!
//! Once a slot runs on its assigned node, tasks of that slot on other nodes are left out. Such tasks can remain after
//! a rollout was paused, for example.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;
use std::time::Duration;

use shoal_cluster::address::Block;
use shoal_cluster::{NodeId, TaskOrder};

use super::assertions::Assertion;
use super::exceptions::Exception;
use crate::world::World;

/// Compares the names on the first live node with the running containers. Another checker verifies that nodes agree.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    if let Some((index, core)) = world.up().next() {
        let all = || world.nodes.iter().flat_map(|node| node.containers.running().map(|order| (node.id, order)));
        let is_home = |(node, order): &(NodeId, &TaskOrder)| {
            core.plan().assignments.get(&(order.service, order.slot)) == Some(node)
        };
        let arrived: BTreeSet<_> = all().filter(is_home).map(|(_, order)| (order.service, order.slot)).collect();

        let mut running: BTreeMap<&str, BTreeSet<_>> = BTreeMap::new();
        for (_, order) in all().filter(|task| is_home(task) || !arrived.contains(&(task.1.service, task.1.slot))) {
            running.entry(order.service_name.folded()).or_default().insert(order.addresses);
        }

        let names = &core.plan().names.services;
        if let Some(service) = core.intent().services().find(|service| !names.contains_key(service.spec.name.folded()))
        {
            return Err(format!("node {index} does not know the name {}", service.spec.name));
        }

        for (name, answers) in names {
            let answers: BTreeSet<_> = answers.iter().copied().collect();
            let truth = running.get(name.as_str()).cloned().unwrap_or_default();
            Assertion::Names.reach_if(!truth.is_empty());
            if answers != truth {
                return Err(format!("node {index} resolves {name} to {answers:?}, but {truth:?} are running"));
            }
        }
    }
    Ok(())
}

/// Returns the age of the stalest DNS answer: the time, in microseconds, since the task that it names has exited.
/// Paused nodes are skipped, because they answer no queries.
pub(crate) fn stale(world: &World) -> u64 {
    let running: BTreeSet<Ipv6Addr> =
        world.nodes.iter().flat_map(|node| node.containers.running()).map(|order| order.addresses.v6).collect();

    let awake = world.up().filter(|(index, _)| world.nodes[*index].is_responsive(world.at_us));
    let answers = awake.flat_map(|(_, core)| {
        // After a node comes up, its earlier report is used briefly, until the node has confirmed it.
        let blocks = core.plan().blocks.iter().filter(|(node, _)| !core.reports().is_confirmed(node));
        let unconfirmed: Vec<&Block> = blocks.map(|(_, block)| block).collect();
        let answers = core.plan().names.services.values().flatten();
        answers.filter(move |answer| {
            !Exception::NamesUnconfirmed.when(unconfirmed.iter().any(|block| block.contains(answer.v6.into())))
        })
    });

    let gone = answers.filter(|answer| !running.contains(&answer.v6));
    gone.map(|answer| world.at_us.saturating_sub(world.watch.ended_us(&answer.v6))).max().unwrap_or(0)
}

/// Checks that no name resolves to a task that exited more than `bound` ago.
pub(crate) fn fresh(world: &World, bound: Duration) -> Result<(), String> {
    let stale = Duration::from_micros(stale(world));
    Assertion::NamesFresh.reach_if(!stale.is_zero());
    if stale <= bound {
        Ok(())
    } else {
        Err(format!("freshness: a name resolves to a task that exited {stale:.1?} ago"))
    }
}

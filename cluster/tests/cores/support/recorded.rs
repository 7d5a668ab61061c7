//! Restores clusters from the logs in `tests/recorded`, which the core wrote under the rules of older formats.
//!
//! The core of commit 6aa01f4c made the logs in this test environment, with members that announced the old format. No
//! later core can write them, so they must never change. Each line of a file is one of these:
//!
//! - `# TEXT` describes the cluster.
//! - `clock MICROS` is the time at which all daemons stopped.
//! - `record NODES HEX` is the next record in the logs of these nodes.
//! - `container NODE HEX` is a container that kept running.

use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::membership::member::Role;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::wire::extension::{self, FORMAT};
use shoal_cluster::{Config, Instant, TaskOrder, wire};

use super::{World, node_id};

/// The only node that is a worker, in the recordings that have that many nodes.
pub const WORKER: usize = 3;

/// The time for which all daemons were stopped.
const DOWNTIME: Duration = Duration::from_mins(1);

impl World {
    /// Returns a recorded cluster after a full stop. Its containers run, but no daemon does.
    pub fn recorded(recording: &str) -> Self {
        Self::recorded_with(recording, recorded_roles)
    }

    /// Like [`Self::recorded`], but `tune` changes each node's configuration. It must call [`recorded_roles`].
    pub fn recorded_with(recording: &str, tune: fn(&mut Config)) -> Self {
        let mut world = Self::stopped(WORKER + 1, tune);
        for line in recording.lines().filter(|line| !line.starts_with('#')) {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["clock", micros] => world.now = Instant::from_micros(micros.parse().unwrap()) + DOWNTIME,
                ["record", nodes, hex] => {
                    for node in nodes.split(',') {
                        world.nodes[node.parse::<usize>().unwrap()].disk.push(from_hex(hex));
                    }
                }
                ["container", node, hex] => {
                    let order = decode_order(&from_hex(hex));
                    world.nodes[node.parse::<usize>().unwrap()].containers.insert(order.id, order);
                }
                _ => panic!("invalid line in a recording: {line}"),
            }
        }

        world.nodes.retain(|node| !node.disk.is_empty());
        world
    }

    /// Starts all nodes of a recorded cluster, and waits until they agree on the newest format.
    pub fn upgraded(recording: &str) -> Self {
        let mut world = Self::recorded(recording);
        world.start_all();
        world.run_until("the format is raised", |world| world.agreed() && world.core(0).intent().format() == FORMAT);
        world
    }
}

/// Gives each node the role that it has in the recordings.
pub fn recorded_roles(config: &mut Config) {
    if config.meta.name.as_str() == format!("node-{WORKER}") {
        config.meta.role = Role::Worker;
        config.signer = Arc::new(HashSigner::Worker(node_id(WORKER)));
    }
}

/// Decodes an order. Its own encoding leaves out the fields that were added after format 1, so they follow it.
fn decode_order(bytes: &[u8]) -> TaskOrder {
    let (order, origin, spec): (TaskOrder, _, Vec<u8>) = wire::decode(bytes).unwrap();
    let (spec, _) = extension::decode(&spec).unwrap();
    TaskOrder { origin, spec, ..order }
}

fn from_hex(hex: &str) -> Vec<u8> {
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

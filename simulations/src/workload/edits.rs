//! Slow read-modify-write clients.
//!
//! Each client reads a shared service and later writes a change based on that read, whatever has happened in between.
//! The write may replace only the values that the client has read. Released cores are not checked.

use std::collections::BTreeSet;

use shoal_cluster::Command;
use shoal_cluster::intent::key::Key;
use shoal_cluster::name::Name;

use super::{SHARED_OF, track_write, update, volumes};
use crate::checkers::overruled::{self, Value};
use crate::world::World;

/// A write that a client has prepared but not sent yet.
#[derive(Clone, Debug)]
pub(crate) struct Edit {
    /// The values that the client saw when it read the service.
    seen: BTreeSet<Value>,
    command: Command,
}

/// Sends the client's prepared write, if it has one. Then reads the service again and prepares the next write.
pub(crate) fn edit(world: &mut World, service: u64, node: usize, roll: u64) {
    let service = service - service % SHARED_OF + SHARED_OF - 1;
    let name = Name::new(&format!("shared{service}")).expect("the name is valid");
    let node = world.manager(node);
    let key = Key::service(&name);
    if !world.nodes[node].is_responsive(world.at_us) {
        return;
    }

    if let Some(edit) = world.ledger.edits.remove(&(node, service)) {
        write(world, node, &key, edit);
    }

    let write = world.ledger.tried + 1;
    let Some(core) = world.nodes[node].core() else { return };
    let Some(current) = core.intent().service_named(&name).cloned() else { return };
    let mut command = update(core, current, write, roll);
    volumes::allow_writers(&mut command);
    let edit = Edit { seen: overruled::shown(core, &key), command };
    world.ledger.tried = write;
    world.ledger.edits.insert((node, service), edit);
}

fn write(world: &mut World, node: usize, key: &Key, edit: Edit) {
    let Some(core) = world.nodes[node].core() else { return };
    let unseen = overruled::shown(core, key).difference(&edit.seen).count();

    match world.command(node, edit.command) {
        Some(Ok(_)) => {
            world.count("services written as they were read before");
            track_write(world, node, key);
            if unseen > 0 {
                let name = &key.name;
                let what = format!(
                    "overruled: node {node} let a client replace {unseen} writes of {name} that it had not read"
                );
                world.ledger.violations.push(what);
            }
        }
        // Another client has changed the service, or removed an object that it uses.
        Some(Err(_)) => world.count("services written since they were read"),
        None => {}
    }
}

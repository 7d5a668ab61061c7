//! Incidents in which nodes are removed.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_cluster::intent::model::object::{DataKind, ObjectName};
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, NewObject, ObjectId};

use super::{Harm, Site, deploy, service};

/// The most that a removed manager may leave on each disk: its removal, its role changes and its write counters.
const LEFTOVER_BYTES_MAX: usize = 2_048;

/// The tombstone horizon while machines are replaced, in seconds.
const HORIZON_S: u64 = 20;

pub(super) fn stale_removal(site: &mut Site) -> Result<(), Harm> {
    let stale = site.machines[0];
    let dead = site.machines[1];
    site.world.unplug(stale);
    deploy(site, dead, &service("shop"))?;

    site.world.unplug(dead);
    site.machines.remove(1);
    site.boot_alone(stale)?;
    site.command(stale, Command::RemoveNode { node: site.world.nodes[dead].id, force: false })?;
    site.recover()?;
    site.model.running("shop", 1).map(drop)
}

pub(super) fn replacements(site: &mut Site) -> Result<(), Harm> {
    replace(site, 5, 1).map(drop)
}

/// Replaces a machine this many times. Every tenth new node is a manager. Returns the bytes that each has left.
pub fn measure(count: usize) -> Result<usize, Harm> {
    replace(&mut Site::new(0, false)?, count, 10)
}

fn replace(site: &mut Site, count: usize, managers_of: usize) -> Result<usize, Harm> {
    site.world.options.horizon_s = Some(HORIZON_S);
    for machine in &site.machines {
        site.world.kill(*machine, Duration::ZERO);
    }
    site.wait(5)?;

    let mut web = service("web");
    web.replicas = 6;
    deploy(site, 0, &web)?;

    // The first removal also ends the shared key.
    replace_once(site, 0, true)?;
    let before = stored_bytes(site)?;
    for number in 1..=count {
        replace_once(site, number, number.is_multiple_of(managers_of))?;
    }

    let each = stored_bytes(site)?.saturating_sub(before) / count;
    site.model.running("web", 6)?;
    if each > LEFTOVER_BYTES_MAX { Err(Harm::Leftovers(each)) } else { Ok(each) }
}

/// Replaces the second machine, and writes a secret, which needs a new ring after the removal of a manager.
fn replace_once(site: &mut Site, number: usize, as_manager: bool) -> Result<(), Harm> {
    site.command(0, Command::RemoveNode { node: site.world.nodes[1].id, force: true })?;
    site.world.replace_machine(1);
    site.wait(4)?;
    if as_manager {
        site.command(0, Command::Trust(shoal_cluster::TrustCommand::Promote(site.world.nodes[1].id)))?;
    }

    let kind = DataKind::Secret;
    let id = ObjectId((number as u128).to_le_bytes());
    let new = NewObject { id, name: ObjectName::new("key").expect("the name is valid"), labels: BTreeMap::new() };
    site.command(0, Command::CreateData { kind, new, plain: Plain(vec![1]), is_template: false })?;
    site.wait(1)?;
    site.command(0, Command::RemoveData { kind, id })
}

/// Waits until removed nodes are forgotten, and returns the size of the first machine's compacted log.
fn stored_bytes(site: &mut Site) -> Result<usize, Harm> {
    site.wait(420)?;
    site.world.compact_now(0);
    Ok(site.world.nodes[0].disk.records().iter().map(Vec::len).sum())
}

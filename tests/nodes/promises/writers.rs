//! What the operator does for the writers on a host path and on an image's `VOLUME`, whose data has no backup.

use std::fs;

use anyhow::{Context, Result};

use super::application::OWN_DIRECTORY;
use super::history::{Event, Request, Role};
use super::world::{FIRST, World};

fn is_of(role: Role, volume: &str) -> bool {
    volume.starts_with(&format!("{}.1.", role.service()))
}

/// Returns the name under which `shoal volume ls` lists the data of a writer.
fn listed_name(world: &World, role: Role) -> Result<String> {
    if role == Role::Directory {
        return Ok(format!("{}.1.host.srv.{OWN_DIRECTORY}", role.service()));
    }

    let listing = world.terminal_of(FIRST).ask("shoal volume ls --cluster --quiet")?;
    let name = listing.lines().find(|name| is_of(role, name));
    Ok(name.with_context(|| format!("no volume of {} is listed:\n{listing}", role.service()))?.to_owned())
}

/// Waits until the node has claimed the image's volume. The manual allows it 10 s after the first write.
pub(super) fn wait_for_claim(world: &World) {
    if world.has_writers_on_last {
        world.expect("the image's volume is assigned to its node", |world| {
            let listing = world.machines.host(FIRST).get("/shoal/volumes").unwrap_or_default();
            let mut volumes = listing["volumes"].as_array().into_iter().flatten();
            volumes.any(|volume| {
                volume["assigned"] == true && volume["name"].as_str().is_some_and(|name| is_of(Role::Anonymous, name))
            })
        });
    }
}

/// Returns the option that leaves the image's volume on the last node without a backup.
pub(super) fn exclusion(world: &World) -> Result<String> {
    if !world.has_writers_on_last {
        return Ok(String::new());
    }
    Ok(format!("--exclude {}", listed_name(world, Role::Anonymous)?))
}

/// Copies the host directory from the last machine to the first, which shoal never does, and sends its writer after
/// it.
pub(super) fn move_directory(world: &mut World) -> Result<()> {
    let [from, to] = [world.last, FIRST].map(|machine| world.machines.host_directory(machine).join(OWN_DIRECTORY));
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        fs::copy(entry.path(), to.join(entry.file_name()))?;
    }

    let node = world.machines.name(FIRST);
    let line = format!("shoal volume place --force {} {node}", listed_name(world, Role::Directory)?);
    if world.require(&line, Request::Other)? && world.machines.are_all_well() {
        world.expect("the writer runs on its copied directory", |world| {
            world.tasks.serving().iter().any(|task| task.role == Role::Directory && task.node == node)
        });
    }
    Ok(())
}

/// Lets the writers of host directories start in a restored cluster. A backup in the previous format has no homes.
pub(super) fn accept_empty_directories(world: &mut World) -> Result<()> {
    let listing = world.terminal()?.ask("shoal volume ls --cluster --quiet")?;
    let node = world.machines.name(world.operator);
    for home in listing.lines().filter(|name| name.contains(".host.")) {
        world.require(&format!("shoal volume place --force {home} {node}"), Request::Other)?;
    }
    Ok(())
}

/// Gives up the data that was on the removed machine. Until then, its writers must wait.
pub(super) fn give_up_data(world: &mut World) -> Result<()> {
    for role in Role::WITHOUT_BACKUP {
        let line = format!("shoal volume rm --force {}", listed_name(world, role)?);
        world.history.record(Event::DataGivenUp(role));
        world.require(&line, Request::Other)?;
    }
    Ok(())
}

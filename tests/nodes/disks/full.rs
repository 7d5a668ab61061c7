//! Fills the disk of a single node.

use std::fs;
use std::io::Write;
use std::path::Path;

use anyhow::{Result, ensure};

use crate::support::lone::Lone;

/// A node with a full disk keeps serving and can restart. When it cannot write at all, the daemon exits and leaves
/// its tasks running.
pub(crate) fn full_disk_stops_no_task() -> Result<()> {
    let mut node = Lone::start()?;
    node.stop()?;
    node.move_to_disk(64)?;
    node.up()?;
    node.ok("service create --detach --name web --replicas 2 tiny:1")?;
    let tasks = node.settle(2)?;
    let filler = node.path("data/filler");
    let further = node.path("data/further");
    fill(&filler)?;

    let bytes = "x".repeat(50_000);
    let (succeeded, printed) = node.run("config create kept -", &bytes)?;
    ensure!(succeeded && node.log().contains("the disk is full"), "{printed}{}", node.log());

    node.kill()?;
    node.up()?;
    ensure!(node.settle(2)? == tasks, "a task was restarted");

    // Also use up the space that is preallocated for the log.
    let log = fs::File::options().write(true).open(node.path("data/state/log"))?;
    log.set_len(log.metadata()?.len())?;
    fill(&further)?;
    let (succeeded, printed) = node.run("config create lost -", &bytes)?;
    ensure!(!succeeded && printed.contains("No space left"), "{printed}");
    ensure!(node.ended().is_err(), "the daemon must exit with an error when it cannot write");

    fs::remove_file(filler)?;
    fs::remove_file(further)?;
    node.up()?;
    ensure!(node.settle(2)? == tasks, "a task was restarted");

    let configs = node.ok("config ls")?;
    ensure!(configs.contains("kept") && !configs.contains("lost"), "{configs}");
    node.ok("service rm web")?;
    node.settle(0)?;
    Ok(())
}

/// Fills the disk by writing to this file.
fn fill(filler: &Path) -> Result<()> {
    let mut file = fs::File::create(filler)?;
    while file.write_all(&[0; 4096]).is_ok() {}
    Ok(())
}

//! Tests power cuts, damaged files, hung mounts, frozen disks and data directories that have moved.

pub(crate) mod damage;
mod frozen;
pub(crate) mod full;
mod hung;
mod moved;
mod power_cuts;

use anyhow::{Result, ensure};
use serde_json::json;

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::Host;
use crate::support::{tools, until};

/// The options, image and command of a container that only waits.
const IDLE: &str = "--stop-signal KILL box:1 sleep 10000";

const TESTS: &[(&str, harness::Test<()>)] = named_by_function![
    power_cuts::acknowledged_commands_survive,
    power_cuts::failed_volume_removal_is_reported,
    damage::state_is_recovered_from_peers,
    damage::single_node_waits_for_the_operator,
    frozen::writer_stops_only_if_it_can_be_replaced,
    frozen::task_that_cannot_be_killed_has_not_ended,
    hung::mount_delays_nothing_else,
    moved::data_directory_works_at_another_path,
];

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, || Ok(()))
}

fn load_image(host: &Host) -> Result<()> {
    let archive = tools::archive(&host.node.directory, "box:1", &json!({}))?;
    host.ok(&format!("image load {}", archive.display())).map(drop)
}

/// Waits until the output of a command contains a text.
fn shows(host: &Host, command: &str, expected: &str) -> Result<()> {
    until(&format!("`{command}` shows {expected}"), || {
        let output = host.ok(command)?;
        ensure!(output.contains(expected), "{output}");
        Ok(())
    })
}

fn lacks(host: &Host, command: &str, unexpected: &str) -> Result<()> {
    let output = host.ok(command)?;
    ensure!(!output.contains(unexpected), "`{command}` shows {unexpected}: {output}");
    Ok(())
}

//! Tests standalone containers, Compose and builds on real nodes, with Docker's own clients.
//!
//! These tests need root and the tools from `scripts/install-test-tools`.

#![expect(clippy::print_stdout, reason = "the harness prints the duration of each test")]

#[path = "engine/builds.rs"]
mod builds;
#[path = "engine/cli.rs"]
mod cli;
#[path = "engine/compose.rs"]
mod compose;
#[path = "engine/containers.rs"]
mod containers;
#[path = "engine/files.rs"]
mod files;
#[path = "engine/fixture.rs"]
mod fixture;
#[allow(dead_code, reason = "other suites use the remaining helpers")]
#[path = "support/hosts.rs"]
mod hosts;
#[path = "engine/networks.rs"]
mod networks;
#[path = "engine/recovery.rs"]
mod recovery;
#[allow(dead_code, reason = "other suites use the remaining helpers")]
mod support;
#[path = "engine/volumes.rs"]
mod volumes;

use std::process::ExitCode;

use fixture::Engines;
use support::harness::{self, Shared};

fn main() -> ExitCode {
    let modules = [
        ("containers", containers::TESTS),
        ("files", files::TESTS),
        ("volumes", volumes::TESTS),
        ("networks", networks::TESTS),
        ("builds", builds::TESTS),
        ("cli", cli::TESTS),
        ("compose", compose::TESTS),
        ("recovery", recovery::TESTS),
    ];

    let fixture = Shared::new(Engines::create);
    let mut trials = Vec::new();
    for (module, tests) in modules {
        for &(name, test) in tests {
            trials.push(fixture.trial(&format!("{module}::{name}"), move |engines| {
                test(engines)?;
                engines.remove_containers()
            }));
        }
    }
    harness::run_trials(trials)
}

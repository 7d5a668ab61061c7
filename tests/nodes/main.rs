//! Tests the `shoal` binary on real nodes in network namespaces. See `docs/internals/testing.md`.

#![expect(clippy::print_stdout, reason = "these tests print their measurements")]

mod addresses;
mod admission;
mod backups;
mod certificates;
mod clients;
mod clocks;
mod daemon;
mod dashboard;
mod data;
mod demo;
mod disks;
mod engine;
mod failover;
mod first_starts;
mod https;
mod images;
mod jobs;
mod labs;
mod logs;
mod memory;
mod monitoring;
mod nat;
mod network;
mod placement;
mod ports;
mod problems;
mod promises;
mod remote;
mod services;
mod stacks;
mod support;
mod tasks;
mod traffic;
mod trust;
mod upgrade;
mod volumes;
mod waiting;

use std::process::ExitCode;

use anyhow::Result;

use support::suites::{self, Suite};

/// One test for each main feature. The other tests run only with `--ignored` or `--include-ignored`.
///
/// These tests must pass on a busy machine, and may use only the tools of `scripts/install-test-tools basic`.
const QUICK: &[&str] = &[
    "services::commands::any_node_accepts_commands",
    "services::commands::docker_cli_works_on_any_node",
    "network::names::every_node_resolves_service_names",
    "services::updates::failed_update_pauses_or_rolls_back",
    "tasks::streams::logs_are_merged_and_followed",
    "jobs::job_runs_each_task_once",
    "stacks::docker_cli_deploys_stack",
    "volumes::local::volume_keeps_data_and_pins_tasks",
    "admission::joins::foreign_token_is_rejected",
    "daemon::restarts::tasks_run_again_after_reboot",
    "placement::rebalancing::only_the_tasks_of_a_lost_node_move",
    "networks_isolate_tasks",
    "published_port_opens_on_every_node",
    "worker_reaches_only_its_own_tasks",
    "containers::run_passes_streams_and_status_on_every_node",
];

fn main() -> Result<ExitCode> {
    if traffic::run_as_task()? {
        return Ok(ExitCode::SUCCESS);
    }

    // The longest suites come first, so that all finish at about the same time.
    let mut all = vec![
        Suite::lab("labs/web", labs::web()),
        Suite::lab("labs/shell", labs::shell()),
        Suite::new("engine", engine::tests()),
        Suite::new("engine/manager", engine::tests_on_manager()),
        Suite::new("engine/worker", engine::tests_on_worker()),
        Suite::new("certificates", certificates::tests()),
        Suite::new("certificates/private", certificates::private::tests()),
    ];
    all.extend(promises::suites()?);
    all.extend(problems::suites());
    all.extend(upgrade::suites());
    all.extend([
        Suite::new("data", data::tests()),
        Suite::new("first_starts", first_starts::tests()),
        Suite::new("failover", failover::tests()),
        Suite::new("failover/majority", failover::majority::tests()),
        Suite::new("daemon/boot", daemon::boot::tests()),
        Suite::new("daemon/supervision", daemon::supervision::tests()),
        Suite::lab("labs/single", labs::single()),
        Suite::new("clocks", clocks::tests()),
        Suite::new("backups", backups::tests()),
        Suite::new("images", images::tests()),
        Suite::new("trust", trust::tests()),
        Suite::new("network", network::tests()),
        Suite::new("network/host", network::host::tests()),
        Suite::new("clients", clients::tests()),
        Suite::new("dashboard", dashboard::tests()),
        Suite::new("monitoring", monitoring::tests()),
        Suite::new("https/canaries", https::tests_of_canaries()),
        Suite::new("disks", disks::tests()),
        Suite::new("memory", memory::tests()),
        Suite::new("logs", logs::tests()),
        Suite::new("remote", remote::tests()),
        Suite::new("admission", admission::tests()),
        Suite::new("addresses", addresses::tests()),
        Suite::new("trust/workers", trust::workers::tests()),
        // A machine can run only one demo, and its tests look for leftovers on the whole machine.
        Suite::new("demo", demo::tests()).alone(),
        Suite::new("dashboard/demo", dashboard::tests_of_demo()).alone(),
        // These suites judge how quickly nodes react.
        Suite::new("https", https::tests()).alone(),
        Suite::new("ports", ports::tests()).alone(),
        Suite::new("nat", nat::tests()).alone(),
        Suite::new("upgrade/ssh", remote::tests_of_upgrades()).alone(),
    ]);
    // Choosing the sample takes a second.
    if suites::may_run("traffic") {
        all.push(Suite::new("traffic", traffic::tests()?).alone());
    }
    suites::run(all, QUICK)
}

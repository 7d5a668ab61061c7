//! Tests clusters whose nodes are behind real NAT routers, or cannot reach each other for other reasons.
//!
//! These tests need root, busybox and Python. For the one-hour soak test, set `SHOAL_NAT_SOAK_SECONDS=3600` and select
//! `soak`. It starts no containers, so it can run next to other suites.

#![expect(clippy::print_stdout, reason = "these tests print their measurements")]

#[path = "nat/checks.rs"]
mod checks;
#[path = "nat/homes.rs"]
mod homes;
#[allow(dead_code, reason = "other suites use the remaining helpers")]
#[path = "support/hosts.rs"]
mod hosts;
#[path = "nat/internet.rs"]
mod internet;
#[allow(dead_code, reason = "other suites use the remaining helpers")]
mod support;
#[path = "nat/topologies.rs"]
mod topologies;

use std::process::ExitCode;

use internet::Internet;
use support::harness::{self, Shared, Test, named_by_function};

/// Each of these tests starts with three public hosts that have no nodes.
const SEPARATE: &[(&str, Test<Internet>)] = named_by_function![
    topologies::holes_are_punched_and_the_lan_is_preferred,
    topologies::clouds_need_no_flags,
    topologies::broken_link_is_relayed_within_the_limit,
    topologies::node_without_udp_is_reported_and_avoided,
    topologies::blocking_udp_declares_nobody_down,
    topologies::reconnecting_router_declares_nobody_down,
    topologies::soak_declares_nobody_down,
];

/// These tests share one cluster.
const HOMES: &[(&str, Test<Internet>)] = named_by_function![
    homes::requests_exec_and_logs_cross_the_relay,
    homes::commands_describe_the_paths,
    homes::no_request_fails_while_the_public_daemon_restarts,
    homes::connections_survive_a_new_public_address,
    homes::another_relay_takes_over,
];

fn main() -> ExitCode {
    let homes = Shared::new(homes::create);
    let separate =
        SEPARATE.iter().map(|&(name, test)| harness::trial(name, move || Internet::create()?.with_logs(test)));
    let shared = HOMES.iter().map(|&(name, test)| homes.trial(name, move |internet| internet.with_logs(test)));
    harness::run_trials(separate.chain(shared).collect())
}

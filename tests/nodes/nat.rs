//! Tests clusters whose nodes are behind real NAT routers, or cannot reach each other for other reasons.
//!
//! These tests need root, busybox and Python. For the one-hour soak test, set `SHOAL_NAT_SOAK_SECONDS=3600` and select
//! `soak`. It starts no containers, so it can run next to other suites.

mod checks;
mod homes;
mod internet;
mod topologies;

use crate::support::harness::{self, Shared, Test, named_by_function};
use internet::Internet;

/// Each of these tests starts with three public hosts that have no nodes.
const SEPARATE: &[(&str, Test<Internet>)] = named_by_function![
    topologies::holes_are_punched_and_the_lan_is_preferred,
    topologies::clouds_need_no_flags,
    topologies::broken_link_is_relayed_within_the_limit,
    topologies::tunnels_open_on_demand_except_across_nat,
    topologies::data_channel_crosses_a_relay,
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

pub(crate) fn tests() -> Vec<harness::Trial> {
    let homes = Shared::new(homes::create);
    let separate =
        SEPARATE.iter().map(|&(name, test)| harness::trial(name, move || Internet::create()?.with_logs(test)));
    let shared = HOMES.iter().map(|&(name, test)| homes.trial(name, move |internet| internet.with_logs(test)));
    separate.chain(shared).collect()
}

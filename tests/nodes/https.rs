//! Tests the HTTPS proxy on real nodes, with curl, h2load, grpcurl and aiohttp as clients.
//!
//! These tests need root and the tools from `scripts/install-test-tools`. They share one cluster, and the last tests
//! stop its nodes.

mod canaries;
mod changes;
mod clients;
mod failures;
mod options;
mod routing;
mod site;

use crate::support::harness::{self, Test, named_by_function};
use site::Site;

const TESTS: &[(&str, Test<Site>)] = named_by_function![
    routing::ports_open_only_for_routes,
    routing::every_node_routes_by_host_and_path,
    routing::only_trusted_proxies_can_name_the_client,
    routing::bodies_are_streamed,
    routing::grpc_streams_and_errors_arrive,
    routing::grpc_call_waits_for_a_paused_task,
    routing::requests_are_counted,
    options::bad_options_are_rejected,
    options::options_apply_on_every_node,
    options::password_follows_its_secret,
    options::load_balancer_names_the_client_and_sees_a_drain,
    options::logs_of_all_nodes_explain_errors,
    failures::failing_replica_is_named_and_avoided_until_it_recovers,
    failures::sockets_show_a_task_that_fails_its_clients,
    changes::proxy_is_unprivileged_and_is_restarted,
    changes::slow_request_delays_the_stop_of_its_task,
    changes::slow_request_on_the_same_node_delays_the_stop,
    changes::no_request_fails_in_an_update_a_drain_and_an_upgrade,
    changes::no_request_fails_while_roles_change,
    changes::last_node_serves_after_a_stop_and_a_power_loss,
    changes::locked_manager_ends_its_proxy_when_it_stops,
];

const CANARY_TESTS: &[(&str, Test<Site>)] = named_by_function![
    canaries::bad_version_is_rolled_back_despite_a_proxy_restart,
    canaries::failing_database_causes_no_rollback,
    canaries::replaced_update_fails_and_its_successor_is_promoted,
    canaries::next_manager_decides_after_a_power_loss,
];

pub(crate) fn tests_of_canaries() -> Vec<harness::Trial> {
    harness::sharing(CANARY_TESTS, Site::create)
}

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, Site::create)
}

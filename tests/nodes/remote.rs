//! Tests the commands that a laptop runs through SSH, against three machines with a real sshd.
//!
//! These tests need root and share the machines. `SHOAL_TEST_CLIENT` names a client-only build to run on the laptop.

mod access;
mod adding;
mod connecting;
mod machines;
mod transfers;
mod upgrading;

use crate::support::harness::{self, named_by_function};
use machines::Machines;

const TESTS: &[(&str, harness::Test<Machines>)] = named_by_function![
    adding::failed_steps_leave_the_host_clean,
    adding::machine_gets_what_it_lacks,
    adding::killed_client_leaves_the_host_clean,
    adding::three_commands_create_a_cluster,
    connecting::docker_needs_only_shoal_on_the_host,
    connecting::compose_reaches_the_selected_host,
    connecting::hosts_are_reached_or_explained,
    connecting::contexts_have_the_lowest_priority,
    connecting::silent_manager_is_skipped,
    transfers::push_sends_only_missing_layers,
    transfers::streams_arrive_complete,
    transfers::port_forward_outlives_its_manager,
    access::roles_limit_keys_logins_and_tasks,
    adding::unreachable_cluster_is_not_replaced,
    adding::former_manager_returns_as_a_worker,
    adding::firewall_is_changed_only_on_request,
];

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, Machines::create)
}

/// Upgrades from the previous release.
pub(crate) fn tests_of_upgrades() -> Vec<harness::Trial> {
    let release = *crate::upgrade::releases().last().expect("there is a release");
    let name = format!("{}::upgrading::five_nodes_upgrade_and_reboot", release.commit);
    vec![harness::trial(&name, move || upgrading::five_nodes_upgrade_and_reboot(release))]
}

//! Checks that a deployment does what its exit status says, and that a rollback has everything that it needs.

mod images;
mod site;

use crate::support::harness::{self, Trial, named_by_function};

pub(crate) fn tests() -> Vec<Trial> {
    let mut tests = harness::sharing(
        named_by_function![
            images::pull_fails_with_its_registry,
            images::build_is_deployed_instead_of_the_registry_image,
            images::missing_image_stops_no_task,
            images::writer_moves_after_its_image,
            images::current_and_previous_image_get_a_second_copy,
            images::full_disk_can_be_pruned,
        ],
        site::Site::create,
    );
    // This test removes a node, so it needs its own cluster.
    tests.extend(harness::sharing(named_by_function![images::leaving_node_hands_over_its_images], site::Site::create));
    tests
}

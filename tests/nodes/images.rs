//! Tests image commands, tags and archives, and that a deployment or a rollback has the images that it needs.

pub(crate) mod archives;
pub(crate) mod commands;
mod distribution;
mod site;
pub(crate) mod tags;

use crate::support::harness::{self, Trial, named_by_function};

pub(crate) fn tests() -> Vec<Trial> {
    let mut tests = harness::sharing(
        named_by_function![
            distribution::pull_fails_with_its_registry,
            distribution::build_is_deployed_instead_of_the_registry_image,
            distribution::loaded_image_wins_until_it_is_pulled_or_pushed,
            distribution::missing_image_stops_no_task,
            distribution::writer_moves_after_its_image,
            distribution::current_and_previous_image_get_a_second_copy,
            distribution::full_disk_can_be_pruned,
        ],
        site::Site::create,
    );
    // This test removes a node, so it needs its own cluster.
    tests.extend(harness::sharing(
        named_by_function![distribution::leaving_node_hands_over_its_images],
        site::Site::create,
    ));
    tests
}

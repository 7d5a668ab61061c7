//! Tests that a task runs where its data is, or waits, and that tasks without data still fail over.
//!
//! Each host has its own `/srv`. This kernel may have no NFS client, so `tests/virtual-machines/nfs` tests host paths
//! on a network file system.

mod anonymous;
mod failover;
mod host_paths;

use std::path::Path;

use anyhow::{Result, ensure};

use crate::support::harness::{self, Test, Trial, named_by_function};
use crate::support::hosts::Hosts;
use crate::support::shell::{load_image, load_image_with_volume, shell, wait_for_output};
use crate::support::{PROGRAM, rows};
use crate::volumes::unnamed;

/// These tests must leave three active nodes. Claims outlive their services, so each test uses its own names.
const TESTS: &[(&str, Test<Hosts>)] = named_by_function![
    anonymous::image_volume_outlives_its_tasks,
    anonymous::only_an_untouched_volume_is_filled_again,
    anonymous::task_that_writes_as_it_stops_keeps_its_data,
    host_paths::first_deployment_finds_existing_files,
    host_paths::home_outlives_its_service_and_a_reboot,
    host_paths::second_replica_waits_for_the_label,
    host_paths::task_waits_for_an_unmounted_disk,
    second_writer_of_a_named_volume_is_refused,
    unnamed::home_is_listed_placed_and_removed,
    unnamed::anonymous_volume_is_moved_and_pruned,
    failover::single_replica_waits_for_its_node,
    failover::services_without_local_data_fail_over,
];

pub(crate) fn tests() -> Vec<Trial> {
    harness::sharing(TESTS, || {
        let mut hosts = Hosts::create(Path::new(PROGRAM))?;
        hosts.separate_disks()?;
        hosts.create_cluster()?;
        load_image(&hosts, "first")?;
        load_image_with_volume(&hosts, "store:1", "first")?;
        hosts.agree()?;
        Ok(hosts)
    })
}

fn second_writer_of_a_named_volume_is_refused(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    rows::create(first, "gallery", "--mount source=photos,target=/data box:1")?;
    rows::write(first, "gallery.1", "photo")?;
    let tasks = hosts.settle("gallery", 1)?;

    let create = "service create --detach --name twins --replicas 2 --mount source=photos,target=/data box:1 true";
    for command in ["service scale --detach gallery=2", create] {
        let printed = shell(first, &format!("! shoal {command}"))?;
        ensure!(printed.contains("photos-{{.Task.Slot}}") && printed.contains("shoal.writers=many"), "{printed}");
    }
    wait_for_output(first, "shoal service ls --filter name=gallery", &["1/1"])?;
    ensure!(hosts.settle("gallery", 1)? == tasks, "a refused command has replaced the task");

    first.ok("service update --label-add shoal.writers=many --replicas 2 gallery")?;
    rows::check(first, "gallery.2", "photo")?;
    first.ok("service rm gallery").map(drop)
}

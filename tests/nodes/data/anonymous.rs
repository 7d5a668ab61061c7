//! Tests that the `VOLUME` of an image belongs to its slot.

use std::fs;

use anyhow::{Result, ensure};

use crate::support::hosts::Hosts;
use crate::support::shell::{load_image_with_volume, shell, wait_for_output};
use crate::support::{rows, until};

pub(super) fn image_volume_outlives_its_tasks(hosts: &mut Hosts) -> Result<()> {
    rows::set_first_two_nodes(hosts, "pause")?;
    rows::create(&hosts.hosts[0], "db", "store:1")?;
    rows::write(&hosts.hosts[0], "db.1", "before the crash")?;

    // The crash may come before the node has noticed the write.
    let mut tasks = hosts.settle("db", 1)?;
    hosts.hosts[2].ok(&format!("kill {}", tasks[0]))?;
    tasks = check_next_task(hosts, &tasks, "before the crash")?;
    rows::wait_for_claim(&hosts.hosts[0], "db.1.", "node3")?;
    rows::set_first_two_nodes(hosts, "active")?;

    rows::write(&hosts.hosts[0], "db.1", "before the update")?;
    hosts.hosts[0].ok("service update --env-add TZ=Europe/Paris db")?;
    tasks = check_next_task(hosts, &tasks, "before the update")?;

    rows::write(&hosts.hosts[0], "db.1", "before the reboot")?;
    hosts.hosts[2].shut_down()?;
    hosts.hosts[2].up(&[])?;
    hosts.ready()?;
    tasks = check_next_task(hosts, &tasks, "before the reboot")?;

    rows::write(&hosts.hosts[0], "db.1", "before the name")?;
    hosts.hosts[0].ok("service update --mount-add source=named,target=/data db")?;
    check_next_task(hosts, &tasks, "before the name")?;
    let stored = fs::read_to_string(hosts.hosts[2].node.directory.join("data/volumes/named/_data/row"))?;
    ensure!(stored == "before the name", "the named volume has {stored:?}");

    rows::check_only_on_third(&hosts.hosts[0], "db")?;
    hosts.hosts[0].ok("service rm db").map(drop)
}

/// Waits until another task of `db` runs, checks its row, and returns it.
fn check_next_task(hosts: &Hosts, previous: &[String], row: &str) -> Result<Vec<String>> {
    let tasks = until("the task is replaced", || {
        let tasks = hosts.settle("db", 1)?;
        ensure!(tasks != previous, "{tasks:?} still runs");
        Ok(tasks)
    })?;
    rows::check(&hosts.hosts[0], "db.1", row)?;
    Ok(tasks)
}

pub(super) fn only_an_untouched_volume_is_filled_again(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    load_image_with_volume(hosts, "store:2", "second")?;
    for name in ["assets", "blog"] {
        // On another node, the volume would be new for that reason alone.
        rows::create(first, name, "--constraint node.hostname==node2 store:1")?;
    }
    // The command omits the note if a busy node answers too late, so it is repeated.
    let note = "note: once assets writes to the anonymous volume at /data, it waits for node node2;";
    wait_for_output(first, "shoal service scale assets=1", &[note])?;
    rows::write(first, "blog.1", "post")?;

    for (name, expected) in [("assets", "second"), ("blog", "first")] {
        first.ok(&format!("service update --image store:2 {name}"))?;
        hosts.settle(name, 1)?;
        let seed = first.ok(&format!("exec {name}.1 cat /data/seed"))?;
        ensure!(seed == expected, "{name} has the files of the {seed} image");
    }
    rows::check(first, "blog.1", "post")?;
    first.ok("service rm assets blog").map(drop)
}

/// Like Redis, the service `memory` has its data only in memory until it is stopped.
pub(super) fn task_that_writes_as_it_stops_keeps_its_data(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    rows::set_first_two_nodes(hosts, "pause")?;
    rows::create(first, "idle", "store:1")?;
    create_saver(hosts, "memory")?;

    let printed = shell(first, "! shoal node drain node3")?;
    ensure!(printed.contains("was cancelled") && printed.contains("memory cannot move"), "{printed}");
    rows::check(first, "memory.1", "saved")?;
    rows::check_only_on_third(first, "memory")?;
    hosts.settle("idle", 1)?;
    first.ok("service rm idle memory")?;

    create_saver(hosts, "mover")?;
    first.ok("node drain --move-volumes node3")?;
    rows::check(first, "mover.1", "saved")?;
    first.ok("node update --availability active node3")?;
    first.ok("service rm mover").map(drop)
}

/// Starts a task on the third node that writes its row only when it is stopped.
fn create_saver(hosts: &Hosts, name: &str) -> Result<()> {
    let script = r#"trap "printf saved >/data/row; exit" TERM; sleep 10000 & wait"#;
    let create = format!("shoal service create --name {name} --update-monitor 100ms store:1 sh -c '{script}'");
    rows::set_first_two_nodes(hosts, "pause")?;
    shell(&hosts.hosts[0], &create)?;
    rows::set_first_two_nodes(hosts, "active")
}

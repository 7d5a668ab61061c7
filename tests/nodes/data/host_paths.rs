//! Tests that a host path gives its slot a home.

use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Result, ensure};

use crate::support::hosts::Hosts;
use crate::support::shell::wait_for_output;
use crate::support::{rows, skip, until};

/// Longer than a start that should not happen would take.
const QUIET: Duration = Duration::from_secs(3);

/// Each node has the files of one service, so that no choice is right by chance for all three.
pub(super) fn first_deployment_finds_existing_files(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    for holder in hosts.hosts.iter().rev() {
        let name = format!("from-{}", holder.node.name);
        let mount = rows::host_directory(hosts, &name)?;
        fs::write(holder.srv(&name).join("row"), &name)?;

        rows::create(first, &name, &format!("{mount} box:1"))?;
        rows::check(first, &format!("{name}.1"), &name)?;
        ensure!(hosts.task_count(&name)? == 1, "{}", first.ok(&format!("service ps --no-trunc {name}"))?);
        first.ok(&format!("service rm {name}"))?;
    }
    Ok(())
}

pub(super) fn home_outlives_its_service_and_a_reboot(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let mount = rows::host_directory(hosts, "shop")?;
    rows::set_first_two_nodes(hosts, "pause")?;
    rows::create(first, "shop", &format!("{mount} box:1"))?;
    rows::set_first_two_nodes(hosts, "active")?;
    rows::write(first, "shop.1", "order")?;
    rows::wait_for_claim(first, "shop.1.host.srv.shop", "node3")?;

    // Now all nodes have files, and only the home tells which are current.
    for host in &hosts.hosts[..2] {
        fs::write(host.srv("shop/row"), "stale")?;
    }
    first.ok("service rm shop")?;
    rows::create(first, "shop", &format!("{mount} box:1"))?;
    rows::check(first, "shop.1", "order")?;

    let job = "--name dump --mode replicated-job --replicas 3 --timeout 80s";
    first.ok(&format!("service create {job} {mount},readonly box:1 cat /data/row"))?;
    until("all tasks of the job have read the row", || {
        let printed = first.ok("service logs --raw dump")?;
        ensure!(printed.matches("order").count() == 3, "{printed}");
        Ok(())
    })?;

    hosts.hosts[2].shut_down()?;
    wait_for_output(&hosts.hosts[0], "shoal why shop.1", &["waits", "/srv/shop", "node3"])?;
    thread::sleep(QUIET);
    hosts.hosts[2].up(&[])?;
    hosts.ready()?;

    let first = &hosts.hosts[0];
    rows::check(first, "shop.1", "order")?;
    rows::check_only_on_third(first, "shop")?;
    first.ok("service rm shop dump").map(drop)
}

pub(super) fn second_replica_waits_for_the_label(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let mount = rows::host_directory(hosts, "wiki")?;
    rows::create(first, "wiki", &format!("{mount} box:1"))?;
    rows::write(first, "wiki.1", "page")?;
    let tasks = hosts.settle("wiki", 1)?;

    first.ok("service scale --detach wiki=2")?;
    wait_for_output(first, "shoal why wiki.2", &["/srv/wiki", "shoal.writers=many"])?;
    thread::sleep(QUIET);
    let running = first.node.running("wiki")?;
    ensure!(running.len() == 1 && running[0]["ID"] == *tasks[0], "{running:?}");

    first.ok("service update --detach --label-add shoal.writers=many wiki")?;
    rows::check(first, "wiki.2", "page")?;
    first.ok("service rm wiki").map(drop)
}

pub(super) fn task_waits_for_an_unmounted_disk(hosts: &mut Hosts) -> Result<()> {
    const ATTACH: &str = "mount -o loop /srv/vault.ext4 /srv/vault";
    if !Path::new("/dev/loop-control").exists() {
        return skip("this machine has no loop devices");
    }

    let mount = rows::host_directory(hosts, "vault")?;
    let fill = format!("mkfs.ext4 -q /srv/vault.ext4 16M && {ATTACH} && printf key >/srv/vault/row");
    hosts.hosts[2].shell_on_machine(&fill)?;
    rows::create(&hosts.hosts[0], "vault", &format!("{mount} box:1"))?;
    rows::check(&hosts.hosts[0], "vault.1", "key")?;

    // After an operator has placed a home, its node must learn again which disk has the files.
    hosts.hosts[0].ok("volume place --force vault.1.host.srv.vault node3")?;
    hosts.agree()?;
    hosts.hosts[0].ok("service restart vault")?;

    // The machine starts without the disk, so the path is the empty directory below it.
    hosts.hosts[2].shut_down()?;
    hosts.hosts[2].up(&[])?;
    hosts.ready()?;
    let first = &hosts.hosts[0];
    wait_for_output(first, "shoal status", &["the data in /srv/vault is missing"])?;
    thread::sleep(QUIET);
    let running = first.node.running("vault")?;
    ensure!(running.is_empty(), "a task runs on the empty directory: {running:?}");

    hosts.hosts[2].shell_on_machine(ATTACH)?;
    rows::check(&hosts.hosts[0], "vault.1", "key")?;
    rows::check_only_on_third(&hosts.hosts[0], "vault")?;
    hosts.hosts[0].ok("service rm vault").map(drop)
}

//! Checks that tasks whose data had no claims in the previous release keep their data.

use anyhow::{Result, ensure};

use crate::support::hosts::Hosts;
use crate::support::rows;
use crate::support::shell::load_image_with_volume;

/// The services, each with the start of the name of its claim.
const SERVICES: [(&str, &str); 3] =
    [("bound", "bound.1.host.srv.db"), ("unnamed", "unnamed.1."), ("declared", "declared.1.")];

/// Creates the services on the third node, without a constraint. Returns their tasks.
pub(super) fn create(hosts: &Hosts) -> Result<Vec<String>> {
    let first = &hosts.hosts[0];
    load_image_with_volume(hosts, "store:1", "first")?;
    let mount = rows::host_directory(hosts, "db")?;

    rows::set_first_two_nodes(hosts, "pause")?;
    rows::create(first, "bound", &format!("{mount} store:1"))?;
    rows::create(first, "unnamed", "--mount target=/data store:1")?;
    rows::create(first, "declared", "store:1")?;
    for (name, _) in SERVICES {
        rows::write(first, &format!("{name}.1"), name)?;
    }
    rows::set_first_two_nodes(hosts, "active")?;
    tasks(hosts)
}

/// Checks that the tasks from before the upgrade get their claims, and still run.
pub(super) fn check_claims(hosts: &Hosts, before: &[String]) -> Result<()> {
    for (_, claim) in SERVICES {
        rows::wait_for_claim(&hosts.hosts[0], claim, "node3")?;
    }
    hosts.agree()?;

    ensure!(tasks(hosts)? == before, "{}", hosts.hosts[0].ok("service ps bound unnamed declared")?);
    for (name, _) in SERVICES {
        ensure!(hosts.task_count(name)? == 1, "another task of {name} was started");
    }
    check_rows(hosts)
}

/// Replaces one of the adopted tasks with an update, and the others with a reboot.
pub(super) fn check_later_tasks(hosts: &mut Hosts, before: &[String]) -> Result<()> {
    // The adopted task must still write to the directory that its successor mounts.
    rows::write(&hosts.hosts[0], "declared.1", "after the upgrade")?;
    hosts.hosts[0].ok("service update --force declared")?;
    rows::check(&hosts.hosts[0], "declared.1", "after the upgrade")?;
    rows::write(&hosts.hosts[0], "declared.1", "declared")?;

    hosts.hosts[2].shut_down()?;
    hosts.hosts[2].up(&[])?;
    hosts.agree()?;
    check_rows(hosts)?;
    ensure!(tasks(hosts)?.iter().all(|task| !before.contains(task)), "a task has survived the reboot");
    Ok(())
}

fn check_rows(hosts: &Hosts) -> Result<()> {
    for (name, _) in SERVICES {
        rows::check(&hosts.hosts[0], &format!("{name}.1"), name)?;
        rows::check_only_on_third(&hosts.hosts[0], name)?;
    }
    Ok(())
}

fn tasks(hosts: &Hosts) -> Result<Vec<String>> {
    let mut tasks = Vec::new();
    for (name, _) in SERVICES {
        tasks.extend(hosts.settle(name, 1)?);
    }
    Ok(tasks)
}

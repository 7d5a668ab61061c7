//! A cluster that is held at a format below 18 follows rules that the current binary lacks, so they must not mix.
//!
//! Each test starts 0.5.0 on the recorded cluster that is held at format 16. The third node is a worker.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use shoal_cluster::wire::extension::FORMAT;

use super::stored::{self, Revisions, Site, own_tasks, wait_for_raise, wait_for_services};
use super::{Release, Test, wait_for_format};
use crate::support::harness::named_by_function;
use crate::support::hosts::{Host, Hosts};
use crate::support::{PROGRAM, until};

pub(super) const TESTS: &[(&str, Test)] = named_by_function![
    rolling_upgrade_needs_the_hold_released,
    upgrade_after_stopping_all_daemons,
    returning_old_members_are_rejected,
    new_node_cannot_join,
];

/// The part of the message that names the cause.
const CAUSE: &str = "runs an earlier release, and the cluster uses format 16";
/// The parts of the message that name both ways forward.
const ADVICE: [&str; 2] = ["shoal upgrade --finish", "stop shoal on all nodes"];

/// Starts the held cluster with the release, and waits until all its tasks run.
fn start_held_cluster(release: &Release) -> Result<Site> {
    let mut site = stored::held().unpack(&release.binary)?;
    let revisions = Revisions::stored(&site.hosts)?;
    for index in 0..3 {
        site.launch(index)?;
    }

    wait_for_services(&site.hosts)?;
    revisions.check_running_tasks(&site.hosts)?;
    Ok(site)
}

/// The current binary refuses to start on a manager and on a worker. After `upgrade --finish`, it starts.
fn rolling_upgrade_needs_the_hold_released(release: &Release) -> Result<()> {
    let mut site = start_held_cluster(release)?;
    let tasks = lasting_tasks(&site.hosts.hosts)?;

    for index in [1, 2] {
        let host = &mut site.hosts.hosts[index];
        host.end()?;
        let state = host.node.directory.join("data/state/log");
        let before = fs::read(&state)?;

        host.program = PROGRAM.into();
        site.launch(index)?;
        let host = &mut site.hosts.hosts[index];
        check_refusal(host)?;
        ensure!(fs::read(&state)? == before, "{} has changed its state", host.node.name);

        host.program.clone_from(&release.binary);
        site.launch(index)?;
        check_tasks_are_kept(&site.hosts, &tasks).context("after the refusal")?;
    }

    site.hosts.hosts[0].ok("upgrade --finish")?;
    wait_for_format(&site.hosts, release.listing.format)?;
    for index in [2, 1, 0] {
        site.relaunch(index, Path::new(PROGRAM))?;
        site.hosts.ready()?;
    }
    wait_for_format(&site.hosts, FORMAT.into())?;
    check_tasks_are_kept(&site.hosts, &tasks).context("after the upgrade")
}

/// The cluster leaves format 16 despite the hold, which then keeps it at format 18.
fn upgrade_after_stopping_all_daemons(release: &Release) -> Result<()> {
    let mut site = start_held_cluster(release)?;
    let tasks = lasting_tasks(&site.hosts.hosts)?;

    upgrade_together(&mut site, &[0, 1, 2])?;
    wait_for_raise(&site.hosts)?;
    check_tasks_are_kept(&site.hosts, &tasks)?;

    let upgrade = &site.hosts.hosts[0].get("/shoal/status")?["upgrade"];
    ensure!(upgrade["in_force"] == 18 && upgrade["held"] == true, "{upgrade}");
    site.hosts.hosts[0].ok("upgrade --finish")?;
    wait_for_format(&site.hosts, FORMAT.into())?;
    check_tasks_are_kept(&site.hosts, &tasks).context("after `upgrade --finish`")
}

/// The worker is upgraded while it cannot reach the managers, and cannot raise the format by itself.
fn returning_old_members_are_rejected(release: &Release) -> Result<()> {
    let mut site = start_held_cluster(release)?;
    // The managers may replace the other tasks of a node that they cannot reach.
    let pinned = site.hosts.settle("db", 1)?;

    site.hosts.set_link(2, "down")?;
    site.relaunch(2, Path::new(PROGRAM))?;
    wait_for_partition(&site.hosts)?;
    let tasks = own_tasks(&site.hosts.hosts[2])?;
    ensure!(tasks.contains(&pinned[0]), "the upgrade has restarted the database");

    site.hosts.hosts[0].ok("network create later")?;
    let logged = site.hosts.hosts[2].log().len();
    site.hosts.set_link(2, "up")?;
    let worker = &site.hosts.hosts[2];
    until("the worker has rejected a manager", || {
        let log = &worker.log()[logged..];
        ensure!(log.contains(CAUSE), "{log}");
        Ok(())
    })?;

    wait_for_partition(&site.hosts).context("after the link is back")?;
    ensure!(!worker.ok("network ls")?.contains("later"), "the worker has accepted a write of an old manager");
    ensure!(own_tasks(worker)?.is_superset(&tasks), "the worker has stopped a task");

    upgrade_together(&mut site, &[0, 1])?;
    site.hosts.agree()?;
    ensure!(site.hosts.settle("db", 1)? == pinned, "the database was restarted");
    Ok(())
}

fn new_node_cannot_join(release: &Release) -> Result<()> {
    let mut site = start_held_cluster(release)?;
    let hosts = &mut site.hosts;
    let tasks = lasting_tasks(&hosts.hosts)?;

    let seed = format!("{}:7946", hosts.hosts[0].node.address);
    let token = hosts.hosts[0].ok("join-token worker --quiet")?;
    hosts.add(Path::new(PROGRAM))?;
    hosts.hosts[3].launch(&["--seed", &seed, "--token", token.trim()])?;
    check_refusal(&mut hosts.hosts[3])?;

    ensure!(lasting_tasks(&hosts.hosts[..3])? == tasks, "a task was restarted");
    let upgrade = &hosts.hosts[0].get("/shoal/status")?["upgrade"];
    ensure!(upgrade["in_force"] == 16, "{upgrade}");
    Ok(())
}

/// Stops the daemons of these hosts, and only then starts the current binary on them.
fn upgrade_together(site: &mut Site, indices: &[usize]) -> Result<()> {
    for &index in indices {
        site.hosts.hosts[index].end()?;
    }
    for &index in indices {
        site.hosts.hosts[index].program = PROGRAM.into();
        site.launch(index)?;
    }
    Ok(())
}

/// Waits until the daemon has exited with an error, and checks its message.
fn check_refusal(host: &mut Host) -> Result<()> {
    let status = until("the daemon exits", || host.exit_status()).with_context(|| host.log())?;
    let log = host.log();
    let code = status.code().context("a signal has ended the daemon")?;
    let unit = include_str!("../../../packaging/shoal.service");
    ensure!(unit.contains(&format!("\nRestartPreventExitStatus={code}\n")), "systemd retries after {status}: {log}");
    ensure!(log.contains(CAUSE) && ADVICE.iter().all(|advice| log.contains(advice)), "{log}");
    Ok(())
}

/// Waits until the worker considers both managers down, and the first manager considers the worker down.
fn wait_for_partition(hosts: &Hosts) -> Result<()> {
    until("the worker and the managers are apart", || {
        for (index, expected) in [(0, 2), (2, 1)] {
            let status = hosts.hosts[index].get("/shoal/status")?;
            let members = status["members"].as_array().context("expected a list of members")?;
            let up = members.iter().filter(|member| member["state"] == "alive" || member["state"] == "suspect");
            ensure!(status["node"]["settled"] == true && up.count() == expected, "{status}");
        }
        Ok(())
    })
}

fn check_tasks_are_kept(hosts: &Hosts, before: &BTreeSet<String>) -> Result<()> {
    hosts.ready()?;
    hosts.agree()?;
    let after = lasting_tasks(&hosts.hosts)?;
    ensure!(after == *before, "these tasks were stopped or started: {:?}", after.symmetric_difference(before));
    Ok(())
}

/// Returns the tasks that run on these hosts, without the runs of the scheduled job.
fn lasting_tasks(hosts: &[Host]) -> Result<BTreeSet<String>> {
    let mut tasks = BTreeSet::new();
    for host in hosts {
        tasks.extend(own_tasks(host)?);
    }

    for run in hosts[0].ok("service ps --quiet --no-trunc yearly")?.lines() {
        tasks.remove(run);
    }
    Ok(tasks)
}

//! Checks that the current binary opens everything that a released binary stored.
//!
//! | Archive in `stored/` | Contents |
//! |---|---|
//! | `COMMIT.tar.xz` | Three nodes with every kind of data that the release can store |
//! | `COMMIT-manager.tar.xz` | A locked manager, and its archive from `node backup` |
//! | `6aa01f4c-held.tar.xz` | Three nodes that were upgraded from 0.3.0 to 0.5.0, and are held at format 16 |
//! | `9c62f4a-returned.tar.xz` | Three nodes in format 1, one of which was removed and has returned |
//!
//! The suite `upgrade/record` creates the archives: see [`record`]. They get older, so no check may depend on today's
//! date.

mod archive;
mod backups;
mod manager;
mod objects;
mod record;
mod returned;
mod revisions;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use shoal_cluster::wire::extension::{FORMAT, FORMAT_OLDEST};

use self::archive::Archive;
pub(super) use self::archive::Site;
pub(super) use self::revisions::{Revisions, own_tasks};
use super::{Listing, releases, trial};
use crate::support::harness::{self, Trial};
use crate::support::hosts::{Host, Hosts};
use crate::support::{PROGRAM, rows, until};

/// The options and the command of a task that only waits.
const IDLE: &str = "--stop-signal KILL --update-monitor 100ms page:1 idle";
/// The release that has created the held cluster.
const HELD_FROM: Listing = Listing { commit: "f19d1018", format: 16 };
/// The release that the held cluster runs. It is the last release that can run with the rules of an older format.
pub(super) const HELD_BY: Listing = Listing { commit: "6aa01f4c", format: 18 };
/// The format of the archive in which only the first node was left, after `failover now`.
const FAILOVER_FORMAT: u64 = 17;

/// Returns the tests of all archives.
pub(super) fn tests() -> Vec<Trial> {
    let mut trials = Vec::new();
    let mut add = |archive: Archive, name: &str, test: fn(&Archive) -> Result<()>| {
        trials.push(harness::trial(&format!("{}::stored::{name}", archive.name), move || test(&archive)));
    };

    for release in releases() {
        add(cluster(release), "stored_state_opens_completely", stored_state_opens_completely);
        if release.format >= objects::TASK_DATA_FORMAT {
            add(cluster(release), "tasks_find_their_data", tasks_find_their_data);
        }
        if release.format >= manager::AUTOLOCK_FORMAT {
            add(manager::archive(release), "locked_manager_opens", manager::locked_manager_opens);
        }
        if release.format >= manager::BACKUP_FORMAT {
            add(manager::archive(release), "node_backup_restores", manager::node_backup_restores);
        }
    }
    add(held(), "stored_state_opens_completely", stored_state_opens_completely);
    add(returned::archive(), "returned_node_stays_a_member", returned::returned_node_stays_a_member);
    trials
}

/// Returns the trials that record the archives of a release.
pub(super) fn recordings(release: Listing) -> Vec<Trial> {
    let mut trials = vec![trial(release, "record_cluster", record::record_cluster)];
    if release.format >= manager::AUTOLOCK_FORMAT {
        trials.push(trial(release, "record_manager", manager::record));
    }
    if release == HELD_BY {
        trials.push(trial(release, "record_held_cluster", record::record_held_cluster));
    }
    if release == returned::RELEASE {
        trials.push(trial(release, "record_returned_node", returned::record));
    }
    trials
}

fn cluster(release: Listing) -> Archive {
    Archive { name: release.commit.to_owned(), format: release.format, nodes: 3 }
}

pub(super) fn held() -> Archive {
    Archive { name: format!("{}-held", HELD_BY.commit), format: HELD_FROM.format, nodes: 3 }
}

/// Starts the nodes one by one, so that one run covers a worker without a manager and a cluster with a missing node.
fn stored_state_opens_completely(archive: &Archive) -> Result<()> {
    let mut site = archive.unpack(Path::new(PROGRAM))?;
    let revisions = Revisions::stored(&site.hosts)?;

    // The third node is a worker, except in format 1, which cannot demote a manager.
    site.launch(2)?;
    check_worker_alone(&site.hosts.hosts[2]).context("the worker alone")?;

    if archive.format == FAILOVER_FORMAT {
        site.hosts.set_link(2, "down")?;
        site.launch(0)?;
        check_failover(&site.hosts.hosts[0]).context("failover now")?;
        site.hosts.set_link(2, "up")?;
    } else {
        site.launch(0)?;
    }
    if archive.format < FORMAT_OLDEST.into() {
        wait_for_raise(&site.hosts).context("one node missing")?;
    }
    check_without_second_node(&site.hosts).context("one node missing")?;

    site.launch(1)?;
    let hosts = &site.hosts;
    wait_for_services(hosts)?;
    revisions.check_running_tasks(hosts)?;
    objects::check(hosts, archive.format)?;
    check_history(hosts)?;
    revisions::check_empty_updates(hosts)?;
    check_contents_are_kept(hosts)
}

/// Starts all nodes together, as after a power cut. The second node has data for which format 18 has no claim.
fn tasks_find_their_data(archive: &Archive) -> Result<()> {
    let mut site = archive.unpack(Path::new(PROGRAM))?;
    for index in 0..archive.nodes {
        site.launch(index)?;
    }

    let hosts = &site.hosts;
    hosts.ready()?;
    objects::check_task_data(hosts)?;
    prints(&hosts.hosts[0], "exec unnamed.1 cat /data/file", &["in the anonymous volume"])?;
    rows::wait_for_claim(&hosts.hosts[0], "unnamed.1.", "node2")?;

    hosts.hosts[0].ok("service update --force unnamed")?;
    hosts.settle("unnamed", 1)?;
    prints(&hosts.hosts[0], "exec unnamed.1 cat /data/file", &["in the anonymous volume"])
}

fn check_worker_alone(worker: &Host) -> Result<()> {
    until("the node lists its volume", || prints(worker, "volume ls", &["data"])).with_context(|| worker.log())?;
    until("the node has settled", || {
        let status = worker.get("/shoal/status")?;
        ensure!(status["node"]["settled"] == true, "{status}");
        Ok(())
    })
}

/// The first node is alone. It takes over only if it has read that the other two nodes are off.
fn check_failover(first: &Host) -> Result<()> {
    until("the node takes over without a majority", || {
        let states = first.ok("node ls --format {{.Status}}")?;
        ensure!(states.matches("Down").count() == 2, "{states}");
        let status = first.ok("status")?;
        ensure!(!status.contains("no-majority"), "{status}");
        Ok(())
    })?;
    until("the node runs all tasks of web", || prints(first, "service ls --filter name=web", &["5/5"]))
}

fn check_without_second_node(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[0];
    until("the worker runs the database with its secret and its volume", || {
        prints(manager, "exec db.1 cat /run/secrets/db-password /data/file", &["s3crets3cret"])
    })?;
    until("the manager runs a task with its config", || {
        let own = manager.id()?;
        let tasks = manager.node.running("app")?;
        let task = tasks.iter().find(|task| task["NodeID"] == *own).context("no task of app runs")?;
        prints(manager, &format!("exec app.{} cat /etc/web.conf", task["Slot"]), &["listen 80;"])
    })
}

/// Waits until a manager has raised the stored format. Only the log shows this, because the API reports the format
/// whose rules apply.
pub(super) fn wait_for_raise(hosts: &Hosts) -> Result<()> {
    until("a manager has raised the format", || {
        let logs: String = hosts.hosts.iter().map(Host::log).collect();
        ensure!((FORMAT_OLDEST..=FORMAT).any(|format| logs.contains(&format!(" format={format}"))), "{logs}");
        Ok(())
    })
}

pub(super) fn wait_for_services(hosts: &Hosts) -> Result<()> {
    until("all services run", || {
        for host in &hosts.hosts[..2] {
            let listing = host.ok("service ls")?;
            let words: Vec<&str> = listing.split_whitespace().collect();
            for (service, replicas) in [("agent", "3/3"), ("app", "4/4"), ("db", "1/1"), ("web", "5/5")] {
                let at = words.iter().position(|word| *word == service).context(service)?;
                ensure!(words.get(at + 2) == Some(&replicas), "{listing}");
            }
        }
        Ok(())
    })?;
    hosts.agree()
}

/// Rolls back to the versions that the release stored before the current ones.
fn check_history(hosts: &Hosts) -> Result<()> {
    hosts.hosts[0].ok("service rollback --detach app")?;
    hosts.hosts[1].ok("service rollback --detach web")?;
    hosts.settle("web", 3)?;

    until("the previous version is back", || {
        let spec = hosts.hosts[1].get("/services/app")?["Spec"].to_string();
        ensure!(spec.contains("A=b") && !spec.contains("C=d"), "{spec}");
        Ok(())
    })
}

/// Replaces a secret that the release has stored, and returns to it.
fn check_contents_are_kept(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[0];
    let read = "exec db.1 cat /run/secrets/db-password";
    manager.ok("upgrade --finish")?;
    until("the secret has versions", || {
        ensure!(manager.get("/shoal/status")?["upgrade"]["in_force"] == FORMAT);
        prints(manager, "secret history db-password", &["current"])
    })?;

    manager.run_with(&manager.program, "secret update db-password -", "replaced")?;
    until("the task has the new contents", || prints(manager, read, &["replaced"]))?;
    manager.ok("service rollback --detach db")?;
    until("the task has the stored contents", || prints(manager, read, &["s3cret"]))
}

/// Checks that the output of a command contains all expected texts.
pub(super) fn prints(host: &Host, command: &str, expected: &[&str]) -> Result<()> {
    let output = host.run_with(Path::new(PROGRAM), command, "")?;
    let missing: Vec<_> = expected.iter().filter(|text| !output.contains(**text)).collect();
    ensure!(missing.is_empty(), "the output of `{command}` lacks {missing:?}: {output}");
    Ok(())
}

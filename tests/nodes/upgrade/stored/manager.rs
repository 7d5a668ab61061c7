//! Records and opens the only manager of a cluster: its locked data directory, and its archive from `node backup`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::archive::Archive;
use super::record::load_image;
use super::revisions::Revisions;
use super::{IDLE, prints};
use crate::support::hosts::Hosts;
use crate::support::{PROGRAM, until};
use crate::upgrade::{Listing, Release};

/// The format of the first release that has autolock.
pub(super) const AUTOLOCK_FORMAT: u64 = 5;
/// The format of the first release that has `node backup`.
pub(super) const BACKUP_FORMAT: u64 = 15;

pub(super) fn archive(release: Listing) -> Archive {
    Archive { name: format!("{}-manager", release.commit), format: release.format, nodes: 1 }
}

pub(super) fn record(release: &Release) -> Result<()> {
    let mut site = archive(release.listing).begin_recording(&release.binary)?;
    site.hosts.hosts[0].up(&[])?;
    let hosts = &site.hosts;
    let manager = &hosts.hosts[0];
    until("the new cluster has its format", || {
        ensure!(manager.get("/shoal/status")?["upgrade"]["in_force"] == release.listing.format);
        Ok(())
    })?;

    load_image(hosts)?;
    manager.run_with(&manager.program, "secret create db-password -", "s3cret")?;
    manager.ok(&format!("service create --name db --secret db-password --mount source=data,target=/data {IDLE}"))?;
    manager.run_with(&manager.program, "exec -i db.1 dd of=/data/file", "in the volume")?;
    fs::write(hosts.path("node-id"), manager.id()?)?;

    if release.listing.format >= BACKUP_FORMAT {
        manager.ok(&format!("node backup --pause --images --output {}", hosts.path("node.tar").display()))?;
    }

    manager.ok("update --autolock")?;
    fs::write(hosts.path("unlock-key"), manager.ok("unlock-key --quiet")?)?;
    until("the node's key is stored only encrypted", || {
        ensure!(!manager.node.directory.join("data/identity/node.key").exists());
        Ok(())
    })?;
    site.save()
}

pub(super) fn locked_manager_opens(archive: &Archive) -> Result<()> {
    let mut site = archive.unpack(Path::new(PROGRAM))?;
    let revisions = Revisions::stored(&site.hosts)?;
    let key = fs::read_to_string(site.hosts.path("unlock-key"))?;

    // The second start opens the files that the current binary has written.
    for _ in 0..2 {
        site.launch(0)?;
        let manager = &site.hosts.hosts[0];
        until("the manager is locked", || {
            ensure!(manager.get("/info")?["Swarm"]["LocalNodeState"] == "locked");
            Ok(())
        })
        .with_context(|| manager.log())?;

        manager.run_with(&manager.program, "unlock", &key)?;
        check(&site.hosts, &revisions)?;
        ensure!(manager.ok("unlock-key --quiet")? == key, "the unlock key has changed");
        site.hosts.hosts[0].die();
    }
    Ok(())
}

/// Restores the machine as the guide to backups describes.
pub(super) fn node_backup_restores(archive: &Archive) -> Result<()> {
    let mut site = archive.unpack(Path::new(PROGRAM))?;
    let revisions = Revisions::stored(&site.hosts)?;

    site.hosts.hosts[0].shell(&format!(
        "cd '{}' && rm -r 1/data && mkdir -m 700 1/data && \
         tar --numeric-owner --acls --xattrs-include='*' -C 1/data -xpf node.tar",
        site.hosts.path("").display()
    ))?;
    site.launch(0)?;
    check(&site.hosts, &revisions)
}

fn check(hosts: &Hosts, revisions: &Revisions) -> Result<()> {
    let manager = &hosts.hosts[0];
    until("the task has its secret and its volume", || {
        prints(manager, "exec db.1 cat /run/secrets/db-password /data/file", &["s3cret", "in the volume"])
    })
    .with_context(|| manager.log())?;
    revisions.check_running_tasks(hosts)?;

    let recorded = fs::read_to_string(hosts.path("node-id"))?;
    ensure!(manager.get("/info")?["Swarm"]["NodeID"] == *recorded, "the node has another ID");

    // Only a node that has the keys of a manager can do this.
    manager.ok("join-token worker --rotate")?;
    Ok(())
}

//! Records and opens a cluster in format 1 with a node that was removed and has returned.
//!
//! In format 1, such a node is a member again, although its removal stays in the intent. In all later formats, that
//! removal would lock the node out for ever.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use shoal_cluster::wire::extension::FORMAT;

use super::archive::Archive;
use super::record::load_image;
use super::{IDLE, prints};
use crate::support::hosts::Hosts;
use crate::support::{PROGRAM, until};
use crate::upgrade::{Listing, Release};

pub(super) const RELEASE: Listing = Listing { commit: "9c62f4a", format: 1 };

pub(super) fn archive() -> Archive {
    Archive { name: format!("{}-returned", RELEASE.commit), format: RELEASE.format, nodes: 3 }
}

pub(super) fn record(release: &Release) -> Result<()> {
    let mut site = archive().begin_recording(&release.binary)?;
    let hosts = &mut site.hosts;
    hosts.create_cluster_with(["manager", "worker"])?;
    load_image(hosts)?;
    hosts.hosts[0].run_with(&release.binary, "secret create password -", "s3cret")?;

    hosts.hosts[2].die();
    until("the node can be removed", || hosts.hosts[0].ok("node rm node3"))?;
    until("no manager lists the node", || {
        for manager in &hosts.hosts[..2] {
            ensure!(!manager.ok("node ls")?.contains("node3"));
        }
        Ok(())
    })?;

    hosts.hosts[2].up(&[])?;
    hosts.ready()?;
    let options = "--name pinned --constraint node.hostname==node3 --secret password";
    hosts.hosts[0].ok(&format!("service create {options} {IDLE}"))?;
    hosts.agree()?;
    site.save()
}

pub(super) fn returned_node_stays_a_member(archive: &Archive) -> Result<()> {
    start_returned_node_first(archive).context("the returned node starts first")?;
    start_returned_node_last(archive).context("the returned node starts last")
}

fn start_returned_node_first(archive: &Archive) -> Result<()> {
    let mut site = archive.unpack(Path::new(PROGRAM))?;
    for index in [2, 1, 0] {
        site.launch(index)?;
    }
    check_member(&site.hosts)
}

/// The managers leave format 1 while they know only from their disks that the node has returned.
fn start_returned_node_last(archive: &Archive) -> Result<()> {
    let mut site = archive.unpack(Path::new(PROGRAM))?;
    site.launch(0)?;
    site.launch(1)?;
    super::wait_for_raise(&site.hosts)?;

    site.launch(2)?;
    check_member(&site.hosts)
}

fn check_member(hosts: &Hosts) -> Result<()> {
    until("all nodes use the current format", || {
        for host in &hosts.hosts {
            let upgrade = &host.get("/shoal/status")?["upgrade"];
            ensure!(upgrade["in_force"] == FORMAT, "{}: {upgrade}", host.node.name);
        }
        Ok(())
    })
    .with_context(|| hosts.hosts[2].log())?;
    hosts.agree()?;

    let manager = &hosts.hosts[0];
    prints(manager, "node ls", &["node3"])?;
    until("the node runs its task", || prints(manager, "exec pinned.1 cat /run/secrets/password", &["s3cret"]))
}

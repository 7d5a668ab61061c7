//! Tests a node that cannot create containers for a reason that no host check knows.

use anyhow::Result;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::operating::{IDLE, runs_on, wait_for_output};
use crate::support::hosts::Hosts;

pub(crate) fn update_completes_beside_a_broken_node(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    first.ok(&format!("service create --name web --replicas 3 --restart-delay 100ms {IDLE}"))?;
    runs_on(hosts, "web", &["node1", "node2", "node3"])?;

    let directory = hosts.hosts[2].node.directory.join("data/containers/containers");
    let read_only = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
    mount(Some(&directory), &directory, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    mount(None::<&str>, &directory, None::<&str>, read_only, None::<&str>)?;

    let checks = || {
        first.ok("service update --env-add UPDATED=1 web")?;
        runs_on(hosts, "web", &["node1", "node2"])?;
        for line in ["shoal status", "shoal node ls"] {
            wait_for_output(first, line, &["node3", "Read-only file system", "so web cannot start"])?;
        }
        Ok(())
    };
    let result = checks();

    umount2(&directory, MntFlags::MNT_DETACH)?;
    first.ok("service rm web")?;
    result
}

//! Tests that slots avoid a node that cannot start their tasks.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use anyhow::Result;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::support::hosts::Hosts;
use crate::support::shell::{IDLE, restart_with, runs_on, shell, wait_for_output};
use crate::support::{PROGRAM, inside, until};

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

fn check_node3_avoided_until(hosts: &Hosts, options: &str, why: &str, fix: impl FnOnce() -> Result<()>) -> Result<()> {
    let first = &hosts.hosts[0];
    first.ok(&format!("service create --detach --name web --replicas 3 --restart-delay 100ms {options} {IDLE}"))?;
    for line in ["shoal status", "shoal node ls", "shoal why web.1", "shoal doctor"] {
        wait_for_output(first, line, &["node3", why])?;
    }

    if !options.contains("mode=host") {
        runs_on(hosts, "web", &["node1", "node2"])?;
    }

    fix()?;
    runs_on(hosts, "web", &["node1", "node2", "node3"])?;
    until("the doctor finds no problem", || first.ok("doctor"))?;

    first.ok("service rm web")?;
    Ok(())
}

/// The hosts share one file system, so the third daemon gets a mount namespace that hides the path.
pub(crate) fn slots_avoid_node_with_missing_path(hosts: &mut Hosts) -> Result<()> {
    let path = hosts.path("srv/www");
    fs::create_dir_all(&path)?;
    let hide = format!("mount -t tmpfs none {}", hosts.path("srv").display());
    restart_with(hosts, &format!("exec unshare -m sh -c '{hide}; exec \"$@\"' sh {PROGRAM} \"$@\""))?;
    let fix = || {
        let daemon = hosts.hosts[2].node.pid()?;
        hosts.hosts[2].shell(&format!("nsenter -m -t {daemon} mkdir {}", path.display())).map(drop)
    };

    check_node3_avoided_until(
        hosts,
        &format!("--rebalance on --mount type=bind,src={},dst=/www", path.display()),
        "www is missing",
        fix,
    )?;

    hosts.hosts[2].restart(Path::new(PROGRAM))
}

pub(crate) fn slots_avoid_node_with_busy_port(hosts: &mut Hosts) -> Result<()> {
    let holder = inside(&hosts.hosts[2].node.namespace, || TcpListener::bind("0.0.0.0:8080"))??;
    check_node3_avoided_until(hosts, "-p published=8080,target=80,mode=host", "port 8080/tcp is taken", || {
        drop(holder);
        Ok(())
    })
}

pub(crate) fn slots_avoid_node_with_full_disk(hosts: &mut Hosts) -> Result<()> {
    let third = &hosts.hosts[2];
    // The node would free enough space by removing the image, if no service used it.
    third.ok(&format!("service create --detach --name keeps-image --replicas 0 {IDLE}"))?;
    until("the earlier containers are gone", || shell(third, "cd data/containers/containers && ! ls | grep ."))?;
    wait_for_output(third, "cat /dev/zero > data/filler", &["No space left"])?;
    wait_for_output(&hosts.hosts[1], "shoal status", &["node3", "nearly full"])?;
    check_node3_avoided_until(hosts, "", "its disk is full", || shell(third, "rm data/filler").map(drop))?;

    third.ok("service rm keeps-image").map(drop)
}

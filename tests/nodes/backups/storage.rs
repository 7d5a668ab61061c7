//! Tests what backups assume about restic and about the disks of the nodes.

use std::path::Path;

use anyhow::{Result, ensure};
use nix::mount::{MntFlags, umount2};

use crate::support::hosts::Hosts;
use crate::support::shell::shell;
use crate::support::{PROGRAM, skip};

const ADD_TARGET: &str = "echo right | shoal backup target add --password-file - offsite $(realpath ../storage)";

pub(super) fn managers_create_one_repository() -> Result<()> {
    let mut hosts = Hosts::create(Path::new(PROGRAM))?;
    if hosts.hosts[0].shell("restic version").is_err() {
        return skip("restic is not installed");
    }
    hosts.create_cluster()?;
    shell(&hosts.hosts[0], ADD_TARGET)?;
    hosts.agree()?;

    std::thread::scope(|scope| {
        let schedule = |host| scope.spawn(move || shell(host, "shoal backup schedule --detach --cluster"));
        let commands: Vec<_> = hosts.hosts.iter().map(schedule).collect();
        commands.into_iter().try_for_each(|command| command.join().expect("the thread has no panic").map(drop))
    })?;

    let keys = shell(&hosts.hosts[0], "ls ../storage/cluster/keys")?;
    ensure!(keys.lines().count() == 1, "the repository was created more than once:\n{keys}");
    Ok(())
}

pub(super) fn restore_watches_a_compressing_disk() -> Result<()> {
    let mut hosts = Hosts::with_count(1, Path::new(PROGRAM))?;
    let directory = hosts.hosts[0].node.directory.clone();
    let mount = "restic version && truncate -s 150M disk && mkfs.btrfs -M disk && mkdir data && \
                 mount -o loop,compress=zstd:1 disk data && chmod 700 data";
    let mounted = std::process::Command::new("sh").args(["-c", mount]).current_dir(&directory).output()?;
    if !mounted.status.success() {
        return skip(&format!("cannot use restic and Btrfs: {}", String::from_utf8_lossy(&mounted.stderr)));
    }

    hosts.hosts[0].up(&[])?;
    let printed = shell(
        &hosts.hosts[0],
        &format!(
            "set -e; {ADD_TARGET}; shoal volume create text; shoal volume create noise; cd data/volumes
            for part in 1 2 3 4 5; do yes line | head -c 40M > text/_data/$part; sync -f .; done
            head -c 80M /dev/urandom > noise/_data/file; sync -f .
            shoal backup schedule --cron @never text noise
            rm text/_data/5; shoal backup restore --force text; test -s text/_data/5
            echo later > noise/_data/row; shoal backup restore --force noise || cat noise/_data/row"
        ),
    );
    umount2(&directory.join("data"), MntFlags::MNT_DETACH)?;

    let printed = printed?;
    ensure!(printed.contains("free some space") && printed.ends_with("later\n"), "{printed}");
    Ok(())
}

//! Tests a task with two volumes and two targets, and the commands that must leave the storage alone.

use anyhow::{Result, ensure};

use super::site::{MANAGER, Site, WORKER};
use crate::support::harness::{self, named_by_function};
use crate::support::until;

pub(super) const STEPS: &[(&str, harness::Test<Site>)] = named_by_function![
    adding_a_target_creates_nothing,
    one_pause_serves_all_targets_and_volumes,
    absent_storage_is_neither_damaged_nor_created,
    restore_that_cannot_fit_is_refused,
    restore_takes_the_newest_target_and_suspends_backups,
    volumes_of_a_task_return_to_one_instant,
    common_instant_can_be_in_another_target,
    absent_and_unscheduled_targets_count,
];

const SCHEDULE: &str = "shoal backup schedule --cron @never --keep-all";

fn pauses(site: &Site) -> Result<usize> {
    Ok(site.hosts.hosts[WORKER].log().matches("paused tasks for a snapshot").count())
}

fn adding_a_target_creates_nothing(site: &mut Site) -> Result<()> {
    site.install_restic(WORKER)?;
    site.run(
        "for name in near far; do echo right | shoal backup target add --password-file - $name $STORAGE/$name; done",
    )?;
    site.fails(MANAGER, "shoal backup restore --cluster", "does not exist")?;
    ensure!(site.run("ls $STORAGE")?.is_empty());

    // An empty directory is no typing error.
    site.run(
        "mkdir $STORAGE/ready; echo right | shoal backup target add --password-file - ready $STORAGE/ready
        test -e $STORAGE/ready/cluster/config && shoal backup target rm --force ready && rm -r $STORAGE/ready",
    )?;
    Ok(())
}

fn one_pause_serves_all_targets_and_volumes(site: &mut Site) -> Result<()> {
    site.run("shoal service update --quiet --mount-add source=wal,target=/wal db")?;
    site.on(WORKER, "echo first > data/volumes/wal/_data/version")?;
    site.run(&format!("{SCHEDULE} --target near data wal; {SCHEDULE} --target far data"))?;

    let before = pauses(site)?;
    site.run("shoal backup schedule --verify-every 720h --target far data; shoal backup run data wal")?;
    ensure!(pauses(site)? == before + 1);
    Ok(())
}

fn absent_storage_is_neither_damaged_nor_created(site: &mut Site) -> Result<()> {
    site.run("mv $STORAGE/far $STORAGE/away")?;
    site.fails(MANAGER, "shoal backup verify --target far data", "cannot be reached")?;
    site.fails(MANAGER, "shoal backup schedule --target far data", "cannot open")?;
    site.fails(MANAGER, "echo right | shoal backup target add -f --password-file - far $STORAGE/far", "cannot find")?;

    site.run("test ! -e $STORAGE/far; mv $STORAGE/away $STORAGE/far")?;
    ensure!(!site.run("shoal backup ls")?.contains("damaged"));
    Ok(())
}

fn restore_that_cannot_fit_is_refused(site: &mut Site) -> Result<()> {
    site.on(WORKER, "fallocate -l $(($(df -B1 --output=avail data | tail -1) - 3000000)) data/filler")?;
    site.fails(MANAGER, "shoal backup restore --dry-run data", "free some space")?;
    site.on(WORKER, "rm data/filler").map(drop)
}

fn restore_takes_the_newest_target_and_suspends_backups(site: &mut Site) -> Result<()> {
    site.write(WORKER, "second")?;
    site.run("shoal backup run --target far data")?;
    site.write(WORKER, "corrupt")?;
    // A container that has exited still refers to the volume.
    site.on(WORKER, "shoal run --network none -v data:/data 127.0.0.1:9/box:1 sh -c :")?;

    site.set_fault(MANAGER, "stall")?;
    site.run("(shoal backup restore --force data; echo status $?) > outcome 2>&1 &")?;
    site.wait_for_stall(MANAGER)?;
    let before = pauses(site)?;
    site.run("shoal backup run --detach --target far data; sleep 3")?;
    ensure!(pauses(site)? == before, "the data that is being replaced was captured");

    site.set_fault(MANAGER, "")?;
    site.shows("cat outcome", "status 0")?;
    site.shows("cat outcome", "volume wal keeps its data")?;
    site.has(WORKER, "data", "second")
}

fn volumes_of_a_task_return_to_one_instant(site: &mut Site) -> Result<()> {
    until("the requested backup has ended", || site.run("! shoal backup ls | grep running"))?;
    site.on(WORKER, "echo later > data/volumes/wal/_data/version")?;

    // Only far has the second version of `data`, and it has no backups of `wal`.
    let printed = site.run("shoal backup restore --force --from near --timeout 90s data wal")?;
    ensure!(printed.contains("has the newer snapshot"), "{printed}");
    site.shows("shoal exec db cat /data/version /wal/version", "first\nfirst")?;

    // The later backups in far do not return, and both targets continue from the restored data.
    site.run("shoal backup restore --name copy --node node1 data")?;
    site.has(MANAGER, "copy", "first")?;
    ensure!(!site.run("shoal backup run data")?.contains("branches"));
    Ok(())
}

fn common_instant_can_be_in_another_target(site: &mut Site) -> Result<()> {
    site.run(&format!("{SCHEDULE} --target far wal; shoal backup run data wal"))?;
    site.write(WORKER, "tuesday")?;
    site.run("shoal backup run --target far data wal")?;
    site.write(WORKER, "wednesday")?;
    site.run("mv $STORAGE/near/volume-wal $STORAGE/lost; ! shoal backup run --target near data wal")?;

    site.run("shoal backup restore --force --detach data wal")?;
    site.has(WORKER, "data", "tuesday")
}

fn absent_and_unscheduled_targets_count(site: &mut Site) -> Result<()> {
    site.run("shoal backup unschedule --target near wal; shoal backup run data")?;
    let good = site.run("shoal backup snapshots --quiet --target near data | tail -1")?;
    site.write(WORKER, "corrupt")?;
    site.run("shoal backup run data; mv $STORAGE/far $STORAGE/away")?;
    site.fails(MANAGER, "shoal backup snapshots data", "--target near")?;
    site.run(&format!("shoal backup restore --force --detach --snapshot {} data", good.trim()))?;

    // The target that was away must not bring back the rejected data.
    site.run("mv $STORAGE/away $STORAGE/far; shoal backup restore --name rolled-back --node node1 data")?;
    site.has(MANAGER, "rolled-back", "tuesday")?;

    site.run("shoal backup unschedule --target near data; shoal backup restore --name kept --node node1 data")?;
    site.has(MANAGER, "kept", "tuesday")
}

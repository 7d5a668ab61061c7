//! Tests which backup is the newest, and that no other backup is removed in its place.

use anyhow::{Result, ensure};

use super::site::{MANAGER, Site, WORKER};
use crate::support::harness::{self, named_by_function};
use crate::support::until;

pub(super) const STEPS: &[(&str, harness::Test<Site>)] = named_by_function![
    quotes_are_no_part_of_the_password,
    only_a_missing_repository_has_nothing_to_remove,
    backup_from_the_future_expires,
    unreadable_file_removes_nothing,
    moved_volume_continues_its_branch,
    empty_volume_starts_a_branch,
    older_disk_starts_a_branch,
    restore_ends_a_running_backup,
    damaged_pack_fails_the_verification,
];

const RUN: &str = "shoal backup run data";
const PROBLEMS: &str = "shoal status --json";

fn assert_not_diverged(site: &Site) -> Result<()> {
    until("the backups have one branch", || {
        let status = site.run(PROBLEMS)?;
        ensure!(!status.contains("backup-diverged"), "{status}");
        Ok(())
    })
}

fn quotes_are_no_part_of_the_password(site: &mut Site) -> Result<()> {
    let printed = site.run(
        r#"echo "export RESTIC_PASSWORD='right' # the password" > restic.env
        RESTIC_PASSWORD=right restic --no-cache -r $STORAGE/cluster init
        shoal backup target add --env-file restic.env offsite $STORAGE
        RESTIC_PASSWORD='"right"' restic --no-cache -r $STORAGE/old/cluster init
        echo right | shoal backup target add --password-file - old $STORAGE/old
        shoal backup target rm old"#,
    )?;
    ensure!(printed.matches("ends with a quote").count() == 1, "{printed}");
    Ok(())
}

fn only_a_missing_repository_has_nothing_to_remove(site: &mut Site) -> Result<()> {
    const DRY_RUN: &str = "shoal backup schedule --dry-run data";
    site.install_restic(WORKER)?;
    let printed = site.run(DRY_RUN)?;
    ensure!(printed.contains("0 backup(s) to remove") && !printed.contains("cannot tell"), "{printed}");
    site.fails(MANAGER, &format!("{DRY_RUN} --cron '2 30 * * *'"), "hour")?;

    site.set_fault(MANAGER, "refuse")?;
    let printed = site.run(DRY_RUN)?;
    ensure!(printed.contains("cannot tell which backups") && printed.contains("an unknown number of"), "{printed}");
    site.set_fault(MANAGER, "")
}

fn backup_from_the_future_expires(site: &mut Site) -> Result<()> {
    site.set_fault(WORKER, "future")?;
    site.shows("shoal backup schedule --cron @never --keep-last 1 data", "replace the default")?;
    let future = site.snapshots()?;
    site.set_fault(WORKER, "")?;

    site.run(RUN)?;
    let kept = site.snapshots()?;
    ensure!(kept.len() == 1 && kept != future, "{kept:?}");
    Ok(())
}

fn unreadable_file_removes_nothing(site: &mut Site) -> Result<()> {
    site.run(
        "rm -rf ../*/data/backup-cache; file=$(ls -t $STORAGE/volume-data/snapshots/* | head -1)
        echo $file > damaged; cp $file intact; : > $file",
    )?;
    let printed = site.run(RUN)?;
    ensure!(printed.contains("cannot be read"), "{printed}");
    site.fails(MANAGER, "shoal backup restore --name copy data", "cannot be read")?;

    site.run("rm -rf ../*/data/backup-cache")?;
    for host in [MANAGER, WORKER] {
        site.set_fault(host, "strict")?;
    }
    let intact = site.snapshots()?.remove(0);
    site.run(&format!("shoal backup restore --name intact --node node1 --snapshot {intact} data"))?;
    site.has(MANAGER, "intact", "first")?;

    site.run("cp intact $(cat damaged)")?;
    ensure!(site.snapshots()?.len() == 2);
    let printed = site.run("shoal backup schedule --dry-run --keep-last 2 data")?;
    ensure!(printed.contains("removes 1 of the 2 backups"), "{printed}");
    Ok(())
}

fn moved_volume_continues_its_branch(site: &mut Site) -> Result<()> {
    site.write(WORKER, "orders")?;
    site.run(&format!("shoal volume move data node1; {RUN}"))?;
    ensure!(site.snapshots()?.len() == 1);
    Ok(())
}

fn empty_volume_starts_a_branch(site: &mut Site) -> Result<()> {
    let real = site.snapshots()?.remove(0);
    site.run("shoal volume place --force data node2")?;
    site.shows("shoal service ps --format '{{.Node}} {{.CurrentState}}' db", "node2 Running")?;
    site.run(&format!("{RUN}; {RUN}"))?;
    site.alerts.expect("backup-diverged offsite/data", &["firing"])?;
    site.fails(MANAGER, "shoal backup restore --force data", &real)?;

    site.run(&format!("shoal backup restore --force --timeout 90s --snapshot {real} data"))?;
    site.has(WORKER, "data", "orders")?;
    assert_not_diverged(site)?;

    // The restored data continues its branch, and the branch of the empty volume keeps its last backup.
    ensure!(!site.run(RUN)?.contains("branches"));
    let kept = site.snapshots()?;
    ensure!(kept.len() == 2 && !kept.contains(&real), "{kept:?}");
    Ok(())
}

fn older_disk_starts_a_branch(site: &mut Site) -> Result<()> {
    site.on(WORKER, "cp -a data/volumes/data earlier")?;
    site.write(WORKER, "later")?;
    site.run(RUN)?;
    site.on(WORKER, "cp -a earlier/. data/volumes/data")?;

    ensure!(site.run(RUN)?.contains("2 branches"));
    site.shows(PROBLEMS, "shoal backup choose --target offsite data")?;
    site.run("shoal backup choose data")?;
    assert_not_diverged(site)?;

    site.run("shoal backup restore --name copy --node node1 data")?;
    site.has(MANAGER, "copy", "orders")?;
    ensure!(site.snapshots()?.len() == 3);
    Ok(())
}

fn restore_ends_a_running_backup(site: &mut Site) -> Result<()> {
    let before = site.snapshots()?;
    site.write(WORKER, "corrupt")?;
    site.set_fault(WORKER, "stall")?;
    site.run("shoal backup run --detach data")?;
    site.wait_for_stall(WORKER)?;

    site.run("shoal backup restore --force --timeout 90s data")?;
    site.set_fault(WORKER, "")?;
    site.shows("shoal backup ls --format '{{.Error}}'", "replaced or moved during the backup")?;
    ensure!(site.snapshots()? == before);
    Ok(())
}

fn damaged_pack_fails_the_verification(site: &mut Site) -> Result<()> {
    site.write(WORKER, "last")?;
    site.run(&format!("{RUN}; shoal backup verify data"))?;
    site.shows("shoal backup ls --format '{{.Verified}}'", " ago")?;

    site.run(
        "pack=$(find $STORAGE/volume-data/data -size +1M -printf '%T@ %p\\n' | sort -n | tail -1 | cut -d ' ' -f 2)
        printf damage | dd of=$pack bs=1 seek=100000 conv=notrunc
        shoal backup schedule --detach --keep-all --verify-every 1s data",
    )?;
    site.alerts.expect("backup-damaged offsite/data", &["firing"])?;
    site.dashboard_shows("volumes", "Not readable")?;
    site.fails(MANAGER, "shoal backup verify data", "cannot read snapshot")?;

    let before = site.snapshots()?.len();
    site.run("shoal backup schedule --keep-last 1 --verify-every 0 data")?;
    ensure!(site.run(RUN)?.contains("verification has failed"));
    ensure!(site.snapshots()?.len() == before + 1, "a backup was removed although the newer ones are damaged");
    Ok(())
}

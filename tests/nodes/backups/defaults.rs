//! Tests that two commands without options protect a cluster, also after it has changed.

use std::fs;

use anyhow::{Context, Result, ensure};
use shoal_api::timestamp::now_ms;

use super::site::{MANAGER, SPARE, Site, WORKER};
use crate::support::harness::{self, named_by_function};
use crate::support::until;

pub(super) const STEPS: &[(&str, harness::Test<Site>)] = named_by_function![
    wrong_argument_changes_nothing,
    cluster_covers_volumes_and_names_host_directories,
    later_volume_and_revocation_are_saved,
    new_cluster_has_all_data_or_waits,
];

/// The file comes from a script that has filtered its snapshots by their host.
const ADD_TARGET: &str = "printf 'RESTIC_PASSWORD=right\\nRESTIC_HOST=shop\\n' > env
    shoal backup target add --env-file env offsite $STORAGE";
const CREATE: &str = "shoal service create --quiet --update-monitor 100ms";
const SCHEDULES: &str = "shoal backup ls --format '{{.Name}}:{{.State}}' | xargs";

fn wrong_argument_changes_nothing(site: &mut Site) -> Result<()> {
    site.install_restic(WORKER)?;
    ensure!(site.run(ADD_TARGET)?.contains("\"RESTIC_HOST\" is ignored"));
    site.fails(MANAGER, "shoal backup schedule data typo", "no volume typo")?;
    site.fails(MANAGER, "shoal backup schedule --stack typo data", "stack typo")?;
    ensure!(site.run(&format!("{SCHEDULES}; ls $STORAGE"))?.trim() == "cluster");
    Ok(())
}

fn cluster_covers_volumes_and_names_host_directories(site: &mut Site) -> Result<()> {
    for name in ["named", "unnamed"] {
        let directory = site.hosts.hosts[WORKER].srv(name);
        fs::create_dir(&directory)?;
        fs::write(directory.join("version"), name)?;
        site.run(&format!(
            "{CREATE} --name {name} --mount type=bind,source=/srv/{name},target=/data 127.0.0.1:9/box:1"
        ))?;
    }
    // The new machine has directories at these paths, but not the data.
    for name in ["named", "unnamed"] {
        fs::create_dir(site.hosts.hosts[SPARE].srv(name))?;
    }
    fs::write(site.hosts.hosts[SPARE].srv("named").join(".gitkeep"), "")?;

    let printed = site.run(
        "shoal access add leaver --role read; shoal volume create cache
        shoal backup schedule --detach named.1.host.srv.named
        shoal backup schedule --cluster --exclude cache",
    )?;
    ensure!(printed.contains("Backed up volume data") && printed.contains("NAME`): unnamed.1.host"), "{printed}");
    site.shows(SCHEDULES, "(cluster):ok data:ok named.1.host.srv.named:ok\n")
}

fn later_volume_and_revocation_are_saved(site: &mut Site) -> Result<()> {
    site.run(&format!(
        "{CREATE} --name shop_db --label com.docker.stack.namespace=shop --mount source=later,target=/data \
            --constraint node.role==manager 127.0.0.1:9/box:1
        shoal exec shop_db sh -c 'echo orders > /data/version'
        shoal access rm leaver"
    ))?;
    let changed_ms = now_ms();

    let is_saved = || {
        let list = site.hosts.hosts[MANAGER].get("/shoal/backups")?;
        let started_ms = list["schedules"][0]["last_success"]["started_ms"].as_u64().context("no backup")?;
        ensure!(started_ms > changed_ms, "{list}");
        Ok(())
    };
    // On a slow machine, the changes can need two backups.
    (0..4).map(|_| until("the changes are saved", is_saved)).find(Result::is_ok).unwrap_or_else(is_saved)?;
    site.shows(SCHEDULES, "(cluster):ok data:ok later:ok named")?;

    site.run("shoal backup run --stack shop | grep 'Backed up volume later'").map(drop)
}

fn new_cluster_has_all_data_or_waits(site: &mut Site) -> Result<()> {
    site.hosts.hosts[MANAGER].die();
    site.hosts.hosts[WORKER].die();
    site.hosts.hosts[SPARE].up(&[])?;
    until("the new cluster is ready", || site.on(SPARE, ADD_TARGET))?;

    let restore = "shoal backup restore --cluster --drill --empty-volumes --timeout 90s";
    let place = "shoal volume place --force unnamed.1.host.srv.unnamed node3";
    let printed = site.on(SPARE, &format!("! {restore}"))?;
    ensure!(printed.contains("/srv/named is not empty") && printed.contains(place), "{printed}");
    site.on(SPARE, "shoal service ps named | grep Pending")?;
    fs::remove_file(site.hosts.hosts[SPARE].srv("named").join(".gitkeep"))?;

    site.on(SPARE, restore)?;
    site.has(SPARE, "data", "first")?;
    until("the service has started", || site.on(SPARE, "shoal exec named sh -c :"))?;
    let read = "shoal exec shop_db cat /data/version; shoal exec named cat /data/version; shoal access ls --quiet";
    ensure!(site.on(SPARE, read)? == "orders\nnamed");

    site.on(SPARE, "shoal service ps --no-trunc unnamed | grep 'Pending.*waits for host path /srv/unnamed'")?;
    fs::write(site.hosts.hosts[SPARE].srv("unnamed").join("version"), "copied")?;
    site.on(SPARE, place)?;
    until("the service has its files", || site.on(SPARE, "shoal exec unnamed cat /data/version | grep copied"))
        .map(drop)
}

pub(super) const LATER_STEPS: &[(&str, harness::Test<Site>)] = named_by_function![
    volumes_follow_the_schedule_of_the_cluster,
    volume_without_a_repository_fails_the_backup,
    import_continues_the_backups,
    removed_service_is_found_in_an_earlier_backup,
    excluded_volume_is_not_restored_from_an_old_backup,
];

fn volumes_follow_the_schedule_of_the_cluster(site: &mut Site) -> Result<()> {
    site.install_restic(WORKER)?;
    site.run(&format!(
        "{ADD_TARGET}; for name in cache gone own; do shoal volume create $name; done
        shoal backup schedule --cron @never --cluster own
        shoal backup unschedule cache; shoal volume rm gone
        shoal backup schedule --keep-last 7 --cluster"
    ))?;

    site.write(WORKER, "second")?;
    let printed =
        site.run("shoal backup run --cluster; shoal backup ls --format '{{.Name}}:{{.Keep}}' | cut -d, -f1 | xargs")?;
    ensure!(printed.contains("(cluster):last=7 data:last=7 own:last=3\n"), "{printed}");
    site.run("shoal backup restore --name copy --node node1 data")?;
    site.has(MANAGER, "copy", "second")
}

fn volume_without_a_repository_fails_the_backup(site: &mut Site) -> Result<()> {
    site.run("touch $STORAGE/volume-copy")?;
    site.fails(MANAGER, "shoal backup run --cluster --state-only", "lacks volume copy")?;
    site.shows("shoal status --json", "backup-failed")?;
    site.run("rm $STORAGE/volume-copy; shoal backup run --cluster --state-only")?;
    site.shows(SCHEDULES, "copy:ok")
}

fn import_continues_the_backups(site: &mut Site) -> Result<()> {
    let printed = site.run(
        "mkdir old; echo imported > old/version; tar -C old -cf old.tar .; shoal volume import --force own old.tar
        shoal backup run own; shoal backup restore --name check --node node1 own; cat data/volumes/check/_data/version
        shoal volume rm check",
    )?;
    ensure!(printed.contains("\nimported\n") && !printed.contains("branches"), "{printed}");
    Ok(())
}

fn removed_service_is_found_in_an_earlier_backup(site: &mut Site) -> Result<()> {
    site.run("shoal service rm db; shoal backup run --cluster --state-only")?;
    site.run("shoal backup restore --cluster --service db --timeout 90s")?;
    site.shows("shoal exec db cat /data/version", "second")
}

fn excluded_volume_is_not_restored_from_an_old_backup(site: &mut Site) -> Result<()> {
    site.run(
        "shoal backup schedule --pause data; shoal backup schedule --cluster --exclude data
        shoal backup run --cluster --state-only; shoal backup unschedule --cluster",
    )?;
    ensure!(site.run(SCHEDULES)? == "own:ok\n");

    site.hosts.hosts[SPARE].up(&[])?;
    until("the new cluster is ready", || site.on(SPARE, ADD_TARGET))?;
    site.fails(SPARE, "shoal backup restore --cluster --drill --dry-run", "it was excluded from backups")
}

pub(super) fn directories_of_two_machines_never_meet() -> Result<()> {
    let site = &mut Site::with_host_paths()?;
    site.install_restic(WORKER)?;
    for (host, name) in [(MANAGER, "first"), (WORKER, "second")] {
        let directory = site.hosts.hosts[host].srv("db");
        fs::create_dir(&directory)?;
        fs::write(directory.join("version"), name)?;
        site.run(&format!(
            "shoal node update --label-add {name}=yes node{}
            {CREATE} --name {name} --constraint node.labels.{name}==yes --mount type=bind,source=/srv/db,target=/data \
                127.0.0.1:9/box:1",
            host + 1
        ))?;
    }
    site.run(&format!("{ADD_TARGET}; shoal backup schedule --cron @never --cluster second.1.host.srv.db"))?;

    site.hosts.hosts[SPARE].up(&[])?;
    until("the new cluster is ready", || site.on(SPARE, ADD_TARGET))?;
    let printed = site.on(SPARE, "shoal backup restore --cluster --drill --empty-volumes --timeout 90s")?;
    ensure!(printed.contains("/srv/db belongs to second.1.host.srv.db"), "{printed}");
    site.on(SPARE, "shoal exec second cat /data/version | grep second; shoal service ps first | grep Pending").map(drop)
}

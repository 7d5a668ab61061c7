//! Tests that backups and restores do no harm to a cluster that is running, and restores after a larger disaster.

use anyhow::{Result, ensure};

use super::site::{MANAGER, SPARE, Site, WORKER};
use crate::support::harness::{self, named_by_function};
use crate::support::until;

pub(super) const STEPS: &[(&str, harness::Test<Site>)] = named_by_function![
    pause_that_was_too_short_is_not_repeated,
    removed_service_returns_without_a_second_writer,
    new_slot_gets_the_schedule,
    drill_leaves_production_alone,
    restore_survives_a_lost_target,
];

const ADD_TARGET: &str = "echo right | shoal backup target add --password-file -";
const CREATE: &str = "shoal service create --quiet --update-monitor 100ms";
const SERVICES: &str = "shoal service ls --format '{{.Name}}' | xargs";
const SCHEDULES: &str = "shoal backup ls --format '{{.Name}}>{{.Target}}:{{.State}}' | xargs";

fn assert_prints(printed: &str, parts: &[&str]) -> Result<()> {
    for part in parts {
        ensure!(printed.contains(part), "expected {part:?} in: {printed}");
    }
    Ok(())
}

fn pause_that_was_too_short_is_not_repeated(site: &mut Site) -> Result<()> {
    site.install_restic(WORKER)?;
    site.run(&format!("{ADD_TARGET} offsite $STORAGE"))?;
    site.fails(MANAGER, "shoal backup schedule --cron @never --pause-timeout 1ms data", "took longer")?;

    let list = site.hosts.hosts[MANAGER].get("/shoal/backups")?;
    ensure!(list["schedules"][0]["state"] == "failed" && list["schedules"][0]["next_ms"].is_null(), "{list}");
    site.run("shoal backup schedule --pause-timeout 1m data").map(drop)
}

fn removed_service_returns_without_a_second_writer(site: &mut Site) -> Result<()> {
    site.run(&format!(
        "echo other | shoal secret create other -
        {CREATE} --name web --label com.docker.stack.namespace=shop --secret other -p 8080:80 127.0.0.1:9/box:1
        shoal backup schedule --cron @never --cluster
        shoal service rm web db; shoal secret rm other key
        {CREATE} --name postgres --mount source=data,target=/data 127.0.0.1:9/box:1"
    ))?;

    let plan = site.run("shoal backup restore --cluster --dry-run")?;
    assert_prints(
        &plan,
        &["create  service  web", "skip    service  db  (service postgres now writes to volume data"],
    )?;
    ensure!(site.run(SERVICES)? == "postgres\n");

    site.run("shoal service update --detach --publish-add 8080:80 postgres")?;
    site.fails(MANAGER, "shoal backup restore --cluster --dry-run", "in use by service 'postgres'")?;
    site.run("shoal service update --detach --publish-rm 8080 postgres")?;

    site.set_fault(MANAGER, "damage")?;
    site.fails(MANAGER, "shoal backup restore --cluster --stack shop", "cannot restore the images")?;
    site.set_fault(MANAGER, "")?;
    ensure!(site.run(SERVICES)? == "postgres web\n");

    site.run("shoal service rm web; shoal backup restore --cluster --stack shop --timeout 90s")?;
    ensure!(site.run("shoal secret ls --format '{{.Name}}'")? == "other\n");
    site.fails(MANAGER, "shoal backup restore --cluster --service db", "two writers")?;
    site.fails(MANAGER, "shoal backup restore --cluster --service typo", "no service \"typo\"")?;
    ensure!(site.run(SERVICES)? == "postgres web\n");
    Ok(())
}

fn new_slot_gets_the_schedule(site: &mut Site) -> Result<()> {
    site.run(&format!(
        "{CREATE} --name nodes --mount 'source=slot-{{{{.Task.Slot}}}},target=/data' 127.0.0.1:9/box:1
        shoal backup schedule --detach --cron @never slot-1
        shoal service scale nodes=2"
    ))?;
    site.shows(SCHEDULES, "slot-2>offsite:ok")?;
    site.run("shoal backup unschedule slot-1 slot-2; shoal service rm nodes").map(drop)
}

fn drill_leaves_production_alone(site: &mut Site) -> Result<()> {
    site.write(WORKER, "orders")?;
    site.run(&format!(
        "mkdir nas; shoal volume create --opt type=none --opt o=bind --opt device=$PWD/nas uploads
        {CREATE} --name uploader --mount source=uploads,target=/data 127.0.0.1:9/box:1
        shoal update --autolock --cert-expiry 720h
        {ADD_TARGET} office $STORAGE/office
        shoal backup schedule --target office --cron @never --cluster data
        shoal backup run --target offsite data; shoal backup run --target offsite --cluster"
    ))?;

    site.hosts.hosts[SPARE].up(&[])?;
    until("the new cluster is ready", || site.on(SPARE, &format!("{ADD_TARGET} offsite $STORAGE")))?;
    let files = "find $STORAGE -type f | sort";
    let before = site.run(files)?;
    let printed = site.on(SPARE, "shoal backup restore --cluster --drill --timeout 90s")?;
    assert_prints(&printed, &["left out service uploader", "left out share uploads", "shoal update --autolock"])?;

    ensure!(site.run(files)? == before, "the drill has written to the repository");
    ensure!(site.on(SPARE, SERVICES)? == "postgres web\n");
    site.has(SPARE, "data", "orders")?;
    let spare = &site.hosts.hosts[SPARE];
    ensure!(spare.get("/shoal/acme")?["enabled"] == false);
    ensure!(spare.get("/swarm")?["Spec"]["CAConfig"]["NodeCertExpiry"] == 720 * 3_600_000_000_000_u64);
    Ok(())
}

fn restore_survives_a_lost_target(site: &mut Site) -> Result<()> {
    site.run("rm -r $STORAGE/office")?;
    site.hosts.hosts[MANAGER].die();
    site.hosts.hosts[WORKER].die();

    let printed = site.on(SPARE, "shoal backup restore --cluster --timeout 90s")?;
    assert_prints(&printed, &["skipped target office", "left out backup data to office", "--acme on"])?;

    // Both schedules continue the backups of the lost cluster.
    let printed = site.on(SPARE, "shoal backup run --cluster data")?;
    ensure!(!printed.contains("branches"), "{printed}");
    ensure!(site.on(SPARE, SCHEDULES)? == "(cluster)>offsite:ok data>offsite:ok\n");
    Ok(())
}

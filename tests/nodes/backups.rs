//! Tests scheduled backups and restores with the real restic.
//!
//! Each call of restic takes about a second, so the steps build on each other. `examples/shop/test-recovery` covers
//! a database under load, a remote repository and the passing of time.

mod branches;
mod defaults;
pub(crate) mod exports;
mod instants;
mod recovery;
mod remote;
mod site;
mod storage;
mod targets;

use anyhow::{Context, Result, ensure};

use self::site::{MANAGER, SPARE, Site, WORKER};
use crate::support::harness::{self, named_by_function};
use crate::support::until;

const ADD_TARGET: &str = "shoal backup target add --password-file - offsite $STORAGE";
const LIST: &str = "shoal backup ls --format '{{.Name}} {{.Node}} {{.State}} {{.Error}}'";

const STEPS: &[(&str, harness::Test<Site>)] = named_by_function![
    worker_backs_up_its_volume,
    full_repository_sends_an_alert,
    interrupted_backups_never_count,
    interrupted_restore_changes_nothing,
    lost_volume_is_restored_on_another_node,
    new_cluster_needs_only_the_password,
];

pub(crate) fn tests() -> Vec<harness::Trial> {
    vec![
        harness::trial("backups_survive_faults_and_restore_a_cluster", || run_steps(STEPS)),
        harness::trial("two_commands_protect_a_changing_cluster", || run_on(Site::with_host_paths()?, defaults::STEPS)),
        harness::trial("schedule_of_the_cluster_manages_its_volumes", || run_steps(defaults::LATER_STEPS)),
        harness::trial("directories_of_two_machines_never_meet", defaults::directories_of_two_machines_never_meet),
        harness::trial("no_copy_is_torn", instants::no_copy_is_torn),
        harness::trial("managers_create_one_repository", storage::managers_create_one_repository),
        harness::trial("restore_watches_a_compressing_disk", storage::restore_watches_a_compressing_disk),
        harness::trial("backups_keep_every_branch", || run_steps(branches::STEPS)),
        harness::trial("restores_plan_first_and_spare_production", || run_steps(recovery::STEPS)),
        harness::trial("volumes_have_one_history_in_all_targets", || run_steps(targets::STEPS)),
        harness::trial("dashboard_shows_a_lost_backup_server", remote::dashboard_shows_a_lost_server),
    ]
}

fn run_steps(steps: &[(&'static str, harness::Test<Site>)]) -> Result<()> {
    run_on(Site::create()?, steps)
}

fn run_on(mut site: Site, steps: &[(&'static str, harness::Test<Site>)]) -> Result<()> {
    for (name, step) in steps {
        step(&mut site).context(*name)?;
    }
    Ok(())
}

fn worker_backs_up_its_volume(site: &mut Site) -> Result<()> {
    site.shows("shoal plan --fail node2", "volume data has no backup")?;
    site.dashboard_shows("what-if?fail=node2", "No backup")?;
    site.run(&format!("echo right | {ADD_TARGET}"))?;
    site.fails(MANAGER, "shoal backup schedule data", "restic is not installed on node node2")?;
    site.fails(MANAGER, "shoal backup schedule typo", "no volume typo")?;
    site.fails(MANAGER, "shoal backup schedule --cron '0 0 30 2 *' data", "matches no date")?;
    site.install_restic(WORKER)?;

    site.run("shoal backup schedule --cron @never --keep-last 1 data")?;
    site.shows(LIST, "data node2 ok")?;
    site.shows("shoal plan --fail node2", "the last backup of volume data was")?;
    site.dashboard_shows("volumes", "Up to date")?;
    site.dashboard_shows("what-if?fail=node2", " ago <time")?;
    site.fails(WORKER, "shoal backup snapshots data", "not a swarm manager")?;
    site.fails(MANAGER, "shoal backup restore data", "--force")
}

fn full_repository_sends_an_alert(site: &mut Site) -> Result<()> {
    site.write(WORKER, "second")?;
    site.run("cat /dev/zero > $STORAGE/filler || truncate -s -200K $STORAGE/filler")?;
    site.fails(MANAGER, "shoal backup run data", "no space left")?;
    site.run("shoal audit --tail 1 --format {{.Result}} 'backup run' | grep -x started")?;
    site.alerts.expect("backup-failed offsite/data", &["firing"])?;

    site.run("rm $STORAGE/filler; shoal backup run data")?;
    site.alerts.expect("backup-failed offsite/data", &["firing", "resolved"])?;
    let kept = site.run("shoal backup snapshots --quiet data")?;
    ensure!(kept.lines().count() == 1, "the first backup has not expired: {kept}");
    Ok(())
}

fn interrupted_backups_never_count(site: &mut Site) -> Result<()> {
    site.write(WORKER, "third")?;
    site.set_fault(WORKER, "stall")?;
    site.run("shoal backup run --detach data")?;
    site.wait_for_stall(WORKER)?;

    // All later attempts leave a truncated archive, which restic saves without an error.
    site.set_fault(WORKER, "truncate")?;
    site.disk.power_cycle(&mut site.hosts.hosts[WORKER], &[])?;
    site.shows(LIST, "data node2 failed")?;
    site.wait_for_worker()?;
    site.fails(MANAGER, "shoal backup run data", "stopped reading the archive")?;
    // A retry would prune the repository during the following restores.
    site.set_fault(WORKER, "refuse")?;

    site.run("shoal backup restore --name copy --node node1 data")?;
    site.has(MANAGER, "copy", "second")
}

fn interrupted_restore_changes_nothing(site: &mut Site) -> Result<()> {
    site.set_fault(MANAGER, "stall")?;
    site.run("(shoal backup restore --force data || echo failed > outcome) > /dev/null 2>&1 &")?;
    site.wait_for_stall(MANAGER)?;
    until("the worker is unpacking", || site.on(WORKER, "ls data/volumes/.incoming/*/bulk"))?;
    // The task runs during the download.
    site.shows("shoal exec db cat /data/version", "third")?;
    site.disk.power_cycle(&mut site.hosts.hosts[WORKER], &[])?;
    site.set_fault(MANAGER, "")?;

    site.shows("cat outcome", "failed")?;
    site.has(WORKER, "data", "third")?;
    site.shows("shoal exec db cat /data/version", "third")?;

    site.wait_for_worker()?;
    site.run("shoal backup restore --force --timeout 90s data")?;
    site.shows("shoal exec db cat /data/version", "second")
}

fn lost_volume_is_restored_on_another_node(site: &mut Site) -> Result<()> {
    site.hosts.hosts[WORKER].die();
    site.shows("shoal why db.1", "the last backup of volume data was")?;
    site.fails(MANAGER, "shoal backup restore data", "newer data")?;
    site.run("test ! -e data/volumes/data; shoal node rm --force node2")?;

    site.run("shoal backup restore --timeout 90s data")?;
    site.has(MANAGER, "data", "second")?;
    site.shows("shoal volume inspect data", "ledger")?;

    site.write(MANAGER, "fourth")?;
    site.run("shoal backup run data")?;
    site.shows(LIST, "data node1 ok")
}

fn new_cluster_needs_only_the_password(site: &mut Site) -> Result<()> {
    // Without a pause, the new schedule has no success that the saved state could record.
    site.run("shoal backup unschedule data; shoal backup schedule --detach --cron @never --keep-all data")?;
    site.run("shoal service create --detach --name once --restart-condition none 127.0.0.1:9/box:1 sh -c :")?;
    site.shows("shoal service ps once", "Complete")?;
    site.run(
        "shoal node update --label-add disk=fast --label-add shoal.ssh=root@127.0.0.1:9 node1
        shoal service create --detach --name migration --mode replicated-job 127.0.0.1:9/box:1 sh -c :
        shoal service create --name cache --update-monitor 100ms --constraint node.labels.disk==fast --secret key \
            --mount source=copy,target=/data 127.0.0.1:9/box:1
        echo bad | shoal secret update --detach key -
        shoal service rollback db
        shoal access add former --role read
        shoal backup schedule --cron @never --cluster --exclude copy",
    )?;
    site.run("shoal access rm former 2>&1 | grep 'shoal backup run --cluster'")?;
    site.hosts.hosts[MANAGER].die();
    site.hosts.hosts[SPARE].up(&[])?;
    until("the new cluster is ready", || site.fails(SPARE, &format!("echo wrong | {ADD_TARGET}"), "wrong password"))?;

    site.on(SPARE, &format!("echo right | {ADD_TARGET}"))?;
    site.on(SPARE, "mv $STORAGE/volume-data $STORAGE/away")?;
    let printed = site.on(SPARE, "! shoal backup restore --cluster --drill")?;
    for part in ["cannot restore volume data: cannot list", "logins former (read)", "created later are left out"] {
        ensure!(printed.contains(part), "expected {part:?} in: {printed}");
    }
    site.on(SPARE, "mv $STORAGE/away $STORAGE/volume-data")?;

    site.fails(SPARE, "shoal backup restore --cluster", "--empty-volumes")?;
    let services = "shoal service ls --format '{{.Name}}'";
    ensure!(site.on(SPARE, services)? == "db\n", "a service was created without its data");
    site.has(SPARE, "data", "fourth")?;

    site.write(SPARE, "fifth")?;
    let printed = site.on(SPARE, "shoal backup restore --cluster --empty-volumes --timeout 90s")?;
    ensure!(printed.contains("--snapshot ID data"), "no warning about the kept volume: {printed}");
    site.has(SPARE, "data", "fifth")?;
    ensure!(site.on(SPARE, services)? == "cache\ndb\n", "the job or the one-time task would run again");
    let keys = site.on(SPARE, "shoal exec db cat /run/secrets/key; shoal exec cache cat /run/secrets/key")?;
    ensure!(keys == "good\nbad\n", "the services mount other versions of the secret: {keys}");

    ensure!(!site.on(SPARE, "shoal node inspect node3")?.contains("shoal.ssh"), "it has the address of node1");
    let settings = site.on(SPARE, "shoal backup ls --format '{{.Name}}'; shoal alert ls --quiet")?;
    ensure!(settings == "(cluster)\ndata\n127.0.0.1\n", "{settings}");
    Ok(())
}

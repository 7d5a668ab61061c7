//! Checks that the current binary opens everything that a released binary stored.
//!
//! `stored/COMMIT.tar.xz` has the data directories of three nodes of the release, and the values that the checks
//! compare with. [`record`] creates the archives. They get older, so no check may depend on today's date.

pub(super) mod record;

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use shoal_api::backups::{BackupList, ShownSnapshot};

use crate::support::hosts::{Host, Hosts};
use crate::support::{PROGRAM, skip, text, until};
use crate::upgrade::Listing;

/// The folder of the archives. Cargo runs these tests in `cli/`.
const FOLDER: &str = "../tests/nodes/upgrade/stored";
/// The options of `tar` that keep owners, and the attributes of overlayfs.
const TAR_OPTIONS: [&str; 4] = ["--xz", "--numeric-owner", "--xattrs", "--xattrs-include=*"];
const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
/// The options and the command of a task that only waits.
const IDLE: &str = "--stop-signal KILL --update-monitor 100ms page:1 idle";

/// Starts the current binary on the data directories of a release. All of them have moved since the release wrote
/// them, so the absolute paths in them are wrong.
pub(super) fn stored_state_opens_completely(release: Listing) -> Result<()> {
    if !cfg!(target_arch = "x86_64") {
        return skip("the recorded image is for x86_64");
    }

    // Cgroups are named after node IDs, which are the same in every run on this machine.
    let lock = File::create(format!("/run/lock/shoal-stored-{}", release.commit))?;
    lock.lock()?;

    let mut hosts = Hosts::create(Path::new(PROGRAM))?;
    run(tar(&hosts).arg("--extract").arg("--file").arg(archive(release.commit)))?;
    let directory = hosts.path("");
    start(&mut hosts.hosts[0], &directory, release)?;
    if release.format >= 17 {
        check_failover(&hosts.hosts[0]).context("failover now")?;
    }
    for host in &mut hosts.hosts[1..] {
        start(host, &directory, release)?;
    }

    wait_for_services(&hosts)?;
    let job_tasks = fs::read_to_string(hosts.path("job-tasks"))?;
    for task in hosts.hosts[0].ok("service ps --quiet once")?.lines() {
        ensure!(job_tasks.contains(task), "a completed job ran again, as task {task}");
    }
    check_format_1_objects(&hosts)?;
    if release.format >= 5 {
        check_format_5_objects(&hosts)?;
    }
    if release.format >= 15 {
        check_format_15_objects(&hosts)?;
    }
    if release.format >= 16 {
        check_format_16_objects(&hosts)?;
    }
    if release.format >= 17 {
        check_format_17_objects(&hosts)?;
    }
    check_history(&hosts)?;
    check_contents_are_kept(&hosts)
}

fn start(host: &mut Host, directory: &Path, release: Listing) -> Result<()> {
    let mut command = up_command(host, directory);
    // By default, a node deletes the recorded logs 14 days after the recording.
    command.env("SHOAL_LOG_MAX_AGE", "36500d");
    // Tasks must not move to a node that has started later while a check reads their files.
    command.env("SHOAL_REBALANCE_DELAY", "1h");
    if release.format == 1 {
        set_clock_to_recording(&mut command, directory)?;
    }
    host.launch_command(command)
}

fn archive(commit: &str) -> PathBuf {
    Path::new(FOLDER).join(format!("{commit}.tar.xz"))
}

/// Returns a `tar` command for the directory of the hosts.
fn tar(hosts: &Hosts) -> Command {
    let mut command = Command::new("tar");
    command.args(TAR_OPTIONS).arg("--directory").arg(hosts.path(""));
    command
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", text(&output));
    Ok(())
}

/// Returns the command that runs a node in the directory with the backup repositories. The stored backup target
/// refers to them through the working directory, so it is valid wherever the archive is unpacked.
fn up_command(host: &Host, directory: &Path) -> Command {
    let mut command = host.up_command(&[]);
    command.current_dir(directory).env("SHOAL_CDI_SPEC_DIR", host.node.directory.join("cdi"));
    command
}

/// Starts the node's clock an hour after the recording. In format 1, nodes reject each other once their certificates
/// have expired, which takes ten years. Later formats accept the expired certificates of members.
fn set_clock_to_recording(command: &mut Command, directory: &Path) -> Result<()> {
    if !Path::new(FAKETIME).exists() {
        return skip("libfaketime is not installed, so no process can have another clock");
    }

    let recorded = fs::metadata(directory.join("job-tasks"))?.mtime();
    command.env("LD_PRELOAD", FAKETIME).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    command.env("FAKETIME_FMT", "%s").env("FAKETIME", format!("@{}", recorded + 3600));
    Ok(())
}

fn wait_for_services(hosts: &Hosts) -> Result<()> {
    until("all services run", || {
        for host in &hosts.hosts[..2] {
            let listing = host.ok("service ls")?;
            let words: Vec<&str> = listing.split_whitespace().collect();
            for (service, replicas) in [("agent", "3/3"), ("app", "4/4"), ("db", "1/1"), ("web", "5/5")] {
                let at = words.iter().position(|word| *word == service).context(service)?;
                ensure!(words.get(at + 2) == Some(&replicas), "{listing}");
            }
        }
        Ok(())
    })?;
    hosts.agree()
}

fn check_format_1_objects(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    let database_host = &hosts.hosts[2];

    prints(manager, "service ls", &["(3/3 completed)"])?;

    let app = ["\"A=b\"", "\"C=d\"", "\"x\": \"y\"", "web-conf", "node.hostname!=node3", "\"PublishedPort\": 8080"];
    prints(manager, "service inspect app", &app)?;
    prints(manager, "service inspect app", &["Healthcheck", "start-first"])?;
    prints(manager, "exec app.1 cat /etc/web.conf", &["listen 80;"])?;

    prints(manager, "service inspect db", &["\"database\"", "db-password", "\"Source\": \"data\""])?;
    prints(manager, "service ps db", &["node3"])?;
    prints(manager, "exec db.1 cat /run/secrets/db-password", &["s3cret"])?;
    prints(manager, "exec db.1 cat /data/file", &["s3cret"])?;
    prints(database_host, "volume ls", &["data", "here"])?;

    prints(manager, "network ls", &["back"])?;
    prints(manager, "node inspect node1", &["\"zone\": \"a\""])
}

fn check_format_5_objects(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    hosts.settle("safe", 1)?;
    prints(manager, "exec safe.1 cat /run/secrets/api-key", &["second"])?;
    prints(manager, "network inspect vault", &["\"Internal\": true"])?;
    prints(manager, "node inspect node3", &["\"Role\": \"worker\""])?;

    let fingerprint = manager.get("/shoal/ca")?["fingerprint"].to_string();
    ensure!(fingerprint == fs::read_to_string(hosts.path("fingerprint"))?, "the rotated CA was lost");
    Ok(())
}

fn check_format_15_objects(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    check_https(manager, "site.test", &hosts.path("site.crt"))?;

    hosts.settle("slots", 2)?;
    for task in ["slots.1", "slots.2"] {
        prints(manager, &format!("exec {task} cat /data/file"), &[task])?;
    }

    // If a year has begun since the recording, the job first makes up for the missed run.
    until("the job waits for its next run", || prints(manager, "service ls", &["yearly", "-01-01 00:00"]))?;
    prints(manager, "alert ls", &["hook"])?;
    prints(manager, "audit", &["alert", "slots"])?;
    super::standalone::check(&hosts.hosts[0])
}

fn check_format_16_objects(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    prints(manager, "failover delay", &["15s"])?;
    prints(manager, "service logs talker", &["first-words"])?;

    let root = hosts.path("internal.crt");
    ensure!(manager.ok("cert ca export")? == fs::read_to_string(&root)?, "the internal CA has another root");
    check_https(manager, "app.lan", &root)?;

    check_access(hosts).context("access keys")?;
    check_stack_history(manager).context("stack history")?;
    check_canary(hosts).context("canary")?;
    check_backups(hosts).context("backups")
}

fn check_format_17_objects(hosts: &Hosts) -> Result<()> {
    wait_for_rollback(hosts).context("rolled-back update")?;
    wait_for_gpu_tasks(hosts).context("GPU reservation")?;
    check_verified_branch(hosts).context("backups")
}

/// The first node starts alone. It takes over only if it has read that the other two nodes are off.
fn check_failover(first: &Host) -> Result<()> {
    until("the node takes over without a majority", || {
        let states = first.ok("node ls --format {{.Status}}")?;
        ensure!(states.matches("Down").count() == 2, "{states}");
        let status = first.ok("status")?;
        ensure!(!status.contains("no-majority"), "{status}");
        Ok(())
    })?;
    until("the node runs all tasks of web", || prints(first, "service ls --filter name=web", &["5/5"]))
}

/// The failed version of `guarded` has another label and another command.
fn wait_for_rollback(hosts: &Hosts) -> Result<()> {
    until("the update is rolled back", || {
        let service = hosts.hosts[1].get("/services/guarded")?;
        ensure!(service["UpdateStatus"]["State"] == "rollback_completed", "{service}");
        ensure!(service["Spec"]["Labels"]["tier"] == "gold", "{service}");

        let tasks = hosts.hosts[1].node.running("guarded")?;
        ensure!(tasks.len() == 2, "{tasks:?}");
        ensure!(tasks.iter().all(|task| task["Spec"]["ContainerSpec"]["Args"] == json!(["idle"])), "{tasks:?}");
        Ok(())
    })
}

/// The cluster has one GPU, and both tasks of `train` reserve a GPU.
fn wait_for_gpu_tasks(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    until("one task has the GPU, and the other task waits", || {
        prints(manager, "service ps --no-trunc train", &["each task needs a GPU"])?;
        let tasks = manager.node.running("train")?;
        ensure!(tasks.len() == 1, "{tasks:?}");
        prints(manager, &format!("exec train.{} cat /proc/1/environ", tasks[0]["Slot"]), &["GPU=first"])
    })
}

/// Checks the stored verification, and that a new backup continues the branch of the release's backups.
fn check_verified_branch(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    let verified = verification(manager)?;
    ensure!(verified == fs::read_to_string(hosts.path("verified"))?, "the verification has changed to {verified}");
    prints(manager, "exec reader.1 cat /data/second", &["only in the last backup"])?;

    let recorded = fs::read_to_string(hosts.path("branches"))?;
    ensure!(branches(manager)? == recorded.lines().collect::<Vec<_>>(), "the backups have other branches");

    manager.ok("backup run data")?;
    let branches = branches(manager)?;
    ensure!(branches.len() == recorded.lines().count() + 1, "{branches:?}");
    ensure!(branches.iter().all(|branch| *branch == branches[0]), "the new backup has its own branch: {branches:?}");
    manager.ok("backup verify data").map(drop)
}

/// Returns the time and the interval of the verification of the volume `data`.
fn verification(manager: &Host) -> Result<String> {
    let list: BackupList = serde_json::from_value(manager.get("/shoal/backups")?)?;
    let schedule = list.schedules.iter().find(|schedule| schedule.volume.as_deref() == Some("data"));
    let schedule = schedule.context("the volume has no schedule")?;
    let verified_ms = schedule.verified_ms.context("no backup is verified")?;
    let interval_ms = schedule.verify_ms.context("the schedule has no verification")?;
    Ok(format!("at {verified_ms} ms, every {interval_ms} ms"))
}

/// Returns the branch of each backup of the volume `data`.
fn branches(manager: &Host) -> Result<Vec<String>> {
    let snapshots: Vec<ShownSnapshot> = serde_json::from_value(manager.get("/shoal/backups/snapshots?volume=data")?)?;
    Ok(snapshots.into_iter().map(|snapshot| snapshot.branch).collect())
}

/// Waits until a site answers with a certificate that `root` has signed.
fn check_https(host: &Host, name: &str, root: &Path) -> Result<()> {
    let request = format!(
        "curl --fail --noproxy '*' --max-time 5 --cacert '{}' --resolve {name}:443:{} https://{name}/",
        root.display(),
        host.node.address
    );
    until(&format!("{name} answers with its certificate"), || host.shell(&request).map(drop))
}

fn check_access(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    let grants = manager.get("/shoal/access")?;
    let deploy = grants.as_array().into_iter().flatten().find(|grant| grant["name"] == "ci");
    let deploy = deploy.with_context(|| format!("the deploy key is missing: {grants}"))?;
    ensure!(deploy["role"] == "deploy" && deploy["scope"]["stacks"] == json!(["blog"]), "{deploy}");

    // sshd runs this command to get the keys that it accepts.
    let key = fs::read_to_string(hosts.path("ci.pub"))?;
    prints(manager, "system ssh-access keys", &[key.trim()])?;

    let link = manager.ok("dashboard --as support --no-open")?;
    let page = manager.shell(&format!("curl --fail --noproxy '*' --max-time 30 '{}'", link.trim()))?;
    ensure!(page.contains("with read-only access"), "{page}");
    Ok(())
}

fn check_stack_history(manager: &Host) -> Result<()> {
    wait_for_blog(manager, "second page")?;
    manager.ok("stack rollback --detach blog")?;
    wait_for_blog(manager, "first page")
}

fn wait_for_blog(host: &Host, expected: &str) -> Result<()> {
    let request = format!("curl --fail --silent --noproxy '*' --max-time 5 http://{}:8081/", host.node.address);
    until(&format!("the blog serves its {expected}"), || {
        let page = host.shell(&request)?;
        ensure!(page == expected, "{page}");
        Ok(())
    })
}

fn check_canary(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    wait_for_canary(manager)?;
    manager.ok("service promote --detach canary")?;

    until("both tasks have the new version", || {
        let tasks = manager.node.running("canary")?;
        let updated = tasks.iter().filter(|task| task["Spec"].to_string().contains("VERSION=2")).count();
        ensure!(tasks.len() == 2 && updated == 2, "{tasks:?}");
        Ok(())
    })
}

fn wait_for_canary(manager: &Host) -> Result<()> {
    until("the canary waits for its promotion", || {
        let status = manager.get("/shoal/services/canary/canary")?;
        ensure!(status["state"] == "holding" && status["new_tasks"] == 1 && status["old_tasks"] == 1, "{status}");
        Ok(())
    })
}

/// Restores the backups that the release wrote, with the target and the password that it stored.
fn check_backups(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    prints(manager, "backup ls", &["(cluster)", "data", "offsite"])?;

    let snapshots = manager.ok("backup snapshots --quiet data")?;
    ensure!(snapshots == fs::read_to_string(hosts.path("snapshots"))?, "the volume has other backups: {snapshots}");
    manager.ok("backup restore --name restored data")?;
    manager.ok(&format!("service create --name reader --mount source=restored,target=/data {IDLE}"))?;
    prints(manager, "exec reader.1 cat /data/file", &["s3cret"])?;

    ensure!(!manager.ok("config ls")?.contains("removed"), "a removed config is back without a restore");
    manager.ok("backup restore --detach --cluster")?;
    prints(manager, "config inspect --pretty removed", &["only in the backup"])
}

/// Rolls back to the versions that the release stored before the current ones.
fn check_history(hosts: &Hosts) -> Result<()> {
    hosts.hosts[0].ok("service rollback --detach app")?;
    hosts.hosts[1].ok("service rollback --detach web")?;
    hosts.settle("web", 3)?;

    until("the previous version is back", || {
        let spec = hosts.hosts[1].get("/services/app")?["Spec"].to_string();
        ensure!(spec.contains("A=b") && !spec.contains("C=d"), "{spec}");
        Ok(())
    })
}

/// Replaces a secret that the release has stored, and returns to it.
fn check_contents_are_kept(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[0];
    let read = "exec db.1 cat /run/secrets/db-password";
    until("the secret has versions", || {
        ensure!(manager.get("/shoal/status")?["upgrade"]["in_force"] == shoal_cluster::wire::extension::FORMAT);
        prints(manager, "secret history db-password", &["current"])
    })?;

    manager.run_with(&manager.program, "secret update db-password -", "replaced")?;
    until("the task has the new contents", || prints(manager, read, &["replaced"]))?;
    manager.ok("service rollback --detach db")?;
    until("the task has the stored contents", || prints(manager, read, &["s3cret"]))
}

/// Checks that the output of a command contains all expected texts.
pub(super) fn prints(host: &Host, command: &str, expected: &[&str]) -> Result<()> {
    let output = host.run_with(Path::new(PROGRAM), command, "")?;
    let missing: Vec<_> = expected.iter().filter(|text| !output.contains(**text)).collect();
    ensure!(missing.is_empty(), "the output of `{command}` lacks {missing:?}: {output}");
    Ok(())
}

//! Fills a cluster of a release with every kind of data that the release can store, and saves it as an archive.
//!
//! `SHOAL_RECORD=COMMIT scripts/test --test upgrade/record` records the missing archives of a release. Use `all` in
//! place of the commit for all releases.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::archive::{FOLDER, Site, run};
use super::backups::{branches, verification};
use super::objects::{
    check_https, check_loopback_port, wait_for_blog, wait_for_canary, wait_for_gpu_tasks, wait_for_pause,
    wait_for_rollback,
};
use super::{FAILOVER_FORMAT, HELD_FROM, IDLE, check_failover, cluster, held, prints, wait_for_services};
use crate::support::hosts::{Host, Hosts};
use crate::support::{tools, until};
use crate::upgrade::{Release, SMOOTH, released_binary, standalone};

/// The image and the command of a container that serves a page.
const SERVER: &str = "page:1 serve /data/seed";
/// The public half of a test key. Nobody has the private half.
const DEPLOY_KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIKFYkkx6eoOOdo5olJXbFB2/sdLvJm6I4RNeYlmffxhX";

pub(super) fn record_cluster(release: &Release) -> Result<()> {
    let format = release.listing.format;
    let mut site = cluster(release.listing).begin_recording(&release.binary)?;
    fill_cluster(&mut site, format)?;

    if format == FAILOVER_FORMAT {
        fail_over_to_first_node(&mut site.hosts)?;
    }
    site.save()
}

/// Upgrades the cluster of an earlier release to this release, with a hold.
pub(super) fn record_held_cluster(release: &Release) -> Result<()> {
    let mut site = held().begin_recording(&released_binary(HELD_FROM.commit)?)?;
    fill_cluster(&mut site, HELD_FROM.format)?;

    site.hosts.hosts[0].ok("upgrade --hold")?;
    for index in 0..site.hosts.hosts.len() {
        site.relaunch(index, &release.binary)?;
        site.hosts.ready()?;
    }

    // The later release must have written a service and its tasks in the earlier format.
    let manager = &site.hosts.hosts[0];
    manager.ok("service update --env-add UPGRADED=1 safe")?;
    wait_for_services(&site.hosts)?;

    let upgrade = &manager.get("/shoal/status")?["upgrade"];
    ensure!(upgrade["in_force"] == HELD_FROM.format && upgrade["possible"] == release.listing.format, "{upgrade}");
    site.save()
}

fn fill_cluster(site: &mut Site, format: u64) -> Result<()> {
    site.hosts.create_cluster()?;
    if format >= 16 {
        // The backup targets need the working directory that the site gives to a daemon.
        for index in 0..site.hosts.hosts.len() {
            let program = site.hosts.hosts[index].program.clone();
            site.relaunch(index, &program)?;
        }
        site.hosts.ready()?;
    }

    let hosts = &site.hosts;
    create_format_1_objects(hosts)?;
    if format >= 5 {
        create_format_5_objects(hosts)?;
    }
    if format >= 15 {
        create_format_15_objects(hosts)?;
    }
    if format >= 16 {
        create_format_16_objects(hosts)?;
    }
    if format >= 17 {
        create_format_17_objects(hosts)?;
    }
    if format >= 18 {
        create_format_18_objects(site)?;
    }

    wait_for_services(hosts)?;
    Ok(fs::write(hosts.path("job-tasks"), hosts.hosts[0].ok("service ps --quiet once")?)?)
}

/// Loads the image `page:1` on the first node.
pub(super) fn load_image(hosts: &Hosts) -> Result<()> {
    let image = tools::archive_with(&hosts.path("image"), "page:1", &json!({}), &[], add_programs)?;
    hosts.hosts[0].ok(&format!("image load {}", image.display()))?;
    Ok(())
}

/// Builds `box.c` into the root directory of the image.
fn add_programs(root: &Path) -> Result<()> {
    let source = Path::new(FOLDER).join("box.c");
    run(Command::new("musl-gcc").args(["-static", "-Os", "-s", "-o"]).arg(root.join("bin/box")).arg(source))?;
    for name in ["cat", "dd", "idle", "serve"] {
        symlink("box", root.join("bin").join(name))?;
    }
    Ok(())
}

fn create_format_1_objects(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[0];
    load_image(hosts)?;
    manager.run_with(&manager.program, "secret create db-password -", "s3cret")?;
    manager.run_with(&manager.program, "config create web-conf -", "listen 80;")?;
    manager.ok("network create back")?;
    manager.ok("node update --label-add zone=a node1")?;

    manager.ok(&format!("service create --name web --replicas 3 {IDLE}"))?;
    manager.ok("service scale web=5")?;
    manager.ok(&format!("service create --name agent --mode global {IDLE}"))?;
    manager.ok("service create --name once --mode replicated-job --replicas 3 page:1 cat /data/seed")?;
    manager.ok(&format!(
        "service create --name db --network back,alias=database --secret db-password \
         --mount source=data,target=/data --constraint node.hostname==node3 {IDLE}"
    ))?;
    manager.ok(&format!(
        "service create --name app --replicas 4 --env A=b --label x=y --config web-conf,target=/etc/web.conf \
         --constraint node.hostname!=node3 --publish 8080:80 {SMOOTH} {SERVER}"
    ))?;
    manager.ok("service update --env-add C=d app")?;
    manager.ok("exec db.1 dd if=/run/secrets/db-password of=/data/file")?;
    Ok(())
}

fn create_format_5_objects(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[0];
    manager.ok("network create --internal vault")?;
    manager.run_with(&manager.program, "secret create api-key -", "first")?;
    manager.run_with(&manager.program, "secret update api-key -", "second")?;
    manager.ok(&format!("service create --name safe --network vault --secret api-key {IDLE}"))?;
    manager.ok("node demote node3")?;
    manager.ok("ca rotate")?;

    let ca = manager.get("/shoal/ca")?;
    fs::write(hosts.path("fingerprint"), ca["fingerprint"].to_string())?;
    Ok(())
}

fn create_format_15_objects(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[0];
    manager.shell(&format!(
        "cd '{}' && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 36500 -subj /CN=test \
         -addext subjectAltName=DNS:site.test -keyout key -out site.crt && cat site.crt key > bundle",
        hosts.path("").display()
    ))?;
    manager.ok("cert config --acme off")?;
    manager.ok(&format!("secret create --label shoal.certificate=true site {}", hosts.path("bundle").display()))?;
    manager.ok(&format!("service create --name site --label shoal.https=site.test:80 {SERVER}"))?;

    let mount = "--mount source=slot-{{.Task.Slot}},target=/data";
    manager.ok(&format!("service create --name slots --replicas 2 {mount} {IDLE}"))?;
    for task in ["slots.1", "slots.2"] {
        manager.run_with(&manager.program, &format!("exec -i {task} dd of=/data/file"), task)?;
    }

    manager
        .ok("service create --detach --name yearly --mode replicated-job --label shoal.schedule=@yearly page:1 cat /data/seed")?;
    manager.ok("alert add --name hook http://127.0.0.1:9/")?;
    standalone::create(manager, SERVER)
}

fn create_format_16_objects(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[0];
    fs::write(hosts.path("ci.pub"), DEPLOY_KEY)?;
    manager.ok(&format!("access add ci --role deploy --stack blog --ssh-key {}", hosts.path("ci.pub").display()))?;
    manager.ok("access add support --role read")?;

    manager.ok("cert ca add lan")?;
    manager.ok(&format!("service create --name intranet --label shoal.https=app.lan:80 {SERVER}"))?;
    let root = hosts.path("internal.crt");
    fs::write(&root, until("the internal CA has a root", || manager.ok("cert ca export"))?)?;
    check_https(manager, "app.lan", &root)?;

    create_archived_log(manager)?;
    deploy_blog(hosts, "first page")?;
    deploy_blog(hosts, "second page")?;

    manager.ok(&format!("service create --name canary --replicas 2 {IDLE}"))?;
    manager.ok("service update --detach --canary 1 --env-add VERSION=2 canary")?;
    wait_for_canary(manager)?;

    create_backups(hosts)?;
    manager.ok("failover delay 15s")?;
    Ok(())
}

fn create_archived_log(manager: &Host) -> Result<()> {
    manager.ok(&format!("service create --name talker {IDLE} first-words"))?;
    until("the task has printed its line", || prints(manager, "service logs talker", &["first-words"]))?;

    manager.ok("service scale --detach talker=0")?;
    until("the task is only in the archive", || {
        let tasks = manager.ok("service ps --quiet talker")?;
        ensure!(tasks.is_empty(), "{tasks}");
        Ok(())
    })
}

fn deploy_blog(hosts: &Hosts, page: &str) -> Result<()> {
    let stack = json!({
        "services": {
            "page": { "image": "page:1", "command": "serve /page", "configs": ["page"], "ports": ["8081:80"] },
        },
        "configs": { "page": { "content": page } },
    });
    deploy(hosts, "blog", &stack)?;
    wait_for_blog(&hosts.hosts[0], page)
}

fn deploy(hosts: &Hosts, name: &str, stack: &Value) -> Result<()> {
    let file = hosts.path("stack.yml");
    fs::write(&file, stack.to_string())?;
    hosts.hosts[0].ok(&format!("stack deploy --compose-file {} {name}", file.display()))?;
    Ok(())
}

fn create_backups(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[0];
    let password = hosts.path("password");
    fs::write(&password, "backup-password")?;
    manager
        .ok(&format!("backup target add --password-file {} offsite /proc/self/cwd/repository", password.display()))?;

    // With any other schedule, the nodes would add a backup once the archive is old enough.
    manager.run_with(&manager.program, "config create removed -", "only in the backup")?;
    manager.ok("backup schedule --cron @never --cluster --pause data")?;
    manager.ok("config rm removed")?;

    let snapshots = manager.ok("backup snapshots --quiet data")?;
    ensure!(snapshots.lines().count() == 1, "{snapshots}");
    Ok(fs::write(hosts.path("snapshots"), snapshots)?)
}

fn create_format_17_objects(hosts: &Hosts) -> Result<()> {
    create_rolled_back_update(hosts)?;
    create_gpu_reservation(hosts)?;
    create_verified_backups(hosts)
}

fn create_rolled_back_update(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[0];
    manager.ok(&format!("service create --name guarded --replicas 2 --label tier=gold {IDLE}"))?;
    manager.ok("service update --detach --update-failure-action rollback --update-monitor 10s \
                --label-add tier=silver --args missing guarded")?;
    wait_for_rollback(hosts)
}

/// Gives the second node a GPU that consists of one environment variable.
fn create_gpu_reservation(hosts: &Hosts) -> Result<()> {
    let device = json!({ "name": "0", "containerEdits": { "env": ["GPU=first"] } });
    let spec = json!({ "cdiVersion": "0.6.0", "kind": "example.com/gpu", "devices": [device] });
    let directory = hosts.hosts[1].node.directory.join("cdi");
    fs::create_dir(&directory)?;
    fs::write(directory.join("gpu.json"), spec.to_string())?;

    hosts.hosts[0].ok(&format!("service create --detach --name train --replicas 2 --gpus 1 {IDLE}"))?;
    wait_for_gpu_tasks(hosts)
}

/// Continues the branch of `data`, and verifies its last backup.
fn create_verified_backups(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[0];
    // With a shorter interval, the nodes would verify the backups again once the archive is old enough.
    manager.ok("backup schedule --cron @never --keep-last 10 --verify-every 876000h --pause data")?;
    manager.run_with(&manager.program, "exec -i db.1 dd of=/data/second", "only in the last backup")?;
    manager.ok("backup run data")?;
    manager.ok("backup verify data")?;
    fs::write(hosts.path("verified"), until("the verification is stored", || verification(manager))?)?;

    let branches = branches(manager)?;
    ensure!(branches.len() >= 2 && branches.iter().all(|branch| *branch == branches[0]), "{branches:?}");
    fs::write(hosts.path("branches"), branches.join("\n"))?;
    Ok(fs::write(hosts.path("snapshots"), manager.ok("backup snapshots --quiet data")?)?)
}

fn create_format_18_objects(site: &Site) -> Result<()> {
    let hosts = &site.hosts;
    let manager = &hosts.hosts[0];
    manager.ok(&format!("service create --name inside --publish 127.0.0.1:8300:80 {SERVER}"))?;
    check_loopback_port(manager)?;

    let scratch = json!({ "image": "page:1", "command": "idle", "tmpfs": ["/scratch:uid=70,gid=71"] });
    deploy(hosts, "owned", &json!({ "services": { "scratch": scratch } }))?;

    manager.ok(&format!("service create --name half --replicas 2 {IDLE}"))?;
    manager.ok("service update --detach --update-monitor 10s --args box half")?;
    wait_for_pause(hosts)?;

    create_task_data(site)?;
    create_second_target(hosts)
}

/// Creates services with each kind of data on the second node, without a constraint that would keep them there.
fn create_task_data(site: &Site) -> Result<()> {
    let manager = &site.hosts.hosts[0];
    let directory = site.link().join("host");
    fs::create_dir(&directory)?;

    for node in ["node1", "node3"] {
        manager.ok(&format!("node update --availability pause {node}"))?;
    }
    for (name, options) in [
        ("bound", format!("--mount type=bind,source={},target=/data", directory.display())),
        ("unnamed", "--mount target=/data".to_owned()),
        ("pair", "--replicas 2 --mount source=uploads,target=/data".to_owned()),
    ] {
        manager.ok(&format!("service create --name {name} {options} {IDLE}"))?;
    }
    for node in ["node1", "node3"] {
        manager.ok(&format!("node update --availability active {node}"))?;
    }

    manager.run_with(&manager.program, "exec -i bound.1 dd of=/data/file", "on the host")?;
    manager.run_with(&manager.program, "exec -i unnamed.1 dd of=/data/file", "in the anonymous volume")?;
    for task in ["pair.1", "pair.2"] {
        manager.run_with(&manager.program, &format!("exec -i {task} dd of=/data/{task}"), task)?;
    }
    Ok(())
}

fn create_second_target(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[0];
    let password = hosts.path("password");
    manager.ok(&format!("backup target add --password-file {} second /proc/self/cwd/second", password.display()))?;

    let schedule = "backup schedule --cron @never --verify-every 0 --pause";
    manager.ok(&format!("{schedule} --target offsite uploads"))?;
    manager.run_with(&manager.program, "exec -i pair.1 dd of=/data/third", "only in the second target")?;
    manager.ok(&format!("{schedule} --target second uploads"))?;
    Ok(())
}

fn fail_over_to_first_node(hosts: &mut Hosts) -> Result<()> {
    hosts.agree()?;
    for host in &mut hosts.hosts[1..] {
        host.die();
    }

    let first = &hosts.hosts[0];
    until("the operator can confirm that both nodes are off", || prints(first, "failover now", &["node2", "node3"]))?;
    check_failover(first)
}

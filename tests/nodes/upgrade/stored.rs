//! Checks that the current binary opens everything that a released binary stored.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::support::hosts::{Host, Hosts};
use crate::support::{PROGRAM, tools, until};
use crate::upgrade::Release;

/// The options and the command of a task that only waits.
const IDLE: &str = "--stop-signal KILL --update-monitor 100ms page:1 sleep 10000";

/// Fills a cluster of the release, kills its hosts, and starts the current binary on the data directories. One of
/// them also moves to another path.
pub(crate) fn stored_state_opens_completely(release: &Release) -> Result<()> {
    let mut hosts = Hosts::create(&release.binary)?;
    hosts.create_cluster()?;
    create_format_1_objects(&hosts)?;
    if release.format >= 5 {
        create_format_5_objects(&hosts)?;
    }
    if release.format >= 15 {
        create_format_15_objects(&hosts)?;
    }
    wait_for_services(&hosts)?;
    let job_tasks = hosts.hosts[0].ok("service ps --quiet once")?;

    for host in &mut hosts.hosts {
        host.die();
    }
    crate::disks::moved::move_files(&mut hosts.hosts[0])?;
    for host in &mut hosts.hosts {
        host.program = PathBuf::from(PROGRAM);
        host.launch(&[])?;
    }

    wait_for_services(&hosts)?;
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
    check_history(&hosts)?;
    check_contents_are_kept(&hosts)
}

fn create_format_1_objects(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[0];
    let archive = tools::perl_archive(&hosts.path("image"), "page:1", include_str!("../support/page.pl"))?;
    manager.ok(&format!("image load {}", archive.display()))?;
    manager.run_with(&manager.program, "secret create db-password -", "s3cret")?;
    manager.run_with(&manager.program, "config create web-conf -", "listen 80;")?;
    manager.ok("network create back")?;
    manager.ok("node update --label-add zone=a node1")?;

    manager.ok(&format!("service create --name web --replicas 3 {IDLE}"))?;
    manager.ok("service scale web=5")?;
    manager.ok(&format!("service create --name agent --mode global {IDLE}"))?;
    manager.ok("service create --name once --mode replicated-job --replicas 3 page:1 id")?;
    manager.ok(&format!(
        "service create --name db --network back,alias=database --secret db-password \
         --mount source=data,target=/data --constraint node.hostname==node3 {IDLE}"
    ))?;
    manager.ok(&format!(
        "service create --name app --replicas 4 --env A=b --label x=y --config web-conf,target=/etc/web.conf \
         --constraint node.hostname!=node3 --publish 8080:80 {} {}",
        crate::upgrade::SMOOTH,
        crate::upgrade::PAGE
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
        "cd '{}' && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test \
         -addext subjectAltName=DNS:site.test -keyout key -out site.crt && cat site.crt key > bundle",
        hosts.path("").display()
    ))?;
    manager.ok("cert config --acme off")?;
    manager.ok(&format!("secret create --label shoal.certificate=true site {}", hosts.path("bundle").display()))?;
    manager.ok(&format!("service create --name site --label shoal.https=site.test:80 {}", super::PAGE))?;

    let mount = "--mount source=slot-{{.Task.Slot}},target=/data";
    manager.ok(&format!("service create --name slots --replicas 2 {mount} {IDLE}"))?;
    for task in ["slots.1", "slots.2"] {
        manager.run_with(&manager.program, &format!("exec -i {task} dd of=/data/file"), task)?;
    }

    manager
        .ok("service create --detach --name yearly --mode replicated-job --label shoal.schedule=@yearly page:1 id")?;
    manager.ok("alert add --name hook http://127.0.0.1:9/")?;
    super::standalone::create(manager)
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
    let request = format!(
        "curl --fail --noproxy '*' --max-time 5 --cacert '{}' --resolve site.test:443:{} https://site.test/",
        hosts.path("site.crt").display(),
        manager.node.address
    );
    until("the site answers with its certificate", || manager.shell(&request))?;

    hosts.settle("slots", 2)?;
    for task in ["slots.1", "slots.2"] {
        prints(manager, &format!("exec {task} cat /data/file"), &[task])?;
    }

    prints(manager, "service ls", &["yearly", "-01-01 00:00"])?;
    prints(manager, "alert ls", &["hook"])?;
    prints(manager, "audit", &["alert", "slots"])?;
    super::standalone::check(&hosts.hosts[0])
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

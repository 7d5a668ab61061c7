//! Tests that rollbacks restore secrets and configs on a worker, and that earlier contents can be destroyed.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde_json::json;

use crate::support::hosts::{Host, Hosts};
use crate::support::{PROGRAM, text, tools, until};
use crate::trust::{identity, wait_for_output};

/// No registry listens at this address.
const IMAGE: &str = "127.0.0.1:9/tools:1";
const QUICK: &str = "--stop-signal KILL --update-monitor 100ms --rollback-monitor 100ms";
/// The size of the leaked secret, which is large enough to show in the size of a node's log.
const LEAKED_BYTES: usize = 400_000;

fn fails(host: &Host, line: &str, words: &str) -> Result<()> {
    let output = host.node.command(line)?;
    ensure!(!output.status.success() && text(&output).contains(words), "`{line}` printed: {}", text(&output));
    Ok(())
}

fn all_read(host: &Host, words: &str) -> Result<()> {
    for service in ["rolled", "told"] {
        wait_for_output(host, &format!("exec {service}.1 dd bs=20 count=1 if=/run/secrets/key"), words)?;
    }
    Ok(())
}

fn state_bytes(host: &Host) -> Result<usize> {
    let mut bytes = 0;
    for file in fs::read_dir(identity(host).with_file_name("state"))? {
        bytes += usize::try_from(file?.metadata()?.len())?;
    }
    Ok(bytes)
}

pub(crate) fn rollbacks_restore_contents_until_destroyed(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::create(Path::new(PROGRAM))?;
    hosts.create_cluster_with(["manager", "worker"])?;
    let archive = tools::archive(&hosts.path("tools"), IMAGE, &json!({ "Env": ["PATH=/bin"] }))?;
    hosts.hosts[0].ok(&format!("image load {}", archive.display()))?;

    let manager = &hosts.hosts[0];
    let leaked = format!("leaked{}", " ".repeat(LEAKED_BYTES));
    manager.run_with(Path::new(PROGRAM), "secret create key -", &leaked)?;
    let run = format!("--secret key --constraint node.hostname==node3 {QUICK} {IMAGE} sleep 1000");
    manager.ok(&format!("service create --name rolled {run}"))?;
    manager.ok(&format!("service create --name told --container-label shoal.reload-signal=0 {run}"))?;

    // The demotion starts a new ring key, and the promoted manager needs the old one too.
    manager.ok("node demote node2")?;
    manager.run_with(Path::new(PROGRAM), "secret update key -", "second")?;
    all_read(manager, "second")?;
    manager.ok("node promote node2")?;
    hosts.agree()?;
    hosts.hosts[0].die();

    let manager = &hosts.hosts[1];
    manager.ok("service rollback rolled")?;
    manager.ok("service rollback --to 1 told")?;
    all_read(manager, "leaked")?;
    wait_for_output(manager, "service history rolled", "secret key 2 -> 1")?;
    wait_for_output(manager, "service update --env-add A=b rolled", "keeps an earlier version of secret key")?;

    hosts.hosts[0].up(&[])?;
    hosts.hosts[2].die();
    hosts.hosts[2].up(&[])?;
    all_read(&hosts.hosts[1], "leaked")?;
    check_destruction(&hosts)
}

fn check_destruction(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    fails(manager, "secret destroy key", "in use by the following services: rolled, told")?;
    fails(manager, "secret destroy key 2", "only earlier versions")?;
    fails(&hosts.hosts[2], "secret destroy key", "not a swarm manager")?;
    ensure!(state_bytes(&hosts.hosts[2])? > LEAKED_BYTES);

    manager.run_with(Path::new(PROGRAM), "secret update --detach key -", "third")?;

    let obstacle = prevent_rewrite(manager)?;
    until("the failed rewrite is reported", || fails(manager, "secret destroy key 1", "still on this node's disk"))?;
    fs::remove_dir(&obstacle)?;

    wait_for_output(manager, "secret destroy key 1", "rolled can no longer be rolled back to versions 1, 3, 4")?;
    wait_until_erased(hosts)?;

    fails(manager, "service rollback rolled", "version 1 of secret key was destroyed")?;
    all_read(manager, "third")?;

    // Version 2 also lacks a variable, so this rollback undoes more than the replacement of the secret.
    manager.ok("service rollback --to 2 rolled")?;
    ensure!(manager.ok("exec rolled.1 cat /run/secrets/key")? == "third");

    manager.run_with(Path::new(PROGRAM), "secret create removed -", &"x".repeat(LEAKED_BYTES))?;
    ensure!(state_bytes(manager)? > LEAKED_BYTES);
    manager.ok("secret rm removed")?;
    wait_until_erased(hosts)
}

pub(crate) fn removed_secret_is_erased_after_a_restart(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::create(Path::new(PROGRAM))?;
    hosts.create_cluster()?;
    let manager = &mut hosts.hosts[0];
    manager.run_with(Path::new(PROGRAM), "secret create key -", &"x".repeat(LEAKED_BYTES))?;

    let obstacle = prevent_rewrite(manager)?;
    manager.ok("secret rm key")?;
    manager.die();
    ensure!(state_bytes(manager)? > LEAKED_BYTES);

    fs::remove_dir(obstacle)?;
    manager.up(&[])?;
    wait_until_erased(&hosts)
}

/// Creates a directory in the place of the new log, which prevents a rewrite as a full disk does.
fn prevent_rewrite(host: &Host) -> Result<PathBuf> {
    let obstacle = identity(host).with_file_name("state").join("log.new");
    until("no rewrite is running", || Ok(fs::create_dir(&obstacle)?))?;
    Ok(obstacle)
}

fn wait_until_erased(hosts: &Hosts) -> Result<()> {
    for host in &hosts.hosts {
        until("the contents have left the disk", || {
            ensure!(state_bytes(host)? < LEAKED_BYTES);
            Ok(())
        })?;
    }
    Ok(())
}

pub(crate) fn secret_update_waits_for_its_services(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::create(Path::new(PROGRAM))?;
    hosts.create_cluster()?;
    let archive = tools::archive(&hosts.path("tools"), IMAGE, &json!({ "Env": ["PATH=/bin"] }))?;
    let manager = &hosts.hosts[0];
    manager.ok(&format!("image load {}", archive.display()))?;
    manager.run_with(Path::new(PROGRAM), "secret create key -", "sleep 1000")?;

    let file = hosts.path("contents");
    let update = |script: &str| {
        fs::write(&file, script)?;
        manager.node.command(&format!("secret update --timeout 60s key {}", file.display()))
    };
    let options = "--replicas 2 --secret key --stop-signal KILL --update-monitor 1s";
    manager.ok(&format!("service create --name web {options} {IMAGE} sh /run/secrets/key"))?;

    ensure!(update("sleep 1001")?.status.success());
    for slot in [1, 2] {
        ensure!(manager.ok(&format!("exec web.{slot} cat /run/secrets/key"))? == "sleep 1001");
    }

    let output = update("exit 1")?;
    ensure!(!output.status.success() && text(&output).contains("paused"), "{}", text(&output));
    manager.ok("service rollback web")?;

    manager.ok("service update --canary 1 web")?;
    let output = update("sleep 1002")?;
    ensure!(!output.status.success() && text(&output).contains("shoal service promote web"), "{}", text(&output));
    wait_for_output(manager, "status --json", "secret-outdated")?;
    manager.ok("service rm web")?;

    ensure!(update("trap '. /run/secrets/key' HUP; while true; do sleep 0.1; done")?.status.success());
    let reload = "--container-label shoal.reload-signal=HUP";
    manager.ok(&format!("service create --name told {reload} {options} {IMAGE} sh /run/secrets/key"))?;
    ensure!(update("true")?.status.success());
    let output = update("exit 1")?;
    ensure!(!output.status.success() && text(&output).contains("after it reloaded"), "{}", text(&output));
    Ok(())
}

pub(crate) fn update_resumes_after_a_slot_was_given_up(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::create(Path::new(PROGRAM))?;
    hosts.create_cluster()?;
    let archive = tools::archive(&hosts.path("tools"), IMAGE, &json!({ "Env": ["PATH=/bin"] }))?;
    let manager = &hosts.hosts[0];
    manager.ok(&format!("image load {}", archive.display()))?;

    let script = hosts.path("script");
    fs::write(&script, "sleep 1000")?;
    let mount = format!("--mount type=bind,source={},target=/script,readonly", script.display());
    let options = "--replicas 2 --restart-condition on-failure --stop-signal KILL --update-monitor 2s";
    manager.ok(&format!("service create --name web {mount} {options} {IMAGE} sh /script"))?;

    fs::write(&script, "exit 0")?;
    let output = manager.node.command("service update --timeout 60s --env-add A=1 web")?;
    ensure!(!output.status.success() && text(&output).contains("paused"), "{}", text(&output));

    fs::write(&script, "sleep 1000")?;
    manager.ok("service update --timeout 60s web")?;
    for slot in [1, 2] {
        ensure!(manager.ok(&format!("exec web.{slot} cat /proc/1/environ"))?.contains("A=1"));
    }
    Ok(())
}

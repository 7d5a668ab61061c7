//! Tests that a share mounts on all nodes, and has one writer when a daemon is killed or hangs.

use std::time::Duration;
use std::{fs, thread};

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use crate::support::hosts::Hosts;
use crate::support::shell::{IDLE, runs_on, shell, wait_for_output};
use crate::support::until;

pub(crate) fn killed_daemon_leaves_one_writer(hosts: &mut Hosts) -> Result<()> {
    let share = hosts.path("ledger");
    fs::create_dir(&share)?;
    let first = &hosts.hosts[0];
    first.ok(&format!("volume create -o type=none -o o=bind -o device={} ledger", share.display()))?;

    let script = "trap \"echo stop >>/d/log; exit\" TERM; echo start >>/d/log; sleep 10000 & wait";
    let options = "--constraint node.hostname!=node1 --stop-grace-period 1s --update-monitor 100ms";
    let create = format!("shoal service create -q --name ledger {options} --mount source=ledger,target=/d box:1");
    let printed = shell(first, &format!("{create} sh -c '{script}'"))?;
    ensure!(!printed.contains("two tasks of ledger"), "{printed}");

    let node = first.ok("service ps --format {{.Node}} ledger")?;
    let owner = if node.contains("node2") { 1 } else { 2 };
    hosts.hosts[owner].abort()?;
    wait_for_output(&hosts.hosts[0], "shoal why ledger.1", &["waits until no other node can still write"])?;

    let log = until("the slot has started on the other node", || {
        let log = fs::read_to_string(share.join("log"))?;
        ensure!(log.matches("start").count() == 2, "{log}");
        Ok(log)
    })?;
    ensure!(log == "start\nstop\nstart\n", "{log}");

    hosts.hosts[0].ok("service rm ledger")?;
    hosts.hosts[owner].up(&[])?;
    hosts.agree()?;
    until("the volume is no longer in use", || hosts.hosts[0].ok("volume rm ledger")).map(drop)
}

pub(crate) fn writer_restarts_after_its_lease_has_expired(hosts: &mut Hosts) -> Result<()> {
    let share = hosts.path("diary");
    fs::create_dir(&share)?;
    let first = &hosts.hosts[0];
    first.ok(&format!("volume create -o type=none -o o=bind -o device={} diary", share.display()))?;

    let script = "trap \"echo stop >>/d/log; exit 0\" TERM; echo start >>/d/log; sleep 10000 & wait";
    let options = "--constraint node.hostname==node3 --restart-condition on-failure --update-monitor 100ms";
    let create = format!("shoal service create -q --name diary {options} --mount source=diary,target=/d box:1");
    shell(first, &format!("{create} sh -c '{script}'"))?;

    // The lease lasts for 20 s.
    hosts.hosts[2].signal(Signal::SIGSTOP)?;
    thread::sleep(Duration::from_secs(24));
    hosts.hosts[2].signal(Signal::SIGCONT)?;
    until("the task has started again", || {
        let log = fs::read_to_string(share.join("log"))?;
        ensure!(log == "start\nstop\nstart\n", "{log}");
        Ok(())
    })?;

    first.ok("service rm diary")?;
    hosts.agree()?;
    until("the volume is no longer in use", || first.ok("volume rm diary")).map(drop)
}

pub(crate) fn shared_volume_mounts_on_all_nodes(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let second = &hosts.hosts[1];
    let films = hosts.path("films");
    fs::create_dir(&films)?;
    fs::write(films.join("title"), "Jaws")?;
    first.ok(&format!("volume create -o type=none -o o=bind -o device={} films", films.display()))?;
    wait_for_output(second, "shoal volume inspect -f '{{.Options.o}} {{.Status.Node}}' films", &["bind any"])?;

    second.ok(&format!("service create --name cinema --replicas 3 --mount source=films,target=/films {IDLE}"))?;
    runs_on(hosts, "cinema", &["node1", "node2", "node3"])?;
    wait_for_output(first, "for n in 1 2 3; do shoal exec cinema.$n cat /films/title; done", &["JawsJawsJaws"])?;

    first.ok("service rm cinema")?;
    until("the volume is no longer in use", || first.ok("volume rm films"))?;
    ensure!(films.join("title").exists() && !first.ok("volume ls")?.contains("films"));
    Ok(())
}

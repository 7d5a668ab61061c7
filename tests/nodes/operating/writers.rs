//! Tests that a share has one writer when a daemon is killed.

use std::fs;

use anyhow::{Result, ensure};

use crate::operating::{shell, wait_for_output};
use crate::support::hosts::Hosts;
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

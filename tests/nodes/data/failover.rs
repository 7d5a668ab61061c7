//! Tests which services wait for a node that has lost its power, and which continue elsewhere.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Result, ensure};

use crate::support::hosts::Hosts;
use crate::support::shell::wait_for_output;
use crate::support::{rows, until};

/// Longer than the 15 s for which only a delay, and no claim, protects data in format 18.
const OUTAGE: Duration = Duration::from_secs(20);

pub(super) fn single_replica_waits_for_its_node(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let on_host = format!("{} box:1", rows::host_directory(hosts, "ledger")?);
    rows::set_first_two_nodes(hosts, "pause")?;
    for (name, options) in [("queue", "store:1"), ("cache", "store:1"), ("ledger", on_host.as_str())] {
        rows::create(first, name, options)?;
        rows::write(first, &format!("{name}.1"), name)?;
        rows::wait_for_claim(first, &format!("{name}.1."), "node3")?;
    }
    rows::set_first_two_nodes(hosts, "active")?;
    hosts.agree()?;

    hosts.hosts[2].die();
    let failed_at = Instant::now();
    let first = &hosts.hosts[0];
    wait_for_output(first, "shoal why cache.1", &["waits", "node3", "/data", "tmpfs"])?;
    wait_for_output(first, "shoal why ledger.1", &["waits", "node3", "/srv/ledger"])?;
    rows::check_only_on_third(first, "cache")?;

    first.ok("service update --detach --mount-add type=tmpfs,target=/data cache")?;
    until("the cache runs on another node", || rows::write(first, "cache.1", "warm"))?;
    rows::check(first, "cache.1", "warm")?;

    thread::sleep(OUTAGE.saturating_sub(failed_at.elapsed()));
    hosts.hosts[2].up(&[])?;
    hosts.ready()?;

    let first = &hosts.hosts[0];
    for name in ["queue", "ledger"] {
        rows::check(first, &format!("{name}.1"), name)?;
        rows::check_only_on_third(first, name)?;
    }
    first.ok("service rm queue cache ledger").map(drop)
}

/// The node stays off, so a service that is tied to it fails this test. The times depend on the machine's load, and
/// are only printed.
pub(super) fn services_without_local_data_fail_over(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let read_only = format!("{},readonly box:1", rows::host_directory(hosts, "site")?);
    for host in &hosts.hosts {
        fs::write(host.srv("site/row"), "page")?;
    }
    let services = [
        ("plain", 1, "box:1"),
        ("replicas", 3, "store:1"),
        ("tmpfs", 1, "--mount type=tmpfs,target=/data store:1"),
        ("read-only", 1, read_only.as_str()),
        ("untouched", 1, "store:1"),
    ];

    rows::set_first_two_nodes(hosts, "pause")?;
    for (name, replicas, options) in services {
        rows::create(first, name, &format!("--replicas {replicas} {options}"))?;
    }
    for task in ["replicas.1", "replicas.2", "replicas.3", "tmpfs.1"] {
        rows::write(first, task, "session")?;
    }

    // The node has compared these volumes with their images by the time that it claims a later write.
    rows::create(first, "witness", "store:1")?;
    rows::write(first, "witness.1", "row")?;
    rows::wait_for_claim(first, "witness.1.", "node3")?;
    hosts.agree()?;

    // The other nodes become active only now, because they would otherwise take some tasks before the failure.
    let lost = hosts.hosts[2].id()?;
    hosts.hosts[2].die();
    let failed_at = Instant::now();
    rows::set_first_two_nodes(hosts, "active")?;

    let first = &hosts.hosts[0];
    let mut times = BTreeMap::new();
    until("all services run on the other nodes", || {
        for (name, replicas, _) in services {
            let tasks = first.node.running(name)?;
            if tasks.iter().filter(|task| task["NodeID"] != *lost).count() == replicas {
                times.entry(name).or_insert_with(|| failed_at.elapsed());
            }
        }
        ensure!(times.len() == services.len(), "only these have failed over: {times:?}");
        Ok(())
    })?;
    for (name, time) in times {
        println!("     {name}: failed over after {:.1} s", time.as_secs_f64());
    }
    rows::check(first, "read-only.1", "page")?;

    first.ok("service rm plain replicas tmpfs read-only untouched witness")?;
    hosts.hosts[2].up(&[])?;
    hosts.agree()
}

//! Addresses: hosts whose networks lie in the pool, that have IPv6 only, or whose address changes.
//!
//! Needs root, and says so when it is skipped; with `CI` set a skip is a failure. Each test has hosts of its own.

#![expect(clippy::print_stdout, reason = "these tests are their own harness")]

#[allow(dead_code, reason = "other tests use the rest of it")]
#[path = "support/hosts.rs"]
mod hosts;
#[allow(dead_code, reason = "other tests use the rest of it")]
mod support;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use hosts::Hosts;
use support::harness::{self, named_by_function};
use support::{PROGRAM, tools, until};

const TESTS: &[(&str, harness::Test<()>)] = named_by_function![
    a_host_within_the_pool_keeps_its_networks_and_serves_its_ports,
    the_pool_is_chosen_at_founding_and_checked_by_each_node,
    hosts_with_ipv6_alone_need_no_flags,
    a_host_that_gets_another_address_is_missed_by_nobody,
];

const ANYWHERE: [&str; 2] = ["--listen", "0.0.0.0:7946"];

fn main() -> ExitCode {
    harness::run(TESTS, || Ok(()))
}

/// Makes three hosts, and runs this on each with its number in `$n`.
fn hosts_with(line: &str) -> Result<Hosts> {
    let all = Hosts::make(Path::new(PROGRAM))?;
    (1..)
        .zip(&all.hosts)
        .try_for_each(|(number, host)| host.shell(&format!("set -e; n={number}; {line}")).map(drop))?;
    Ok(all)
}

/// Founds a shoal with these flags, lets the others join as they are told to, and runs `web` on each.
fn found(all: &mut Hosts, flags: &[&str]) -> Result<()> {
    all.hosts[0].up(&[&ANYWHERE, flags].concat())?;
    let told = all.hosts[0].ok("join-token manager")?;
    let join = told.split_whitespace().skip_while(|word| *word != "--seed").take(4).map(|word| word.trim_matches('\''));
    let join: Vec<_> = join.chain(ANYWHERE).collect();
    all.hosts[1..].iter_mut().try_for_each(|host| host.up(&join))?;
    all.agree()?;
    let archive = tools::archive_with(&all.path("image"), "web:1", &json!({}), &["busybox"], |_| Ok(()))?;
    all.hosts[0].ok(&format!("image load {}", archive.display()))?;
    all.hosts[0].ok(
        "service create -d --name web --replicas 3 --replicas-max-per-node 1 -p 8080:80 web:1 busybox httpd -f -h /etc",
    )?;
    all.settle("web", 3)?;
    tasks_meet(all)
}

fn tasks_meet(all: &Hosts) -> Result<()> {
    let fetch = "exec web.1 busybox timeout 5 busybox wget -qO- http://2.web/hostname http://3.web/hostname http://web/hostname";
    until("tasks reach each other", || all.hosts[0].ok(fetch)).map(drop)
}

fn a_host_within_the_pool_keeps_its_networks_and_serves_its_ports((): &mut ()) -> Result<()> {
    let mut all =
        hosts_with("ip -4 addr flush eth0; ip addr add 10.100.1.$n/24 dev eth0; ip route add default via 10.100.1.4")?;
    found(&mut all, &[])?;
    all.add(Path::new(PROGRAM))?;
    // No node claims a block of the last quarter.
    all.hosts[3].shell("ip addr add 10.100.1.4/24 dev eth0 && ip addr add 10.120.2.7/32 dev lo")?;
    all.hosts[3]
        .shell("for n in $(seq 9); do curl -sSf -m 9 --interface 10.120.2.7 10.100.1.1:8080/hostname || exit; done")?;
    ensure!(all.hosts[0].shell("ip route get 10.120.2.7")?.contains("via 10.100.1.4"));
    Ok(())
}

fn the_pool_is_chosen_at_founding_and_checked_by_each_node((): &mut ()) -> Result<()> {
    let mut all = hosts_with("true")?;
    all.hosts[0].launch(&["--address-pool", "198.18.0.0/16"])?;
    ensure!(!all.hosts[0].ended()? && all.hosts[0].said().contains("network 198.18.106.0/24 on eth0: choose"));
    found(&mut all, &["--address-pool", "172.20.0.0/16"])?;
    all.hosts[2].end()?;
    all.hosts[2].up(&ANYWHERE)?;
    all.agree()?;
    let last = &all.hosts[2];
    ensure!(last.get("/swarm")?["DefaultAddrPool"] == json!(["172.20.0.0/16"]));
    let stands = last.get("/services/web")?["Endpoint"]["VirtualIPs"][0]["Addr"].clone();
    let stands = stands.as_str().and_then(|text| text.strip_suffix("/16")).context("of the pool")?;
    until("the host reaches the virtual address", || last.shell(&format!("curl -sSf -m 2 {stands}/hostname")))?;
    let routes = last.shell("ip -4 route show dev shoal0")?;
    ensure!(routes.lines().map(|line| &line[..7]).eq(["172.20."; 4]), "three blocks and a service: {routes}");
    last.shell("ip route add 172.20.0.0/16 via 198.18.106.254")?;
    until("it gives way and says so", || {
        let status = last.get("/shoal/status")?.to_string();
        ensure!(status.contains("are not reached by IPv4, since this host has 172.20.0.0/16 on eth0"), "{status}");
        ensure!(last.shell("ip -4 route show dev shoal0")?.is_empty());
        Ok(())
    })
}

fn hosts_with_ipv6_alone_need_no_flags((): &mut ()) -> Result<()> {
    let mut all =
        hosts_with("ip -4 addr flush eth0; ip addr add 2001:db8::$n/64 dev eth0 nodad; ip link set eth0 mtu 1280")?;
    found(&mut all, &[])?;
    for host in &mut all.hosts {
        host.end()?;
        host.up(&ANYWHERE)?;
    }
    all.agree()?;
    until("all packets get through", || all.hosts[0].ok("doctor")).map(drop)
}

fn a_host_that_gets_another_address_is_missed_by_nobody((): &mut ()) -> Result<()> {
    let mut all = hosts_with("true")?;
    found(&mut all, &[])?;
    for (number, host) in (31..).zip(&all.hosts) {
        host.shell(&format!("ip -4 addr flush eth0; ip addr add 198.18.106.{number}/24 dev eth0"))?;
        let knows = |other: &hosts::Host| {
            let status = other.get("/shoal/status")?.to_string();
            status.contains(&format!("198.18.106.{number}:7946")).then_some(()).context(status)
        };
        until("all know", || all.hosts.iter().try_for_each(knows))?;
        all.agree()?;
        tasks_meet(&all)?;
    }
    ensure!(all.hosts[0].ok("join-token")?.contains("198.18.106.31:7946"));
    until("all packets get through", || all.hosts[0].ok("doctor"))?;
    all.hosts.iter().try_for_each(|host| (!host.said().contains("node is down")).then_some(()).context(host.said()))
}

//! Tests hosts whose networks overlap the address pool, hosts with only IPv6, and hosts whose address changes.
//!
//! These tests need root. Each test creates its own hosts.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::Hosts;
use crate::support::{PROGRAM, tools, until};

const TESTS: &[(&str, harness::Test<()>)] = named_by_function![
    pool_overlap_keeps_host_routes,
    nodes_check_custom_address_pool,
    ipv6_only_hosts_need_no_flags,
    address_change_causes_no_outage,
];

const ANYWHERE: [&str; 2] = ["--listen", "0.0.0.0:7946"];

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, || Ok(()))
}

/// Creates three hosts and runs a shell command on each, with the host's number in `$n`.
fn hosts_with(line: &str) -> Result<Hosts> {
    let all = Hosts::create(Path::new(PROGRAM))?;
    for (number, host) in (1..).zip(&all.hosts) {
        host.shell(&format!("set -e; n={number}; {line}"))?;
    }
    Ok(all)
}

/// Creates a cluster with these flags, joins the other hosts with the printed join command, and runs `web` on each.
fn create_cluster(all: &mut Hosts, flags: &[&str]) -> Result<()> {
    all.hosts[0].up(&[&ANYWHERE, flags].concat())?;
    let reported = all.hosts[0].ok("join-token manager")?;
    let join =
        reported.split_whitespace().skip_while(|word| *word != "--seed").take(4).map(|word| word.trim_matches('\''));
    let join: Vec<_> = join.chain(ANYWHERE).collect();
    for host in &mut all.hosts[1..] {
        host.up(&join)?;
    }

    all.agree()?;
    let archive = tools::archive_with(&all.path("image"), "web:1", &json!({}), &["busybox"], |_| Ok(()))?;
    all.hosts[0].ok(&format!("image load {}", archive.display()))?;
    all.hosts[0].ok(
        "service create -d --name web --replicas 3 --replicas-max-per-node 1 -p 8080:80 web:1 busybox httpd -f -h /etc",
    )?;
    all.settle("web", 3)?;
    check_tasks_connect(all)
}

fn check_tasks_connect(all: &Hosts) -> Result<()> {
    let fetch = "exec web.1 busybox timeout 5 busybox wget -qO- http://2.web/hostname http://3.web/hostname http://web/hostname";
    until("tasks reach each other", || all.hosts[0].ok(fetch)).map(drop)
}

fn pool_overlap_keeps_host_routes((): &mut ()) -> Result<()> {
    let mut all =
        hosts_with("ip -4 addr flush eth0; ip addr add 10.100.1.$n/24 dev eth0; ip route add default via 10.100.1.4")?;
    create_cluster(&mut all, &[])?;
    all.add(Path::new(PROGRAM))?;

    // Nodes never claim a block in the last quarter of the pool.
    all.hosts[3].shell("ip addr add 10.100.1.4/24 dev eth0 && ip addr add 10.120.2.7/32 dev lo")?;
    all.hosts[3]
        .shell("for n in $(seq 9); do curl -sSf -m 9 --interface 10.120.2.7 10.100.1.1:8080/hostname || exit; done")?;
    ensure!(all.hosts[0].shell("ip route get 10.120.2.7")?.contains("via 10.100.1.4"));
    Ok(())
}

fn nodes_check_custom_address_pool((): &mut ()) -> Result<()> {
    let mut all = hosts_with("true")?;
    all.hosts[0].launch(&["--address-pool", "198.18.0.0/16"])?;
    ensure!(!all.hosts[0].ended()? && all.hosts[0].log().contains("network 198.18.106.0/24 on eth0: choose"));

    create_cluster(&mut all, &["--address-pool", "172.20.0.0/16"])?;
    all.hosts[2].end()?;
    all.hosts[2].up(&ANYWHERE)?;
    all.agree()?;
    let last = &all.hosts[2];
    ensure!(last.get("/swarm")?["DefaultAddrPool"] == json!(["172.20.0.0/16"]));

    let virtual_ip = last.get("/services/web")?["Endpoint"]["VirtualIPs"][0]["Addr"].clone();
    let virtual_ip =
        virtual_ip.as_str().and_then(|text| text.strip_suffix("/16")).context("the virtual IP is not in the pool")?;
    until("the host reaches the virtual address", || last.shell(&format!("curl -sSf -m 2 {virtual_ip}/hostname")))?;

    // The route to the dummy address carries long datagrams to the daemon, and has nothing to do with the pool.
    let list_routes = "ip -4 route show dev shoal0 | sed '/^192.0.0.8 /d'";
    let routes = last.shell(list_routes)?;
    ensure!(routes.lines().map(|line| &line[..7]).eq(["172.20."; 4]), "three blocks and a service: {routes}");
    last.shell("ip route add 172.20.0.0/16 via 198.18.106.254")?;
    until("the node removes its routes and warns", || {
        let status = last.get("/shoal/status")?.to_string();
        ensure!(status.contains("are unreachable over IPv4, because this host has 172.20.0.0/16 on eth0"), "{status}");
        ensure!(last.shell(list_routes)?.is_empty());
        Ok(())
    })
}

fn ipv6_only_hosts_need_no_flags((): &mut ()) -> Result<()> {
    let mut all =
        hosts_with("ip -4 addr flush eth0; ip addr add 2001:db8::$n/64 dev eth0 nodad; ip link set eth0 mtu 1280")?;
    create_cluster(&mut all, &[])?;

    for host in &mut all.hosts {
        host.end()?;
        host.up(&ANYWHERE)?;
    }

    all.agree()?;
    until("the doctor finds no problem", || all.hosts[0].ok("doctor")).map(drop)
}

fn address_change_causes_no_outage((): &mut ()) -> Result<()> {
    let mut all = hosts_with("true")?;
    create_cluster(&mut all, &[])?;
    for (number, host) in (31..).zip(&all.hosts) {
        host.shell(&format!("ip -4 addr flush eth0; ip addr add 198.18.106.{number}/24 dev eth0"))?;
        let knows = |other: &crate::support::hosts::Host| {
            let status = other.get("/shoal/status")?.to_string();
            status.contains(&format!("198.18.106.{number}:7946")).then_some(()).context(status)
        };
        until("all nodes know the new address", || all.hosts.iter().try_for_each(knows))?;
        all.agree()?;
        check_tasks_connect(&all)?;
    }
    ensure!(all.hosts[0].ok("join-token")?.contains("198.18.106.31:7946"));
    until("the doctor finds no problem", || all.hosts[0].ok("doctor"))?;

    all.hosts.iter().try_for_each(|host| (!host.log().contains("node is down")).then_some(()).context(host.log()))
}

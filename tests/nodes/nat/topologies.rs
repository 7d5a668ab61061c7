//! Tests that each build their own network.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::nat::checks::{self, Connection, in_task, requests, wait_for_answers, wait_for_path};
use crate::nat::internet::{Internet, Nat, PUBLIC};
use crate::support::hosts::Host;
use crate::support::{PROGRAM, until};

/// The duration of the soak test, unless `SHOAL_NAT_SOAK_SECONDS` is set.
const SOAK_SECONDS: u64 = 5;
/// The tunnels are idle for this long between two exchanges, which exceeds the routers' mapping timeout.
const SOAK_PAUSE: Duration = Duration::from_secs(40);
/// The time after which a suspicion that no other node confirms has expired.
const SUSPICION: Duration = Duration::from_secs(8);

fn drop_incoming(host: &Host, matches: &str) -> Result<()> {
    let chain = format!("chain in {{ type filter hook input priority 0; {matches} drop; }}");
    host.shell(&format!("nft 'table ip cut {{ {chain}; }}'")).map(drop)
}

/// Returns the command that makes a router drop the matching packets.
fn drop_forwarded(matches: &str) -> String {
    format!("nft 'table ip cut {{ chain routed {{ type filter hook forward priority 0; {matches} drop; }}; }}'")
}

pub(crate) fn holes_are_punched_and_the_lan_is_preferred(internet: &mut Internet) -> Result<()> {
    internet.cluster.add(Path::new(PROGRAM))?;
    let router = internet.add_router(1, Nat::Preserving, 1)?;
    internet.move_behind(3, router)?;
    internet.add_router(2, Nat::Preserving, 2)?;
    internet.add_router(2, Nat::Preserving, 3)?;
    internet.start()?;

    wait_for_path(internet.host(1), internet.host(3), "direct (192.168.1.")?;
    wait_for_path(internet.host(1), internet.host(2), &format!("direct ({PUBLIC}."))?;
    let connection = Connection::open(internet.host(1), internet.host(2))?;

    // The homes no longer depend on the public node.
    internet.cluster.hosts[0].die();
    internet.host(1).ok("network create later")?;
    until("the other home has the change", || internet.host(2).ok("network inspect later"))?;
    connection.exchange(100_000)
}

pub(crate) fn clouds_need_no_flags(internet: &mut Internet) -> Result<()> {
    for (host, lan) in [(0, 1), (1, 2), (2, 3)] {
        internet.add_router(host, Nat::OneToOne, lan)?;
    }
    internet.start()?;

    let are_connected = |internet: &Internet| {
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            wait_for_path(internet.host(one), internet.host(other), &format!("direct ({PUBLIC}."))?;
        }
        until("the doctor finds no problem", || internet.host(2).ok("doctor"))
    };
    are_connected(internet)?;
    ensure!(internet.host(0).ok("join-token")?.contains(&format!("--seed {PUBLIC}.1:7946")));

    // After a power failure, two nodes find each other without their seed.
    until("the address is saved", || {
        let saved = std::fs::read_to_string(internet.host(1).node.directory.join("data/peer-addresses"))?;
        saved.contains(&format!("{PUBLIC}.3")).then_some(()).context(saved)
    })?;
    for host in &mut internet.cluster.hosts {
        host.die();
    }
    for host in &mut internet.cluster.hosts[1..] {
        host.up(&[])?;
    }
    Connection::open(internet.host(1), internet.host(2))?.exchange(100_000)
}

pub(crate) fn broken_link_is_relayed_within_the_limit(internet: &mut Internet) -> Result<()> {
    internet.cluster.hosts[0].up(&["--relay-limit", "8"])?;
    internet.join(1, "manager")?;
    internet.join(2, "worker")?;
    let [relay, one, other] = &internet.cluster.hosts[..] else { unreachable!("the cluster has three hosts") };
    wait_for_path(one, other, "direct")?;
    let connection = Connection::open(one, other)?;

    drop_incoming(one, &format!("ip saddr {PUBLIC}.3"))?;
    drop_incoming(other, &format!("ip saddr {PUBLIC}.2"))?;
    connection.exchange(1)?;
    wait_for_path(one, other, "through node1")?;
    until("requests reach the other node", || one.ok("doctor"))?;

    let started = Instant::now();
    connection.exchange(1_000_000)?;
    ensure!(started.elapsed() > Duration::from_millis(1_500), "the relay exceeded its limit");
    ensure!(relay.get("/shoal/status")?["relay"]["forwarded_bytes"].as_u64() > Some(2_000_000));

    for host in [one, other] {
        host.shell("nft delete table ip cut")?;
    }
    wait_for_path(one, other, "direct")?;
    connection.exchange(100_000)
}

pub(crate) fn tunnels_open_on_demand_except_across_nat(internet: &mut Internet) -> Result<()> {
    internet.add_router(2, Nat::Randomising, 1)?;
    for host in &mut internet.cluster.hosts {
        // With this limit, not even ring neighbours keep their tunnels.
        host.environment.push(("SHOAL_FULL_MESH_LIMIT", "0"));
    }
    internet.start()?;
    for public in [0, 1] {
        wait_for_path(internet.host(public), internet.host(2), "direct")?;
    }

    until("the doctor finds no problem", || internet.host(0).ok("doctor"))?;
    let status = internet.host(0).get("/shoal/status")?;
    let paths = status["paths"].as_array().context("the status has no paths")?;
    ensure!(paths.iter().all(|path| path["to"] != "node2"), "{paths:?}");

    let connection = Connection::open(internet.host(0), internet.host(1))?;
    wait_for_path(internet.host(0), internet.host(1), "direct")?;
    internet.cluster.hosts[1].restart(Path::new(PROGRAM))?;
    connection.exchange(100_000)
}

/// Only one end asks for the data channel, so the relay forwards it between a tunnel with and a tunnel without one.
pub(crate) fn data_channel_crosses_a_relay(internet: &mut Internet) -> Result<()> {
    internet.cluster.hosts[0].up(&["--data-channel"])?;
    internet.join(1, "manager")?;
    internet.join(2, "worker")?;
    let [one, _, other] = &internet.cluster.hosts[..] else { unreachable!("the cluster has three hosts") };
    wait_for_path(one, other, "direct")?;
    let connection = Connection::open(one, other)?;

    drop_incoming(one, &format!("ip saddr {PUBLIC}.3 meta l4proto udp"))?;
    drop_incoming(other, &format!("ip saddr {PUBLIC}.1 meta l4proto udp"))?;
    connection.exchange(1)?;
    wait_for_path(one, other, "through node2")?;
    until("the relayed tunnel has a data channel", || {
        let printed = other.ok("status")?;
        printed.contains("Channel:   node1\n").then_some(()).context(printed)
    })?;
    connection.exchange(1_000_000)
}

pub(crate) fn node_without_udp_is_reported_and_avoided(internet: &mut Internet) -> Result<()> {
    internet.add_router(2, Nat::Preserving, 1)?;
    drop_incoming(internet.host(2), "iifname eth0 meta l4proto udp")?;
    internet.start()?;
    checks::load_image(internet, 0)?;
    checks::serve(internet)?;

    let public = internet.host(0);
    wait_for_path(public, internet.host(2), "none")?;
    until("the doctor names the cause", || {
        let printed = format!("{:#}", public.ok("doctor").err().context("the doctor found no problem")?);
        let is_finding = |line: &str| line.starts_with("node3: no tunnel") && line.contains("UDP is blocked");
        printed.lines().any(is_finding).then_some(()).context(printed)
    })?;

    wait_for_answers(2, || in_task(public, "busybox nslookup -type=a tasks.web. | busybox grep '^Address: 10'\n"))?;
    wait_for_answers(2, || in_task(public, &requests("web")))?;
    wait_for_answers(2, || internet.host(2).shell(&requests(&format!("{PUBLIC}.1:8080"))))?;

    internet.host(2).shell("nft delete table ip cut")?;
    wait_for_answers(3, || in_task(public, &requests("web")))
}

pub(crate) fn blocking_udp_declares_nobody_down(internet: &mut Internet) -> Result<()> {
    internet.add_router(1, Nat::Randomising, 1)?;
    let router = internet.add_router(2, Nat::Randomising, 2)?;
    internet.start()?;
    wait_for_path(internet.host(1), internet.host(2), "through node1")?;
    internet.cluster.agree()?;

    internet.on_router(router, &drop_forwarded("meta l4proto udp"))?;
    wait_for_path(internet.host(0), internet.host(2), "none")?;
    sleep(SUSPICION);
    checks::ensure_nobody_was_down(internet)
}

/// Both nodes behind the router suspect the public node, and both find its host silent.
pub(crate) fn reconnecting_router_declares_nobody_down(internet: &mut Internet) -> Result<()> {
    let router = internet.add_router(1, Nat::Preserving, 1)?;
    internet.move_behind(2, router)?;
    internet.start()?;
    wait_for_path(internet.host(1), internet.host(2), "direct")?;
    until("the doctor finds no problem", || internet.host(0).ok("doctor"))?;

    let cut = drop_forwarded("oifname eth0");
    internet.on_router(router, &format!("{cut}; sleep 2.2; nft delete table ip cut"))?;
    sleep(SUSPICION);
    checks::ensure_nobody_was_down(internet)
}

/// Runs two homes over slow links. In a long run, their routers take turns to get a new address every two minutes.
pub(crate) fn soak_declares_nobody_down(internet: &mut Internet) -> Result<()> {
    let seconds = std::env::var("SHOAL_NAT_SOAK_SECONDS").map_or(Ok(SOAK_SECONDS), |seconds| seconds.parse())?;
    let outer = [internet.add_router(1, Nat::Preserving, 1)?, internet.add_router(2, Nat::Randomising, 2)?];
    let inner = internet.add_router(2, Nat::Preserving, 1)?;
    internet.slow_down(1, outer[0])?;
    internet.slow_down(2, inner)?;
    internet.start()?;

    wait_for_path(internet.host(1), internet.host(2), "through node1")?;
    let connection = Connection::open(internet.host(1), internet.host(2))?;
    let end = Instant::now() + Duration::from_secs(seconds);
    let mut changes = 0;

    for round in (0..).take_while(|_| Instant::now() < end) {
        if round % 3 == 1 {
            internet.readdress(outer[changes % 2], u8::try_from(100 + changes % 100)?)?;
            changes += 1;
        }
        sleep(SOAK_PAUSE.min(end.saturating_duration_since(Instant::now())));
        connection.exchange(10_000)?;
        checks::ensure_nobody_was_down(internet)?;
    }

    print!("({changes} address changes) ");
    Ok(())
}

//! Tests the DNS server of a node: its answers, its upstream servers, its port and its restarts.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::support::hosts::Hosts;
use crate::support::lone::Lone;
use crate::support::scripted::{TOOLS, script};
use crate::support::shell::{IDLE, wait_for_output};
use crate::support::{Lab, dns, inside, tools, until};

pub(crate) fn every_node_resolves_service_names(lab: &mut Lab) -> Result<()> {
    let mut answers = Vec::new();
    for node in &lab.nodes {
        for name in ["web.shoal.internal", "tasks.web.shoal.internal", "WEB.Shoal.Internal", "web"] {
            let answer = dns::ask(node, name)?;
            ensure!(answer.code == 0 && answer.addresses.len() == 3, "{} on {name}: {answer:?}", node.name);
            answers.push(answer.addresses);
        }
        let denied = dns::ask(node, "nothing.shoal.internal")?;
        ensure!(denied.code == 3 && denied.authorities == 1, "{denied:?}");
    }

    answers.dedup();
    ensure!(answers.len() == 1, "different answers: {answers:?}");
    Ok(())
}

/// The node forwards queries for unknown names to the DNS servers in the service's spec.
pub(crate) fn task_uses_custom_dns_servers() -> Result<()> {
    let node = Lone::start()?;
    let out = node.path("out");
    fs::create_dir(&out)?;
    node.ok(&format!("image load {}", tools::archive(&out, TOOLS, &json!({}))?.display()))?;
    script(
        &out,
        "getent ahostsv4 far.example.org > /out/found; \
         until getent ahostsv4 asks > /out/own; do sleep 0.1; done; echo > /out/done\n",
    )?;

    let server = node.inside(|| UdpSocket::bind("127.0.0.1:53"))??;
    server.set_read_timeout(Some(Duration::from_millis(50)))?;
    let bind = format!("--restart-condition none --mount type=bind,source={},target=/out", out.display());
    node.ok(&format!("service create --detach --name asks --dns 127.0.0.1 {bind} {TOOLS} /bin/sh /out/run"))?;
    let mut asked = BTreeSet::new();
    until("the task has sent its queries", || {
        while let Some(name) = dns::answer_one(&server, [192, 0, 2, 77])? {
            asked.insert(name);
        }
        Ok(fs::read_to_string(out.join("done"))?)
    })?;

    let found = fs::read_to_string(out.join("found"))?;
    let own = fs::read_to_string(out.join("own"))?;
    ensure!(found.starts_with("192.0.2.77 "), "{found:?}, queries: {asked:?}");
    ensure!(asked.contains("far.example.org") && !asked.iter().any(|name| name.contains("asks")), "{asked:?}");
    ensure!(own.starts_with("10."), "the service name did not resolve: {own:?}");
    Ok(())
}

pub(crate) fn dns_works_when_port_53_is_busy(hosts: &mut Hosts) -> Result<()> {
    let second = &mut hosts.hosts[1];
    second.signal(nix::sys::signal::Signal::SIGTERM)?;
    second.ended()?;
    let _holder = inside(&second.node.namespace, || UdpSocket::bind("0.0.0.0:53"))??;
    second.up(&[])?;
    hosts.agree()?;
    let second = &hosts.hosts[1];
    second.ok(&format!("service create --name asks --constraint node.hostname==node2 {IDLE}"))?;

    for server in ["", "127.0.0.11"] {
        wait_for_output(
            second,
            &format!("shoal exec asks.1 busybox nslookup -type=a asks.shoal.internal {server}"),
            &["Name:", "status 0"],
        )?;
    }

    second.ok("service rm asks")?;
    Ok(())
}

/// The query must not be lost, because the container's resolver retries only after 5 s.
pub(crate) fn dns_query_survives_daemon_restart() -> Result<()> {
    let mut node = Lone::start()?;
    let out = node.path("out");
    fs::create_dir(&out)?;
    let script = "until [ -e /out/ask ]; do sleep 0.02; done\ntouch /out/asks\n\
                  getent ahostsv4 page > /out/answer\ntouch /out/answered\nsleep 1000\n";
    fs::write(out.join("run"), script)?;
    let archive = tools::archive(&node.path("."), "tools:1", &json!({}))?;
    node.ok(&format!("image load {}", archive.display()))?;

    node.ok("network create back")?;
    node.ok("service create --detach --name web --network name=back,alias=page tiny:1")?;
    let mount = format!("--mount type=bind,source={},target=/out", out.display());
    node.ok(&format!("service create --detach --name asks --network back {mount} tools:1 /bin/sh /out/run"))?;
    let tasks = node.settle(2)?;
    let there = |name: &str| until(name, || fs::metadata(out.join(name)).context(name.to_owned()).map(drop));
    node.stop_for_restart()?;

    fs::write(out.join("ask"), "")?;
    there("asks")?;
    let asked = Instant::now();
    thread::sleep(Duration::from_millis(500));
    node.up()?;
    there("answered")?;
    let took = asked.elapsed();
    let answer = fs::read_to_string(out.join("answer"))?;
    ensure!(took < Duration::from_secs(5) && answer.starts_with("10."), "after {took:?}: {answer:?}");
    ensure!(node.settle(2)? == tasks, "a task was restarted");
    Ok(())
}

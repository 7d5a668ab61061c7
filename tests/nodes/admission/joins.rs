//! Tests joins that must fail or wait, and nodes that leave and join again.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::support::lone::Lone;
use crate::support::{Lab, skip, text, until};

pub(crate) fn foreign_token_is_rejected(lab: &mut Lab) -> Result<()> {
    let founder = lab.up(2, "other", &["--listen", "198.18.106.3:8946"])?;
    let socket = founder.socket.clone();
    let token = until("the other cluster has a token", || {
        let output = crate::support::shoal(&[
            "--socket",
            socket.to_str().context("the path is not UTF-8")?,
            "join-token",
            "--quiet",
        ])?;
        ensure!(output.status.success(), "{}", founder.log());
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    })?;

    let arguments = ["--listen", "198.18.106.2:8946", "--seed", "198.18.106.1:7946", "--token", &token];
    let joiner = lab.up(1, "foreigner", &arguments)?;
    until("the join is rejected", || {
        let printed = joiner.log();
        let refused = ["another cluster", "fingerprint", "CA"].iter().any(|word| printed.contains(word));
        ensure!(refused, "{printed}");
        Ok(())
    })?;
    ensure!(!joiner.socket.exists() || !joiner.log().contains("member"), "{}", joiner.log());

    let printed = lab.ok("node ls")?;
    ensure!(!printed.contains("foreigner") && !printed.contains("other"), "a foreign node became a member:\n{printed}");
    until("the second daemon on the host logs why it adds no routes", || {
        ensure!(founder.log().contains("carries the packets of another node"), "{}", founder.log());
        Ok(())
    })?;

    for outsider in [&founder, &joiner] {
        lab.stop(outsider)?;
    }

    let route = ["-n", &lab.nodes[2].namespace, "-4", "route", "show", "root", "10.64.0.0/10"];
    let route = text(&std::process::Command::new("ip").args(route).output()?);
    ensure!(route.matches("/24 dev shoal0").count() >= 3, "the extra daemon took over the routes of node3: {route:?}");
    Ok(())
}

pub(crate) fn join_with_clock_skew_is_rejected(lab: &mut Lab) -> Result<()> {
    // libfaketime shifts the wall clock of the process that loads it.
    let faketime = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    if !Path::new(&faketime).exists() {
        return skip("libfaketime is not installed, so no process can have another clock");
    }

    let token = lab.ok("join-token --quiet")?.trim().to_owned();
    for (name, shift) in [("ahead", "+2h"), ("behind", "-2h")] {
        let arguments = ["--listen", "198.18.106.3:8948", "--seed", "198.18.106.1:7946", "--token", &token];
        let clock = [("LD_PRELOAD", faketime.as_str()), ("FAKETIME", shift), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")];
        let outsider = lab.up_with(2, name, &arguments, &clock)?;
        until("both nodes log the clock skew", || {
            let here = outsider.log();
            let there = fs::read_to_string(lab.nodes[0].directory.join("log"))?;
            ensure!(here.contains("clock") && there.contains("clock"), "joiner:\n{here}\nseed:\n{there}");
            Ok(())
        })?;
        let nodes = lab.ok("node ls")?;
        ensure!(!nodes.contains(name), "{nodes}");
        lab.stop(&outsider)?;
    }
    Ok(())
}

pub(crate) fn rejoined_node_gets_new_id(lab: &mut Lab) -> Result<()> {
    let mut ids = BTreeSet::new();
    for role in ["worker", "manager"] {
        let token = lab.ok(&format!("join-token {role} --quiet"))?.trim().to_owned();
        let arguments = ["--listen", "198.18.106.3:8948", "--seed", "198.18.106.1:7946", "--token", &token];
        let guest = lab.up(2, "guest", &arguments)?;
        let id = until("the guest is a member", || {
            let (_, nodes) = lab.nodes[0].api("GET", "/nodes", b"")?;
            let is_guest = |node: &&Value| node["Description"]["Hostname"] == "guest";
            let guest = nodes.as_array().and_then(|nodes| nodes.iter().find(is_guest)).context("no guest")?;
            ensure!(guest["Status"]["State"] == "ready" && guest["Spec"]["Role"] == role, "{guest}");
            guest["ID"].as_str().map(str::to_owned).context("the node has no ID")
        })?;

        ids.insert(id);
        let socket = guest.socket.to_str().context("the path is not UTF-8")?;
        if role == "worker" {
            check_worker_is_read_only(socket)?;
        }

        let host = format!("unix://{socket}");
        let printed = std::process::Command::new("docker").args(["--host", &host, "swarm", "leave"]).output()?;
        ensure!(printed.status.success() && text(&printed).contains("Node left the swarm."), "{}", text(&printed));

        until("the daemon exits", || {
            ensure!(lab.ended(&guest)? == Some(true), "{}", guest.log());
            Ok(())
        })?;

        until("the node can be removed", || lab.ok("node rm guest").map(drop))?;
    }
    ensure!(ids.len() == 2, "the node rejoined with the same ID: {ids:?}");
    Ok(())
}

fn check_worker_is_read_only(socket: &str) -> Result<()> {
    until("the worker lists the service", || {
        let printed = text(&crate::support::shoal(&["--socket", socket, "service", "ls"])?);
        ensure!(printed.contains("web"), "{printed}");
        Ok(())
    })?;

    for line in [&["service", "scale", "web=9"][..], &["service", "rm", "web"], &["join-token"]] {
        let output = crate::support::shoal(&[&["--socket", socket], line].concat())?;
        ensure!(!output.status.success() && text(&output).contains("manager"), "{line:?}: {}", text(&output));
    }
    Ok(())
}

pub(crate) fn unreachable_seed_is_retried(lab: &mut Lab) -> Result<()> {
    let token = lab.ok("join-token --quiet")?.trim().to_owned();
    let seed = "198.18.106.77:7946";
    let lonely = lab.up(2, "lonely", &["--listen", "198.18.106.3:8947", "--seed", seed, "--token", &token])?;
    until("the daemon logs more than one attempt", || {
        let printed = lonely.log();
        ensure!(printed.matches(seed).count() >= 2, "{printed}");
        Ok(())
    })?;
    ensure!(lab.ended(&lonely)?.is_none(), "the daemon gave up: {}", lonely.log());

    lab.stop(&lonely)
}

pub(crate) fn mistyped_token_is_rejected(lab: &mut Lab) -> Result<()> {
    let token = lab.ok("join-token --quiet")?.trim().to_owned();
    let last = if token.ends_with('0') { "1" } else { "0" };
    let wrong = format!("{}{last}", &token[..token.len() - 1]);
    let arguments = ["--listen", "198.18.106.3:7999", "--seed", "198.18.106.1:7946", "--token", &wrong];
    let outsider = lab.up(2, "mistyped", &arguments)?;
    until("the daemon exits", || lab.ended(&outsider)?.context("the daemon is still running").map(drop))?;
    ensure!(outsider.log().contains("token"), "{}", outsider.log());
    Ok(())
}

/// The last node leaves only with `--force`. It then deletes its cluster state and keeps its images.
pub(crate) fn leave_deletes_cluster_state() -> Result<()> {
    let mut node = Lone::start()?;
    node.ok("service create --detach --name web --replicas 2 tiny:1")?;
    node.settle(2)?;
    let refused = node.ok("leave").expect_err("the last node must not leave without --force").to_string();
    ensure!(refused.contains("no other node of this cluster is up") && refused.contains("--force"), "{refused}");

    node.settle(2)?;
    let before = node.api("GET", "/shoal/status")?["node"]["id"].clone();
    node.ok("leave --force")?;
    node.ended()?;
    let counts = node.counts()?;
    ensure!(counts.bundles == 0 && counts.shims == 0 && counts.groups == 0, "{counts:?}");
    ensure!(
        !node.path("data/identity").exists() && !node.path("data/state").exists(),
        "the identity or the state was not deleted"
    );

    node.up()?;
    ensure!(node.api("GET", "/shoal/status")?["node"]["id"] != before, "the node kept its ID");
    ensure!(node.ok("service ls")?.lines().count() == 1, "{}", node.ok("service ls")?);
    ensure!(node.ok("image ls")?.contains("tiny"), "{}", node.ok("image ls")?);

    node.stop()
}

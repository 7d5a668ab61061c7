//! Tests the commands for local volumes, and that a task runs on the node of its volume.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::support::scripted::{TOOLS, directory, script, tasks, written};
use crate::support::{Lab, Node, docker, text, until};

pub(crate) fn volume_keeps_data_and_pins_tasks(lab: &mut Lab) -> Result<()> {
    let out = directory(lab, "volumes")?;
    let bind = format!("type=bind,source={},target=/out", out.display());
    script(&out, "cat /data/seed /data/kept > /out/found 2>/dev/null; echo kept >> /data/kept; exec sleep 600\n")?;
    let volume = "type=volume,source=store,target=/data,volume-label=tier=one";
    let placed = "--constraint node.hostname!=node1 --replicas 1";
    lab.ok(&format!(
        "service create --detach --name store {placed} --mount {volume} --mount {bind} {TOOLS} /bin/sh /out/run"
    ))?;

    lab.settle("store", 1)?;
    ensure!(written(&out.join("found"))? == "from the image\n", "{}", written(&out.join("found"))?);
    let first = lab.nodes[0].running("store")?[0].clone();
    let holder = lab.nodes[1..].iter().find(|node| volumes(node).is_ok_and(|names| names == ["store"])).cloned();
    let holder = holder.context("no node has the volume")?;

    // A replacement task finds the data of the previous task.
    lab.ok("service update --detach --force store")?;
    until("a replacement runs", || {
        let running = lab.nodes[0].running("store")?;
        ensure!(running.len() == 1 && running[0]["ID"] != first["ID"], "{running:#?}");
        ensure!(fs::read_to_string(out.join("found"))? == "from the image\nkept\n");
        Ok(())
    })?;

    // Additional slots that may share the volume run on its node.
    lab.ok("service update --detach --label-add shoal.writers=many --replicas 3 store")?;
    lab.settle("store", 3)?;
    let nodes: Vec<Value> = lab.nodes[0].running("store")?.iter().map(|task| task["NodeID"].clone()).collect();
    ensure!(nodes.iter().all(|node| *node == nodes[0]), "{nodes:?}");

    lab.ok("service scale --detach store=1")?;
    lab.settle("store", 1)?;

    let printed = text(&holder.command("volume rm store")?);
    ensure!(printed.contains("in use"), "{printed}");

    let printed = lab.fails("volume rm --force store")?;
    ensure!(printed.contains("in use") || printed.contains("lives on node"), "{printed}");

    lab.ok(&format!("node update --availability drain {}", holder.name))?;

    let waits = format!("waits for volume store on node {}, which is drained", holder.name);
    until("the task waits for the volume", || {
        let printed = lab.ok("service ps --no-trunc store")?;
        ensure!(printed.contains(&waits), "{printed}");
        let why = lab.ok("why store.1")?;
        ensure!(why.contains(&waits), "{why}");
        ensure!(lab.nodes[0].running("store")?.is_empty(), "the task runs on another node");
        Ok(())
    })?;

    lab.ok(&format!("node update --availability active {}", holder.name))?;
    lab.settle("store", 1)?;
    until("the third task has read the volume", || {
        let found = fs::read_to_string(out.join("found"))?;
        ensure!(found.starts_with("from the image\nkept\nkept\n"), "{found}");
        Ok(())
    })?;

    lab.ok("service rm store")?;
    until("nothing runs", || {
        ensure!(tasks(&lab.nodes[0], "store").is_err() || lab.nodes[0].running("store")?.is_empty());
        Ok(())
    })?;

    let inspected = text(&holder.command("volume inspect store")?);
    ensure!(inspected.contains("\"tier\": \"one\"") && inspected.contains("_data"), "{inspected}");
    until("the volume is removed", || {
        let output = holder.command("volume prune --all")?;
        ensure!(output.status.success() && volumes(&holder)?.is_empty(), "{}", text(&output));
        Ok(())
    })
}

/// Force-removing the volume of a down node creates a new, empty volume elsewhere. The old node keeps its data until
/// the operator removes it there.
pub(crate) fn force_removes_volume_of_dead_node(lab: &mut Lab) -> Result<()> {
    let out = directory(lab, "lost")?;
    let bind = format!("type=bind,source={},target=/out", out.display());
    script(&out, "cat /data/kept > /out/found 2>&1; echo kept >> /data/kept; exec sleep 600\n")?;
    let mounts = format!("--mount type=volume,source=lost,target=/data --mount {bind}");
    lab.ok(&format!(
        "service create --detach --name lost --constraint node.hostname!=node1 {mounts} {TOOLS} /bin/sh /out/run"
    ))?;

    lab.settle("lost", 1)?;
    let holder = lab.nodes[1..].iter().find(|node| volumes(node).is_ok_and(|names| names == ["lost"])).cloned();
    let holder = holder.context("no node has the volume")?;
    let printed = lab.fails("volume rm --force lost")?;
    ensure!(printed.contains("in use"), "--force must not remove a volume from a live node: {printed}");

    holder.kill()?;

    let waits = format!("waits for volume lost on node {}, which is down", holder.name);
    until("the task waits for the volume", || {
        let printed = lab.ok("service ps --no-trunc lost")?;
        ensure!(printed.contains(&waits), "{printed}");
        Ok(())
    })?;

    let printed = lab.fails("volume rm lost")?;
    ensure!(printed.contains("in use"), "{printed}");
    fs::remove_file(out.join("found"))?;
    lab.ok("volume rm --force lost")?;
    until("the task runs elsewhere with an empty volume", || {
        ensure!(lab.nodes[0].running("lost")?.len() == 1, "the task is not running");
        let found = fs::read_to_string(out.join("found"))?;
        ensure!(found.contains("No such file"), "{found:?}");
        Ok(())
    })?;

    holder.start()?;
    lab.settle("lost", 1)?;
    let standby = lab.nodes[1..].iter().find(|node| node.name != holder.name).context("expected a third node")?;
    until("the restarted node shows the volume's new node", || {
        let printed = text(&holder.command("volume ls")?);
        ensure!(printed.lines().any(|line| line.contains("lost") && line.contains(&standby.name)), "{printed}");
        Ok(())
    })?;

    lab.ok("service rm lost")?;
    for node in [&holder, standby] {
        until("the volume is removed", || {
            let output = node.command("volume rm lost")?;
            ensure!(output.status.success(), "{}", text(&output));
            Ok(())
        })?;
    }
    Ok(())
}

fn volumes(node: &Node) -> Result<Vec<String>> {
    let output = node.command("volume ls --quiet")?;
    ensure!(output.status.success(), "{}", text(&output));
    Ok(text(&output).lines().map(str::to_owned).collect())
}

pub(crate) fn docker_cli_manages_volumes(lab: &mut Lab) -> Result<()> {
    let one = &lab.nodes[0];
    let two = &lab.nodes[1];
    docker(one, &["volume", "create", "--label", "a=b", "mine"])?;
    ensure!(docker(one, &["volume", "ls", "--quiet"])?.trim() == "mine");
    ensure!(docker(one, &["volume", "inspect", "mine"])?.contains("/volumes/mine/_data"));
    until("the other node knows the volume", || {
        let output = two.command("volume create mine")?;
        let printed = text(&output);
        ensure!(!output.status.success() && printed.contains("lives on node"), "{printed}");
        Ok(())
    })?;

    // A service that mounts the volume runs on the volume's node.
    lab.ok("service create --detach --name near --mount source=mine,target=/mine whoami:latest")?;
    lab.settle("near", 1)?;
    let (_, info) = one.api("GET", "/info", b"")?;
    ensure!(one.running("near")?[0]["NodeID"] == info["Swarm"]["NodeID"]);

    lab.ok("service rm near")?;
    until("the volume is no longer in use", || docker(one, &["volume", "rm", "mine"]))?;
    ensure!(docker(one, &["volume", "ls", "--quiet"])?.trim().is_empty());

    docker(one, &["volume", "prune", "--force"])?;
    Ok(())
}

//! Tests which nodes can decrypt a secret, and how updating a secret affects its services.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};

use crate::support::{PROGRAM, docker, text, until};
use crate::trust::{QUICK, create_cluster, identity, wait_for_output};

pub(crate) fn worker_gets_only_needed_keys(_: &mut ()) -> Result<()> {
    let (mut hosts, _) = create_cluster(["worker"; 2])?;
    for (name, place) in [("kept", "node.role==manager"), ("spare", "node.hostname!=node3")] {
        hosts.hosts[0].run_with(Path::new(PROGRAM), &format!("secret create {name} -"), name)?;
        let run = format!("--name {name} --secret {name} --env KEY={name} --constraint {place} {QUICK} sleep 1000");
        hosts.hosts[0].ok(&format!("service create {run}"))?;
    }

    hosts.agree()?;
    for host in &hosts.hosts {
        ensure!(fs::read(identity(host).join("data.key")).unwrap_or_default().iter().all(|byte| *byte == 0));
    }

    let printed = text(&hosts.hosts[0].node.command("node rm --force node3")?);
    ensure!(!printed.contains("secrets"), "{printed}");

    hosts.hosts[0].die();
    wait_for_output(&hosts.hosts[1], "failover now", "Taking over")?;
    until("the task reads the secret", || {
        ensure!(hosts.hosts[1].ok("exec spare.1 cat /run/secrets/spare")? == "spare");
        ensure!(hosts.hosts[1].ok("exec spare.1 sh -c echo${IFS}$KEY")?.trim() == "spare");
        Ok(())
    })?;

    hosts.hosts[0].up(&[])?;
    wait_for_output(&hosts.hosts[0], "service ps kept", "unning")?;
    let printed = text(&hosts.hosts[0].node.command("node rm --force node2")?);
    ensure!(printed.contains("these secrets: spare."), "{printed}");
    Ok(())
}

pub(crate) fn secret_update_rolls_or_signals(_: &mut ()) -> Result<()> {
    let (hosts, _) = create_cluster(["manager", "worker"])?;
    let manager = &hosts.hosts[0];
    let script = "trap 'echo got $(cat /run/secrets/password)' HUP; echo up; while true; do sleep 0.1; done";
    manager.run_with(Path::new(PROGRAM), "config create script -", script)?;
    manager.run_with(Path::new(PROGRAM), "secret create password -", "first")?;
    let run = format!("--secret password --config script --constraint node.role==worker {QUICK} sh /script");
    manager.ok(&format!("service create --name rolled {run}"))?;

    manager.ok(&format!("service create --name told --container-label shoal.reload-signal=HUP {run}"))?;
    let rolled = hosts.settle("rolled", 1)?;
    let reported = hosts.settle("told", 1)?;
    wait_for_output(manager, "service logs told", "up")?;

    hosts.hosts[1].run_with(Path::new(PROGRAM), "secret update password -", "second")?;
    wait_for_output(manager, "service logs told", "got second")?;
    wait_for_output(manager, "exec rolled.1 cat /run/secrets/password", "second")?;
    ensure!(hosts.settle("told", 1)? == reported && hosts.settle("rolled", 1)? != rolled);
    ensure!(docker(&manager.node, &["secret", "ls", "--quiet"])?.lines().count() == 1);
    Ok(())
}

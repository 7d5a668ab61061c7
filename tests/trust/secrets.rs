//! Who can open which secret, and what other bytes of one do to its services.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};

use crate::support::{PROGRAM, docker, text, until};
use crate::{QUICK, identity, says, shoal};

pub(crate) fn a_worker_gets_the_keys_that_it_may_need_and_no_other(_: &mut ()) -> Result<()> {
    let (mut hosts, _) = shoal(["worker"; 2])?;
    for (name, place) in [("kept", "node.role==manager"), ("spare", "node.hostname!=node3")] {
        hosts.hosts[0].by(Path::new(PROGRAM), &format!("secret create {name} -"), name)?;
        let run = format!("--name {name} --secret {name} --constraint {place} {QUICK} sleep 1000");
        hosts.hosts[0].ok(&format!("service create {run}"))?;
    }
    hosts.agree()?;
    for host in &hosts.hosts {
        ensure!(fs::read(identity(host).join("data.key")).unwrap_or_default().iter().all(|byte| *byte == 0));
    }

    let said = text(&hosts.hosts[0].node.command("node rm --force node3")?);
    ensure!(!said.contains("secrets"), "{said}");
    hosts.hosts[0].die();
    until("the task reads it", || {
        ensure!(hosts.hosts[1].ok("exec spare.1 cat /run/secrets/spare")? == "spare");
        Ok(())
    })?;
    hosts.hosts[0].up(&[])?;
    says(&hosts.hosts[0], "service ps kept", "unning")?;
    let said = text(&hosts.hosts[0].node.command("node rm --force node2")?);
    ensure!(said.contains("these secrets: spare."), "{said}");
    Ok(())
}

pub(crate) fn other_bytes_of_a_secret_roll_one_service_and_signal_another(_: &mut ()) -> Result<()> {
    let (hosts, _) = shoal(["manager", "worker"])?;
    let manager = &hosts.hosts[0];
    let script = "trap 'echo got $(cat /run/secrets/password)' HUP; echo up; while true; do sleep 0.1; done";
    manager.by(Path::new(PROGRAM), "config create script -", script)?;
    manager.by(Path::new(PROGRAM), "secret create password -", "first")?;
    let run = format!("--secret password --config script --constraint node.role==worker {QUICK} sh /script");
    manager.ok(&format!("service create --name rolled {run}"))?;
    manager.ok(&format!("service create --name told --container-label shoal.reload-signal=HUP {run}"))?;
    let (rolled, told) = (hosts.settle("rolled", 1)?, hosts.settle("told", 1)?);
    says(manager, "service logs told", "up")?;

    hosts.hosts[1].by(Path::new(PROGRAM), "secret update password -", "second")?;
    says(manager, "service logs told", "got second")?;
    says(manager, "exec rolled.1 cat /run/secrets/password", "second")?;
    ensure!(hosts.settle("told", 1)? == told && hosts.settle("rolled", 1)? != rolled);
    ensure!(docker(&manager.node, &["secret", "ls", "--quiet"])?.lines().count() == 1);
    Ok(())
}

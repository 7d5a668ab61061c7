//! Standalone containers that a release has created, after a restart of the daemon and after a reboot.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::stored::prints;
use super::{PAGE, Release, hold_format, pages};
use crate::support::hosts::Host;
use crate::support::{PROGRAM, docker, until};

pub(super) fn containers_keep_running(release: &Release) -> Result<()> {
    let (mut hosts, _) = pages(&release.binary)?;
    let host = &mut hosts.hosts[0];
    create(host, PAGE)?;
    let before = host.get("/containers/solo/json")?["State"]["Pid"].as_u64().context("expected a PID")?;

    for program in [Path::new(PROGRAM), &release.binary] {
        host.restart(program)?;
        hold_format(host)?;
        check(host)?;
        ensure!(host.get("/containers/solo/json")?["State"]["Pid"] == before, "the container was restarted");
    }
    Ok(())
}

/// Creates a running and a stopped container, with a network, a volume and a committed image. `server` is
/// the image and the command of the running container.
pub(super) fn create(host: &Host, server: &str) -> Result<()> {
    docker(&host.node, &["network", "create", "--scope", "local", "--subnet", "192.0.2.0/24", "local1"])?;
    host.ok(&format!(
        "run --detach --name solo --restart always --network local1 --ip 192.0.2.20 --publish 8200:80 \
         --volume own:/data --env A=b --label x=y --memory 128m {server}"
    ))?;
    host.run_with(&host.program, "exec -i solo dd of=/data/file", "in the volume")?;
    host.run_with(&host.program, "exec -i solo dd of=/file", "in the layer")?;
    docker(&host.node, &["commit", "solo", "committed:1"])?;
    host.ok("run --name ended page:1 cat /data/seed")?;

    Ok(fs::write(host.node.directory.join("solo.json"), host.get("/containers/solo/json")?.to_string())?)
}

pub(super) fn check(host: &Host) -> Result<()> {
    let request = format!("curl --fail --noproxy '*' --max-time 5 http://{}:8200/", host.node.address);
    until("the container answers on its published port", || host.shell(&request))?;
    prints(host, "exec solo cat /data/file /file", &["in the volume", "in the layer"])?;
    prints(host, "run --rm committed:1 cat /file", &["in the layer"])?;
    prints(host, "logs ended", &["from the image"])?;
    ensure!(host.get("/containers/ended/json")?["State"]["Status"] == "exited");

    let before: Value = serde_json::from_slice(&fs::read(host.node.directory.join("solo.json"))?)?;
    let after = host.get("/containers/solo/json")?;
    ensure!(after["NetworkSettings"]["Networks"]["local1"]["IPAddress"] == "192.0.2.20", "{after}");
    for section in ["Config", "HostConfig"] {
        for (field, value) in before[section].as_object().context(section)? {
            ensure!(after[section][field] == *value, "{section}.{field} was {value}, and is {}", after[section][field]);
        }
    }
    Ok(())
}

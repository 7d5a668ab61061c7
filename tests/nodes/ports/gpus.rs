//! Tests GPUs with fake CDI devices, which have a node, a variable, a mount and a hook.
//!
//! The second node uses the built-in runtime, and the third node uses `runc`.

use std::fs;

use serde_json::json;

use super::*;
use crate::support::require_tool;

/// The command that prints what a container has got. Its script is the mounted "driver".
const PROBE: &str = "sh /opt/fake/probe";
const PROBE_SCRIPT: &str = r#"cd /dev
cards=$(for card in fake*; do dd if=$card of=null count=1 status=none && echo $card; done)
echo "$FAKE_DRIVER" "$(cat /hooked)" $cards
"#;
/// Like a vendor's hook, this script finds the root file system through the state on its standard input.
const HOOK: &str =
    r#"cd "$(sed 's/.*"bundle": *"\([^"]*\)".*/\1/')/rootfs" && test -s opt/fake/probe && echo hook >hooked"#;

const STACK: &str = "
services:
  media: { image: 'echo:1', command: perl /app.pl, stop_grace_period: 1s, gpus: all }
  photos:
    image: echo:1
    command: perl /app.pl
    stop_grace_period: 1s
    deploy: { resources: { reservations: { devices: [{ capabilities: [gpu], device_ids: [GPU-b] }] } } }
";

pub(super) fn gpus_are_reserved_and_shared(lab: &mut Lab) -> Result<()> {
    let runc = ["/usr/bin/runc", "/usr/sbin/runc"].into_iter().find(|path| Path::new(path).exists());
    let Some(runc) = runc else { return harness::skip("needs runc (apt-get install runc)") };
    let compose = require_tool("compose/bin/docker-compose")?;

    for (host, runtime) in lab.hosts.hosts[1..].iter_mut().zip([&[][..], &["--runtime", runc]]) {
        let directory = format!("--cdi-spec-dir={}/cdi", host.node.directory.display());
        host.end()?;
        host.up(&[&[directory.as_str()], runtime].concat())?;
    }

    each_task_gets_its_own_gpu(lab)?;
    services_share_gpus(lab)?;
    for host in &lab.hosts.hosts[1..] {
        standalone_containers_get_gpus(host, &compose)?;
    }

    lab.hosts.hosts[1].die();
    until("the tasks fail over", || {
        ensure!(probe_slots(lab, 2)? == ["node3 hook fake0", "node3 hook fake1"]);
        Ok(())
    })?;

    lab.remove("train")?;
    lab.hosts.hosts[1].up(&[])?;
    lab.hosts.hosts[2].restart(Path::new(PROGRAM))?;
    lab.hosts.agree()
}

/// Writes a spec file with two cards, each of which is listed by index, by UUID and in `all`.
fn install_driver(host: &Host) -> Result<()> {
    let directory = host.node.directory.join("cdi");
    fs::create_dir(&directory)?;
    fs::write(directory.join("probe"), PROBE_SCRIPT)?;

    let device = |name: &str, cards: &[u8]| {
        let nodes = cards.iter().map(|card| json!({ "path": format!("/dev/fake{card}"), "hostPath": "/dev/zero" }));
        json!({ "name": name, "containerEdits": { "deviceNodes": nodes.collect::<Vec<_>>() } })
    };
    let devices =
        [device("0", &[0]), device("1", &[1]), device("GPU-a", &[0]), device("GPU-b", &[1]), device("all", &[0, 1])];
    let options = ["ro", "nosuid", "nodev", "rbind", "rprivate"];
    let edits = json!({
        "env": [format!("FAKE_DRIVER={}", host.node.name)],
        "deviceNodes": [{ "path": "/dev/control", "hostPath": "/dev/zero", "fileMode": 0o20662, "uid": 7, "gid": 44 }],
        "mounts": [{ "hostPath": directory.join("probe"), "containerPath": "/opt/fake/probe", "options": options }],
        "hooks": [{ "hookName": "createContainer", "path": "/bin/sh", "args": ["sh", "-c", HOOK] }],
    });
    let spec = json!({ "cdiVersion": "0.6.0", "kind": "example.com/gpu", "devices": devices, "containerEdits": edits });
    Ok(fs::write(directory.join("fake.yaml"), spec.to_string())?)
}

fn probe(lab: &Lab, task: &str) -> Result<String> {
    Ok(lab.hosts.hosts[0].ok(&format!("exec {task} {PROBE}"))?.trim().to_owned())
}

/// Probes the first slots of the service `train`, and sorts the results.
fn probe_slots(lab: &Lab, count: usize) -> Result<Vec<String>> {
    let mut found = (1..=count).map(|slot| probe(lab, &format!("train.{slot}"))).collect::<Result<Vec<_>>>()?;
    found.sort();
    Ok(found)
}

/// Leaves two tasks running, which hold the cards of the second node.
fn each_task_gets_its_own_gpu(lab: &Lab) -> Result<()> {
    let manager = &lab.hosts.hosts[0];
    let options = "--detach --name train --replicas 3 --gpus 1 --stop-grace-period 1s";
    manager.ok(&format!("service create {options} echo:1 perl /app.pl"))?;

    // The spec files appear after the daemons have started, as they can at boot.
    install_driver(&lab.hosts.hosts[1])?;
    lab.hosts.settle("train", 2)?;
    let found = probe_slots(lab, 2)?;
    ensure!(found == ["node2 hook fake0", "node2 hook fake1"], "{found:?}");
    let listed = manager.ok("service ps --no-trunc train")?;
    ensure!(
        listed.contains("needs a GPU that no other task has reserved, and the nodes that are up have 2"),
        "{listed}"
    );

    install_driver(&lab.hosts.hosts[2])?;
    lab.hosts.settle("train", 3)?;
    let found = probe(lab, "train.3")?;
    ensure!(found == "node3 hook fake0", "{found}");
    for slot in [1, 3] {
        let file =
            manager.ok(&format!("exec train.{slot} perl -e print(join(q(:),(stat(q(/dev/control)))[2,4,5]))"))?;
        ensure!(file == format!("{}:7:44", 0o20662), "the mode and the owner of the spec file are missing: {file}");
    }
    manager.ok("service scale --detach train=2").map(drop)
}

fn services_share_gpus(lab: &Lab) -> Result<()> {
    let manager = &lab.hosts.hosts[0];
    manager.run_with(Path::new(PROGRAM), "stack deploy --detach -c - home", STACK)?;
    let options = "--detach --stop-grace-period 1s --no-resolve-image --container-label";
    for (name, labels) in [("labelled", "example.com/gpu=1"), ("absent", "example.com/gpu=7")] {
        let line = format!("service create --name {name} {options} shoal.devices={labels} echo:1 perl /app.pl");
        docker(&manager.node, &line.split(' ').collect::<Vec<_>>())?;
    }
    lab.serve("private", 1, "--device example.com/gpu=0 --userns private --constraint node.hostname==node2")?;

    for (service, cards) in
        [("home_media", "fake0 fake1"), ("home_photos", "fake1"), ("labelled", "fake1"), ("private", "fake0")]
    {
        lab.hosts.settle(service, 1)?;
        let found = probe(lab, service)?;
        ensure!(found.ends_with(&format!(" hook {cards}")), "{service}: {found}");
    }

    let listed = manager.ok("service ps --no-trunc absent")?;
    ensure!(listed.contains("no device example.com/gpu=7 on 3 nodes"), "{listed}");
    lab.remove("home_media home_photos labelled absent private")
}

fn standalone_containers_get_gpus(host: &Host, compose: &Path) -> Result<()> {
    let run = |options: &str| format!("run --rm --network none {options} echo:1 {PROBE}");
    let with_docker = |line: String| docker(&host.node, &line.split(' ').collect::<Vec<_>>());

    let file = host.node.directory.join("compose.yaml");
    fs::write(&file, "services: { app: { image: 'echo:1', network_mode: none, gpus: [{ device_ids: ['1'] }] } }")?;
    let mut command = Command::new(compose);
    command.env("DOCKER_HOST", format!("unix://{}", host.node.socket().display())).arg("--file").arg(file);
    let composed = text(&command.args(["run", "--rm", "-T", "app"]).args(PROBE.split(' ')).output()?);

    for (found, cards) in [
        (host.ok(&run("--gpus 1"))?, "fake0"),
        (host.ok(&run("--device example.com/gpu=GPU-b"))?, "fake1"),
        (with_docker(run("--gpus all"))?, "fake0 fake1"),
        (with_docker(run("--runtime nvidia --gpus 1"))?, "fake0"),
        (with_docker(run("--device example.com/gpu=1 --read-only"))?, "fake1"),
        (composed, "fake1"),
    ] {
        let expected = format!("{} hook {cards}", host.node.name);
        ensure!(found.lines().any(|line| line == expected), "expected {expected} in {found}");
    }

    let refused = text(&host.node.command(&run("--gpus 3"))?);
    ensure!(refused.contains("needs 3 GPUs, but this node has 2"), "{refused}");
    let info = host.get("/info")?;
    ensure!(info["DiscoveredDevices"][0] == json!({ "Source": "cdi", "ID": "example.com/gpu=0" }), "{info}");
    Ok(())
}

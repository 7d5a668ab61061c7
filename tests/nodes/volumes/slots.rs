//! Tests a stack in which each replica has its own volume.

use anyhow::{Context, Result, ensure};

use crate::support::hosts::Hosts;
use crate::support::shell::{shell, wait_for_output};
use crate::support::until;

const STACK: &str = r#"
services:
  db:
    image: box:1
    init: true
    command: [sleep, "10000"]
    volumes: ["data:/data"]
    deploy: { replicas: 3, update_config: { monitor: 100ms } }
volumes:
  data: { name: "kv-{{.Task.Slot}}" }
"#;

pub(crate) fn each_slot_stays_with_its_volume(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let file = hosts.path("slots.yml");
    std::fs::write(&file, STACK)?;
    first.ok(&format!("stack deploy -c {} kv", file.display()))?;
    let tasks = hosts.settle("kv_db", 3)?;
    ensure!(first.ok("service inspect kv_db")?.contains("kv-{{.Task.Slot}}"));

    let write = "for n in 1 2 3; do shoal exec kv_db.$n sh -c \"echo -n slot$n > /data/owner\"; done";
    let read = "for n in 1 2 3; do shoal exec kv_db.$n cat /data/owner; done";
    shell(first, write)?;
    let volumes = hosts.hosts[2].node.directory.join("data/volumes");
    let slot = (1..=3).find(|slot| volumes.join(format!("kv-{slot}")).exists()).context("node3 has no volume")?;
    let reason = format!("waits for volume kv-{slot}, whose node is down; volume kv-{slot} has no backup");
    let forecast = format!("kv_db.{slot}: node3 → pending ({reason})");
    wait_for_output(first, "shoal plan --fail node3", &["1 tasks would move", &forecast])?;
    ensure!(first.ok(&format!("volume rm kv-{slot}")).is_err(), "a volume that is in use was removed");

    // Scaling down keeps the volumes, and scaling up returns each slot to its volume.
    first.ok("service scale kv_db=1")?;
    hosts.settle("kv_db", 1)?;
    first.ok("service scale kv_db=3")?;
    let scaled = hosts.settle("kv_db", 3)?;
    ensure!(scaled[0] == tasks[0] && scaled[2] != tasks[2]);
    wait_for_output(first, read, &["slot1slot2slot3"])?;

    // Only the slot of an unreachable node waits, until the operator gives up its volume.
    hosts.set_link(2, "down")?;
    let waits = format!("waits for volume kv-{slot} on node node3, which is down");
    let give_up = format!("shoal volume rm --force kv-{slot}");
    wait_for_output(first, &format!("shoal why kv_db.{slot}"), &[&waits, &give_up])?;
    wait_for_output(first, "shoal status", &[&waits])?;
    ensure!(first.node.running("kv_db")?.len() == 2);

    // A new volume contains only the file that the image has at this path.
    shell(first, &give_up)?;
    let list = format!("shoal exec kv_db.{slot} sh -c 'echo files: /data/*'");
    wait_for_output(first, &list, &["files: /data/seed"])?;

    // The node that returns does not take the slot back to its old data.
    hosts.set_link(2, "up")?;
    hosts.agree()?;
    hosts.settle("kv_db", 3)?;
    wait_for_output(first, &list, &["files: /data/seed"])?;

    first.ok("stack rm kv")?;
    until("the volumes are no longer in use", || remove_volumes(hosts))
}

/// Removes the stack's volumes, starting with the old copy on the last node.
fn remove_volumes(hosts: &Hosts) -> Result<()> {
    for host in hosts.hosts.iter().rev() {
        for entry in std::fs::read_dir(host.node.directory.join("data/volumes"))? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.starts_with("kv-") {
                hosts.hosts[0].ok(&format!("volume rm --node {} {name}", host.node.name))?;
            }
        }
    }
    Ok(())
}

//! Runs a service whose tasks are healthy only after they have found each other.

use std::fs;
use std::net::Ipv4Addr;

use anyhow::{Result, ensure};

use super::exec;
use crate::support::{Lab, tools, until};

const COMPOSE: &str = r#"
x-box: &box { image: "peers:1", stop_signal: SIGKILL, command: sleep 1000 }
services:
  app: { <<: *box }
  idle: { <<: *box, deploy: { replicas: 0 }, networks: { default: { aliases: [idle.example.com] } } }
  member:
    <<: *box
    hostname: "member-{{.Task.Slot}}"
    deploy: { replicas: 2 }
    healthcheck:
      test: getent ahostsv4 member-1 && getent ahostsv4 member-2 && getent ahostsv4 2.member
      interval: 1s
      start_period: 5m
"#;

pub(crate) fn peers_meet_before_they_are_healthy(lab: &mut Lab) -> Result<()> {
    let directory = lab.nodes[0].directory.with_file_name("stack-peers");
    let programs = ["sh", "sleep", "getent", "busybox"];
    let archive = tools::archive_with(&directory, "peers:1", &serde_json::json!({}), &programs, |_| Ok(()))?;
    lab.ok(&format!("image load {}", archive.display()))?;

    let file = directory.join("peers.yml");
    fs::write(&file, COMPOSE)?;
    lab.ok(&format!("stack deploy --detach -c {} peers", file.display()))?;
    lab.settle("peers_member", 2)?;
    lab.settle("peers_app", 1)?;

    let hostname = exec(lab, "peers_app", "busybox hostname")?;
    let hosts = exec(lab, "peers_app", "busybox cat /etc/hosts")?;
    let own: Vec<&str> = hosts.lines().filter_map(|line| line.strip_suffix(hostname.trim())).map(str::trim).collect();
    ensure!(own.len() == 1 && own[0].parse::<Ipv4Addr>().is_ok(), "{hosts}");

    until("the default host name resolves", || {
        let found = exec(lab, "peers_member", &format!("getent ahostsv4 {}", hostname.trim()))?;
        ensure!(found.starts_with(own[0]), "{found}");
        Ok(())
    })?;
    for name in ["idle", "idle.example.com", "member.peers_default", "tasks.peers_member.peers_default"] {
        until(name, || exec(lab, "peers_app", &format!("getent ahostsv4 {name}")))?;
    }

    lab.ok("stack rm peers")?;
    Ok(())
}

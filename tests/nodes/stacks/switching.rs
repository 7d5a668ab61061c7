//! Deploys a file with the Docker CLI, and checks that shoal finds nothing to change.

use std::fs;

use anyhow::{Result, ensure};

use crate::support::{Lab, docker};

/// Uses the keys that the two clients could send in different forms. It starts no tasks.
const COMPOSE: &str = r#"
version: "3.9"
x-app: &app
  image: voting:1
  deploy: { replicas: 0 }
services:
  mounts:
    <<: *app
    volumes:
      - /var/log/:/a/:ro
      - //var//lib:/b:ro,rw
      - /var/../etc:/c/./d:cached
      - ./conf/:/e
      - { type: bind, source: /tmp, target: /f, consistency: cached }
      - data:/g:nocopy
  values:
    <<: *app
    env_file: app.env
    environment: { VERSION: 3.0, UMASK: 022, PLAIN: 1 }
    labels: { weight: 1.0 }
  process:
    <<: *app
    cap_add: [net_admin, CHOWN]
    cap_drop: [ALL, NET_ADMIN]
    ulimits: { NOFILE: 100, core: 0, nproc: { soft: 1, hard: 2 } }
    healthcheck: { test: [CMD-SHELL, "exit 0", name] }
    stop_signal: SIGRTMIN+3
    networks: []
  policy:
    <<: *app
    networks: [small]
    deploy:
      replicas: 0
      endpoint_mode: DNSRR
      restart_policy: { window: 0s }
      update_config: { max_failure_ratio: 0.3333333333 }
      resources: { limits: { memory: 20 MB } }
volumes: { data: {} }
networks: { small: { driver_opts: { com.docker.network.driver.mtu: 1400 } } }
"#;

pub(crate) fn switching_from_docker_changes_nothing(lab: &mut Lab) -> Result<()> {
    let directory = super::files(lab, "switch")?;
    let file = directory.join("compose.yml");
    fs::write(&file, COMPOSE)?;
    fs::write(directory.join("app.env"), "QUOTED=\"a b\"\nNOTED=c # note\n")?;

    docker(&lab.nodes[0], &["stack", "deploy", "-c", &file.display().to_string(), "switch"])?;
    let plan = lab.ok(&format!("stack deploy --dry-run -c {} switch", file.display()))?;
    ensure!(plan.contains("0 to create, 0 to update"), "{plan}");
    ensure!(plan.contains("NOTED, QUOTED, UMASK, VERSION, weight"), "{plan}");

    lab.ok("stack rm switch").map(drop)
}

//! Tests how `stack deploy` reads a Compose file, resolves its images and reports its errors.

use std::fs;

use anyhow::{Context, Result, ensure};

use crate::support::docker;
use crate::support::hosts::Hosts;
use crate::support::shell::{load_image, shell, wait_for_output};

const SHOP: &str = r#"version: "3.9"
services:
  web:
    image: box:1
    init: true
    command: sh -c "sleep \ 10000"
    environment: { B: 2, A: 1 }
    cap_add: [sys_time, NET_ADMIN]
    cap_drop: [CHOWN]
    extra_hosts: ["b:192.0.2.2", "a:192.0.2.1"]
    ulimits: { nproc: 900, nofile: { soft: 100, hard: 200 } }
    sysctls: { net.core.somaxconn: 99 }
    healthcheck: { test: "true", interval: 1s }
    logging: { driver: json-file, options: { max-size: 1m } }
    configs: [small, large]
    secrets: [two, one]
    networks: [front, back]
    ports: ["8091:81", "8090:80"]
    volumes: ["shop:/data", "/etc/hostname:/host:ro"]
    deploy:
      update_config: { monitor: 100ms }
      restart_policy: { condition: on-failure }
      resources: { limits: { memory: 64M } }
networks: { front: {}, back: {} }
volumes: { shop: {} }
configs: { small: { file: small }, large: { file: large }, unused: { file: small } }
secrets: { one: { file: small }, two: { file: small } }
"#;

pub(crate) fn docker_and_shoal_deploy_same_spec(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let file = first.node.directory.join("shop.yml");
    fs::write(&file, SHOP)?;
    shell(first, "echo x > small; head -c 1000000 /dev/zero > large")?;
    shell(
        first,
        r"sed 's/$/\r/; $a ---' shop.yml | iconv -t UTF-16 > windows.yml; shoal stack deploy -c windows.yml shop",
    )?;

    let tasks = hosts.settle("shop_web", 1)?;
    wait_for_output(first, "shoal config ls; shoal exec shop_web.1 busybox wc -c /large", &["shop_unused", "1000000"])?;
    let template = "shoal service inspect -f '{{json .Spec.TaskTemplate.ContainerSpec}}' shop_web";
    let before = shell(first, template)?;
    docker(&first.node, &["stack", "deploy", "-c", file.to_str().context("the path is not UTF-8")?, "shop"])?;
    let printed = shell(first, "shoal stack deploy -c shop.yml shop")?;
    ensure!(printed.contains("0 to create, 0 to update"), "{printed}");
    ensure!(hosts.settle("shop_web", 1)? == tasks, "{before}{}", shell(first, template)?);

    first.ok("stack rm shop")?;
    Ok(())
}

pub(crate) fn stack_deploy_follows_moved_tag(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let service = "image: box:1, init: true, command: sleep 10000, deploy: { update_config: { monitor: 100ms } }";
    fs::write(first.node.directory.join("tag.yml"), format!("services: {{ a: {{ {service} }} }}"))?;
    let deploy = "shoal stack deploy -c tag.yml tag && shoal exec tag_a.1 cat /edition";
    ensure!(shell(first, deploy)?.ends_with("first"));

    load_image(hosts, "second")?;
    wait_for_output(first, deploy, &["second"])?;
    first.ok("stack rm tag")?;
    Ok(())
}

pub(crate) fn stack_errors_are_reported_together(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let file = "services:
      a: { image: box:1, priviledged: true, mem_limit: lots, configs: [page] }
      b: { image: box:1, logging: { driver: gelf } }
      c: { image: box:1, cap_add: [FLY] }\n\
      configs: { page: { content: x, template_driver: jinja } }";
    fs::write(first.node.directory.join("wrong.yml"), file)?;

    let all = ["priviledged", "mem_limit", "services.b", "FLY", "not a template driver", "status 1"];
    for command in ["config", "deploy --dry-run", "deploy"] {
        wait_for_output(first, &format!("shoal stack {command} -c wrong.yml wrong"), &all)?;
    }

    let file = "services: { a: { image: 127.0.0.1:9/none }, b: { image: box:1, secrets: [key] } }\n\
                secrets: { key: { external: true, name: wrong_key } }";
    fs::write(first.node.directory.join("wrong.yml"), file)?;
    let all = ["secret wrong_key does not exist", "is on no node", "status 1"];
    wait_for_output(first, "shoal stack deploy --dry-run -c wrong.yml wrong", &all)?;
    ensure!(!first.ok("network ls")?.contains("wrong"), "something was deployed");
    Ok(())
}

/// Uses the keys of a file for Docker Compose. `agent` runs on the node whose network namespace the test knows.
const PROJECT: &str = r#"
x-box: &box { image: "box:1", stop_signal: SIGKILL }
services:
  store:
    <<: *box
    container_name: project-store
    command: [sh, -c, "echo ${PROJECT_WORD} >/data/word; exec busybox httpd -f -h /data"]
    tmpfs: /data
  client:
    <<: *box
    command: sleep 10000
    links: ["store:legacy"]
  agent:
    <<: *box
    command: sleep 10000
    network_mode: host
    ports: ["18471:18471"]
    deploy: { placement: { constraints: [node.hostname==node1] } }
"#;

pub(crate) fn compose_keys_apply_or_fail(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let folder = first.node.directory.join("project");
    fs::create_dir(&folder)?;
    fs::write(folder.join("app.yml"), PROJECT)?;
    fs::write(folder.join("vpn.yml"), "services: { client: { network_mode: 'service:store' } }")?;
    let deploy = "shoal stack deploy -c project/app.yml project";

    let unset = "not set and have no default: PROJECT_WORD";
    wait_for_output(first, deploy, &[unset, "status 1"])?;
    wait_for_output(first, &format!("{deploy} --dry-run"), &[unset, "status 1"])?;
    wait_for_output(first, "shoal stack config -c project/app.yml", &[unset, "status 0"])?;

    fs::write(folder.join(".env"), "PROJECT_WORD=swordfish")?;
    wait_for_output(first, &format!("{deploy} -c project/vpn.yml"), &["client.network_mode", "status 1"])?;
    ensure!(!first.ok("network ls")?.contains("project_default"), "something was deployed");

    shell(first, deploy)?;
    for name in ["project-store", "legacy"] {
        let fetch = format!("shoal exec project_client curl -s -m 2 http://{name}/word");
        wait_for_output(first, &fetch, &["swordfish"])?;
    }
    let namespace = shell(first, "readlink /proc/self/ns/net")?;
    wait_for_output(first, "shoal exec project_agent busybox readlink /proc/self/ns/net", &[namespace.trim()])?;

    let again = shell(first, &format!("{deploy} --dry-run"))?;
    ensure!(again.contains("0 to create, 0 to update"), "{again}");
    first.ok("stack rm project").map(drop)
}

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

    let file = "services: { a: { image: box:1, ports: ['81:80'] }, b: { image: 127.0.0.1:9/none, ports: ['81:80'] } }";
    fs::write(first.node.directory.join("wrong.yml"), file)?;
    wait_for_output(
        first,
        "shoal stack deploy --dry-run -c wrong.yml wrong",
        &["cannot publish port 81/tcp", "is on no node", "status 1"],
    )?;
    ensure!(!first.ok("network ls")?.contains("wrong"), "something was deployed");
    Ok(())
}

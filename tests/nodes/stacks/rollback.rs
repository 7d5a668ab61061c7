//! Rolls back the deployments of a stack on a single node.

use anyhow::{Result, ensure};

use super::ordering::{self, ensure_contains, wait_for_events};
use crate::support::lone::Lone;
use crate::support::until;

/// No registry listens at this address.
const IMAGE: &str = "127.0.0.1:9/tiny:1";

/// Each version has its own `extra` service, network and secret, so that a deployment prunes the earlier ones.
const SHOP: &str = r#"
services:
  db: { <<: *box, command: ["sleep 1000"] }
  migrate:
    <<: *box
    command: ["echo migrate NEW >> /out/events"]
    deploy: { mode: replicated-job }
  setup:
    <<: *box
    restart: "no"
    command: ["echo setup NEW >> /out/events"]
    depends_on: { migrate: { condition: service_completed_successfully } }
  app:
    <<: *box
    command: [". /settings; echo > /tmp/up; sleep 1000"]
    healthcheck: { test: "test -e /tmp/up", interval: 200ms, retries: 1000 }
    environment: [RELEASE=NEW]
    configs: [settings]
    depends_on: { setup: { condition: service_completed_successfully } }
    deploy: { update_config: { monitor: 100ms, failure_action: rollback }, rollback_config: { monitor: 100ms } }
  extraNEW: { <<: *box, command: ["sleep 1000"], secrets: [keyNEW], networks: [netNEW] }
networks: { netNEW: {} }
secrets: { keyNEW: { content: "key NEW" } }
configs: { settings: { content: "VERSION=NEW" } }
"#;

fn deploy(node: &Lone, file: &str) -> Result<String> {
    ordering::deploy_image(node, file, IMAGE)
}

/// Returns the first line of a file in a task. The image has no `cat`.
fn read(node: &Lone, task: &str, path: &str) -> Result<String> {
    let (succeeded, printed) =
        node.run(&format!("exec -i {task} /bin/sh"), &format!("read line < {path}; echo $line"))?;
    ensure!(succeeded, "{printed}");
    Ok(printed.trim_end().to_owned())
}

fn has_settings(node: &Lone, expected: &str) -> Result<()> {
    until(&format!("the app has {expected}"), || ensure_contains(&read(node, "shop_app.1", "/settings")?, &[expected]))
}

pub(crate) fn rollback_undoes_whole_deployments() -> Result<()> {
    let node = Lone::start()?;
    node.ok(&format!("image tag tiny:1 {IMAGE}"))?;
    node.ok(&deploy(&node, &SHOP.replace("NEW", "1"))?)?;
    let database = node.ok("service ps -q shop_db")?;

    let second = SHOP.replace("NEW", "2");
    node.ok(&deploy(&node, &second)?)?;
    ensure_contains(&node.ok("service history shop_app")?, &["config shop_settings 1 -> 2, env RELEASE"])?;
    ensure_contains(&node.ok(&deploy(&node, &second)?)?, &["0 to create, 0 to update"])?;

    // The second attempt must fail too, although the config already has the broken contents.
    for _ in 0..2 {
        node.fails(&deploy(&node, &second.replace("VERSION=2", "exit 1"))?)?;
        has_settings(&node, "VERSION=2")?;
    }
    let app = node.ok("service ps -q shop_app")?;
    // One rollback undoes both attempts.
    node.ok("stack rollback shop")?;
    ensure!(node.ok("service ps -q shop_app")? == app, "a task with the right contents was replaced");
    ensure_contains(&node.ok("config inspect --pretty shop_settings")?, &["VERSION=2"])?;

    let warning = "config shop_settings was replaced after this deployment";
    ensure!(!node.run("stack rollback --dry-run shop", "")?.1.contains(warning));
    node.run("config update shop_settings -", "VERSION=3")?;
    has_settings(&node, "VERSION=3")?;
    ensure_contains(&node.run("stack rollback --dry-run shop", "")?.1, &[warning])?;

    node.ok("service update --env-add RELEASE=3 shop_app")?;
    for command in ["stack rollback --dry-run shop", "stack rollback shop"] {
        ensure_contains(&node.fails(command)?, &["shoal service rollback --to VERSION shop_app"])?;
    }
    node.ok("service rollback shop_app")?;

    node.ok("service scale shop_app=2")?;
    ensure_contains(&node.ok("stack rollback --dry-run shop")?, &["remove  service  shop_extra2"])?;
    node.ok("stack rollback shop")?;
    ensure!(read(&node, "shop_app.2", "/settings")? == "VERSION=1");
    ensure!(read(&node, "shop_extra1.1", "/run/secrets/key1")? == "key 1");
    node.fails("service inspect shop_extra2")?;
    ensure!(node.ok("service ps -q shop_db")? == database, "an unchanged service was restarted");

    ensure_contains(&node.fails("stack rollback shop")?, &["no earlier deployment"])?;
    wait_for_events(&node, &["migrate 1", "setup 1", "migrate 2", "setup 2"])?;
    restrictions_are_kept(&node)
}

fn restrictions_are_kept(node: &Lone) -> Result<()> {
    let file = "\nservices: { web: { <<: *box, ports: ['PORT'], deploy: { replicas: 0, labels: [LABEL] } } }";
    for (port, label) in [("8080:80", "tier=front"), ("127.0.0.1:8080:80", "shoal.allow=192.0.2.0/24")] {
        let command = deploy(node, &file.replace("PORT", port).replace("LABEL", label))?;
        node.ok(&format!("{} --detach", command.replace("--timeout 120s", "")))?;
    }

    let kept = "keeps port 8080/tcp on 127.0.0.1, shoal.allow=192.0.2.0/24";
    for command in
        ["stack rollback --dry-run shop", "service rollback --detach shop_web", "stack rollback --detach shop"]
    {
        ensure_contains(&node.run(command, "")?.1, &[kept])?;
    }
    ensure_contains(&node.ok("service inspect shop_web")?, &["@127.0.0.1", "192.0.2.0/24", "front"])?;

    // Only shoal's client can write an address, so only it can remove one.
    let path = node.path("docker.yml");
    let web = format!("image: '{IMAGE}', ports: ['8080:80'], deploy: {{ replicas: 0 }}");
    std::fs::write(&path, format!("version: '3.8'\nservices: {{ web: {{ {web} }} }}"))?;
    let printed = node.docker(&format!("stack deploy --resolve-image never -c {} shop", path.display()))?;
    ensure_contains(&printed, &["keeps port 8080/tcp on 127.0.0.1"])?;
    ensure_contains(&node.ok("service ls")?, &["127.0.0.1:8080->80"])?;
    node.ok("service update --detach --publish-rm 8080:80/tcp --publish-add 8080:80/tcp shop_web")?;
    ensure_contains(&node.ok("service ls")?, &["*:8080->80"])
}

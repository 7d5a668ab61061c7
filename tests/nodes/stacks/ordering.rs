//! Deploys stacks with dependencies on a single node. The tasks record what they do in a shared directory.

use std::fs;

use anyhow::{Result, ensure};

use crate::support::lone::Lone;
use crate::support::until;

/// The keys that all services share. `DIR` stands for the shared directory.
const COMMON: &str = r#"
x-box: &box
  image: tiny:1
  stop_signal: SIGKILL
  volumes: ["DIR:/out"]
  entrypoint: [/bin/sh, -c]
  deploy: { update_config: { monitor: 100ms } }
"#;

/// The database becomes healthy only after `peer`, which depends on it, has started.
const SHOP: &str = r#"
services:
  db:
    <<: *box
    command: ["until [ -e /out/peer ]; do sleep 0.1; done; echo db >> /out/events; echo > /tmp/up; sleep 1000"]
    healthcheck: { test: "test -e /tmp/up", interval: 200ms, retries: 1000 }
  peer: { <<: *box, command: ["echo > /out/peer; sleep 1000"], depends_on: [db] }
  migrate:
    <<: *box
    command: [". /migration"]
    configs: [migration]
    depends_on: { db: { condition: service_healthy } }
    deploy: { mode: replicated-job, restart_policy: { condition: none } }
  app:
    <<: *box
    command: [". /settings; echo app $$VERSION | { read line; echo $$line; echo $$line >> /out/events; }; sleep 1000"]
    configs: [settings]
    depends_on: { migrate: { condition: service_completed_successfully } }
configs:
  migration: { content: "[ -e /out/locked ] && echo table is locked && exit 3; echo migrate NEW >> /out/events" }
  settings: { content: "VERSION=NEW" }
"#;

/// Writes a Compose file, and returns the command that deploys it as the stack `shop`.
fn deploy(node: &Lone, file: &str) -> Result<String> {
    deploy_image(node, file, "tiny:1")
}

pub(super) fn deploy_image(node: &Lone, file: &str, image: &str) -> Result<String> {
    fs::create_dir_all(node.path("out"))?;
    let common = COMMON.replace("tiny:1", image).replace("DIR", &node.path("out").display().to_string());
    fs::write(node.path("stack.yml"), common + file)?;
    Ok(format!("stack deploy --timeout 120s --prune -c {} shop", node.path("stack.yml").display()))
}

pub(super) fn wait_for_events(node: &Lone, expected: &[&str]) -> Result<()> {
    until(&format!("the events are {expected:?}"), || {
        let events = fs::read_to_string(node.path("out/events"))?;
        ensure!(events.lines().eq(expected.iter().copied()), "{events}");
        Ok(())
    })
}

pub(super) fn ensure_contains(printed: &str, parts: &[&str]) -> Result<()> {
    for part in parts {
        ensure!(printed.contains(part), "expected {part:?} in:\n{printed}");
    }
    Ok(())
}

pub(crate) fn migration_runs_before_the_new_version() -> Result<()> {
    let node = Lone::start()?;
    let printed = node.ok(&deploy(&node, &SHOP.replace("NEW", "1"))?)?;
    ensure_contains(&printed, &["shop_app: waiting for shop_migrate to complete", "Service shop_app converged"])?;
    wait_for_events(&node, &["db", "migrate 1", "app 1"])?;
    let tasks = node.running()?;

    fs::write(node.path("out/locked"), "")?;
    let second = deploy(&node, &SHOP.replace("NEW", "2"))?;
    ensure_contains(&node.fails(&second)?, &["| table is locked", "shop_migrate failed", "Not deployed: shop_app"])?;
    ensure!(node.running()? == tasks, "the old version was replaced");

    fs::remove_file(node.path("out/locked"))?;
    ensure_contains(&node.ok(&second)?, &["its last run failed"])?;
    ensure_contains(&node.ok(&second)?, &["0 to create, 0 to update"])?;
    wait_for_events(&node, &["db", "migrate 1", "app 1", "migrate 2", "app 2"])?;

    let logs = node.ok("stack logs --raw shop")?;
    ensure!(logs == "app 1\ntable is locked\napp 2\n", "{logs}");
    let logs = node.ok("stack logs shop migrate")?;
    ensure!(logs.starts_with("shop_migrate.0.") && logs.lines().count() == 1, "{logs}");
    ensure_contains(&node.fails("stack logs shop typo")?, &["has no service typo"])?;

    node.ok("service restart shop_migrate")?;
    wait_for_events(&node, &["db", "migrate 1", "app 1", "migrate 2", "app 2", "migrate 2"])
}

pub(crate) fn failures_are_reported_and_end_the_wait() -> Result<()> {
    let node = Lone::start()?;
    let job = "service create --timeout 120s --name job --mode replicated-job --restart-condition none tiny:1";
    ensure_contains(&node.fails(&format!("{job} /bin/sh /missing"))?, &["/missing", "no further attempt"])?;

    // `cache` fails, but `app` does not require it. `setup` is a one-shot service that is not a job.
    let file = r#"
services:
  cache:
    <<: *box
    command: ["sleep 1000"]
    restart: "no"
    healthcheck: { test: "printf 'no \\033[2Jdisk'; exit 1", interval: 100ms, retries: 1 }
  setup: { <<: *box, restart: "no", command: ["echo setup 1 >> /out/events"] }
  app:
    <<: *box
    command: ["echo app >> /out/events; sleep 1000"]
    depends_on:
      cache: { condition: service_healthy, required: false }
      setup: { condition: service_completed_successfully }
"#;
    let printed = node.fails(&deploy(&node, file)?)?;
    ensure_contains(&printed, &[r"| no \u001b[2Jdisk", "deploying shop_app without shop_cache"])?;
    wait_for_events(&node, &["setup 1", "app"])?;

    let fixed = deploy(&node, &file.replace("exit 1", "exit 0").replace("setup 1", "setup 2"))?;
    node.ok(&fixed)?;
    ensure_contains(&node.ok(&fixed)?, &["0 to create, 0 to update"])?;
    wait_for_events(&node, &["setup 1", "app", "setup 2"])
}

pub(crate) fn renames_and_edits_are_applied() -> Result<()> {
    let node = Lone::start()?;
    let file = r#"
services:
  NAME:
    <<: *box
    stop_signal: SIGTERM
    command: ["trap 'sleep 1; echo stop >> /out/events; exit' TERM; echo NAME >> /out/events; sleep 1000 & wait"]
    ports: ["5657:80"]
"#;
    node.ok(&deploy(&node, &file.replace("NAME", "old"))?)?;
    wait_for_events(&node, &["old"])?;

    node.ok(&deploy(&node, &file.replace("NAME", "new"))?)?;
    wait_for_events(&node, &["old", "stop", "new"])?;

    check_ports_move(&node)?;
    check_secret_is_edited(&node)
}

/// The second file swaps the ports, and the third file renames a service. The services need no tasks.
fn check_ports_move(node: &Lone) -> Result<()> {
    for services in [[("a", 81), ("b", 82)], [("a", 82), ("b", 81)], [("a", 81), ("c", 82)]] {
        let entries =
            services.map(|(name, port)| format!("{name}: {{ image: tiny:1, scale: 0, ports: ['{port}:80'] }}"));
        node.ok(&deploy(node, &format!("services: {{ {} }}", entries.join(", ")))?.replace("--prune", "--prune -d"))?;

        for (name, port) in services {
            let service = node.api("GET", &format!("/services/shop_{name}"))?;
            ensure!(service["Endpoint"]["Ports"][0]["PublishedPort"] == port, "{services:?}: {service}");
        }
    }
    Ok(())
}

fn check_secret_is_edited(node: &Lone) -> Result<()> {
    for (contents, version, option, restarts) in [
        ("first", 1, "-d", 0),
        ("second", 1, "--dry-run", 0),
        ("second", 1, "-d", 1),
        ("second", 1, "-d", 1),
        ("third", 2, "-d", 2),
    ] {
        let service = format!("image: tiny:1, scale: 0, secrets: [key], environment: [VERSION={version}]");
        let file = format!("services: {{ a: {{ {service} }} }}\nsecrets: {{ key: {{ content: {contents} }} }}");
        let printed = node.ok(&deploy(node, &file)?.replace("--prune", option))?;
        ensure!(!printed.contains(contents), "the output shows the secret: {printed}");
        ensure!(option != "--dry-run" || printed.contains("shop_key  (contents)"), "{printed}");

        let service = node.api("GET", "/services/shop_a")?;
        ensure!(service["Spec"]["TaskTemplate"]["ForceUpdate"] == restarts, "{printed}{service}");
    }
    Ok(())
}

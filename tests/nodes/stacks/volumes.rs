//! Deploys stacks whose services are connected through volumes.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Result, ensure};

use crate::support::hosts::{Host, Hosts};
use crate::support::shell::{shell, wait_for_output};

/// `assets` and `web` start in one stage and `cache` in the next, all before the service that connects their volumes.
const STAGED: &str = r#"
x-app: &app { image: "box:1", init: true, command: sleep 10000, deploy: { update_config: { monitor: 100ms } } }
services:
  assets: { <<: *app, volumes: ["static:/static"] }
  web: { <<: *app, volumes: ["media:/media"] }
  cache: { <<: *app, volumes: ["pages:/pages"], depends_on: [web] }
  nginx:
    <<: *app
    volumes: ["static:/static:ro", "media:/media:ro", "pages:/pages"]
    depends_on: [assets, cache]
    deploy: { update_config: { monitor: 100ms }, SETTING }
volumes: { static: {}, media: {}, pages: {} }
"#;

pub(crate) fn staged_deployment_keeps_volumes_together(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    for (setting, reason) in [
        ("replicas: 2", "deploy.labels"),
        ("placement: { constraints: [node.hostname==nowhere] }", "no node that is up meets the constraints"),
    ] {
        fs::write(first.node.directory.join("staged.yml"), STAGED.replace("SETTING", setting))?;
        for command in ["deploy --dry-run", "deploy"] {
            wait_for_output(first, &format!("shoal stack {command} -c staged.yml refused"), &[reason, "status 1"])?;
        }
    }
    ensure!(!first.ok("network ls")?.contains("refused"), "something was deployed");

    let nodes = deploy(first, "free", "replicas: 1")?;
    ensure!(nodes.len() == 1, "the services run on {nodes:?}");
    let nodes = deploy(first, "bound", "placement: { constraints: [node.hostname==node2] }")?;
    ensure!(nodes == BTreeSet::from(["node2".to_owned()]), "the services run on {nodes:?}");
    Ok(())
}

/// Deploys the stack with a setting for `nginx`, and removes it again. Returns the nodes that ran its tasks.
fn deploy(host: &Host, stack: &str, setting: &str) -> Result<BTreeSet<String>> {
    fs::write(host.node.directory.join("staged.yml"), STAGED.replace("SETTING", setting))?;
    shell(host, &format!("shoal stack deploy --timeout 60s -c staged.yml {stack}"))?;
    let listed = host.ok(&format!("stack ps --format {{{{.Node}}}} {stack}"))?;
    let nodes: BTreeSet<String> = listed.split_whitespace().map(str::to_owned).collect();

    host.ok(&format!("stack rm {stack}"))?;
    for node in &nodes {
        for volume in ["static", "media", "pages"] {
            wait_for_output(host, &format!("shoal volume rm --node {node} {stack}_{volume}"), &["status 0"])?;
        }
    }
    Ok(nodes)
}

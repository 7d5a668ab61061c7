//! Tests image handling with a real registry, through `shoal image`, the Docker CLI and services.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::support::lone::Lone;
use crate::support::registry::{HOST, Registry};
use crate::support::{Lab, Node, skip, text, tools, until};

/// A script that waits until it receives SIGTERM.
const WAITS: &str = "trap 'exit 0' TERM; while :; do sleep 3600 & wait; done";

/// Writes an image archive whose command waits. The image sets `VERSION` in the environment.
fn archive(directory: &Path, version: &str) -> Result<PathBuf> {
    let config = json!({ "Cmd": ["/bin/sh", "-c", WAITS], "Env": [format!("VERSION={version}")] });
    tools::archive(directory, &format!("app:{version}"), &config)
}

/// Starts a node and a registry that holds `app:1`.
fn start() -> Result<(Lone, Registry)> {
    if !Registry::is_installed() {
        return skip("docker-registry and skopeo are not installed");
    }
    let node = Lone::start()?;
    let registry = Registry::start(&node.namespace, node.path("registry"))?;
    registry.push(&archive(&node.path("archives"), "1")?, "app:1")?;
    Ok((node, registry))
}

/// Runs `shoal login`, which writes a credentials file that the node also reads.
fn log_in(node: &Lone) -> Result<()> {
    let login = format!("login --username anna --password-stdin {HOST}");
    let (taken, printed) = node.run(&login, "falsch\n")?;
    ensure!(!taken && printed.contains("refuses access"), "{printed}");
    let (taken, printed) = node.run(&login, "geheim\n")?;
    ensure!(taken && printed.contains("Login Succeeded"), "{printed}");
    Ok(())
}

pub(crate) fn image_commands_work() -> Result<()> {
    let (node, _registry) = start()?;
    let app = format!("{HOST}/app:1");
    let denied = node.fails(&format!("image pull {app}"))?;
    ensure!(denied.contains("shoal login"), "{denied}");

    log_in(&node)?;
    let newer = node.ok(&format!("image pull {app}"))?;
    ensure!(newer.contains("Downloaded newer image"), "{newer}");

    let same = node.ok(&format!("image pull {app}"))?;
    ensure!(same.contains("Image is up to date"), "{same}");
    let nothing = node.fails(&format!("image pull {HOST}/app:9"))?;
    ensure!(nothing.contains("has no image"), "{nothing}");

    node.ok(&format!("image tag {app} mine:1"))?;

    let saved = node.path("saved.tar").display().to_string();
    node.ok(&format!("image save --output {saved} mine:1"))?;
    node.fails(&format!("image save --output {saved} mistyped:1"))?;

    // Removing a tag deletes the image only if it was the last tag.
    let printed = node.ok("image rm mine:1")?;
    ensure!(printed.contains("Untagged: mine:1") && !printed.contains("Deleted"), "{printed}");

    let printed = node.ok(&format!("image rm {app}"))?;
    ensure!(printed.contains("Deleted: sha256:"), "{printed}");
    node.fails(&format!("image inspect {app}"))?;
    let printed = node.ok(&format!("image load {saved}"))?;
    ensure!(printed.contains("Loaded image: mine:1"), "{printed}");

    // Pruning keeps the images that services use.
    node.ok("service create --detach --name web mine:1")?;

    node.settle(1)?;
    node.ok("image prune --all")?;
    let left = node.ok("image ls")?;
    ensure!(left.contains("mine") && !left.contains("tiny"), "{left}");

    node.ok("service rm web")?;
    node.settle(0)?;
    let printed = node.ok("image prune --all")?;
    ensure!(printed.contains("Untagged: mine:1") && !printed.contains("space: 0B"), "{printed}");
    ensure!(node.ok("image ls")?.lines().count() == 1, "{}", node.ok("image ls")?);
    Ok(())
}

/// This is the case when the node runs as a system service and the operator is not root.
pub(crate) fn client_credentials_are_used() -> Result<()> {
    let (node, _registry) = start()?;
    log_in(&node)?;
    fs::rename(node.path("docker"), node.path("mine"))?;
    let create = format!("service create --name app --replicas 0 --detach {HOST}/app:1");
    ensure!(node.fails(&create)?.contains("refuses access"));

    let mut command = std::process::Command::new(crate::support::PROGRAM);
    command.env("DOCKER_CONFIG", node.path("mine")).arg("--socket").arg(node.path("shoal.sock"));
    let output = command.args(create.split(' ')).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

/// Only node1 reaches the registry, and no node has credentials. A task that tries to pull would fail the update.
pub(crate) fn private_image_reaches_all_nodes(lab: &mut Lab) -> Result<()> {
    if !Registry::is_installed() {
        return skip("docker-registry and skopeo are not installed");
    }

    let node = &lab.nodes[0];
    let registry = Registry::start(&node.namespace, node.directory.with_file_name("registry"))?;
    let create = "create --timeout 60s --name private --replicas 3 --replicas-max-per-node 1";

    for (version, change) in [("1", create), ("2", "update private --timeout 60s --update-parallelism 0 --image")] {
        registry.push(&archive(&registry.directory, version)?, &format!("private:{version}"))?;
        let mut command = std::process::Command::new(crate::support::PROGRAM);
        command.env("DOCKER_CONFIG", &registry.directory).arg("--socket").arg(node.socket()).arg("service");
        let output = command.args(format!("{change} {HOST}/private:{version}").split(' ')).output()?;
        let tasks = text(&node.command("service ps --no-trunc private")?);
        ensure!(output.status.success() && !tasks.contains("registry"), "{}{tasks}", text(&output));
        lab.settle("private", 3)?;
    }

    lab.ok("service rm private")?;
    Ok(())
}

pub(crate) fn docker_cli_manages_images() -> Result<()> {
    let (node, _registry) = start()?;
    let app = format!("{HOST}/app:1");
    ensure!(node.docker(&format!("pull {app}")).is_err(), "the pull succeeded without a login");

    node.docker(&format!("login --username anna --password geheim {HOST}"))?;
    let printed = node.docker(&format!("pull {app}"))?;
    ensure!(printed.contains("Downloaded newer image"), "{printed}");

    node.docker(&format!("tag {app} mine:1"))?;
    let saved = node.path("saved.tar").display().to_string();
    node.docker(&format!("save --output {saved} {app} mine:1"))?;
    node.docker(&format!("rmi {app} mine:1"))?;
    let left = node.docker("images --quiet app")?;
    ensure!(left.trim().is_empty(), "{left}");

    let printed = node.docker(&format!("load --input {saved}"))?;
    ensure!(printed.contains("Loaded image: mine:1") && printed.contains(&format!("Loaded image: {app}")), "{printed}");

    // Tags of one image share its id.
    let ids = node.docker("images --quiet --no-trunc")?;
    let ids: Vec<&str> = ids.lines().collect();
    ensure!(ids.len() == 3 && ids.iter().collect::<BTreeSet<_>>().len() == 2, "{ids:?}");
    Ok(())
}

/// All tasks of a service run the image that its tag pointed to at creation, even if the tag moves or the registry
/// stops.
pub(crate) fn service_image_is_pinned() -> Result<()> {
    let (mut node, registry) = start()?;
    log_in(&node)?;
    let app = format!("{HOST}/app:1");
    node.ok(&format!("service create --detach --name web {app}"))?;
    let first = node.settle(1)?;

    registry.push(&archive(&node.path("archives"), "2")?, "app:1")?;
    node.ok("service scale --detach web=2")?;

    let two = node.settle(2)?;

    // A new service gets the newly pushed image.
    node.ok(&format!("service create --detach --name pushed {app}"))?;
    let pushed: BTreeSet<String> = node.settle(3)?.difference(&two).cloned().collect();
    ensure!(versions(&node, &pushed)? == BTreeSet::from(["2".to_owned()]), "{:?}", versions(&node, &pushed)?);

    node.ok("service rm pushed")?;
    node.settle(2)?;

    // Move the local tag too.
    node.ok(&format!("image pull {app}"))?;
    node.ok("service scale --detach web=3")?;
    let three = node.settle(3)?;
    ensure!(versions(&node, &three)? == BTreeSet::from(["1".to_owned()]), "{:?}", versions(&node, &three)?);

    drop(registry);

    node.ok("service scale --detach web=5")?;
    let five = node.settle(5)?;
    node.kill()?;
    node.up()?;
    ensure!(node.settle(5)? == five && first.is_subset(&five), "a task was replaced: {first:?} {five:?}");
    ensure!(versions(&node, &five)? == BTreeSet::from(["1".to_owned()]), "{:?}", versions(&node, &five)?);

    // The tag resolves to the last known image, and pulling an unknown image reports the connection error.
    node.ok(&format!("service create --detach --name next {app}"))?;
    let six = node.settle(6)?;
    let next: BTreeSet<String> = six.difference(&five).cloned().collect();
    ensure!(versions(&node, &next)? == BTreeSet::from(["2".to_owned()]), "{:?}", versions(&node, &next)?);

    let gone = node.fails(&format!("image pull {HOST}/other:1"))?;
    ensure!(gone.contains(HOST) && gone.contains("refused"), "{gone}");
    Ok(())
}

/// Returns the image versions that these tasks run.
fn versions(node: &Lone, tasks: &BTreeSet<String>) -> Result<BTreeSet<String>> {
    let version = |task: &String| {
        let container = node.api("GET", &format!("/containers/{task}/json"))?;
        let words = container["Config"]["Env"].as_array().context("expected an environment")?;
        let word = words.iter().find_map(|word| word.as_str()?.strip_prefix("VERSION=").map(str::to_owned));
        word.with_context(|| container.to_string())
    };
    tasks.iter().map(version).collect()
}

/// The next node in line for a slot prefetches the image. To prove this, the test kills both the node that runs the
/// task and the node that loaded the image, so that no source for the image is left.
pub(crate) fn standby_node_prefetches_image(lab: &mut Lab) -> Result<()> {
    let directory = lab.nodes[0].directory.with_file_name("heirloom");
    lab.ok(&format!("image load {}", archive(&directory, "heirloom")?.display()))?;
    lab.ok("service create --detach --name heirloom --constraint node.hostname!=node1 app:heirloom")?;
    lab.settle("heirloom", 1)?;
    let runs = |node: &Node| -> Result<bool> {
        let tasks = node.running("heirloom")?;
        let (_, info) = node.api("GET", "/info", b"")?;
        Ok(tasks.len() == 1 && tasks[0]["NodeID"] == info["ID"])
    };

    let one = &lab.nodes[0];
    let runner_index = if runs(&lab.nodes[1])? { 1 } else { 2 };
    let runner = &lab.nodes[runner_index];
    let standby = &lab.nodes[3 - runner_index];
    until("the standby node has the image", || {
        let printed = text(&standby.command("image ls")?);
        let log = fs::read_to_string(standby.directory.join("log"))?;
        let is_logged = log.lines().any(|line| line.contains("fetched an image") && line.contains("heirloom"));
        ensure!(printed.contains("heirloom") && is_logged, "{printed}");
        Ok(())
    })?;

    let fetched = || Ok(fs::read_to_string(standby.directory.join("log"))?.matches("fetched an image").count());
    let before: Result<usize> = fetched();
    one.kill()?;
    runner.kill()?;
    until("the standby node runs the task", || {
        ensure!(runs(standby)?, "{:?}", standby.running("heirloom")?);
        Ok(())
    })?;
    ensure!(fetched()? == before?, "the standby node had to fetch an image");

    one.start()?;
    runner.start()?;
    lab.settle("heirloom", 1)?;
    lab.ok("service rm heirloom")?;
    Ok(())
}

//! Images of a lone node, with a real registry beside it: by `shoal image`, by Docker's client, and below services.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::support::lone::Lone;
use crate::support::registry::{HOST, Registry};
use crate::support::{Lab, Node, has_docker, skip, text, tools, until};

/// What waits, and ends at SIGTERM.
const WAITS: &str = "trap 'exit 0' TERM; while :; do sleep 3600 & wait; done";

/// Writes an archive of an image that waits; its tasks know its version.
fn archive(directory: &Path, version: &str) -> Result<PathBuf> {
    let config = json!({ "Cmd": ["/bin/sh", "-c", WAITS], "Env": [format!("VERSION={version}")] });
    tools::archive(directory, &format!("app:{version}"), &config)
}

/// Starts a node and a registry that holds `app:1`, or says why that cannot be.
fn start() -> Result<Option<(Lone, Registry)>> {
    if !Registry::is_installed() {
        return skip("docker-registry and skopeo are not installed").map(|()| None);
    }
    let node = Lone::start()?;
    let registry = Registry::start(&node.namespace, node.path("registry"))?;
    registry.push(&archive(&node.path("archives"), "1")?, "app:1")?;
    Ok(Some((node, registry)))
}

/// Logs in by the command, whose file the node reads too.
fn log_in(node: &Lone) -> Result<()> {
    let login = format!("login --username anna --password-stdin {HOST}");
    let (taken, said) = node.run(&login, "falsch\n")?;
    ensure!(!taken && said.contains("refuses access"), "{said}");
    let (taken, said) = node.run(&login, "geheim\n")?;
    ensure!(taken && said.contains("Login Succeeded"), "{said}");
    Ok(())
}

pub(crate) fn images_are_pulled_tagged_saved_removed_and_pruned() -> Result<()> {
    let Some((node, _registry)) = start()? else { return Ok(()) };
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
    // One name goes, and then the image with the last.
    let said = node.ok("image rm mine:1")?;
    ensure!(said.contains("Untagged: mine:1") && !said.contains("Deleted"), "{said}");
    let said = node.ok(&format!("image rm {app}"))?;
    ensure!(said.contains("Deleted: sha256:"), "{said}");
    node.fails(&format!("image inspect {app}"))?;
    let said = node.ok(&format!("image load {saved}"))?;
    ensure!(said.contains("Loaded image: mine:1"), "{said}");

    // What a service wants stays, whatever is pruned.
    node.ok("service create --detach --name web mine:1")?;
    node.settle(1)?;
    node.ok("image prune --all")?;
    let left = node.ok("image ls")?;
    ensure!(left.contains("mine") && !left.contains("tiny"), "{left}");
    node.ok("service rm web")?;
    node.settle(0)?;
    let said = node.ok("image prune --all")?;
    ensure!(said.contains("Untagged: mine:1") && !said.contains("space: 0B"), "{said}");
    ensure!(node.ok("image ls")?.lines().count() == 1, "{}", node.ok("image ls")?);
    Ok(())
}

/// As where the node is a system service, and its operator is not root.
pub(crate) fn a_login_counts_that_only_the_user_of_the_command_has() -> Result<()> {
    let Some((node, _registry)) = start()? else { return Ok(()) };
    log_in(&node)?;
    fs::rename(node.path("docker"), node.path("mine"))?;
    let create = format!("service create --name app --replicas 0 --detach {HOST}/app:1");
    ensure!(node.fails(&create)?.contains("refuses access"));
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_shoal"));
    command.env("DOCKER_CONFIG", node.path("mine")).arg("--socket").arg(node.path("sock"));
    let output = command.args(create.split(' ')).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

/// Only node1 reaches the registry, and no node has a login: a task that asks it fails, and pauses the update.
pub(crate) fn no_task_fails_while_its_image_is_fetched_with_the_login_of_a_command(lab: &mut Lab) -> Result<()> {
    if !Registry::is_installed() {
        return skip("docker-registry and skopeo are not installed");
    }
    let node = &lab.nodes[0];
    let registry = Registry::start(&node.namespace, node.directory.with_file_name("registry"))?;
    let create = "create --timeout 60s --name private --replicas 3 --replicas-max-per-node 1";
    for (version, change) in [("1", create), ("2", "update private --timeout 60s --update-parallelism 0 --image")] {
        registry.push(&archive(&registry.directory, version)?, &format!("private:{version}"))?;
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_shoal"));
        command.env("DOCKER_CONFIG", &registry.directory).arg("--socket").arg(node.socket()).arg("service");
        let output = command.args(format!("{change} {HOST}/private:{version}").split(' ')).output()?;
        let tasks = text(&node.command("service ps --no-trunc private")?);
        ensure!(output.status.success() && !tasks.contains("registry"), "{}{tasks}", text(&output));
        lab.settle("private", 3)?;
    }
    lab.ok("service rm private").map(drop)
}

pub(crate) fn dockers_client_pulls_tags_saves_loads_and_removes_images() -> Result<()> {
    if !has_docker() {
        return skip("the docker client is not installed");
    }
    let Some((node, _registry)) = start()? else { return Ok(()) };
    let app = format!("{HOST}/app:1");
    ensure!(node.docker(&format!("pull {app}")).is_err(), "it has not logged in");
    node.docker(&format!("login --username anna --password geheim {HOST}"))?;
    let said = node.docker(&format!("pull {app}"))?;
    ensure!(said.contains("Downloaded newer image"), "{said}");
    node.docker(&format!("tag {app} mine:1"))?;
    let saved = node.path("saved.tar").display().to_string();
    node.docker(&format!("save --output {saved} {app} mine:1"))?;
    node.docker(&format!("rmi {app} mine:1"))?;
    let left = node.docker("images --quiet app")?;
    ensure!(left.trim().is_empty(), "{left}");
    let said = node.docker(&format!("load --input {saved}"))?;
    ensure!(said.contains("Loaded image: mine:1") && said.contains(&format!("Loaded image: {app}")), "{said}");
    // Tags of one image share its id.
    let ids = node.docker("images --quiet --no-trunc")?;
    let ids: Vec<&str> = ids.lines().collect();
    ensure!(ids.len() == 3 && ids.iter().collect::<BTreeSet<_>>().len() == 2, "{ids:?}");
    Ok(())
}

/// All tasks of a service run what its image's name meant when it was created, whatever becomes of the name, and
/// whether its registry is there.
pub(crate) fn a_service_keeps_its_image_when_its_tag_moves_and_its_registry_stops() -> Result<()> {
    let Some((mut node, registry)) = start()? else { return Ok(()) };
    log_in(&node)?;
    let app = format!("{HOST}/app:1");
    node.ok(&format!("service create --detach --name web {app}"))?;
    let first = node.settle(1)?;

    registry.push(&archive(&node.path("archives"), "2")?, "app:1")?;
    node.ok("service scale --detach web=2")?;
    let two = node.settle(2)?;
    // Who names the image now gets what was pushed.
    node.ok(&format!("service create --detach --name pushed {app}"))?;
    let pushed: BTreeSet<String> = node.settle(3)?.difference(&two).cloned().collect();
    ensure!(versions(&node, &pushed)? == BTreeSet::from(["2".to_owned()]), "{:?}", versions(&node, &pushed)?);
    node.ok("service rm pushed")?;
    node.settle(2)?;
    // Here the name moves too.
    node.ok(&format!("image pull {app}"))?;
    node.ok("service scale --detach web=3")?;
    let three = node.settle(3)?;
    ensure!(versions(&node, &three)? == BTreeSet::from(["1".to_owned()]), "{:?}", versions(&node, &three)?);

    drop(registry);
    node.ok("service scale --detach web=5")?;
    let five = node.settle(5)?;
    node.kill()?;
    node.up()?;
    ensure!(node.settle(5)? == five && first.is_subset(&five), "a task did not stay: {first:?} {five:?}");
    ensure!(versions(&node, &five)? == BTreeSet::from(["1".to_owned()]), "{:?}", versions(&node, &five)?);
    // The name means what it last did; what is not here is told to be out of reach.
    node.ok(&format!("service create --detach --name next {app}"))?;
    let six = node.settle(6)?;
    let next: BTreeSet<String> = six.difference(&five).cloned().collect();
    ensure!(versions(&node, &next)? == BTreeSet::from(["2".to_owned()]), "{:?}", versions(&node, &next)?);
    let gone = node.fails(&format!("image pull {HOST}/other:1"))?;
    ensure!(gone.contains(HOST) && gone.contains("refused"), "{gone}");
    Ok(())
}

/// Returns the versions of the image that these tasks say they run.
fn versions(node: &Lone, tasks: &BTreeSet<String>) -> Result<BTreeSet<String>> {
    let version = |task: &String| {
        let container = node.api("GET", &format!("/containers/{task}/json"))?;
        let words = container["Config"]["Env"].as_array().context("an environment")?;
        let word = words.iter().find_map(|word| word.as_str()?.strip_prefix("VERSION=").map(str::to_owned));
        word.with_context(|| container.to_string())
    };
    tasks.iter().map(version).collect()
}

/// The next in line for a slot has its image before it is needed. That it fetches nothing shows when the node that
/// runs the task and the one that the image came from are gone together: there is nobody left to fetch from.
pub(crate) fn the_heir_of_a_slot_fetches_nothing_when_it_is_needed(lab: &mut Lab) -> Result<()> {
    let directory = lab.nodes[0].directory.with_file_name("heirloom");
    lab.ok(&format!("image load {}", archive(&directory, "heirloom")?.display()))?;
    lab.ok("service create --detach --name heirloom --constraint node.hostname!=node1 app:heirloom")?;
    lab.settle("heirloom", 1)?;
    let runs = |node: &Node| -> Result<bool> {
        let (tasks, (_, info)) = (node.running("heirloom")?, node.api("GET", "/info", b"")?);
        Ok(tasks.len() == 1 && tasks[0]["NodeID"] == info["ID"])
    };
    let (one, runner, heir) = match runs(&lab.nodes[1])? {
        true => (&lab.nodes[0], &lab.nodes[1], &lab.nodes[2]),
        false => (&lab.nodes[0], &lab.nodes[2], &lab.nodes[1]),
    };
    until("the heir has the image", || {
        let said = text(&heir.command("image ls")?);
        ensure!(said.contains("heirloom"), "{said}");
        Ok(())
    })?;
    let fetched = || Ok(fs::read_to_string(heir.directory.join("log"))?.matches("fetched an image").count());
    let before: Result<usize> = fetched();
    one.kill()?;
    runner.kill()?;
    until("the heir runs it", || {
        ensure!(runs(heir)?, "{:?}", heir.running("heirloom")?);
        Ok(())
    })?;
    ensure!(fetched()? == before?, "it fetched an image");
    one.start()?;
    runner.start()?;
    lab.settle("heirloom", 1)?;
    lab.ok("service rm heirloom").map(drop)
}

//! Follows a task from pending to removed, and reads each write at once on the other managers.

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::{Lab, Node, docker, signal, tools, until};

const IMAGE: &str = "followed:1";

fn get(node: &Node, path: &str) -> Result<Value> {
    let (status, body) = node.api("GET", path, b"")?;
    ensure!(status == 200, "{path} on {}: {status} {body}", node.name);
    Ok(body)
}

/// Waits until the task with this ID is in a state, and returns it.
fn in_state(node: &Node, id: &str, state: &str) -> Result<Value> {
    until(&format!("task {id} is {state}"), || {
        let task = get(node, &format!("/tasks/{id}"))?;
        ensure!(task["Status"]["State"] == state, "{task:#}");
        Ok(task)
    })
}

/// Creates a service on the first node that waits for a label of its name. Returns its pending task.
fn create_pending(lab: &Lab, name: &str, options: &[&str], command: &[&str]) -> Result<Value> {
    let create = format!("service create -d --no-resolve-image --name {name} --constraint node.labels.{name}==yes");
    let create: Vec<&str> = create.split(' ').chain(["--restart-condition", "none"]).collect();
    docker(&lab.nodes[0], &[&create[..], options, &[IMAGE], command].concat())?;

    let tasks = get(&lab.nodes[1], &format!("/tasks?filters=%7B%22service%22%3A%5B%22{name}%22%5D%7D"))?;
    ensure!(tasks[0]["Status"]["State"] == "pending", "{tasks:#}");
    Ok(tasks[0].clone())
}

pub(crate) fn task_is_followed_from_pending_to_removed(lab: &mut Lab) -> Result<()> {
    let archive = tools::archive(&lab.nodes[0].directory, IMAGE, &json!({}))?;
    lab.ok(&format!("image load {}", archive.display()))?;
    let home = &lab.nodes[0];

    let options = "--health-interval 200ms --health-retries 1 --health-start-period 10m --stop-grace-period 1s";
    let mut options: Vec<&str> = options.split(' ').collect();
    options.extend(["--health-cmd", "test -s /state/well", "--mount", "type=tmpfs,target=/state"]);
    let pending = create_pending(lab, "probed", &options, &["sleep", "600"])?;
    let id = pending["ID"].as_str().context("expected an ID")?;

    lab.ok(&format!("node update --label-add probed=yes {}", home.name))?;
    let starting = in_state(&lab.nodes[2], id, "starting")?;
    let container = starting["Status"]["ContainerStatus"]["ContainerID"].as_str().context("expected a container")?;
    until("the container runs", || docker(home, &["exec", container, "/bin/sh", "-c", "echo 1 >/state/well"]))?;
    in_state(home, id, "running")?;
    let shown = get(home, &format!("/containers/{container}/json"))?;
    ensure!(shown["HostConfig"]["Mounts"][0]["Target"] == "/state", "{shown:#}");

    // The failed check may stop the container before the command has ended.
    let _ = docker(home, &["exec", container, "/bin/sh", "-c", ": >/state/well"]);
    let failed = in_state(&lab.nodes[2], id, "failed")?;
    ensure!((&failed["ID"], &failed["CreatedAt"]) == (&pending["ID"], &pending["CreatedAt"]), "{pending:#} {failed:#}");

    lab.ok("service rm probed")?;
    lab.ok(&format!("node update --label-rm probed {}", home.name))?;
    until("all events are published", || {
        let events = format!("events --since 1 --until 0s --filter container={container} --format {{{{.Action}}}}");
        let events = docker(home, &events.split(' ').collect::<Vec<_>>())?;
        let actions: Vec<&str> = events.lines().filter(|action| !action.starts_with("exec_")).collect();
        let expected = "create,start,health_status: healthy,health_status: unhealthy,kill,die,stop,destroy";
        ensure!(actions.join(",") == expected, "{events}");
        Ok(())
    })?;

    // A task gets another ID if it starts on another node than the service's author, but its first ID still works.
    let pending = create_pending(lab, "elsewhere", &[], &["/bin/sh", "-c", "exit 0"])?;
    lab.ok(&format!("node update --label-add elsewhere=yes {}", lab.nodes[2].name))?;
    let complete = in_state(&lab.nodes[1], pending["ID"].as_str().context("expected an ID")?, "complete")?;
    ensure!(complete["CreatedAt"] == pending["CreatedAt"], "{pending:#} {complete:#}");

    lab.ok("service rm elsewhere")?;
    lab.ok(&format!("node update --label-rm elsewhere {}", lab.nodes[2].name))?;
    Ok(())
}

pub(crate) fn every_manager_finds_an_acknowledged_write(lab: &mut Lab) -> Result<()> {
    let [writer, _, reader] = &lab.nodes[..] else { anyhow::bail!("expected three nodes") };
    for number in 0..10 {
        // The reader is stopped for a moment, so the other node acknowledges the write, and the read races with it.
        let name = format!("recent{number}");
        let pid = reader.pid()?;
        signal(pid, Signal::SIGSTOP)?;
        let created =
            writer.api("POST", "/configs/create", json!({ "Name": name, "Data": "YQ==" }).to_string().as_bytes());
        signal(pid, Signal::SIGCONT)?;
        ensure!(created?.0 == 201, "config {name} was not created");

        get(reader, &format!("/configs/{name}"))?;
        lab.ok(&format!("config rm {name}"))?;
    }
    Ok(())
}

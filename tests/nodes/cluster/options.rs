//! Tests container options, health checks and volumes with real containers.

pub(crate) mod runtime;

use std::collections::BTreeSet;
use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::support::lone::Lone;
use crate::support::{Lab, Node, PROGRAM, dns, docker, text, tools, until};

/// The image that contains the shell tools. It has no default command.
const TOOLS: &str = "tools:1";
/// The same image with a health check that tests for a file.
const CHECKED: &str = "checked:1";

/// Creates a directory that containers on all nodes can mount, and loads both images on the first node.
fn directory(lab: &Lab, name: &str) -> Result<PathBuf> {
    let directory = lab.nodes[0].directory.with_file_name(format!("options-{name}"));
    fs::create_dir_all(&directory)?;
    std::os::unix::fs::chown(&directory, Some(0), Some(0))?;
    let check = json!({ "Test": ["CMD-SHELL", "test -e /out/ok"], "Interval": 300_000_000, "Retries": 2 });

    for (image, config) in [(TOOLS, json!({})), (CHECKED, json!({ "Healthcheck": check }))] {
        let archive = tools::archive(&directory, image, &config)?;
        lab.ok(&format!("image load {}", archive.display()))?;
    }

    Ok(directory)
}

/// Writes the container's script into the directory that is mounted at `/out`.
fn script(directory: &Path, text: &str) -> Result<()> {
    Ok(fs::write(directory.join("run"), text)?)
}

/// Returns all tasks of a service, the newest first, as a node sees them.
fn tasks(node: &Node, service: &str) -> Result<Vec<Value>> {
    let (_, tasks) = node.api("GET", &format!("/tasks?filters=%7B%22service%22%3A%5B%22{service}%22%5D%7D"), b"")?;
    Ok(tasks.as_array().context("expected a list of tasks")?.clone())
}

fn in_state<'a>(tasks: &'a [Value], state: &str) -> Vec<&'a Value> {
    tasks.iter().filter(|task| task["Status"]["State"] == state).collect()
}

/// Waits until a container has written a file, and returns the contents.
fn written(path: &Path) -> Result<String> {
    until(&format!("{} is written", path.display()), || {
        let text = fs::read_to_string(path)?;
        ensure!(!text.is_empty(), "the file is empty");
        Ok(text)
    })
}

/// Options for the service `seen`. The effect of each option is visible inside the container.
const SEEN_OPTIONS: [&str; 30] = [
    "--mount",
    "type=tmpfs,target=/t,tmpfs-size=1m,tmpfs-mode=0700",
    "--hostname",
    "{{.Node.Hostname}}-{{.Task.Slot}}",
    "--env",
    "WHO={{.Task.Name}} of {{.Service.Name}}",
    "--cap-drop",
    "CHOWN",
    "--cap-add",
    "SYS_TIME",
    "--ulimit",
    "nofile=77:99",
    "--sysctl",
    "net.core.somaxconn=77",
    "--host",
    "db:10.9.8.7",
    "--dns-search",
    "example.org",
    "--dns-option",
    "timeout:7",
    "--group",
    "logs",
    "--init",
    "--read-only",
    "--log-driver",
    "json-file",
    "--log-opt",
    "max-size=8k",
    "--log-opt",
    "max-file=2",
];

pub(crate) fn container_options_take_effect(lab: &mut Lab) -> Result<()> {
    let out = directory(lab, "seen")?;
    script(
        &out,
        "cat /proc/self/status > /out/status\n\
         ulimit -n > /out/soft; ulimit -Hn > /out/hard\n\
         cat /etc/hosts > /out/hosts; cat /etc/resolv.conf > /out/resolv; cat /proc/self/mounts > /out/mounts\n\
         cat /proc/sys/net/core/somaxconn > /out/sysctl; cat /proc/1/comm > /out/first; id -G > /out/groups\n\
         echo \"$WHO\" > /out/who; cat /proc/sys/kernel/hostname >> /out/who\n\
         touch /x 2>/dev/null && echo writable > /out/root || echo read-only > /out/root\n\
         dd if=/dev/zero of=/t/big bs=1024 count=2048 2>/dev/null && echo all > /out/tmpfs || echo full > /out/tmpfs\n\
         touch /ro/x 2>/dev/null && echo writable > /out/bind || echo read-only > /out/bind\n\
         (while :; do echo 0123456789012345678901234567890123456789; done | dd bs=4096 count=1024 2>/dev/null)\n\
         echo > /out/done; exec sleep 600\n",
    )?;

    let bind = format!("type=bind,source={},target=/out", out.display());
    let template = out.with_file_name("options-{{.Service.Name}}");
    let only = format!("type=bind,source={},target=/ro,readonly", template.display());
    let mounts = ["--constraint", "node.hostname==node1", "--mount", &bind, "--mount", &only];
    let command = [TOOLS, "/bin/sh", "/out/run"];
    let create = [&["service", "create", "--detach", "--name", "seen"][..], &mounts, &SEEN_OPTIONS, &command].concat();
    docker(&lab.nodes[0], &create)?;

    written(&out.join("done"))?;
    let seen = |name: &str| fs::read_to_string(out.join(name)).with_context(|| name.to_owned());
    let status = seen("status")?;
    let bounding = status.lines().find_map(|line| line.strip_prefix("CapBnd:")).context("expected a bounding set")?;
    let bounding = u64::from_str_radix(bounding.trim(), 16)?;
    ensure!(bounding & 1 == 0, "CAP_CHOWN was not dropped: {bounding:x}");
    ensure!(bounding & (1 << 25) != 0, "CAP_SYS_TIME was not added: {bounding:x}");
    ensure!(status.contains("NoNewPrivs:\t1"), "{status}");
    ensure!((seen("soft")?.trim(), seen("hard")?.trim()) == ("77", "99"), "{} {}", seen("soft")?, seen("hard")?);
    ensure!(seen("hosts")?.contains("10.9.8.7\tdb"), "{}", seen("hosts")?);

    let resolv = seen("resolv")?;
    ensure!(resolv.contains("search shoal.internal example.org") && resolv.contains("options timeout:7"), "{resolv}");
    let mounts = seen("mounts")?;
    ensure!(mounts.lines().any(|line| line.contains(" /t tmpfs ") && line.contains("size=1024k")), "{mounts}");
    ensure!(seen("sysctl")?.trim() == "77", "{}", seen("sysctl")?);
    ensure!(seen("first")?.trim() != "sh", "the command is the first process in spite of --init");
    ensure!(seen("groups")?.split_whitespace().any(|group| group == "1300"), "{}", seen("groups")?);
    ensure!(seen("root")?.trim() == "read-only" && seen("bind")?.trim() == "read-only");
    ensure!(seen("tmpfs")?.trim() == "full", "the tmpfs size limit was not enforced");

    let who = seen("who")?;
    ensure!(who.starts_with("seen.1.") && who.ends_with(" of seen\nnode1-1\n"), "{who}");

    // The task writes 4 MiB. Log rotation keeps two files of 8 kB, plus at most one write in each.
    let logged = log_bytes(&lab.nodes[0].directory.join("data/containers"), &lab.nodes[0].running("seen")?)?;
    ensure!((1..256 * 1024).contains(&logged), "{logged} bytes of output are kept");

    lab.ok("service rm seen")?;
    Ok(())
}

/// Returns the size of the log files of the first of these tasks.
fn log_bytes(containers: &Path, tasks: &[Value]) -> Result<u64> {
    let id = tasks.first().and_then(|task| task["ID"].as_str()).context("expected a task")?;
    let mut total = 0;
    for entry in fs::read_dir(containers.join("containers").join(id))? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().contains("log") && entry.metadata()?.is_file() {
            total += entry.metadata()?.len();
        }
    }

    Ok(total)
}

pub(crate) fn health_check_gates_and_replaces_task(lab: &mut Lab) -> Result<()> {
    let out = directory(lab, "health")?;
    let bind = format!("type=bind,source={},target=/out", out.display());

    // Test the service's own health check first, then the image's health check.
    let own = "--health-cmd /out/check --health-interval 300ms --health-retries 2";
    script(&out, "exec sleep 600\n")?;
    fs::write(out.join("check"), "#!/bin/sh\ntest -e /out/ok\n")?;
    fs::set_permissions(out.join("check"), std::os::unix::fs::PermissionsExt::from_mode(0o755))?;

    for (name, image, check) in [("checked", TOOLS, own), ("inherits", CHECKED, "")] {
        let _ = fs::remove_file(out.join("ok"));

        // The start period keeps the task from becoming unhealthy before the test has seen it start.
        let patient = format!("--health-start-period 20s --restart-delay 100ms --mount {bind}");
        lab.ok(&format!("service create --detach --name {name} {check} {patient} {image} /bin/sh /out/run"))?;
        let node = &lab.nodes[1];
        until("the task is starting", || {
            let tasks = tasks(node, name)?;
            ensure!(in_state(&tasks, "starting").len() == 1, "{tasks:#?}");
            Ok(())
        })?;
        ensure!(dns::ask(node, name)?.addresses.is_empty(), "{name} is in DNS before it is healthy");

        fs::write(out.join("ok"), "")?;
        lab.settle(name, 1)?;
        let first = lab.nodes[0].running(name)?[0]["ID"].clone();
        until("the service is in DNS", || {
            ensure!(dns::ask(node, name)?.addresses.len() == 1, "{name} is not in DNS");
            Ok(())
        })?;

        fs::remove_file(out.join("ok"))?;
        until("the unhealthy task is stopped", || {
            let tasks = tasks(node, name)?;
            let failed = in_state(&tasks, "failed");
            let ended = failed.iter().find(|task| task["ID"] == first).context("the task has not failed")?;
            ensure!(ended["Status"]["Err"] == "task: unhealthy container", "{ended:#?}");
            ensure!(tasks.iter().any(|task| task["ID"] != first), "the task was not replaced");
            Ok(())
        })?;

        fs::write(out.join("ok"), "")?;
        lab.settle(name, 1)?;
        lab.ok(&format!("service rm {name}"))?;
    }

    // With the image's health check disabled, the task runs although the check would fail.
    fs::remove_file(out.join("ok"))?;
    lab.ok(&format!("service create --detach --name off --no-healthcheck --mount {bind} {CHECKED} /bin/sh /out/run"))?;
    lab.settle("off", 1)?;
    lab.ok("service rm off")?;
    Ok(())
}

pub(crate) fn tcp_and_http_health_checks_work(lab: &mut Lab) -> Result<()> {
    lab.ok("service create --detach --name http --replicas 3 --health-http 80/any --health-interval 1s whoami:latest")?;
    lab.ok("service create --detach --name tcp --replicas 3 --health-tcp 80 --health-interval 1s whoami:latest")?;
    let never = "--health-tcp 81 --health-interval 200ms --health-retries 2 --restart-condition none";
    lab.ok(&format!("service create --detach --name never {never} whoami:latest"))?;
    lab.settle("http", 3)?;
    lab.settle("tcp", 3)?;
    until("the task with the closed port is no longer restarted", || {
        let tasks = tasks(&lab.nodes[2], "never")?;
        let failed = in_state(&tasks, "failed");
        let why = "task: unhealthy container; given up after 1 attempt";
        ensure!(failed.len() == 1 && failed[0]["Status"]["Err"] == why, "{tasks:#?}");
        Ok(())
    })?;
    ensure!(lab.nodes[2].running("never")?.is_empty());

    ["http", "tcp", "never"].iter().try_for_each(|name| lab.ok(&format!("service rm {name}")).map(drop))
}

/// A restarted daemon must not remove healthy tasks from DNS.
pub(crate) fn health_survives_daemon_restart(lab: &mut Lab) -> Result<()> {
    let check = "--health-http 80/ --health-interval 1s --constraint node.hostname==node2";
    lab.ok(&format!("service create --detach --name kept {check} whoami:latest"))?;
    lab.settle("kept", 1)?;
    let before = lab.nodes[0].running("kept")?[0]["ID"].clone();

    // Any node can report the health of a task on another node.
    let path = format!("/containers/{}/json", before.as_str().context("expected an ID")?);
    let health = lab.nodes[0].api("GET", &path, b"")?.1["State"]["Health"].clone();
    ensure!(health["Status"] == "healthy" && health["FailingStreak"] == 0, "{health}");

    let last = health["Log"].as_array().and_then(|log| log.last()).context("expected a health check result")?;
    ensure!(last["ExitCode"] == 0 && last["Output"].as_str().is_some_and(|printed| printed.contains("200")), "{last}");
    lab.nodes[1].kill()?;
    lab.nodes[1].start()?;
    lab.settle("kept", 1)?;
    let after = lab.nodes[0].running("kept")?[0]["ID"].clone();
    ensure!(before == after, "another task runs: {before} became {after}");

    lab.ok("service rm kept")?;
    Ok(())
}

/// In a user namespace, root is unprivileged on the host, but networks, secrets, devices and bind mounts still work.
pub(crate) fn user_namespace_keeps_features(lab: &mut Lab) -> Result<()> {
    let out = directory(lab, "users")?;
    script(
        &out,
        "cat /proc/self/uid_map > /out/ids; cat /run/secrets/key > /out/secret\n\
         dd if=/dev/zero of=/dev/own count=1 2> /out/device; getent hosts answers > /out/address\n\
         echo > /out/done; exec sleep 600\n",
    )?;

    fs::write(out.join("key"), "hunter2")?;
    lab.ok(&format!("secret create key {}", out.join("key").display()))?;
    lab.ok("service create --detach --name answers --userns private --health-http 80/ whoami:latest")?;
    lab.settle("answers", 1)?;
    let uses =
        format!("--secret key --device /dev/full:/dev/own --mount type=bind,source={},target=/out", out.display());
    lab.ok(&format!("service create --detach --name users --userns private {uses} {TOOLS} /bin/sh /out/run"))?;

    written(&out.join("done"))?;
    let seen = |name: &str| fs::read_to_string(out.join(name)).with_context(|| name.to_owned());
    let ids: Vec<u32> = seen("ids")?.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
    ensure!(ids[0] == 0 && ids[1] >= 0x80000 && ids[2] == 65_536, "{ids:?}");
    ensure!(seen("secret")? == "hunter2" && seen("device")?.contains("No space left"), "{}", seen("device")?);
    ensure!(seen("address")?.contains("answers"), "{}", seen("address")?);
    ensure!(
        std::os::unix::fs::MetadataExt::uid(&fs::metadata(out.join("done"))?) == 0,
        "a file written by the container's root is not owned by root"
    );

    let missing = "service create --detach --name missing --device /dev/no-such --restart-condition none whoami:latest";
    lab.ok(missing)?;
    until("the missing device is reported", || {
        let printed = lab.ok("service ps --no-trunc missing")?;
        ensure!(printed.contains("/dev/no-such cannot be found"), "{printed}");
        Ok(())
    })?;

    ["service rm answers", "service rm users", "service rm missing", "secret rm key"]
        .iter()
        .try_for_each(|line| lab.ok(line).map(drop))
}

pub(crate) fn exit_reason_is_reported(lab: &mut Lab) -> Result<()> {
    let out = directory(lab, "ends")?;
    let bind = format!("type=bind,source={},target=/out", out.display());

    for (name, script_text, limit, expected) in [
        ("code", "exit 7\n", "", "task: non-zero exit (7)"),
        ("signal", "kill -9 $$\n", "--init", "task: non-zero exit (137)"),
        ("memory", "exec dd if=/dev/zero of=/dev/null bs=128M count=1\n", "--limit-memory 16m", "OOM killed"),
    ] {
        script(&out, script_text)?;
        let create = format!("service create --detach --name {name} --restart-condition none {limit} --mount {bind}");
        lab.ok(&format!("{create} {TOOLS} /bin/sh /out/run"))?;

        until("the exit is reported", || {
            let tasks = tasks(&lab.nodes[1], name)?;
            let failed = in_state(&tasks, "failed");
            let error = failed.first().and_then(|task| task["Status"]["Err"].as_str()).unwrap_or_default();
            ensure!(error.contains(expected), "{name}: {error:?}, {tasks:#?}");
            Ok(())
        })?;

        let task = tasks(&lab.nodes[1], name)?[0].clone();
        check_event(lab, &task, "die", true)?;
        check_event(lab, &task, "oom", name == "memory")?;

        lab.ok(&format!("service rm {name}"))?;
    }
    Ok(())
}

/// Checks whether the node that ran a task reports this event for it.
fn check_event(lab: &Lab, task: &Value, event: &str, expected: bool) -> Result<()> {
    let is_home = |node: &&Node| node.api("GET", "/info", b"").is_ok_and(|(_, info)| info["ID"] == task["NodeID"]);
    let home = lab.nodes.iter().find(is_home).context("the task's node was not found")?;
    let id = task["ID"].as_str().context("expected an ID")?;
    until(&format!("{event} of {id} is reported: {expected}"), || {
        let filters = ["--filter", &format!("event={event}"), "--filter", &format!("container={id}")];
        let reported = docker(home, &[&["events", "--since", "10m", "--until", "0s"][..], &filters].concat())?;
        ensure!(reported.contains(&format!("container {event} {id}")) == expected, "{reported:?}");
        Ok(())
    })
}

pub(crate) fn volume_keeps_data_and_pins_tasks(lab: &mut Lab) -> Result<()> {
    let out = directory(lab, "volumes")?;
    let bind = format!("type=bind,source={},target=/out", out.display());
    script(&out, "cat /data/seed /data/kept > /out/found 2>/dev/null; echo kept >> /data/kept; exec sleep 600\n")?;
    let volume = "type=volume,source=store,target=/data,volume-label=tier=one";
    let placed = "--constraint node.hostname!=node1 --replicas 1";
    lab.ok(&format!(
        "service create --detach --name store {placed} --mount {volume} --mount {bind} {TOOLS} /bin/sh /out/run"
    ))?;

    lab.settle("store", 1)?;
    ensure!(written(&out.join("found"))? == "from the image\n", "{}", written(&out.join("found"))?);
    let first = lab.nodes[0].running("store")?[0].clone();
    let holder = lab.nodes[1..].iter().find(|node| volumes(node).is_ok_and(|names| names == ["store"])).cloned();
    let holder = holder.context("no node has the volume")?;

    // A replacement task finds the data of the previous task.
    lab.ok("service update --detach --force store")?;
    until("a replacement runs", || {
        let running = lab.nodes[0].running("store")?;
        ensure!(running.len() == 1 && running[0]["ID"] != first["ID"], "{running:#?}");
        ensure!(fs::read_to_string(out.join("found"))? == "from the image\nkept\n");
        Ok(())
    })?;

    // Additional slots run on the volume's node.
    lab.ok("service scale --detach store=3")?;
    lab.settle("store", 3)?;
    let nodes: Vec<Value> = lab.nodes[0].running("store")?.iter().map(|task| task["NodeID"].clone()).collect();
    ensure!(nodes.iter().all(|node| *node == nodes[0]), "{nodes:?}");

    lab.ok("service scale --detach store=1")?;
    lab.settle("store", 1)?;

    let printed = text(&holder.command("volume rm store")?);
    ensure!(printed.contains("in use"), "{printed}");

    let printed = lab.fails("volume rm --force store")?;
    ensure!(printed.contains("in use") || printed.contains("lives on node"), "{printed}");

    lab.ok(&format!("node update --availability drain {}", holder.name))?;

    let waits = format!("waits for volume store on node {}, which is drained", holder.name);
    until("the task waits for the volume", || {
        let printed = lab.ok("service ps --no-trunc store")?;
        ensure!(printed.contains(&waits), "{printed}");
        let why = lab.ok("why store.1")?;
        ensure!(why.contains(&waits), "{why}");
        ensure!(lab.nodes[0].running("store")?.is_empty(), "the task runs on another node");
        Ok(())
    })?;

    lab.ok(&format!("node update --availability active {}", holder.name))?;
    lab.settle("store", 1)?;
    until("the third task has read the volume", || {
        let found = fs::read_to_string(out.join("found"))?;
        ensure!(found.starts_with("from the image\nkept\nkept\n"), "{found}");
        Ok(())
    })?;

    lab.ok("service rm store")?;
    until("nothing runs", || {
        ensure!(tasks(&lab.nodes[0], "store").is_err() || lab.nodes[0].running("store")?.is_empty());
        Ok(())
    })?;

    let inspected = text(&holder.command("volume inspect store")?);
    ensure!(inspected.contains("\"tier\": \"one\"") && inspected.contains("_data"), "{inspected}");
    until("the volume is removed", || {
        let output = holder.command("volume prune --all")?;
        ensure!(output.status.success() && volumes(&holder)?.is_empty(), "{}", text(&output));
        Ok(())
    })
}

/// Force-removing the volume of a down node creates a new, empty volume elsewhere. The old node keeps its data until
/// the operator removes it there.
pub(crate) fn force_removes_volume_of_dead_node(lab: &mut Lab) -> Result<()> {
    let out = directory(lab, "lost")?;
    let bind = format!("type=bind,source={},target=/out", out.display());
    script(&out, "cat /data/kept > /out/found 2>&1; echo kept >> /data/kept; exec sleep 600\n")?;
    let mounts = format!("--mount type=volume,source=lost,target=/data --mount {bind}");
    lab.ok(&format!(
        "service create --detach --name lost --constraint node.hostname!=node1 {mounts} {TOOLS} /bin/sh /out/run"
    ))?;

    lab.settle("lost", 1)?;
    let holder = lab.nodes[1..].iter().find(|node| volumes(node).is_ok_and(|names| names == ["lost"])).cloned();
    let holder = holder.context("no node has the volume")?;
    let printed = lab.fails("volume rm --force lost")?;
    ensure!(printed.contains("in use"), "--force must not remove a volume from a live node: {printed}");

    holder.kill()?;

    let waits = format!("waits for volume lost on node {}, which is down", holder.name);
    until("the task waits for the volume", || {
        let printed = lab.ok("service ps --no-trunc lost")?;
        ensure!(printed.contains(&waits), "{printed}");
        Ok(())
    })?;

    let printed = lab.fails("volume rm lost")?;
    ensure!(printed.contains("in use"), "{printed}");
    fs::remove_file(out.join("found"))?;
    lab.ok("volume rm --force lost")?;
    until("the task runs elsewhere with an empty volume", || {
        ensure!(lab.nodes[0].running("lost")?.len() == 1, "the task is not running");
        let found = fs::read_to_string(out.join("found"))?;
        ensure!(found.contains("No such file"), "{found:?}");
        Ok(())
    })?;

    holder.start()?;
    lab.settle("lost", 1)?;
    let standby = lab.nodes[1..].iter().find(|node| node.name != holder.name).context("expected a third node")?;
    until("the restarted node shows the volume's new node", || {
        let printed = text(&holder.command("volume ls")?);
        ensure!(printed.lines().any(|line| line.contains("lost") && line.contains(&standby.name)), "{printed}");
        Ok(())
    })?;

    lab.ok("service rm lost")?;
    for node in [&holder, standby] {
        until("the volume is removed", || {
            let output = node.command("volume rm lost")?;
            ensure!(output.status.success(), "{}", text(&output));
            Ok(())
        })?;
    }
    Ok(())
}

fn volumes(node: &Node) -> Result<Vec<String>> {
    let output = node.command("volume ls --quiet")?;
    ensure!(output.status.success(), "{}", text(&output));
    Ok(text(&output).lines().map(str::to_owned).collect())
}

pub(crate) fn docker_cli_manages_volumes(lab: &mut Lab) -> Result<()> {
    let one = &lab.nodes[0];
    let two = &lab.nodes[1];
    docker(one, &["volume", "create", "--label", "a=b", "mine"])?;
    ensure!(docker(one, &["volume", "ls", "--quiet"])?.trim() == "mine");
    ensure!(docker(one, &["volume", "inspect", "mine"])?.contains("/volumes/mine/_data"));
    until("the other node knows the volume", || {
        let output = two.command("volume create mine")?;
        let printed = text(&output);
        ensure!(!output.status.success() && printed.contains("lives on node"), "{printed}");
        Ok(())
    })?;

    // A service that mounts the volume runs on the volume's node.
    lab.ok("service create --detach --name near --mount source=mine,target=/mine whoami:latest")?;
    lab.settle("near", 1)?;
    let (_, info) = one.api("GET", "/info", b"")?;
    ensure!(one.running("near")?[0]["NodeID"] == info["Swarm"]["NodeID"]);

    lab.ok("service rm near")?;
    until("the volume is no longer in use", || docker(one, &["volume", "rm", "mine"]))?;
    ensure!(docker(one, &["volume", "ls", "--quiet"])?.trim().is_empty());

    docker(one, &["volume", "prune", "--force"])?;
    Ok(())
}

/// The node forwards queries for unknown names to the DNS servers in the service's spec.
pub(crate) fn task_uses_custom_dns_servers() -> Result<()> {
    let node = Lone::start()?;
    let out = node.path("out");
    fs::create_dir(&out)?;
    node.ok(&format!("image load {}", tools::archive(&out, TOOLS, &json!({}))?.display()))?;
    script(
        &out,
        "getent ahostsv4 far.example.org > /out/found; \
         until getent ahostsv4 asks > /out/own; do sleep 0.1; done; echo > /out/done\n",
    )?;

    let server = node.inside(|| UdpSocket::bind("127.0.0.1:53"))??;
    server.set_read_timeout(Some(Duration::from_millis(50)))?;
    let bind = format!("--restart-condition none --mount type=bind,source={},target=/out", out.display());
    node.ok(&format!("service create --detach --name asks --dns 127.0.0.1 {bind} {TOOLS} /bin/sh /out/run"))?;
    let mut asked = BTreeSet::new();
    until("the task has sent its queries", || {
        while let Some(name) = dns::answer_one(&server, [192, 0, 2, 77])? {
            asked.insert(name);
        }
        Ok(fs::read_to_string(out.join("done"))?)
    })?;

    let found = fs::read_to_string(out.join("found"))?;
    let own = fs::read_to_string(out.join("own"))?;
    ensure!(found.starts_with("192.0.2.77 "), "{found:?}, queries: {asked:?}");
    ensure!(asked.contains("far.example.org") && !asked.iter().any(|name| name.contains("asks")), "{asked:?}");
    ensure!(own.starts_with("10."), "the service name did not resolve: {own:?}");
    Ok(())
}

/// If the kernel cannot enforce a limit, the task is rejected unless the node runs with `--limits-where-possible`.
pub(crate) fn unenforceable_limit_needs_opt_in() -> Result<()> {
    if !Path::new("/sys/fs/cgroup/memory").exists() {
        println!("     (not tried: the controllers of cgroup v2 cannot be taken away from one process)");
        return Ok(());
    }

    let mut node = Lone::start()?;
    node.stop()?;
    let without = "umount /sys/fs/cgroup/memory && exec \"$0\" \"$@\"";
    let words = ["unshare", "--mount", "--propagation", "private", "sh", "-c", without, PROGRAM];
    node.program = words.map(str::to_owned).to_vec();
    node.up()?;
    node.ok("service create --detach --name web --limit-memory 64m tiny:1")?;
    until("the missing controller is reported", || {
        let printed = node.ok("service ps --no-trunc web")?;
        ensure!(printed.contains("the limit on memory cannot be enforced"), "{printed}");
        Ok(())
    })?;

    node.stop()?;
    node.arguments = vec!["--limits-where-possible".to_owned()];
    node.up()?;
    node.settle(1)?;
    Ok(())
}

//! Tests that the options of a service take effect in its containers.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::hosts::{Host, Hosts};
use crate::support::lone::Lone;
use crate::support::scripted::{TOOLS, directory, script, written};
use crate::support::shell::{IDLE, shell, wait_for_output};
use crate::support::{Lab, PROGRAM, docker, tools, until};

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

/// Only a service's labels give access to the host, and a task in the host's PID namespace leaves no process behind.
pub(crate) fn labels_give_access_to_the_host(lab: &mut Lab) -> Result<()> {
    let out = directory(lab, "host-access")?;
    script(
        &out,
        "sleep 86417 & seen=seen\n\
         [ -c /dev/kmsg ] && seen=$seen,devices; [ $PPID -gt 1 ] && seen=$seen,processes\n\
         echo $seen > /out/$SHOAL_SERVICE; exec sleep 600\n",
    )?;
    let config = json!({ "Labels": { "shoal.privileged": "on", "shoal.pid": "host" } });
    lab.ok(&format!("image load {}", tools::archive(&out, "grasping:1", &config)?.display()))?;

    let options = format!("--detach --stop-grace-period 1s --mount type=bind,source={},target=/out", out.display());
    let services = [
        ("by-image", "", "seen"),
        ("privileged", "--container-label shoal.privileged=on", "seen,devices"),
        ("host-pids", "--container-label shoal.pid=host", "seen,processes"),
    ];
    for (name, label, _) in services {
        lab.ok(&format!("service create --name {name} {options} {label} grasping:1 /bin/sh /out/run"))?;
    }
    for (name, _, expected) in services {
        let seen = written(&out.join(name))?;
        ensure!(seen.trim() == expected, "{name}: {seen}");
    }

    let await_children = |expected: usize| {
        until(&format!("{expected} children are running"), || {
            let commands = fs::read_dir("/proc")?.flatten().flat_map(|entry| fs::read(entry.path().join("cmdline")));
            let count = commands.filter(|command| command.ends_with(b"sleep\x0086417\0")).count();
            ensure!(count == expected, "{count} are running");
            Ok(())
        })
    };
    await_children(services.len())?;
    lab.ok("service rm by-image privileged host-pids")?;
    await_children(0)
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

pub(crate) fn docker_socket_maps_to_node_socket(hosts: &mut Hosts) -> Result<()> {
    // The test must not talk to a real Docker daemon on this machine.
    if Path::new("/var/run/docker.sock").exists() {
        println!("     (not tried: this machine has Docker's socket)");
        return Ok(());
    }

    let first = &hosts.hosts[0];
    let bind = "type=bind,src=/var/run/docker.sock,dst=/var/run/docker.sock";
    let create = "shoal service create --constraint node.hostname==node1";
    let created = shell(first, &format!("{create} --name tool --mount {bind} {IDLE}"))?;
    ensure!(created.contains("node's shoal socket"), "{created}");

    shell(first, &format!("{create} --name private --userns private {IDLE}"))?;
    let updated = shell(first, &format!("shoal service update --mount-add {bind},readonly private"))?;
    ensure!(updated.contains("node's shoal socket"), "{updated}");

    let tasks = [hosts.settle("tool", 1)?, hosts.settle("private", 1)?].concat();
    let check_sockets = |host: &Host| {
        for (task, mode) in tasks.iter().zip(["rw", "ro"]) {
            let ask = format!("shoal exec {task} curl -s --unix-socket /var/run/docker.sock http://x/services");
            wait_for_output(host, &ask, &["\"tool\""])?;
            let mounts = format!("shoal exec {task} cat /proc/self/mountinfo");
            wait_for_output(host, &mounts, &[&format!("docker.sock {mode},")])?;
        }
        anyhow::Ok(())
    };

    let first = &mut hosts.hosts[0];
    check_sockets(first)?;
    first.restart(Path::new(PROGRAM))?;
    check_sockets(first).context("after a restart")?;

    first.signal(Signal::SIGKILL)?;
    first.ended()?;
    first.up(&[])?;
    check_sockets(first).context("after a crash")?;

    first.ok("service rm tool private")?;
    hosts.ready()?;
    Ok(())
}

//! Checks the objects that [`super::record`] has created in a cluster, by the format that introduced them.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{backups, prints};
use crate::support::hosts::{Host, Hosts};
use crate::support::until;
use crate::upgrade::standalone;

/// The first format whose archive has the services `bound`, `unnamed` and `pair`.
pub(super) const TASK_DATA_FORMAT: u64 = 18;

/// Checks all objects of a cluster with this format. Some checks change their objects, so call this only once.
pub(super) fn check(hosts: &Hosts, format: u64) -> Result<()> {
    check_format_1_objects(hosts)?;
    if format >= 5 {
        check_format_5_objects(hosts)?;
    }
    if format >= 15 {
        check_format_15_objects(hosts)?;
    }
    if format >= 16 {
        check_format_16_objects(hosts)?;
    }
    if format >= 17 {
        check_format_17_objects(hosts)?;
    }
    if format >= 18 {
        check_format_18_objects(hosts)?;
    }
    Ok(())
}

fn check_format_1_objects(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    let database_host = &hosts.hosts[2];

    prints(manager, "service ls", &["(3/3 completed)"])?;
    let job_tasks = fs::read_to_string(hosts.path("job-tasks"))?;
    for task in manager.ok("service ps --quiet once")?.lines() {
        ensure!(job_tasks.contains(task), "a completed job ran again, as task {task}");
    }

    let app = ["\"A=b\"", "\"C=d\"", "\"x\": \"y\"", "web-conf", "node.hostname!=node3", "\"PublishedPort\": 8080"];
    prints(manager, "service inspect app", &app)?;
    prints(manager, "service inspect app", &["Healthcheck", "start-first"])?;
    prints(manager, "exec app.1 cat /etc/web.conf", &["listen 80;"])?;

    prints(manager, "service inspect db", &["\"database\"", "db-password", "\"Source\": \"data\""])?;
    prints(manager, "service ps db", &["node3"])?;
    prints(manager, "exec db.1 cat /run/secrets/db-password", &["s3cret"])?;
    prints(manager, "exec db.1 cat /data/file", &["s3cret"])?;
    prints(database_host, "volume ls", &["data", "here"])?;

    prints(manager, "network ls", &["back"])?;
    prints(manager, "node inspect node1", &["\"zone\": \"a\""])
}

fn check_format_5_objects(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    hosts.settle("safe", 1)?;
    prints(manager, "exec safe.1 cat /run/secrets/api-key", &["second"])?;
    prints(manager, "network inspect vault", &["\"Internal\": true"])?;
    prints(manager, "node inspect node3", &["\"Role\": \"worker\""])?;

    let fingerprint = manager.get("/shoal/ca")?["fingerprint"].to_string();
    ensure!(fingerprint == fs::read_to_string(hosts.path("fingerprint"))?, "the rotated CA was lost");
    Ok(())
}

fn check_format_15_objects(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    check_https(manager, "site.test", &hosts.path("site.crt"))?;

    hosts.settle("slots", 2)?;
    for task in ["slots.1", "slots.2"] {
        prints(manager, &format!("exec {task} cat /data/file"), &[task])?;
    }

    // If a year has begun since the recording, the job first makes up for the missed run.
    until("the job waits for its next run", || prints(manager, "service ls", &["yearly", "-01-01 00:00"]))?;
    prints(manager, "alert ls", &["hook"])?;
    prints(manager, "audit --tail 1000", &["alert", "slots"])?;
    standalone::check(&hosts.hosts[0])
}

fn check_format_16_objects(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    prints(manager, "failover delay", &["15s"])?;
    prints(manager, "service logs talker", &["first-words"])?;

    let root = hosts.path("internal.crt");
    ensure!(manager.ok("cert ca export")? == fs::read_to_string(&root)?, "the internal CA has another root");
    check_https(manager, "app.lan", &root)?;

    check_access(hosts).context("access keys")?;
    check_stack_history(manager).context("stack history")?;
    check_canary(hosts).context("canary")?;
    backups::check_restores(hosts).context("backups")
}

fn check_format_17_objects(hosts: &Hosts) -> Result<()> {
    wait_for_rollback(hosts).context("rolled-back update")?;
    wait_for_gpu_tasks(hosts).context("GPU reservation")?;
    backups::check_verified_branch(hosts).context("backups")
}

fn check_format_18_objects(hosts: &Hosts) -> Result<()> {
    check_loopback_port(&hosts.hosts[2]).context("loopback port")?;
    check_task_data(hosts).context("data of tasks")?;
    check_paused_update(hosts).context("paused update")?;
    backups::check_second_target(hosts).context("second backup target")?;

    until("the tmpfs has its owner", || {
        prints(&hosts.hosts[1], "exec owned_scratch.1 cat /proc/mounts", &["uid=70,gid=71"])
    })
}

pub(super) fn check_loopback_port(host: &Host) -> Result<()> {
    let request = |address| format!("curl --fail --noproxy '*' --max-time 5 http://{address}:8300/");
    until("the port answers on the loopback address", || host.shell(&request("127.0.0.1")))?;
    ensure!(host.shell(&request(&host.node.address)).is_err(), "the port is public");
    Ok(())
}

/// `bound`, `unnamed` and `pair` have written their data on the second node. No constraint keeps them there.
///
/// The path of `bound` is in `/run` and is the same directory on all hosts, so it gets no home.
pub(super) fn check_task_data(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    hosts.settle("bound", 1)?;
    prints(manager, "exec bound.1 cat /data/file", &["on the host"])?;

    hosts.settle("pair", 2)?;
    for task in ["pair.1", "pair.2"] {
        prints(manager, &format!("exec {task} cat /data/pair.1 /data/pair.2"), &["pair.1pair.2"])?;
    }

    // Format 18 has no claim for this volume, so the slot can have moved while the node was off. The files must stay.
    hosts.settle("unnamed", 1)?;
    let volumes = manager.node.directory.join("data/volumes");
    manager.shell(&format!("grep --recursive --quiet 'in the anonymous volume' '{}'", volumes.display()))?;
    Ok(())
}

fn check_paused_update(hosts: &Hosts) -> Result<()> {
    wait_for_pause(hosts)?;
    hosts.hosts[1].ok("service rollback --detach half")?;
    hosts.settle("half", 2).map(drop)
}

/// The new version of `half` exits at once. The slot that has run it must not return to the old version by itself.
pub(super) fn wait_for_pause(hosts: &Hosts) -> Result<()> {
    until("the update is paused after one slot", || {
        let service = hosts.hosts[1].get("/services/half")?;
        ensure!(service["UpdateStatus"]["State"] == "paused", "{service}");

        let tasks = hosts.hosts[1].node.running("half")?;
        let old = tasks.iter().filter(|task| task["Spec"]["ContainerSpec"]["Args"] == json!(["idle"]));
        ensure!(old.count() == 1, "{tasks:?}");
        Ok(())
    })
}

/// The failed version of `guarded` has another label and another command.
pub(super) fn wait_for_rollback(hosts: &Hosts) -> Result<()> {
    until("the update is rolled back", || {
        let service = hosts.hosts[1].get("/services/guarded")?;
        ensure!(service["UpdateStatus"]["State"] == "rollback_completed", "{service}");
        ensure!(service["Spec"]["Labels"]["tier"] == "gold", "{service}");

        let tasks = hosts.hosts[1].node.running("guarded")?;
        ensure!(tasks.len() == 2, "{tasks:?}");
        ensure!(tasks.iter().all(|task| task["Spec"]["ContainerSpec"]["Args"] == json!(["idle"])), "{tasks:?}");
        Ok(())
    })
}

/// The cluster has one GPU, and both tasks of `train` reserve a GPU.
pub(super) fn wait_for_gpu_tasks(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    until("one task has the GPU, and the other task waits", || {
        prints(manager, "service ps --no-trunc train", &["each task needs a GPU"])?;
        let tasks = manager.node.running("train")?;
        ensure!(tasks.len() == 1, "{tasks:?}");
        prints(manager, &format!("exec train.{} cat /proc/1/environ", tasks[0]["Slot"]), &["GPU=first"])
    })
}

/// Waits until a site answers with a certificate that `root` has signed.
pub(super) fn check_https(host: &Host, name: &str, root: &Path) -> Result<()> {
    let request = format!(
        "curl --fail --noproxy '*' --max-time 5 --cacert '{}' --resolve {name}:443:{} https://{name}/",
        root.display(),
        host.node.address
    );
    until(&format!("{name} answers with its certificate"), || host.shell(&request).map(drop))
}

fn check_access(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    let grants = manager.get("/shoal/access")?;
    let deploy = grants.as_array().into_iter().flatten().find(|grant| grant["name"] == "ci");
    let deploy = deploy.with_context(|| format!("the deploy key is missing: {grants}"))?;
    ensure!(deploy["role"] == "deploy" && deploy["scope"]["stacks"] == json!(["blog"]), "{deploy}");

    // sshd runs this command to get the keys that it accepts.
    let key = fs::read_to_string(hosts.path("ci.pub"))?;
    prints(manager, "system ssh-access keys", &[key.trim()])?;

    let link = manager.ok("dashboard --as support --no-open")?;
    let page = manager.shell(&format!("curl --fail --noproxy '*' --max-time 30 '{}'", link.trim()))?;
    ensure!(page.contains("with read-only access"), "{page}");
    Ok(())
}

fn check_stack_history(manager: &Host) -> Result<()> {
    wait_for_blog(manager, "second page")?;
    manager.ok("stack rollback --detach blog")?;
    wait_for_blog(manager, "first page")
}

pub(super) fn wait_for_blog(host: &Host, expected: &str) -> Result<()> {
    let request = format!("curl --fail --silent --noproxy '*' --max-time 5 http://{}:8081/", host.node.address);
    until(&format!("the blog serves its {expected}"), || {
        let page = host.shell(&request)?;
        ensure!(page == expected, "{page}");
        Ok(())
    })
}

fn check_canary(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    wait_for_canary(manager)?;
    manager.ok("service promote --detach canary")?;

    until("both tasks have the new version", || {
        let tasks = manager.node.running("canary")?;
        let updated = tasks.iter().filter(|task| task["Spec"].to_string().contains("VERSION=2")).count();
        ensure!(tasks.len() == 2 && updated == 2, "{tasks:?}");
        Ok(())
    })
}

pub(super) fn wait_for_canary(manager: &Host) -> Result<()> {
    until("the canary waits for its promotion", || {
        let status = manager.get("/shoal/services/canary/canary")?;
        ensure!(status["state"] == "holding" && status["new_tasks"] == 1 && status["old_tasks"] == 1, "{status}");
        Ok(())
    })
}

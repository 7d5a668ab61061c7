//! Tests updates, rollbacks, scaling and draining while services handle requests.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::support::lab::{PAGE, places};
use crate::support::{Lab, Node, dns, docker, inside, until};

/// The timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A client that sends requests until it is stopped, and resolves the name again for each request.
struct Load {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    thread: JoinHandle<Result<Vec<String>>>,
}

impl Load {
    fn start(node: &Node, name: &str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let done = Arc::new(AtomicU64::new(0));
        let node = node.clone();
        let name = name.to_owned();
        let stopped = Arc::clone(&stop);
        let counted = Arc::clone(&done);
        let thread = std::thread::spawn(move || {
            let mut failed = Vec::new();
            while !stopped.load(Ordering::Relaxed) {
                if let Err(error) = request(&node, &name, counted.load(Ordering::Relaxed)) {
                    failed.push(format!("{error:#}"));
                }
                counted.fetch_add(1, Ordering::Relaxed);
            }
            Ok(failed)
        });

        Self { stop, done, thread }
    }

    /// Stops the client. Returns the number of requests and the errors of the failed requests.
    fn end(self) -> Result<(u64, Vec<String>)> {
        self.stop.store(true, Ordering::Relaxed);
        let failed = self.thread.join().map_err(|_| anyhow::anyhow!("the load panicked"))??;
        Ok((self.done.load(Ordering::Relaxed), failed))
    }
}

/// Requests `/` from one task of a service, from this node's host.
fn request(node: &Node, name: &str, number: u64) -> Result<()> {
    page(node, name, number, "/")?;
    Ok(())
}

/// Requests a path from one task of a service, and returns the response.
pub(crate) fn page(node: &Node, name: &str, number: u64, path: &str) -> Result<String> {
    let answer = dns::ask(node, &format!("{name}.shoal.internal"))?;
    ensure!(!answer.addresses.is_empty(), "no address: {answer:?}");
    let address = answer.addresses[usize::try_from(number)? % answer.addresses.len()];
    let request = format!("GET {path} HTTP/1.1\r\nHost: page\r\nConnection: close\r\n\r\n");
    let page = inside(&node.namespace, move || -> std::io::Result<String> {
        let mut stream = TcpStream::connect_timeout(&SocketAddr::from((address, 80)), REQUEST_TIMEOUT)?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        stream.write_all(request.as_bytes())?;
        let mut page = String::new();
        stream.read_to_string(&mut page)?;
        Ok(page)
    })?;

    let page = page.with_context(|| format!("{address}"))?;
    ensure!(page.split(' ').nth(1) == Some("200"), "{address}: {page:?}");
    Ok(page)
}

fn service(node: &Node, name: &str) -> Result<Value> {
    Ok(node.api("GET", &format!("/services/{name}"), b"")?.1)
}

/// Waits until a rollout has this state, as all nodes see it.
fn rollout(lab: &Lab, name: &str, state: &str) -> Result<()> {
    until(&format!("the rollout of {name} is {state}"), || {
        lab.nodes.iter().try_for_each(|node| {
            let found = service(node, name)?["UpdateStatus"]["State"].clone();
            ensure!(found == state, "{}: {found}", node.name);
            Ok(())
        })
    })
}

pub(crate) fn updates_and_drains_drop_no_request(lab: &mut Lab) -> Result<()> {
    // Without a health check, a task appears in DNS when its process starts, which is before it listens.
    let create = "service create --detach --name page --replicas 6 --update-monitor 300ms --rollback-monitor 300ms";
    let health = "--health-tcp 80 --health-start-interval 100ms --health-start-period 10s";
    lab.ok(&format!("{create} --update-parallelism 2 --update-order start-first {health} {PAGE}"))?;
    lab.settle("page", 6)?;
    let load: Vec<Load> = lab.nodes[..2].iter().map(|node| Load::start(node, "page")).collect();

    // The Docker CLI shows the progress of each task, and returns when all tasks are updated.
    let shown = waits(lab, "service update --env-add COLOUR=blue page", 6)?;
    ensure!(shown.contains("6/6:"), "{shown}");

    rollout(lab, "page", "completed")?;
    ensure!(service(&lab.nodes[2], "page")?["Spec"].to_string().contains("COLOUR=blue"));
    docker(&lab.nodes[2], &["service", "rollback", "--detach", "page"])?;
    rollout(lab, "page", "rollback_completed").or_else(|_| rollout(lab, "page", "completed"))?;
    ensure!(!service(&lab.nodes[0], "page")?["Spec"].to_string().contains("COLOUR"));

    lab.settle("page", 6)?;
    lab.ok("node update --availability drain node3")?;
    until("node3 runs no task of the service", || {
        let on = |task: &Value| task["NodeID"].as_str().map(str::to_owned);
        let running = lab.nodes[0].running("page")?;
        let third = lab.nodes[2].api("GET", "/nodes/self", b"")?.1["ID"].as_str().map(str::to_owned);
        ensure!(running.len() == 6 && running.iter().all(|task| on(task) != third), "{} run", running.len());
        Ok(())
    })?;

    lab.ok("node update --availability active node3")?;
    lab.ok("service scale --detach page=9")?;
    lab.settle("page", 9)?;
    lab.ok("service scale --detach page=3")?;
    lab.settle("page", 3)?;
    std::thread::sleep(Duration::from_secs(2));
    let ended: Vec<_> = load.into_iter().map(Load::end).collect();
    lab.ok("service rm page")?;

    for (ended, node) in ended.into_iter().zip(&lab.nodes) {
        let (requests, failed) = ended?;
        println!("     {requests} requests from {}, {} failed", node.name, failed.len());
        ensure!(requests > 100 && failed.is_empty(), "{} of {requests} failed: {failed:#?}", failed.len());
    }
    Ok(())
}

pub(crate) fn failed_update_pauses_or_rolls_back(lab: &mut Lab) -> Result<()> {
    let create = "service create --detach --name bad --replicas 3 --update-monitor 2s --restart-delay 200ms";
    lab.ok(&format!("{create} {PAGE}"))?;
    lab.settle("bad", 3)?;

    // The first slot fails, and the other slots stay unchanged.
    lab.ok("service update --detach --args nonsense bad")?;
    rollout(lab, "bad", "paused")?;
    let status = service(&lab.nodes[1], "bad")?["UpdateStatus"].clone();
    let reason = status["Message"].as_str().unwrap_or_default().to_owned();
    ensure!(reason.contains("paused") && reason.contains("task"), "{status}");

    until("only the two unchanged slots are in DNS", || {
        let names = dns::ask(&lab.nodes[2], "bad.shoal.internal")?;
        ensure!(names.addresses.len() == 2, "{names:?}");
        Ok(())
    })?;
    lab.ok("service rollback --detach bad")?;
    lab.settle("bad", 3)?;

    // Repeat the update with automatic rollback.
    let addresses = || service(&lab.nodes[1], "bad").map(|service| service["Endpoint"]["VirtualIPs"].clone());
    let before = addresses()?;
    lab.ok("service update --detach --update-failure-action rollback --endpoint-mode dnsrr --args nonsense bad")?;
    rollout(lab, "bad", "rollback_completed")?;
    ensure!(before.is_array() && addresses()? == before, "the rollback has not restored the address {before}");
    lab.settle("bad", 3)?;
    let history = lab.ok("service history bad")?;
    ensure!(history.lines().count() > 4, "{history}");

    lab.ok("service rm bad")?;

    // A first version has no update that could pause, but the command must still say why it waits.
    let printed = lab.fails(&format!("service create --name crashing --timeout 8s {PAGE} nonsense"))?;
    ensure!(printed.contains("crashing: task") && printed.contains("failed:"), "{printed}");
    lab.ok("service rm crashing")?;
    Ok(())
}

/// Changes a service with the Docker CLI, and returns its output. The CLI must wait until this many tasks run with the
/// new environment. It would silently return early if it mistook an earlier update for the current update.
///
/// The output cannot prove that: the CLI also omits "converged" if the update completes between two of its polls.
fn waits(lab: &Lab, change: &str, replicas: usize) -> Result<String> {
    let node = &lab.nodes[1];
    let shown = docker(node, &change.split(' ').collect::<Vec<_>>())?;

    let running = node.running("page")?;
    let spec = service(node, "page")?["Spec"]["TaskTemplate"].clone();
    let is_updated = |task: &&Value| task["Spec"]["ContainerSpec"]["Env"] == spec["ContainerSpec"]["Env"];
    let updated = running.iter().filter(is_updated).count();
    ensure!(updated == replicas, "{updated} updated tasks run after docker {change}: {shown}");
    Ok(shown)
}

pub(crate) fn docker_cli_waits_for_each_change(lab: &mut Lab) -> Result<()> {
    // As with Swarm, the CLI fails if a rollback starts and completes between two of its polls.
    let options = "--update-monitor 2s --rollback-monitor 2s --update-parallelism 0 --rollback-parallelism 0";
    waits(lab, &format!("service create --no-resolve-image --name page --replicas 2 {options} {PAGE}"), 2)?;
    for (change, replicas) in [
        ("service update --env-add A=1 page", 2),
        ("service update --env-add A=2 page", 2),
        ("service scale page=5", 5),
        ("service rollback page", 2),
        ("service update --env-add A=3 page", 2),
        ("service rollback page", 2),
        ("service scale page=6", 6),
        ("service update --label-add a=b page", 6),
    ] {
        waits(lab, change, replicas)?;
    }

    lab.ok("service rm page")?;
    Ok(())
}

pub(crate) fn scaling_keeps_update_paused(lab: &mut Lab) -> Result<()> {
    let create = "service create --name page --replicas 3 --update-monitor 1s --restart-delay 200ms";
    lab.ok(&format!("{create} --update-order start-first {PAGE}"))?;
    let update = |options: &str| lab.fails(&format!("service update {options} page"));
    ensure!(update("--args nonsense")?.contains("update paused"));

    // The old tasks keep running next to the failing new task, and added replicas use the old version.
    waits(lab, "service scale page=5", 5)?;
    let printed = lab.ok("service scale page=4")?;
    ensure!(printed.contains("an earlier update of page is still paused"), "{printed}");

    let status = service(&lab.nodes[2], "page")?["UpdateStatus"].clone();
    ensure!(status["State"].is_null() && status.to_string().contains("update paused"), "{status}");
    let history = lab.ok("service history page")?;
    ensure!(history.lines().nth(1).is_some_and(|line| line.contains("paused")), "{history}");

    // Repeating the update retries it, and it fails again.
    let printed = update("")?;
    ensure!(printed.contains("update paused"), "{printed}");
    ensure!(service(&lab.nodes[2], "page")?["UpdateStatus"]["StartedAt"] != status["StartedAt"], "{printed}");

    // With stop-first, the failed slot has no task, so scaling must fail instead of waiting forever.
    ensure!(update("--update-order stop-first")?.contains("update paused"));
    let printed = lab.fails("service scale page=6")?;
    let places = places(lab, "page")?;
    let others = places.iter().filter(|(slot, _)| *slot > 1).count();
    ensure!(printed.contains("update paused") && others == 5, "{printed}\n{places:?}");

    lab.ok("service rollback --to 1 page")?;
    lab.settle("page", 3)?;
    lab.ok("service rm page")?;
    Ok(())
}

//! Tests that requests and WebSockets survive changes and failures.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::signal::Signal;

use crate::https::clients::{WebSockets, under_load};
use crate::https::site::{ALL, APP, Site, WORKER};
use crate::support::{PROGRAM, signal, until};

/// The minimum number of requests under load, unless `SHOAL_REQUESTS` is set.
const REQUESTS: usize = 5_000;

fn wait_until(what: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    until(what, || condition()?.then_some(()).context("not yet"))
}

pub(crate) fn proxy_is_unprivileged_and_is_restarted(site: &mut Site) -> Result<()> {
    site.with_app()?;
    let pid = site.proxies(0)?[0];
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    for expected in ["Uid:\t65534\t65534\t65534", "CapEff:\t0000000000000000", "NoNewPrivs:\t1"] {
        ensure!(status.contains(expected), "{status}");
    }
    ensure!(fs::read_dir(format!("/proc/{pid}/root"))?.count() == 0, "the proxy can see files");

    // The port stays open, so this request is not refused.
    signal(pid, Signal::SIGKILL)?;
    wait_until("the proxy has exited", || Ok(!site.proxies(0)?.contains(&pid)))?;
    site.describe(0, &format!("https://{APP}/"))?;

    // The worker avoids a proxy that hangs, and the daemon replaces that proxy.
    let hung = site.proxies(0)?[0];
    signal(hung, Signal::SIGSTOP)?;
    for _ in 0..2 {
        site.describe(WORKER, &format!("--max-time 10 https://{APP}/"))?;
    }
    wait_until("the proxy is replaced", || Ok(!site.proxies(0)?.contains(&hung)))
}

pub(crate) fn slow_request_delays_the_stop_of_its_task(site: &mut Site) -> Result<()> {
    update_during_slow_request(site, "node3", WORKER)
}

pub(crate) fn slow_request_on_the_same_node_delays_the_stop(site: &mut Site) -> Result<()> {
    update_during_slow_request(site, "node1", 0)
}

/// Updates a service whose task runs on the node named `place`, while a request through the node `entry` is open.
fn update_during_slow_request(site: &Site, place: &str, entry: usize) -> Result<()> {
    let flags = "--label shoal.https=slow.shoal.test:8080 --update-order start-first";
    site.create_service("slow", &format!("{flags} --constraint node.hostname=={place}"))?;
    for node in ALL {
        site.responds(node, "https://slow.shoal.test/", r#""name": "slow""#)?;
    }
    let before = site.describe(0, "https://slow.shoal.test/")?;

    // The update also changes the port, and the old task must keep its own.
    let slow = thread::scope(|scope| {
        let slow = scope.spawn(|| site.describe(entry, "--data order 'https://slow.shoal.test/?sleep=8'"));
        thread::sleep(Duration::from_secs(1));

        let socket = site.host(0).node.socket();
        let update = "service update --detach --label-add shoal.https=slow.shoal.test:9090 slow --args";
        site.shell(&format!("{PROGRAM} --socket {} {update} '{}'", socket.display(), Site::command("new", 9090)))?;
        while site.describe(1, "--data order https://slow.shoal.test/")?["name"] != "new" {}
        slow.join().map_err(|_| anyhow!("the client has panicked"))?
    })?;
    ensure!(slow["task"] == before["task"], "{slow}");

    // The limit is 30 s, but the task stops as soon as it has no requests.
    thread::sleep(Duration::from_secs(1));
    let stopped =
        || Ok::<_, anyhow::Error>(site.ok("service ps slow --format {{.CurrentState}}")?.contains("Shutdown"));
    for _ in 0..20 {
        if stopped()? {
            for command in ["service ps slow", "why slow.1"] {
                let printed = site.ok(command)?;
                ensure!(printed.contains("replaced by another version"), "{printed}");
            }
            return site.ok("service rm slow").map(drop);
        }
        thread::sleep(Duration::from_millis(500));
    }
    Err(anyhow!("the old task still waits"))
}

pub(crate) fn no_request_fails_in_an_update_a_drain_and_an_upgrade(site: &mut Site) -> Result<()> {
    site.with_app()?;
    site.ok("service update --detach --label-add shoal.https.drain=3s app")?;
    fs::copy(PROGRAM, site.hosts.path("upgraded"))?;

    let minimum = std::env::var("SHOAL_REQUESTS").map_or(Ok(REQUESTS), |text| text.parse())?;
    let sent = under_load(site, minimum, |site| {
        // These WebSockets end with their tasks, but must not hold up the update for longer than the limit.
        let _replaced = WebSockets::open(site)?;
        site.ok("service update --force app")?;
        site.ok("node update --availability drain node2")?;
        until("the node is empty", || {
            let states = site.ok("node ps node2 --format {{.CurrentState}}")?;
            ensure!(states.lines().all(|state| state.starts_with("Shutdown")), "{states}");
            Ok(())
        })?;
        site.hosts.settle("app", 3)?;

        let mut websockets = WebSockets::open(site)?;
        let before = site.proxies(0)?;
        site.hosts.hosts[0].restart(Path::new(PROGRAM))?;
        site.hosts.ready()?;
        websockets.check()?;
        ensure!(site.proxies(0)? == before, "a restart has replaced the proxy");

        let upgraded = site.hosts.path("upgraded");
        for node in ALL {
            site.hosts.hosts[node].restart(&upgraded)?;
            site.hosts.ready()?;
            site.wait_for_proxies(node, 2)?;
        }
        websockets.check()?;

        drop(websockets);
        ALL.into_iter().try_for_each(|node| site.wait_for_proxies(node, 1))
    })?;

    println!("     0 of {sent} requests failed");
    site.ok("node update --availability active node2").map(drop)
}

pub(crate) fn no_request_fails_while_roles_change(site: &mut Site) -> Result<()> {
    site.with_app()?;
    let change_roles = |site: &mut Site| {
        for line in ["node promote node3", "node demote node2", "node promote node2", "node demote node3"] {
            until(line, || site.ok(line))?;
            thread::sleep(Duration::from_secs(1));
        }
        Ok(())
    };
    under_load(site, 0, change_roles).map(drop)
}

pub(crate) fn last_node_serves_after_a_stop_and_a_power_loss(site: &mut Site) -> Result<()> {
    site.with_app()?;
    site.hosts.hosts[WORKER].signal(Signal::SIGTERM)?;
    ensure!(site.hosts.hosts[WORKER].ended()?);
    site.wait_for_proxies(WORKER, 0)?;

    // The first node has open connections to the tasks of the second, and nothing resets them.
    let requests = format!("{} --fail 'https://{APP}/[1-20]' > /dev/null", site.curl(0));
    wait_until("the second node has a task", || Ok(site.ok("node ps node2")?.contains("Running  ")))?;
    site.shell(&requests)?;
    site.hosts.set_link(1, "down")?;
    site.shell(&requests).map(drop)
}

pub(crate) fn locked_manager_ends_its_proxy_when_it_stops(site: &mut Site) -> Result<()> {
    site.ok("service create --detach --replicas 0 --label shoal.https=locked.shoal.test:80 base:1 sh")?;
    site.wait_for_proxies(0, 1)?;
    site.ok("update --autolock")?;
    let key = site.host(0).node.directory.join("data/identity/node.key");
    wait_until("the key is encrypted", || Ok(!key.exists()))?;
    // Another manager would unlock the node.
    site.hosts.set_link(1, "down")?;

    let host = &mut site.hosts.hosts[0];
    host.end()?;
    host.launch(&[])?;
    wait_until("the node is locked", || Ok(host.get("/info")?["Swarm"]["LocalNodeState"] == "locked"))?;

    host.signal(Signal::SIGTERM)?;
    ensure!(host.ended()?, "{}", host.log());
    site.wait_for_proxies(0, 0).with_context(|| site.host(0).log())
}

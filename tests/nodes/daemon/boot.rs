//! Tests how a node starts and shuts down. `tests/virtual-machines` does the same under a real systemd.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::{Host, Hosts};
use crate::support::shell::{load_image, shell, wait_for_output};
use crate::support::{PROGRAM, TIMEOUT, until};

const TESTS: &[(&str, harness::Test<Hosts>)] = named_by_function![
    node_is_ready_once_it_has_joined,
    containers_keep_the_overlay_for_their_whole_grace_period,
    address_follows_a_late_network,
    new_node_retries_its_first_connection,
];

/// After its stop signal, this script waits for the test, and then needs another node. Its argument names its files.
const WORKER: &str = r#"finish() {
    touch /notes/$1.signalled
    until [ -e /notes/$1.continue ]; do sleep 0.1; done
    curl -fsm 20 -o /notes/$1.result http://store/edition
    exit
}
trap "finish $1" TERM
touch /notes/$1.started
sleep 10000 & wait"#;

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, || {
        let mut hosts = Hosts::with_count(2, Path::new(PROGRAM))?;
        hosts.hosts[0].up(&[])?;
        load_image(&hosts, "first")?;

        let store = "--name store --network back --constraint node.hostname==node1 box:1 busybox httpd -f -h /";
        hosts.hosts[0].ok("network create --driver overlay --attachable back")?;
        hosts.hosts[0].ok(&format!("service create --update-monitor 100ms --publish 8080:80 {store}"))?;
        Ok(hosts)
    })
}

/// Receives a daemon's notifications in place of systemd.
struct ServiceManager(UnixDatagram);

impl ServiceManager {
    /// Starts the second node as the unit does, and waits until it is ready.
    fn start(hosts: &mut Hosts) -> Result<Self> {
        let path = hosts.path("notify");
        let _ = fs::remove_file(&path);
        let manager = Self(UnixDatagram::bind(&path)?);
        manager.0.set_read_timeout(Some(TIMEOUT))?;

        let token = hosts.hosts[0].ok("join-token worker --quiet")?;
        let mut command = hosts.hosts[1].up_command(&["--engine"]);
        command.env("SHOAL_SEED", format!("{}:7946", hosts.hosts[0].node.address)).env("SHOAL_TOKEN", token.trim());
        command.env("SHOAL_JOIN_FILE", hosts.path("join")).env("NOTIFY_SOCKET", path);
        command.env("WATCHDOG_USEC", "600000000").env_remove("WATCHDOG_PID");
        hosts.hosts[1].launch_command(command)?;

        let mut missing = vec!["WATCHDOG=1", "READY=1"];
        while !missing.is_empty() {
            let message = manager.receive().with_context(|| format!("expected {missing:?}"))?;
            missing.retain(|expected| message.lines().all(|line| line != *expected));
        }
        Ok(manager)
    }

    fn receive(&self) -> Result<String> {
        let mut buffer = [0; 4096];
        let length = self.0.recv(&mut buffer)?;
        Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
    }

    /// Waits until the daemon asks for more time.
    fn extension(&self) -> Result<Duration> {
        loop {
            if let Some(value) = self.receive()?.lines().find_map(|line| line.strip_prefix("EXTEND_TIMEOUT_USEC=")) {
                return Ok(Duration::from_micros(value.parse()?));
            }
        }
    }
}

fn stop(host: &mut Host) -> Result<()> {
    host.signal(Signal::SIGTERM)?;
    ensure!(host.ended()?, "{}", host.log());
    Ok(())
}

fn wait_for_file(path: &Path) -> Result<()> {
    until(&format!("{} exists", path.display()), || Ok(fs::metadata(path).map(drop)?))
}

fn node_is_ready_once_it_has_joined(hosts: &mut Hosts) -> Result<()> {
    fs::write(hosts.path("join"), "")?;
    let _manager = ServiceManager::start(hosts)?;

    ensure!(!hosts.path("join").exists(), "the file with the token was not deleted");
    ensure!(hosts.hosts[1].get("/info")?["Swarm"]["NodeID"] == hosts.hosts[1].id()?);
    stop(&mut hosts.hosts[1])
}

fn containers_keep_the_overlay_for_their_whole_grace_period(hosts: &mut Hosts) -> Result<()> {
    let manager = ServiceManager::start(hosts)?;
    let notes = hosts.path("notes");
    fs::create_dir(&notes)?;
    fs::write(notes.join("worker"), WORKER)?;

    let [first, second] = &mut hosts.hosts[..] else { anyhow::bail!("expected two hosts") };
    let worker = format!("--network back --mount type=bind,src={},dst=/notes box:1 sh /notes/worker", notes.display());
    let options = "--detach --name worker --constraint node.hostname==node2 --stop-grace-period 10m";
    first.ok(&format!("service create {options} {worker} task"))?;
    wait_for_file(&notes.join("task.started"))?;
    shell(second, &format!("shoal run --detach --stop-timeout 3600 {worker} container"))?;
    wait_for_file(&notes.join("container.started"))?;

    second.signal(Signal::SIGTERM)?;
    ensure!(manager.extension()? > Duration::from_hours(1));
    wait_for_file(&notes.join("task.signalled"))?;
    wait_for_file(&notes.join("container.signalled"))?;
    for command in ["ps", "inspect worker"] {
        let printed = shell(second, &format!("! timeout 60 shoal {command}"))?;
        ensure!(printed.contains("this node is stopping"), "{command}: {printed}");
    }
    // The second signal has the same effect as the handover's timeout.
    second.signal(Signal::SIGTERM)?;

    for name in ["task", "container"] {
        // A node that leaves too early loses its routes within this time.
        std::thread::sleep(Duration::from_secs(3));
        fs::write(notes.join(format!("{name}.continue")), "")?;
        wait_for_file(&notes.join(format!("{name}.result")))?;
    }

    ensure!(second.ended()?, "{}", second.log());
    first.ok("service rm worker").map(drop)
}

fn address_follows_a_late_network(hosts: &mut Hosts) -> Result<()> {
    let _manager = ServiceManager::start(hosts)?;
    let [first, second] = &mut hosts.hosts[..] else { anyhow::bail!("expected two hosts") };
    wait_for_output(first, "shoal node inspect --format {{.Status.State}} node2", &["ready"])?;

    // First the usual address returns without a route. Then the host gets a new address and a default route.
    let usual = second.node.address.clone();
    let route = format!("ip route add default via {}", first.node.address);
    for (address, route) in [(usual.clone(), "true"), (format!("{usual}0"), route.as_str())] {
        stop(second)?;
        second.shell("ip -4 address flush dev eth0")?;
        second.up(&["--listen", "0.0.0.0:7946"])?;
        advertises(second, "127.0.0.1")?;

        second.shell("ip address add 198.18.107.1/32 dev eth0")?;
        advertises(second, "198.18.107.1")?;

        second.shell(&format!("ip address add {address}/24 dev eth0 && {route}"))?;
        advertises(second, &address)?;
        let inspect = "shoal node inspect --format {{.Status.State}}@{{.Status.Addr}}, node2";
        wait_for_output(first, inspect, &[&format!("ready@{address},")])?;
        wait_for_output(second, &format!("curl -sm 3 --noproxy '*' http://{address}:8080/edition"), &["first"])?;
    }
    Ok(())
}

fn new_node_retries_its_first_connection(hosts: &mut Hosts) -> Result<()> {
    hosts.add(Path::new(PROGRAM))?;
    let [first, _, third] = &mut hosts.hosts[..] else { anyhow::bail!("expected three hosts") };
    // Only the connection for the admission succeeds.
    third.shell(
        "nft 'add table ip test; add chain ip test out { type filter hook output priority 0; }
         add rule ip test out tcp dport 7946 tcp flags syn limit rate over 1/hour burst 1 packets reject'",
    )?;

    let token = first.ok("join-token worker --quiet")?;
    third.up(&["--seed", &format!("{}:7946", first.node.address), "--token", token.trim()])?;
    wait_for_output(third, "cat log", &["cannot reach a seed"])?;

    third.shell("nft delete table ip test")?;
    wait_for_output(first, "shoal node inspect --format {{.Status.State}} node3", &["ready"]).map(drop)
}

fn advertises(host: &Host, address: &str) -> Result<()> {
    until(&format!("the node advertises {address}"), || {
        let found = host.get("/info")?["Swarm"]["NodeAddr"].take();
        ensure!(found == address, "{found}");
        Ok(())
    })
}

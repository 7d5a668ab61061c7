//! Tests one public node and two homes that need a relay. Both homes have the same private address.

use std::path::Path;
use std::thread;
use std::time::Instant;

use anyhow::{Result, ensure};

use crate::nat::checks::{self, Connection, IMAGE, in_task, requests, wait_for_answers, wait_for_path};
use crate::nat::internet::{Internet, Nat, PUBLIC};
use crate::support::{PROGRAM, text, until};

pub(crate) fn create() -> Result<Internet> {
    let mut internet = Internet::create()?;
    internet.add_router(1, Nat::Randomising, 1)?;
    internet.add_router(2, Nat::Randomising, 2)?;
    internet.add_router(2, Nat::Preserving, 1)?;

    internet.with_logs(|internet| {
        internet.start()?;
        wait_for_path(internet.host(1), internet.host(2), "through node1")?;

        // Only the first home has the image, so the second home must fetch it through the relay.
        checks::load_image(internet, 1)?;
        internet
            .host(1)
            .ok(&format!("service create -d --name far --constraint node.hostname==node3 {IMAGE} sh /serve"))?;
        internet.cluster.settle("far", 1)?;
        checks::serve(internet)
    })?;
    Ok(internet)
}

pub(crate) fn requests_exec_and_logs_cross_the_relay(internet: &mut Internet) -> Result<()> {
    for (host, address) in internet.cluster.hosts.iter().zip([&*format!("{PUBLIC}.1"), "192.168.1.2", "192.168.1.2"]) {
        wait_for_answers(3, || in_task(host, &requests("web")))?;
        wait_for_answers(3, || host.shell(&requests(&format!("{address}:8080"))))?;
    }
    wait_for_answers(3, || internet.on_router(0, &requests("192.168.1.2:8080")))?;

    let task = checks::task_on(internet.host(2))?;
    ensure!(internet.host(1).ok(&format!("exec {task} busybox cat /tmp/index.html"))?.trim() == "node3");
    ensure!(internet.host(1).ok("service logs web")?.contains("started on node3"));
    Connection::open(internet.host(1), internet.host(2))?.exchange(4 << 20)
}

pub(crate) fn commands_describe_the_paths(internet: &mut Internet) -> Result<()> {
    until("the doctor shows all paths", || {
        let printed = checks::single_spaced(&internet.host(1).ok("doctor")?);
        ensure!(printed.contains("node3 node2 through node1") && printed.contains("node1 node3 direct"), "{printed}");
        ensure!(printed.matches("ms 1350").count() == 6, "{printed}");
        Ok(())
    })?;

    ensure!(internet.host(0).ok("status")?.contains("Relayed:"));
    let printed = text(&internet.host(1).node.command("join-token")?);
    ensure!(printed.contains("behind NAT") && printed.contains("--advertise-addr"), "{printed}");
    Ok(())
}

pub(crate) fn no_request_fails_while_the_public_daemon_restarts(internet: &mut Internet) -> Result<()> {
    let script = requests(&format!("{PUBLIC}.1:8080"));
    wait_for_answers(3, || internet.host(1).shell(&script))?;
    let connection = Connection::open(internet.host(1), internet.host(2))?;

    let [public, home, ..] = &mut internet.cluster.hosts[..] else { unreachable!("the cluster has three hosts") };
    let started = Instant::now();
    thread::scope(|scope| {
        let restart = scope.spawn(|| public.restart(Path::new(PROGRAM)).and_then(|()| connection.exchange(1)));
        while !restart.is_finished() {
            home.shell(&script)?;
        }
        restart.join().expect("the restart does not panic")
    })?;
    print!("(relaying again after {:.1?}) ", started.elapsed());

    home.shell(&script)?;
    internet.cluster.agree()
}

pub(crate) fn connections_survive_a_new_public_address(internet: &mut Internet) -> Result<()> {
    let connections = [0, 2].map(|host| Connection::open(internet.host(host), internet.host(1)));
    let started = Instant::now();
    internet.readdress(0, 102)?;

    for connection in connections {
        connection?.exchange(1)?;
    }
    print!("(paused for {:.1?}) ", started.elapsed());
    internet.cluster.agree()
}

/// This test ends the first node, so it runs last.
pub(crate) fn another_relay_takes_over(internet: &mut Internet) -> Result<()> {
    internet.cluster.add(Path::new(PROGRAM))?;
    internet.join(3, "worker")?;
    for home in [1, 2] {
        wait_for_path(internet.host(home), internet.host(3), "direct")?;
    }
    let connection = Connection::open(internet.host(1), internet.host(2))?;

    let started = Instant::now();
    internet.cluster.set_link(0, "down")?;
    wait_for_path(internet.host(1), internet.host(2), "through node4")?;
    print!("(failover after {:.1?}) ", started.elapsed());
    connection.exchange(100_000)?;

    until("the old relay is down", || {
        ensure!(internet.host(1).log().contains(checks::DOWN_MESSAGE));
        Ok(())
    })
}

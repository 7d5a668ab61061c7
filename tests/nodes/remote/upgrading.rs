//! Tests `shoal upgrade --to` and `shoal node reboot` on a cluster that a release has set up.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::remote::machines::{LAPTOP, Machines, contains};
use crate::support::{inside, tools, until};
use crate::upgrade::{Listing, released_binary};

const HELPERS: &str = concat!("source '", env!("CARGO_MANIFEST_DIR"), "/../tests/nodes/remote/upgrading.sh'");
const SERVERS: [usize; 5] = [0, 1, 2, 4, 5];
/// The server `one`, which has the Debian package.
const PACKAGED: usize = 0;
/// The worker `five`, which is upgraded first.
const FIRST: usize = 5;
const TASKS: &str = "shoal -H two service ps --quiet page | sort";
const UPGRADE: &str = "shoal upgrade --to new.deb";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn five_nodes_upgrade_and_reboot(release: Listing) -> Result<()> {
    let machines = released_cluster(release.commit)?;
    let tasks = machines.ok(TASKS)?;

    under_load(&machines, &SERVERS, || {
        bad_builds_change_nothing(&machines)?;
        killed_client_continues(&machines, release)
    })?;
    ensure!(machines.ok(TASKS)? == tasks, "a container was restarted: {}", machines.ok("shoal service ps page")?);

    under_load(&machines, &[1, 2], || reboot_asks_and_waits(&machines))?;

    // The daemon is away for so long that the other nodes consider it down.
    let tasks = machines.ok(TASKS)?;
    machines.fails("shoal upgrade --to hangs.deb --timeout 10s", "The node runs its old binary again")?;
    check_binary(&machines, FIRST, "new")?;
    ensure!(machines.ok(TASKS)? == tasks, "a task was replaced: {}", machines.ok("shoal service ps page")?);
    ensure!(machines.ok("shoal -H two failover delay")?.trim() == "0s", "the failover delay was not restored");

    machines.on(FIRST, "systemctl stop shoal.service")?;
    machines.fails("shoal node reboot --force --timeout 5s four", "node five is not up").map(drop)
}

/// The context lists only the managers.
fn released_cluster(commit: &str) -> Result<Machines> {
    let released = released_binary(commit)?;
    let mut machines = Machines::with_servers(SERVERS.len())?;
    // One command works through all servers.
    machines.timeout *= SERVERS.len() as u32;
    std::os::unix::fs::symlink(released, machines.hosts.path("old"))?;
    machines.ok(&format!("{HELPERS}; build_packages; use_own_boot_id"))?;
    machines.on(PACKAGED, &format!("{HELPERS}; install_old_package"))?;
    for host in ["one", "ada@two", "three", "--role worker four", "--role worker five"] {
        machines.ok(&format!("./old node add --binary old --skip-checks {host}"))?;
    }
    // The client has to find this machine by its advertised address.
    machines.ok("./old -H one node update --label-rm shoal.ssh four")?;

    let archive = tools::perl_archive(&machines.hosts.path("image"), "page:1", include_str!("../support/page.pl"))?;
    machines.ok(&format!("./old -H one image load {}", archive.display()))?;
    let options = "--replicas 5 --rebalance off --publish 8080:80 --health-tcp 80 --health-interval 2s";
    machines.ok(&format!("./old -H one service create --name page {options} page:1 perl /app.pl"))?;
    for server in SERVERS {
        until("the port is published", || request(&machines, server))?;
    }
    Ok(machines)
}

fn bad_builds_change_nothing(machines: &Machines) -> Result<()> {
    machines.fails("shoal upgrade --to exits", "pass the new .deb file")?;
    machines.fails("shoal upgrade --to true.deb", "cannot run a node")?;

    let printed = machines.fails("shoal upgrade --to later.deb", "so nothing was changed")?;
    contains(&printed, "Upgrade all nodes to 9.8.0")?;
    ensure!(!printed.contains("Restarting") && !printed.contains("failover delay"), "{printed}");
    check_binary(machines, FIRST, "old")?;

    let printed = machines.fails("shoal upgrade --to exits.deb", "The node runs its old binary again")?;
    contains(&printed, "stopped at five")?;
    ensure!(!printed.contains("[2/5]"), "{printed}");

    // The host also rolls back without the client.
    drop(machines.start("shoal upgrade --to exits.deb", "five: Restarting the daemon")?);
    check_binary(machines, FIRST, "old")
}

fn killed_client_continues(machines: &Machines, release: Listing) -> Result<()> {
    machines.on(4, "echo '# Edited' >>/etc/systemd/system/shoal.service")?;
    machines.on(PACKAGED, "rm -f /run/service.restarts")?;
    for step in [
        "five: Copying the package",
        "five: Checking the new binary",
        "five: Restarting the daemon",
        "four: Waiting for the services",
        "one: Installing the package",
    ] {
        drop(machines.start(UPGRADE, step)?);
    }

    let printed = machines.ok(UPGRADE)?;
    let in_force = format!("Format in force: {}", release.format);
    for expected in ["five already runs", "one already runs", "All nodes run", &in_force, "--finish"] {
        contains(&printed, expected)?;
    }
    for server in SERVERS {
        check_binary(machines, server, "new")?;
    }

    let restarts = machines.on(PACKAGED, "wc -l </run/service.restarts")?;
    ensure!(restarts.trim() == "1", "the node with the package was restarted {restarts} times");
    contains(&machines.on(PACKAGED, "dpkg-query -W -f '${Version} ${Status}' shoal")?, "2 install ok installed")?;
    machines.on(FIRST, "grep Type=notify /etc/systemd/system/shoal.service")?;
    machines.on(4, "grep Edited /etc/systemd/system/shoal.service")?;
    machines.prints(&format!("{UPGRADE} --finish"), "no node supports a newer format")
}

fn reboot_asks_and_waits(machines: &Machines) -> Result<()> {
    machines.ok("shoal -H one service create --name pinned --constraint node.hostname==one page:1 perl /app.pl")?;
    for server in [FIRST, PACKAGED] {
        machines.on(server, "touch /run/reboot-required")?;
    }

    // The client's only manager is among the machines that reboot.
    let reboot = "shoal -H one node reboot --all --if-required";
    machines.fails(reboot, "pinned would stop")?;
    machines.on(FIRST, "test -e /run/reboot-required")?;

    let job = "--name migrate --mode replicated-job --constraint node.hostname==five --stop-signal KILL";
    machines.ok(&format!("shoal -H one service create -d {job} page:1 perl /app.pl"))?;
    until("the job runs", || machines.prints("shoal -H one service ps migrate", "Running"))?;
    machines.fails("shoal -H one node reboot --timeout 10s five", "migrate would be interrupted")?;
    machines.on(FIRST, "test -e /run/reboot-required")?;
    machines.ok("shoal -H one service rm migrate")?;

    let printed = machines.ok(&format!("{reboot} --force"))?;
    contains(&printed, "two needs no reboot.\nfive has rebooted.\none has rebooted.")?;
    machines.prints("shoal -H one service ls --format '{{.Name}} {{.Replicas}}'", "pinned 1/1")?;
    machines.on(PACKAGED, "test ! -e /run/reboot-required").map(drop)
}

/// Waits for a running upgrade, and checks which build is installed and running, and that no files are left over.
fn check_binary(machines: &Machines, server: usize, build: &str) -> Result<()> {
    let script = format!(
        "flock /usr/local true; binary=$(command -v shoal); cmp {build} $binary
        cmp $binary /proc/$(cat /run/service.pid)/exe; test ! -e $(dirname $binary)/.shoal-upgrade"
    );
    machines.on(server, &script).map(drop)
}

/// Runs `work` while the laptop sends requests to these servers. No request is retried, and none may fail.
fn under_load(machines: &Machines, servers: &[usize], work: impl FnOnce() -> Result<()>) -> Result<()> {
    let is_done = &AtomicBool::new(false);
    thread::scope(|scope| {
        let clients: Vec<_> =
            servers.iter().map(|server| scope.spawn(move || send_requests(machines, *server, is_done))).collect();
        let worked = work();
        is_done.store(true, Ordering::Relaxed);

        let mut results = Vec::new();
        for client in clients {
            results.extend(client.join().ok().context("a client panicked")?);
        }
        let failed: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
        println!("     {} requests, {} failed", results.len(), failed.len());

        worked?;
        ensure!(results.len() > 50 && failed.is_empty(), "{failed:#?}");
        Ok(())
    })
}

fn send_requests(machines: &Machines, server: usize, is_done: &AtomicBool) -> Vec<Result<()>> {
    let mut results = Vec::new();
    while !is_done.load(Ordering::Relaxed) {
        results
            .push(request(machines, server).with_context(|| format!("server {server} at {}", jiff::Timestamp::now())));
        thread::sleep(Duration::from_millis(100));
    }
    results
}

fn request(machines: &Machines, server: usize) -> Result<()> {
    let address = SocketAddr::new(machines.hosts.hosts[server].node.address.parse()?, 8080);
    inside(&machines.hosts.hosts[LAPTOP].node.namespace, move || {
        let mut stream = TcpStream::connect_timeout(&address, REQUEST_TIMEOUT).context("cannot connect")?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;

        let mut page = String::new();
        stream.read_to_string(&mut page)?;
        contains(&page, "200 OK")
    })?
}

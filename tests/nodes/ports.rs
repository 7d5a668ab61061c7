//! Tests the published ports of three real nodes from an external machine, from the hosts and from tasks.
//!
//! These tests need root and share one cluster.

mod addresses;
mod early_stop;
mod from_compose;
mod gpus;
mod options;
mod silence;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::{Host, Hosts, ip};
use crate::support::{Node, PROGRAM, docker, inside, text, tools, until};
use addresses::port_opens_only_on_its_address;
use early_stop::only_unused_tasks_stop_early;
use from_compose::{compose_guides_work, loopback_port_is_private};
use gpus::gpus_are_reserved_and_shared;
use options::{
    generic_resources_reach_the_environment, host_network_uses_the_ports_of_the_node, port_range_survives_a_restart,
    services_share_a_host_port,
};
use silence::new_connections_avoid_a_silent_node;

/// The timeout for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A cluster of three nodes, and an external machine on the same network.
struct Lab {
    hosts: Hosts,
    outsider: Host,
}

/// A test that starts and ends with three converged nodes.
type Test = harness::Test<Lab>;

const TESTS: &[(&str, Test)] = named_by_function![
    only_unused_tasks_stop_early,
    published_port_opens_on_every_node,
    prefer_local_overrides_balancing,
    host_port_opens_only_with_task,
    allow_label_filters_clients,
    loopback_port_is_private,
    port_opens_only_on_its_address,
    compose_guides_work,
    busy_port_opens_once_free,
    port_53_can_be_published,
    udp_without_replies_keeps_arriving,
    task_needs_no_route_to_its_client,
    daemon_restart_drops_no_request,
    connections_survive_floating_ip_move,
    udp_clients_move_when_task_stops,
    host_network_uses_the_ports_of_the_node,
    port_range_survives_a_restart,
    services_share_a_host_port,
    generic_resources_reach_the_environment,
    gpus_are_reserved_and_shared,
    new_connections_avoid_a_silent_node,
    requests_survive_node_failure,
];

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, Lab::create)
}

impl Lab {
    fn create() -> Result<Self> {
        let mut hosts = Hosts::create(Path::new(PROGRAM))?;
        hosts.add(Path::new(PROGRAM))?;
        let outsider = hosts.hosts.pop().context("the added host is missing")?;
        for (number, host) in (1..).zip(hosts.hosts.iter().chain([&outsider])) {
            ip(&format!("-n {} addr add {} dev eth0 nodad", host.node.namespace, v6(number)))?;
        }

        hosts.create_cluster()?;
        let archive = tools::perl_archive(&hosts.path("image"), "echo:1", include_str!("support/echo.pl"))?;
        hosts.hosts[0].ok(&format!("image load {}", archive.display()))?;
        Ok(Self { hosts, outsider })
    }

    /// Creates an echo service with these options, and waits until all nodes see it running.
    fn serve(&self, name: &str, replicas: usize, options: &str) -> Result<()> {
        self.hosts.hosts[0].ok(&format!(
            "service create --detach --name {name} --replicas {replicas} --stop-grace-period 1s --env SLOT={{{{.Task.Slot}}}} \
             {options} echo:1 perl /app.pl"
        ))?;
        self.hosts.settle(name, replicas)?;
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.hosts.hosts[0].ok(&format!("service rm {name}"))?;
        Ok(())
    }

    /// Returns the IPv4 and IPv6 addresses of the nodes.
    fn addresses(&self) -> Vec<String> {
        let both = |(number, host): (usize, &Host)| {
            [host.node.address.clone(), format!("[{}]", v6(number).trim_end_matches("/64"))]
        };
        (1..).zip(&self.hosts.hosts).flat_map(both).collect()
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.outsider.remove();
    }
}

fn v6(number: usize) -> String {
    format!("fd00:106::{number}/64")
}

/// Fetches a page with curl.
fn curl(from: &Node, address: &str, port: u16) -> Result<String> {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &from.namespace, "curl", "-sS", "--max-time", "10", "--noproxy", "*"]);
    let output = command.arg(format!("http://{address}:{port}/")).output()?;
    ensure!(output.status.success(), "from {} to {address}:{port}: {}", from.name, text(&output));
    Ok(text(&output))
}

/// Sends a datagram and returns the response. The socket is connected, so it ignores other senders.
fn datagram(from: &Node, address: &str, port: u16, bytes: usize) -> Result<String> {
    let to: SocketAddr = format!("{address}:{port}").parse()?;
    let answer = inside(&from.namespace, move || -> std::io::Result<String> {
        let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        socket.connect(to)?;
        socket.send(&vec![7; bytes])?;
        let mut buffer = [0; 512];
        let length = socket.recv(&mut buffer)?;
        Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
    })?;

    answer.with_context(|| format!("a datagram from {} to {to}", from.name))
}

/// Sends this many bytes, closes the sending side, and returns the response.
fn upload(from: &Node, address: &str, port: u16, bytes: usize) -> Result<String> {
    let to: SocketAddr = format!("{address}:{port}").parse()?;
    let answer = inside(&from.namespace, move || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(to)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.write_all(&vec![b'a'; bytes])?;
        stream.shutdown(Shutdown::Write)?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    })?;

    answer.with_context(|| format!("an upload from {} to {to}", from.name))
}

/// Sends requests and counts the responses of each slot.
fn slots(from: &Node, address: &str, port: u16, requests: usize) -> Result<BTreeMap<String, usize>> {
    let mut slots = BTreeMap::new();
    for _ in 0..requests {
        let answer = curl(from, address, port)?;
        *slots.entry(answer.split(',').next().unwrap_or_default().to_owned()).or_default() += 1;
    }
    Ok(slots)
}

/// Waits until each task has responded. A task without a health check gets clients before it has opened its port.
fn until_all_listen(from: &Node, address: &str, port: u16, tasks: usize) -> Result<()> {
    until("all tasks respond", || {
        let slots = slots(from, address, port, 4 * tasks)?;
        ensure!(slots.len() == tasks, "{slots:?}");
        Ok(())
    })
}

fn published_port_opens_on_every_node(lab: &mut Lab) -> Result<()> {
    lab.serve("web", 1, "--constraint node.hostname==node1 -p 8080:80 -p 8080:81/udp")?;
    let first = &lab.hosts.hosts[0];
    let listed = first.ok("service ls")?;
    ensure!(listed.contains("*:8080->80/tcp, *:8080->81/udp"), "{listed}");

    let listed = docker(&first.node, &["service", "ls"])?;
    ensure!(listed.contains("*:8080->80/tcp") && listed.contains("*:8080->81/udp"), "{listed}");

    for address in lab.addresses() {
        until(&format!("{address} answers"), || curl(&lab.outsider.node, &address, 8080))?;
        ensure!(datagram(&lab.outsider.node, &address, 8080, 9)?.starts_with("slot 1, 9 bytes"));
    }

    for host in &lab.hosts.hosts {
        for address in ["127.0.0.1", "localhost", "[::1]", &host.node.address] {
            ensure!(curl(&host.node, address, 8080)?.starts_with("slot 1"));
        }
        for address in ["127.0.0.1", "[::1]", &host.node.address] {
            ensure!(datagram(&host.node, address, 8080, 9)?.starts_with("slot 1"));
        }
    }

    // A host's second address works too. The UDP response must come from that address.
    ip(&format!("-n {} addr add 198.18.106.77/24 dev eth0", lab.hosts.hosts[1].node.namespace))?;
    ensure!(datagram(&lab.outsider.node, "198.18.106.77", 8080, 9)?.starts_with("slot 1"));

    let far = &lab.hosts.hosts[2].node.address;
    let answer = upload(&lab.outsider.node, far, 8080, 3_000_000)?;
    ensure!(answer.ends_with(" 3000000 bytes\n"), "{answer}");
    ensure!(datagram(&lab.outsider.node, far, 8080, 9_000)?.ends_with(" 9000 bytes\n"));

    // A task connects to its own published port through its node, and through another node's overlay address.
    let status = first.get("/shoal/status")?;
    let block = status["members"][2]["block_v4"].as_str().context("expected a block")?;
    let inner = block.replace(".0/24", ".1");
    let task = first.node.running("web")?.remove(0)["ID"].as_str().context("expected an ID")?.to_owned();

    for address in [&first.node.address, &inner] {
        let program = format!(
            "use IO::Socket::INET; my $s = IO::Socket::INET->new('{address}:8080') or die $!; print $s qq(GET /\\n\\n); print <$s>"
        );
        let mut command = Command::new(PROGRAM);
        command.arg("--socket").arg(first.node.socket()).args(["exec", &task, "perl", "-e", &program]);
        let printed = text(&command.output()?);
        ensure!(printed.contains("slot 1, client"), "{printed}");
    }

    lab.remove("web")?;
    until("the port is closed", || {
        ensure!(curl(&lab.outsider.node, far, 8080).is_err());
        Ok(())
    })
}

fn prefer_local_overrides_balancing(lab: &mut Lab) -> Result<()> {
    lab.serve("web", 3, "-p 8080:80")?;
    lab.serve("near", 3, "-p 8081:80 --replicas-max-per-node 1 --label shoal.prefer-local=on")?;
    let from = &lab.outsider.node;
    let address = &lab.hosts.hosts[1].node.address;
    until_all_listen(from, address, 8080, 3)?;
    until_all_listen(from, address, 8081, 1)?;

    // The client's source port determines which task gets a connection.
    let spread = slots(from, address, 8080, 60)?;
    ensure!(spread.len() == 3 && spread.values().all(|count| *count >= 8), "{spread:?}");

    let near = slots(from, address, 8081, 9)?;
    ensure!(near.len() == 1, "{near:?}");
    lab.remove("near")?;
    lab.remove("web")
}

fn host_port_opens_only_with_task(lab: &mut Lab) -> Result<()> {
    lab.serve("web", 1, "--constraint node.hostname==node2 --publish published=8080,target=80,mode=host")?;
    let from = &lab.outsider.node;
    let there = &lab.hosts.hosts[1];
    until("the service responds", || curl(from, &there.node.address, 8080))?;

    for host in [&lab.hosts.hosts[0], &lab.hosts.hosts[2]] {
        ensure!(curl(from, &host.node.address, 8080).is_err(), "{} answers", host.node.name);
    }

    let listed = there.ok("service ps web")?;
    ensure!(listed.contains("*:8080->80/tcp"), "{listed}");
    lab.remove("web")
}

fn allow_label_filters_clients(lab: &mut Lab) -> Result<()> {
    let refused = text(&lab.hosts.hosts[0].node.command("service create --label shoal.allow=everybody echo:1")?);
    ensure!(refused.contains("is not a network"), "{refused}");
    lab.serve("web", 1, "-p 8080:80 --label shoal.allow=198.18.106.2,fd00:106::2")?;
    let [_, second, last] = &lab.hosts.hosts[..] else { unreachable!("the cluster has three hosts") };

    for address in [last.node.address.as_str(), "[fd00:106::3]"] {
        until("an allowed client can connect", || curl(&second.node, address, 8080))?;
        ensure!(curl(&lab.outsider.node, address, 8080).is_err());
    }
    ensure!(last.log().contains("shoal.allow"), "{}", last.log());

    let client = &lab.outsider.node;
    last.ok(&format!("service update --detach --label-add shoal.allow={} web", client.address))?;
    until("the task sees the external client", || {
        let answer = curl(client, &last.node.address, 8080)?;
        ensure!(answer.contains(&format!("client {},", client.address)), "{answer}");
        Ok(())
    })?;

    lab.remove("web")
}

fn busy_port_opens_once_free(lab: &mut Lab) -> Result<()> {
    let [first, second, _] = &lab.hosts.hosts[..] else { unreachable!("the cluster has three hosts") };

    // The service of the previous test may still hold the port for a moment.
    let bind = || Ok(inside(&second.node.namespace, || TcpListener::bind("127.0.0.1:8080"))??);
    let taken = until("the port is free", bind)?;
    lab.serve("web", 1, "-p 8080:80")?;
    let reported = "port 8080/tcp of service web is not open on this node: process nodes-";
    until("the node reports the process that uses the port", || {
        let status = second.ok("status")?;
        let listed = text(&second.node.command("service ls")?);
        ensure!(status.contains(reported) && listed.contains(reported), "{status}{listed}");
        Ok(())
    })?;

    let from = &lab.outsider.node;
    until("another node serves the port", || curl(from, &first.node.address, 8080))?;
    until("another node reports the same problem", || {
        let status = first.ok("status")?;
        ensure!(status.contains("Node node2 does not serve") && status.matches("not open").count() == 1, "{status}");
        Ok(())
    })?;

    drop(taken);
    until("the port is open", || curl(from, &second.node.address, 8080))?;
    until("the problem is gone", || {
        ensure!(!second.ok("status")?.contains("not open"));
        Ok(())
    })?;

    lab.remove("web")
}

fn port_53_can_be_published(lab: &mut Lab) -> Result<()> {
    lab.serve("web", 1, "-p 53:80 -p 53:81/udp")?;
    lab.hosts.hosts[1].restart(Path::new(PROGRAM))?;
    let [first, second, _] = &lab.hosts.hosts[..] else { unreachable!("the cluster has three hosts") };

    for (from, address) in
        [(&lab.outsider, second.node.address.as_str()), (first, &second.node.address), (second, "127.0.0.1")]
    {
        until("the service responds", || curl(&from.node, address, 53))?;
        ensure!(datagram(&from.node, address, 53, 9)?.starts_with("slot 1, 9 bytes"));
    }

    // The nodes still answer on their overlay addresses.
    for member in first.get("/shoal/status")?["members"].as_array().context("expected a list of members")? {
        let address = member["block_v4"].as_str().context("expected a block")?.replace(".0/24", ".1");
        for transport in ["+notcp", "+tcp"] {
            let printed = first.shell(&format!("dig {transport} @{address} web.shoal.internal"))?;
            ensure!(printed.contains("->>HEADER<<-"), "{printed}");
        }
    }
    lab.remove("web")
}

/// The kernel treats a UDP flow as new until it has seen a reply.
fn udp_without_replies_keeps_arriving(lab: &mut Lab) -> Result<()> {
    lab.serve("web", 1, "--constraint node.hostname==node2 -p 8080:81/udp")?;
    let address = &lab.hosts.hosts[1].node.address;
    until("the service responds", || datagram(&lab.outsider.node, address, 8080, 9))?;

    let to: SocketAddr = format!("{address}:8080").parse()?;
    let socket = inside(&lab.outsider.node.namespace, || UdpSocket::bind("0.0.0.0:0"))??;
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    for _ in 0..5 {
        socket.send_to(b"quiet", to)?;
        thread::sleep(Duration::from_millis(100));
    }

    socket.send_to(b"speak", to)?;
    socket.recv(&mut [0; 512]).context("the task did not get the last datagram")?;
    lab.remove("web")
}

/// Only the ingress node has a route to the client's network, and no node has a default route.
fn task_needs_no_route_to_its_client(lab: &mut Lab) -> Result<()> {
    lab.serve("web", 1, "--constraint node.hostname==node2 -p 8080:80")?;
    let first = &lab.hosts.hosts[0];
    lab.outsider.shell("ip addr add 198.19.106.9/24 dev eth0")?;
    first.shell("ip route add 198.19.106.0/24 dev eth0")?;

    until("the task sees the client", || {
        let curl = "curl -sS --max-time 2 --noproxy '*' --interface 198.19.106.9";
        let answer = lab.outsider.shell(&format!("{curl} http://{}:8080/", first.node.address))?;
        ensure!(answer.contains("client 198.19.106.9,"), "{answer}");
        Ok(())
    })?;

    lab.outsider.shell("ip addr del 198.19.106.9/24 dev eth0")?;
    lab.remove("web")
}

/// Sends requests continuously during three restarts.
fn daemon_restart_drops_no_request(lab: &mut Lab) -> Result<()> {
    lab.serve("web", 2, "-p 8080:80")?;
    let from = lab.outsider.node.clone();
    let address = lab.hosts.hosts[1].node.address.clone();
    until_all_listen(&from, &address, 8080, 2)?;

    let stop = Arc::new(AtomicBool::new(false));
    let asked = thread::spawn({
        let stop = Arc::clone(&stop);
        let address = address.clone();
        move || -> Result<(usize, Duration)> {
            let mut requests = 0;
            let mut longest = Duration::ZERO;
            while !stop.load(Ordering::Relaxed) {
                let started = Instant::now();
                curl(&from, &address, 8080).with_context(|| format!("after {:?}", started.elapsed()))?;
                requests += 1;
                longest = longest.max(started.elapsed());
            }
            Ok((requests, longest))
        }
    });

    for _ in 0..3 {
        lab.hosts.hosts[1].restart(Path::new(PROGRAM))?;
        thread::sleep(Duration::from_secs(1));
    }

    stop.store(true, Ordering::Relaxed);
    let asked = asked.join().map_err(|_| anyhow::anyhow!("the client panicked"))?;
    let (requests, longest) = asked.with_context(|| lab.hosts.hosts[1].log())?;
    println!("     {requests} requests during three restarts, the longest took {:.1} s", longest.as_secs_f64());

    lab.remove("web")
}

/// Moves a floating IP address, as keepalived does.
fn connections_survive_floating_ip_move(lab: &mut Lab) -> Result<()> {
    const COUNT: usize = 200;
    const FLOATING: &str = "198.18.106.99";
    lab.serve("web", 3, "-p 8080:80 --replicas-max-per-node 1")?;
    let [first, second, _] = &lab.hosts.hosts[..] else { unreachable!("the cluster has three hosts") };
    let from = &lab.outsider.node;
    let set = |host: &Host, verb: &str| ip(&format!("-n {} addr {verb} {FLOATING}/24 dev eth0", host.node.namespace));
    set(first, "add")?;

    // Wait until the packet rules include all tasks. Before that, connections could later go to a different task.
    until("all tasks see the client", || {
        let answers = (0..30).map(|_| curl(from, FLOATING, 8080)).collect::<Result<BTreeSet<_>>>()?;
        ensure!(answers.len() == 3 && answers.iter().all(|answer| answer.contains(&from.address)), "{answers:?}");
        Ok(())
    })?;

    let mut open = inside(&from.namespace, || -> std::io::Result<Vec<TcpStream>> {
        (0..COUNT)
            .map(|_| {
                let mut stream = TcpStream::connect((FLOATING, 8080))?;
                stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
                stream.write_all(b"before\n").map(|()| stream)
            })
            .collect()
    })??;

    set(first, "del")?;
    set(second, "add")?;

    // Flush the neighbour cache in place of the gratuitous ARP that the new owner would send.
    ip(&format!("-n {} neigh flush dev eth0", from.namespace))?;
    let mut answered = 0;

    for stream in &mut open {
        let mut answer = String::new();
        let printed = stream.write_all(b"after").and_then(|()| stream.shutdown(Shutdown::Write));
        let ended = printed.and_then(|()| stream.read_to_string(&mut answer));
        answered += usize::from(ended.is_ok() && !answer.is_empty());
    }
    println!("     {answered} of {COUNT} connections survived");
    ensure!(answered == COUNT, "only {answered} of {COUNT} connections survived");

    set(second, "del")?;
    lab.remove("web")
}

fn udp_clients_move_when_task_stops(lab: &mut Lab) -> Result<()> {
    lab.serve("web", 2, "--constraint node.hostname==node2 -p 8080:81/udp")?;
    let address: SocketAddr = format!("{}:8080", lab.hosts.hosts[0].node.address).parse()?;
    let ask = |socket: &UdpSocket| -> std::io::Result<String> {
        let mut buffer = [0; 512];
        socket.send(b"who")?;
        socket.recv(&mut buffer).map(|length| String::from_utf8_lossy(&buffer[..length]).into_owned())
    };

    let connect = move || -> std::io::Result<Vec<UdpSocket>> {
        let client = |_| {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.set_read_timeout(Some(Duration::from_millis(200)))?;
            socket.connect(address).map(|()| socket)
        };
        (0..20).map(client).collect()
    };

    let clients = until("both tasks answer", || {
        let clients = inside(&lab.outsider.node.namespace, connect)??;
        let slots: BTreeSet<String> = clients.iter().map(&ask).collect::<Result<_, _>>()?;
        ensure!(slots.len() == 2, "{slots:?}");
        Ok(clients)
    })?;

    lab.hosts.hosts[0].ok("service scale web=1")?;
    lab.hosts.settle("web", 1)?;

    // The clients keep sending, so their conntrack entries never expire.
    let started = Instant::now();
    until("the remaining task serves all clients", || {
        let slots: BTreeSet<String> = clients.iter().map(&ask).collect::<Result<_, _>>()?;
        ensure!(slots.len() == 1, "{slots:?}");
        Ok(())
    })?;
    ensure!(started.elapsed() < Duration::from_secs(10), "it took {:?}", started.elapsed());

    lab.remove("web")
}

fn requests_survive_node_failure(lab: &mut Lab) -> Result<()> {
    // Without a health check, the replacement task would get connections before it listens.
    let health = "--health-tcp 80 --health-start-period 60s --health-start-interval 250ms";
    lab.serve("web", 3, &format!("-p 8080:80 --replicas-max-per-node 2 --env START_SECONDS=1 {health}"))?;
    let address = lab.hosts.hosts[0].node.address.clone();
    until("the service responds", || slots(&lab.outsider.node, &address, 8080, 9))?;

    let to = address.clone();
    let open = inside(&lab.outsider.node.namespace, move || -> std::io::Result<Vec<TcpStream>> {
        let connect = |_| {
            let mut stream = TcpStream::connect((to.as_str(), 8080))?;
            stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
            stream.write_all(b"before\n").map(|()| stream)
        };
        (0..20).map(connect).collect()
    })??;

    lab.hosts.hosts[2].die();
    let started = Instant::now();
    let mut longest = Duration::ZERO;
    let mut requests = 0;

    while started.elapsed() < Duration::from_secs(8) {
        let asked = Instant::now();
        curl(&lab.outsider.node, &address, 8080)?;
        longest = longest.max(asked.elapsed());
        requests += 1;
    }
    println!("     {requests} requests, the longest took {:.1} s", longest.as_secs_f64());

    for mut stream in open {
        let printed = stream.write_all(b"after").and_then(|()| stream.shutdown(Shutdown::Write));
        let ended = printed.and_then(|()| stream.read_to_string(&mut String::new()));
        let waits = ended.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        ensure!(!waits, "a connection to the dead node was not reset");
    }

    lab.hosts.hosts[2].up(&[])?;
    lab.hosts.agree()?;
    lab.remove("web")
}

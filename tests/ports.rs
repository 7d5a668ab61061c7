//! Published ports of a shoal of three real nodes, asked by a fourth machine that is none, by the hosts and by tasks.
//!
//! Needs root, and says so when it is skipped; with `CI` set a skip is a failure. The tests share one shoal. A name
//! given as argument runs only the tests that contain it.

#![expect(clippy::print_stdout, reason = "these tests are their own harness")]

#[allow(dead_code, reason = "other tests use the rest of it")]
#[path = "support/hosts.rs"]
mod hosts;
#[allow(dead_code, reason = "other tests use the rest of it")]
mod support;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use hosts::{Host, Hosts, ip};
use support::harness::{self, named_by_function};
use support::{Node, PROGRAM, docker, has_docker, inside, skip, text, tools, until};

/// How long an answer may take.
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// A shoal of three, and a machine in its network that is no node.
struct Lab {
    hosts: Hosts,
    stranger: Host,
}

/// A test, which finds three nodes that agree, and leaves them so.
type Test = harness::Test<Lab>;

const TESTS: &[(&str, Test)] = named_by_function![
    a_port_is_open_on_every_node_to_machines_hosts_and_tasks,
    clients_are_spread_over_tasks_unless_those_nearby_come_first,
    a_port_on_hosts_is_open_where_a_task_runs,
    only_clients_that_a_label_names_are_let_in,
    a_port_that_somebody_has_is_told_and_opens_once_it_is_free,
    a_restarted_daemon_refuses_nobody,
    connections_go_on_when_their_address_moves_to_another_node,
    datagrams_of_one_client_go_on_when_its_task_ends,
    requests_go_on_when_a_node_dies,
];

fn main() -> ExitCode {
    harness::run(TESTS, Lab::make)
}

impl Lab {
    fn make() -> Result<Self> {
        let mut hosts = Hosts::make(Path::new(PROGRAM))?;
        hosts.add(Path::new(PROGRAM))?;
        let stranger = hosts.hosts.pop().context("it was added")?;
        for (number, host) in (1..).zip(hosts.hosts.iter().chain([&stranger])) {
            ip(&format!("-n {} addr add {} dev eth0 nodad", host.node.namespace, v6(number)))?;
        }
        hosts.found()?;
        let archive = tools::perl_archive(&hosts.path("image"), "echo:1", include_str!("support/echo.pl"))?;
        hosts.hosts[0].ok(&format!("image load {}", archive.display()))?;
        Ok(Self { hosts, stranger })
    }

    /// Creates a service of the image with these options, and waits until all nodes know that it runs.
    fn serve(&self, name: &str, replicas: usize, options: &str) -> Result<()> {
        self.hosts.hosts[0].ok(&format!(
            "service create --detach --name {name} --replicas {replicas} --stop-grace-period 1s --env SLOT={{{{.Task.Slot}}}} \
             {options} echo:1 perl /app.pl"
        ))?;
        self.hosts.settle(name, replicas).map(drop)
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.hosts.hosts[0].ok(&format!("service rm {name}")).map(drop)
    }

    /// The addresses of the nodes.
    fn addresses(&self) -> Vec<String> {
        let both = |(number, host): (usize, &Host)| {
            [host.node.address.clone(), format!("[{}]", v6(number).trim_end_matches("/64"))]
        };
        (1..).zip(&self.hosts.hosts).flat_map(both).collect()
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.stranger.remove();
    }
}

fn v6(number: usize) -> String {
    format!("fd00:106::{number}/64")
}

/// Asks for a page as people do.
fn curl(from: &Node, address: &str, port: u16) -> Result<String> {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &from.namespace, "curl", "-sS", "--max-time", "10", "--noproxy", "*"]);
    let output = command.arg(format!("http://{address}:{port}/")).output()?;
    ensure!(output.status.success(), "from {} to {address}:{port}: {}", from.name, text(&output));
    Ok(text(&output))
}

/// Sends a datagram, and returns what comes back from the address that was asked: others are not heard.
fn datagram(from: &Node, address: &str, port: u16, bytes: usize) -> Result<String> {
    let to: SocketAddr = format!("{address}:{port}").parse()?;
    let answer = inside(&from.namespace, move || -> std::io::Result<String> {
        let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        socket.set_read_timeout(Some(ANSWER_MAX))?;
        socket.connect(to)?;
        socket.send(&vec![7; bytes])?;
        let mut buffer = [0; 512];
        let length = socket.recv(&mut buffer)?;
        Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
    })?;
    answer.with_context(|| format!("a datagram from {} to {to}", from.name))
}

/// Says so many bytes, ends, and returns what is answered after that.
fn upload(from: &Node, address: &str, port: u16, bytes: usize) -> Result<String> {
    let to: SocketAddr = format!("{address}:{port}").parse()?;
    let answer = inside(&from.namespace, move || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(to)?;
        stream.set_read_timeout(Some(ANSWER_MAX))?;
        stream.write_all(&vec![b'a'; bytes])?;
        stream.shutdown(Shutdown::Write)?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    })?;
    answer.with_context(|| format!("an upload from {} to {to}", from.name))
}

/// Counts which slots answer so many requests.
fn slots(from: &Node, address: &str, port: u16, requests: usize) -> Result<BTreeMap<String, usize>> {
    let mut slots = BTreeMap::new();
    for _ in 0..requests {
        let answer = curl(from, address, port)?;
        *slots.entry(answer.split(',').next().unwrap_or_default().to_owned()).or_default() += 1;
    }
    Ok(slots)
}

fn a_port_is_open_on_every_node_to_machines_hosts_and_tasks(lab: &mut Lab) -> Result<()> {
    lab.serve("web", 1, "--constraint node.hostname==node1 -p 8080:80 -p 8080:81/udp")?;
    let first = &lab.hosts.hosts[0];
    let listed = first.ok("service ls")?;
    ensure!(listed.contains("*:8080->80/tcp, *:8080->81/udp"), "{listed}");
    match has_docker() {
        true => {
            let listed = docker(&first.node, &["service", "ls"])?;
            ensure!(listed.contains("*:8080->80/tcp") && listed.contains("*:8080->81/udp"), "{listed}");
        }
        false => skip("there is no docker client")?,
    }
    for address in lab.addresses() {
        until(&format!("{address} answers"), || curl(&lab.stranger.node, &address, 8080))?;
        ensure!(datagram(&lab.stranger.node, &address, 8080, 9)?.starts_with("slot 1, 9 bytes"));
    }
    for host in &lab.hosts.hosts {
        for address in ["127.0.0.1", "localhost", "[::1]", &host.node.address] {
            ensure!(curl(&host.node, address, 8080)?.starts_with("slot 1"));
        }
        for address in ["127.0.0.1", "[::1]", &host.node.address] {
            ensure!(datagram(&host.node, address, 8080, 9)?.starts_with("slot 1"));
        }
    }
    // A second address of a host is as good as the first, also for datagrams, which have to be answered from there.
    ip(&format!("-n {} addr add 198.18.106.77/24 dev eth0", lab.hosts.hosts[1].node.namespace))?;
    ensure!(datagram(&lab.stranger.node, "198.18.106.77", 8080, 9)?.starts_with("slot 1"));
    let far = &lab.hosts.hosts[2].node.address;
    let answer = upload(&lab.stranger.node, far, 8080, 3_000_000)?;
    ensure!(answer.ends_with(" 3000000 bytes\n"), "{answer}");
    ensure!(datagram(&lab.stranger.node, far, 8080, 9_000)?.ends_with(" 9000 bytes\n"));
    // A task asks its own port through its node, and through another one by its address in the overlay.
    let status = first.get("/shoal/status")?;
    let block = status["members"][2]["block_v4"].as_str().context("a block")?;
    let inner = block.replace(".0/24", ".1");
    let task = first.node.running("web")?.remove(0)["ID"].as_str().context("an id")?.to_owned();
    for address in [&first.node.address, &inner] {
        let program = format!(
            "use IO::Socket::INET; my $s = IO::Socket::INET->new('{address}:8080') or die $!; print $s qq(GET /\\n\\n); print <$s>"
        );
        let mut command = Command::new(PROGRAM);
        command.arg("--socket").arg(first.node.socket()).args(["exec", &task, "perl", "-e", &program]);
        let said = text(&command.output()?);
        ensure!(said.contains("slot 1, client"), "{said}");
    }
    lab.remove("web")?;
    until("the port is closed", || {
        ensure!(curl(&lab.stranger.node, far, 8080).is_err());
        Ok(())
    })
}

fn clients_are_spread_over_tasks_unless_those_nearby_come_first(lab: &mut Lab) -> Result<()> {
    lab.serve("web", 3, "-p 8080:80")?;
    lab.serve("near", 3, "-p 8081:80 --replicas-max-per-node 1 --label shoal.prefer-local=on")?;
    let (from, address) = (&lab.stranger.node, &lab.hosts.hosts[1].node.address);
    until("they answer", || curl(from, address, 8080).and_then(|_| curl(from, address, 8081)))?;
    // Which one a connection gets follows from its client's port.
    let spread = slots(from, address, 8080, 60)?;
    ensure!(spread.len() == 3 && spread.values().all(|count| *count >= 8), "{spread:?}");
    let near = slots(from, address, 8081, 9)?;
    ensure!(near.len() == 1, "{near:?}");
    lab.remove("near")?;
    lab.remove("web")
}

fn a_port_on_hosts_is_open_where_a_task_runs(lab: &mut Lab) -> Result<()> {
    lab.serve("web", 1, "--constraint node.hostname==node2 --publish published=8080,target=80,mode=host")?;
    let (from, there) = (&lab.stranger.node, &lab.hosts.hosts[1]);
    until("it answers", || curl(from, &there.node.address, 8080))?;
    for host in [&lab.hosts.hosts[0], &lab.hosts.hosts[2]] {
        ensure!(curl(from, &host.node.address, 8080).is_err(), "{} answers", host.node.name);
    }
    let listed = there.ok("service ps web")?;
    ensure!(listed.contains("*:8080->80/tcp"), "{listed}");
    lab.remove("web")
}

fn only_clients_that_a_label_names_are_let_in(lab: &mut Lab) -> Result<()> {
    let refused = text(&lab.hosts.hosts[0].node.command("service create --label shoal.allow=everybody echo:1")?);
    ensure!(refused.contains("is not a network"), "{refused}");
    lab.serve("web", 1, "-p 8080:80 --label shoal.allow=198.18.106.2,fd00:106::2")?;
    let [_, second, last] = &lab.hosts.hosts[..] else { unreachable!("there are three") };
    for address in [last.node.address.as_str(), "[fd00:106::3]"] {
        until("who is named gets in", || curl(&second.node, address, 8080))?;
        ensure!(curl(&lab.stranger.node, address, 8080).is_err());
    }
    ensure!(last.said().contains("shoal.allow"), "{}", last.said());
    lab.remove("web")
}

fn a_port_that_somebody_has_is_told_and_opens_once_it_is_free(lab: &mut Lab) -> Result<()> {
    let [first, second, _] = &lab.hosts.hosts[..] else { unreachable!("there are three") };
    // The service of the last test may have it for a moment yet.
    let bind = || Ok(inside(&second.node.namespace, || TcpListener::bind("127.0.0.1:8080"))??);
    let taken = until("the port is free", bind)?;
    lab.serve("web", 1, "-p 8080:80")?;
    let told = "port 8080/tcp of service web is not open on this node: process ports-";
    until("the node says who has it", || {
        let (status, listed) = (second.ok("status")?, text(&second.node.command("service ls")?));
        ensure!(status.contains(told) && listed.contains(told), "{status}{listed}");
        Ok(())
    })?;
    let from = &lab.stranger.node;
    until("another node serves it", || curl(from, &first.node.address, 8080))?;
    ensure!(!first.ok("status")?.contains("not open"));
    drop(taken);
    until("it is open", || curl(from, &second.node.address, 8080))?;
    ensure!(!second.ok("status")?.contains("not open"));
    lab.remove("web")
}

/// Asks all the while, from before the restart until after it.
fn a_restarted_daemon_refuses_nobody(lab: &mut Lab) -> Result<()> {
    lab.serve("web", 2, "-p 8080:80")?;
    let (from, address) = (lab.stranger.node.clone(), lab.hosts.hosts[1].node.address.clone());
    until("it answers", || curl(&from, &address, 8080))?;
    let stop = Arc::new(AtomicBool::new(false));
    let asked = thread::spawn({
        let (stop, address) = (Arc::clone(&stop), address.clone());
        move || -> Result<(usize, Duration)> {
            let (mut requests, mut longest) = (0, Duration::ZERO);
            while !stop.load(Ordering::Relaxed) {
                let begun = Instant::now();
                curl(&from, &address, 8080).with_context(|| format!("after {:?}", begun.elapsed()))?;
                (requests, longest) = (requests + 1, longest.max(begun.elapsed()));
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
    let (requests, longest) = asked.with_context(|| lab.hosts.hosts[1].said())?;
    println!("     {requests} requests during three restarts, the longest took {:.1} s", longest.as_secs_f64());
    lab.remove("web")
}

/// As keepalived does it, and people by hand.
fn connections_go_on_when_their_address_moves_to_another_node(lab: &mut Lab) -> Result<()> {
    const COUNT: usize = 200;
    const FLOATING: &str = "198.18.106.99";
    lab.serve("web", 3, "-p 8080:80 --replicas-max-per-node 1")?;
    let [first, second, _] = &lab.hosts.hosts[..] else { unreachable!("there are three") };
    let from = &lab.stranger.node;
    let set = |host: &Host, verb: &str| ip(&format!("-n {} addr {verb} {FLOATING}/24 dev eth0", host.node.namespace));
    set(first, "add")?;
    // Until the packet rules know all tasks, the daemon serves some clients, and others would be sent elsewhere later.
    until("all tasks see the client", || {
        let answers = (0..30).map(|_| curl(from, FLOATING, 8080)).collect::<Result<BTreeSet<_>>>()?;
        ensure!(answers.len() == 3 && answers.iter().all(|answer| answer.contains(&from.address)), "{answers:?}");
        Ok(())
    })?;
    let mut open = inside(&from.namespace, || -> std::io::Result<Vec<TcpStream>> {
        (0..COUNT)
            .map(|_| {
                let mut stream = TcpStream::connect((FLOATING, 8080))?;
                stream.set_read_timeout(Some(ANSWER_MAX))?;
                stream.write_all(b"before\n").map(|()| stream)
            })
            .collect()
    })??;
    set(first, "del")?;
    set(second, "add")?;
    // Whoever takes an address over tells its neighbours.
    ip(&format!("-n {} neigh flush dev eth0", from.namespace))?;
    let mut answered = 0;
    for stream in &mut open {
        let mut answer = String::new();
        let said = stream.write_all(b"after").and_then(|()| stream.shutdown(Shutdown::Write));
        let ended = said.and_then(|()| stream.read_to_string(&mut answer));
        answered += usize::from(ended.is_ok() && !answer.is_empty());
    }
    println!("     {answered} of {COUNT} connections went on");
    ensure!(answered == COUNT, "{answered} of {COUNT} went on");
    set(second, "del")?;
    lab.remove("web")
}

fn datagrams_of_one_client_go_on_when_its_task_ends(lab: &mut Lab) -> Result<()> {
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
        let clients = inside(&lab.stranger.node.namespace, connect)??;
        let slots: BTreeSet<String> = clients.iter().map(&ask).collect::<Result<_, _>>()?;
        ensure!(slots.len() == 2, "{slots:?}");
        Ok(clients)
    })?;
    lab.hosts.hosts[0].ok("service scale web=1")?;
    lab.hosts.settle("web", 1)?;
    // None of them is silent for so long that the kernel would forget where it was sent.
    let begun = Instant::now();
    until("the other task answers all", || {
        let slots: BTreeSet<String> = clients.iter().map(&ask).collect::<Result<_, _>>()?;
        ensure!(slots.len() == 1, "{slots:?}");
        Ok(())
    })?;
    ensure!(begun.elapsed() < Duration::from_secs(10), "it took {:?}", begun.elapsed());
    lab.remove("web")
}

fn requests_go_on_when_a_node_dies(lab: &mut Lab) -> Result<()> {
    lab.serve("web", 3, "-p 8080:80 --replicas-max-per-node 2")?;
    let address = lab.hosts.hosts[0].node.address.clone();
    until("it answers", || slots(&lab.stranger.node, &address, 8080, 9))?;
    let to = address.clone();
    let open = inside(&lab.stranger.node.namespace, move || -> std::io::Result<Vec<TcpStream>> {
        let connect = |_| {
            let mut stream = TcpStream::connect((to.as_str(), 8080))?;
            stream.set_read_timeout(Some(ANSWER_MAX))?;
            stream.write_all(b"before\n").map(|()| stream)
        };
        (0..20).map(connect).collect()
    })??;
    lab.hosts.hosts[2].die();
    let (begun, mut longest, mut requests) = (Instant::now(), Duration::ZERO, 0);
    while begun.elapsed() < Duration::from_secs(8) {
        let asked = Instant::now();
        curl(&lab.stranger.node, &address, 8080)?;
        longest = longest.max(asked.elapsed());
        requests += 1;
    }
    println!("     {requests} requests, the longest took {:.1} s", longest.as_secs_f64());
    for mut stream in open {
        let said = stream.write_all(b"after").and_then(|()| stream.shutdown(Shutdown::Write));
        let ended = said.and_then(|()| stream.read_to_string(&mut String::new()));
        let waits = ended.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        ensure!(!waits, "a connection to the dead node is not broken off");
    }
    lab.hosts.hosts[2].up(&[])?;
    lab.hosts.agree()?;
    lab.remove("web")
}

//! Tests outbound access, isolation and load balancing on three nodes and one machine outside the cluster.
//!
//! These tests need root and share one cluster.

pub(crate) mod host;
pub(crate) mod names;

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::{Host, Hosts, ip};
use crate::support::{PROGRAM, inside, shoal, text, tools, until};

/// A test starts and ends with three nodes that agree, and with the service `client` on the first node.
type Test = harness::Test<Network>;

const TESTS: &[(&str, Test)] = named_by_function![
    outbound_traffic_uses_host_address,
    outsiders_cannot_route_to_tasks,
    networks_isolate_tasks,
    spoofed_source_address_is_dropped,
    internal_networks_block_egress,
    tasks_wait_for_isolation_only,
    metadata_access_is_opt_in,
    flushed_rules_are_restored,
    firewall_blocking_tasks_is_reported,
    firewall_blocking_port_is_reported,
    ingress_preserves_client_address,
    virtual_ip_balances_over_tasks,
    ipv6_clients_reach_all_tasks,
    sticky_client_keeps_its_task,
    embedded_dns_serves_slot_srv_and_ptr,
    glibc_and_musl_clients_are_balanced,
    doctor_reports_blocked_node_pairs,
    ip_forwarding_is_restored,
    rules_stay_until_node_leaves,
];

/// Fetches a page.
const FETCH: &str = "curl --silent --show-error --fail --max-time 2";

/// Three nodes, and an external machine that serves a page.
struct Network {
    nodes: Hosts,
    outsider: Host,
    server: Child,
}

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, Network::create)
}

impl Network {
    fn create() -> Result<Self> {
        let mut nodes = Hosts::create(Path::new(PROGRAM))?;
        nodes.create_cluster()?;
        let programs = [&tools::TOOLS[..], &["busybox", "curl", "dig"]].concat();
        let add = |root: &Path| write_page(&root.join("www")).and_then(|()| build_with_musl(root));
        let archive = tools::archive_with(&nodes.path("image"), "web:1", &json!({}), &programs, add)?;
        nodes.hosts[0].ok(&format!("image load {}", archive.display()))?;
        nodes.add(Path::new(PROGRAM))?;

        let outsider = nodes.hosts.pop().context("the added host is missing")?;
        for (number, host) in (1..).zip(nodes.hosts.iter().chain([&outsider])) {
            ip(&format!("-n {} addr add 2001:db8::{number}/64 dev eth0 nodad", host.node.namespace))?;
        }

        let www = nodes.path("www");
        write_page(&www)?;
        let mut server = Command::new("busybox");
        server.args(["httpd", "-f", "-p", "80", "-h"]).arg(www).stdin(Stdio::null());
        let server = inside(&outsider.node.namespace, move || server.spawn())??;
        let network = Self { nodes, outsider, server };
        network.serve("client", "node1", "")?;
        Ok(network)
    }

    /// Creates a service with these options and one task, which serves the page on the given node.
    fn serve(&self, name: &str, node: &str, options: &str) -> Result<()> {
        let service = format!("service create --detach --name {name} --constraint node.hostname=={node} {options}");
        self.nodes.hosts[0].ok(&format!("{service} web:1 busybox httpd -f -p 80 -h /www"))?;
        self.nodes.settle(name, 1)?;
        Ok(())
    }

    /// Creates the service `many` with one task on each node. Each task serves its slot number at `/hostname`.
    fn serve_many(&self, options: &str) -> Result<Vec<String>> {
        let each = "--replicas 3 --replicas-max-per-node 1 --hostname slot-{{.Task.Slot}}";
        self.nodes.hosts[0].ok(&format!(
            "service create --detach --name many {each} {options} web:1 busybox httpd -f -p 80 -h /etc"
        ))?;
        self.nodes.settle("many", 3)
    }

    /// Returns the addresses of a task, IPv4 first.
    fn addresses(&self, task: &str) -> Result<[String; 2]> {
        let listed = self.nodes.hosts[0].ok(&format!("exec {task} busybox ip -o addr show eth0 scope global"))?;
        let addresses = listed.lines().filter_map(|line| line.split_whitespace().nth(3)?.split('/').next());
        let addresses: Vec<String> = addresses.map(str::to_owned).collect();
        addresses.try_into().map_err(|other| anyhow::anyhow!("not two addresses: {other:?}"))
    }

    /// Runs a shell command in a task.
    fn shell(&self, task: &str, line: &str) -> Result<String> {
        let socket = self.nodes.hosts[0].node.socket();
        let output =
            shoal(&["--socket", socket.to_str().context("the path is not UTF-8")?, "exec", task, "sh", "-c", line])?;
        ensure!(output.status.success(), "{line}: {}", text(&output));
        Ok(text(&output))
    }

    /// Fetches the page at `address` from inside a task. Returns the client address that the server saw.
    fn who(&self, task: &str, address: &str) -> Result<String> {
        let line = format!("exec {task} {FETCH} http://{address}/cgi-bin/who");
        Ok(self.nodes.hosts[0].ok(&line)?.trim().to_owned())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
        self.outsider.remove();
    }
}

/// Writes a CGI script for `busybox httpd`. `/cgi-bin/who` responds with the client's address.
fn write_page(www: &Path) -> Result<()> {
    let page = www.join("cgi-bin/who");
    fs::create_dir_all(www.join("cgi-bin"))?;
    fs::write(&page, "#!/bin/sh\nwho=${REMOTE_ADDR#[} who=${who%]}\necho\necho \"${who#::ffff:}\"\n")?;
    Ok(fs::set_permissions(page, Permissions::from_mode(0o755))?)
}

/// Builds `/musl-fetch` if `musl-gcc` is installed.
fn build_with_musl(root: &Path) -> Result<()> {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/nodes/support/fetch.c");
    let built = Command::new("musl-gcc").args(["-static", source, "-o"]).arg(root.join("musl-fetch")).output();
    built.map_or(Ok(()), |built| built.status.success().then_some(()).with_context(|| text(&built)))
}

fn outbound_traffic_uses_host_address(network: &mut Network) -> Result<()> {
    let first = &network.nodes.hosts[0].node.address;
    until("the task has outbound access", || {
        ensure!(network.who("client.1", &network.outsider.node.address)? == *first);
        Ok(())
    })?;
    let seen = network.who("client.1", "[2001:db8::4]")?;
    ensure!(seen == "2001:db8::1", "{seen}");
    Ok(())
}

fn outsiders_cannot_route_to_tasks(network: &mut Network) -> Result<()> {
    let outsider = &network.outsider;
    let [first, second, _] = &network.nodes.hosts[..] else { unreachable!("the cluster has three hosts") };
    let [v4, v6] = network.addresses("client.1")?;
    let gateway = v4.rsplit_once('.').context("expected an address")?.0.to_owned() + ".1";
    let ask = format!("dig +tries=1 +time=1 @{gateway} client.shoal.internal");
    let fetches = [format!("{FETCH} http://{v4}/cgi-bin/who"), format!("{FETCH} http://[{v6}]/cgi-bin/who")];

    for (way, number) in [(first, 1), (second, 2)] {
        outsider.shell(&format!("ip route replace 10.64.0.0/10 via {}", way.node.address))?;
        outsider.shell(&format!("ip -6 route replace fd00::/8 via 2001:db8::{number}"))?;
        for line in fetches.iter().chain([&ask]) {
            let printed = outsider.shell(line);
            ensure!(printed.is_err(), "through {}: {line}: {printed:?}", way.node.name);
        }
        for line in &fetches {
            way.shell(line).context("the node's host cannot reach the task")?;
        }
    }
    ensure!(first.shell(&ask)?.contains("ANSWER: 1"), "the host cannot query the gateway's DNS server");

    outsider.shell(&format!("ip route replace 10.64.0.0/10 via {}", first.node.address))?;
    outsider.shell("ip -6 route replace fd00::/8 via 2001:db8::1")?;
    // The node would restore a deleted table too quickly.
    first.shell("nft 'add table inet shoal { flags dormant; }'")?;
    until("the routes reach the task without the rules", || {
        fetches.iter().chain([&ask]).try_for_each(|line| outsider.shell(line).map(drop))
    })?;

    first.shell("nft flush ruleset")?;
    until("the rules are back", || {
        ensure!(outsider.shell(&fetches[0]).is_err());
        Ok(())
    })?;

    outsider.shell("ip route del 10.64.0.0/10 && ip -6 route del fd00::/8")?;
    Ok(())
}

fn networks_isolate_tasks(network: &mut Network) -> Result<()> {
    let first = &network.nodes.hosts[0];
    first.ok("network create front")?;
    first.ok("network create back")?;

    for (name, node, on) in
        [("web", "node1", "front"), ("far-web", "node2", "front"), ("db", "node1", "back"), ("far-db", "node2", "back")]
    {
        network.serve(name, node, &format!("--network {on}"))?;
    }

    let network = &*network;
    let all = ["web", "far-web", "db", "far-db", "client"];
    let reaches = &|from: &str, to: &str| -> Result<bool> {
        let [v4, v6] = network.addresses(&format!("{to}.1"))?;
        let [by_v4, by_v6] = [v4, format!("[{v6}]")].map(|address| network.who(&format!("{from}.1"), &address).is_ok());
        ensure!(by_v4 == by_v6, "from {from} to {to}: {by_v4} by IPv4, {by_v6} by IPv6");
        Ok(by_v4)
    };

    for from in all {
        let reached = std::thread::scope(|scope| {
            let tries = all.map(|to| (to, scope.spawn(move || reaches(from, to))));
            tries.map(|(to, tried)| (to, tried.join().unwrap_or_else(|_| Err(anyhow::anyhow!("panicked")))))
        });
        for (to, reached) in reached {
            let share = from.trim_start_matches("far-") == to.trim_start_matches("far-");
            ensure!(reached? == share, "from {from} to {to}");
        }
    }

    first.ok("service update --detach --network-add back far-web")?;
    until("the task is on both networks", || {
        ensure!(reaches("far-web", "db")? && reaches("db", "far-web")? && reaches("web", "far-web")?);
        Ok(())
    })?;
    ensure!(!reaches("web", "db")?, "a task reached a network that only its neighbour is on");

    first.ok("service rm web far-web db far-db")?;
    Ok(())
}

fn spoofed_source_address_is_dropped(network: &mut Network) -> Result<()> {
    let first = &network.nodes.hosts[0];
    network.serve("forger", "node1", "--cap-add NET_ADMIN")?;
    let own = network.addresses("forger.1")?;
    let to = network.addresses("client.1")?;
    first.shell("nft 'add table inet mine; add chain inet mine seen { type filter hook forward priority 50; }'")?;

    for (own, to, version) in [(&own[0], &to[0], "ip"), (&own[1], &format!("[{}]", to[1]), "ip6")] {
        let end = own.rfind(['.', ':']).context("expected an address")? + 1;
        let forged = format!("{}250", &own[..end]);
        network.shell("forger.1", &format!("busybox ip addr add {forged} dev eth0"))?;
        for (from, passes) in [(own, true), (&forged, false)] {
            first.shell(&format!(
                "nft flush chain inet mine seen; nft add rule inet mine seen {version} saddr {from} counter"
            ))?;
            network.shell("forger.1", &format!("{FETCH} --interface {from} http://{to}/cgi-bin/who; true"))?;
            let seen = first.shell("nft list chain inet mine seen")?;
            ensure!(seen.contains("packets 0 ") != passes, "{seen}");
        }
    }

    first.shell("nft delete table inet mine")?;
    first.ok("service rm forger")?;
    Ok(())
}

fn internal_networks_block_egress(network: &mut Network) -> Result<()> {
    let first = &network.nodes.hosts[0];
    let world = &network.outsider.node.address;
    first.ok("network create --internal vault")?;
    network.serve("inner", "node1", "--network vault")?;
    network.serve("safe", "node2", "--network vault")?;
    let [safe, _] = network.addresses("safe.1")?;
    network.who("inner.1", &safe)?;

    for address in [world, "[2001:db8::4]"] {
        let printed = network.who("inner.1", address);
        ensure!(printed.is_err(), "{printed:?}");
    }

    // A node has the first address of its block, and its DNS server is a program on that host.
    for task in network.addresses("safe.1")? {
        let node = task.trim_end_matches(|digit: char| digit.is_ascii_hexdigit());
        let query = format!("dig +tcp +tries=1 +time=3 @{node}1 client.shoal.internal");
        network.shell("client.1", &query)?;
        network.shell("safe.1", &query)?;
        ensure!(network.shell("inner.1", &query).is_err(), "an internal task reached the node {node}1");
    }

    first.ok("service update --detach --network-add shoal inner")?;
    until("the second network provides outbound access", || network.who("inner.1", world))?;
    first.ok("service rm inner safe")?;
    Ok(())
}

/// Runs a node whose `nft` is slow at first, and which rejects the load balancing rules.
fn tasks_wait_for_isolation_only(network: &mut Network) -> Result<()> {
    let directory = network.nodes.path("broken-nft");
    let shown = directory.display();
    let nft = format!(
        r#"PATH=${{PATH#*:}}
[ "$1" = --file ] || exec nft "$@"
until [ -e {shown}/continue ]; do sleep 0.1; done
rules=$(cat)
case $rules in *"dup to"*) echo "Error: no such statement" >&2; exit 1;; esac
printf '%s\n' "$rules" | nft "$@""#
    );
    fs::create_dir(&directory)?;
    for (name, script) in [("nft", nft), ("shoal", format!(r#"PATH={shown}:$PATH exec {PROGRAM} "$@""#))] {
        fs::write(directory.join(name), format!("#!/bin/sh\n{script}\n"))?;
        fs::set_permissions(directory.join(name), Permissions::from_mode(0o755))?;
    }
    network.nodes.hosts[1].restart(&directory.join("shoal"))?;

    let [first, second, _] = &network.nodes.hosts[..] else { unreachable!("the cluster has three hosts") };
    first.ok("network create --internal cellar")?;
    first
        .ok("service create --detach --name late --constraint node.hostname==node2 --network cellar web:1 sleep 600")?;
    until("the task waits", || {
        ensure!(second.log().contains("a task is waiting for its firewall rules"));
        Ok(())
    })?;
    ensure!(first.node.running("late")?.is_empty(), "the task runs without its rules");

    fs::write(directory.join("continue"), "")?;
    network.nodes.settle("late", 1)?;
    let printed = network.who("late.1", &network.outsider.node.address);
    ensure!(printed.as_ref().is_err_and(|error| format!("{error:#}").contains("curl: (7)")), "{printed:?}");
    until("the status says what is disabled", || {
        let warnings = second.get("/shoal/status")?["warnings"].to_string();
        ensure!(warnings.contains("virtual addresses are disabled") && !warnings.contains("isolation"), "{warnings}");
        Ok(())
    })?;

    first.ok("service rm late")?;
    network.nodes.hosts[1].restart(Path::new(PROGRAM))?;
    network.nodes.agree()
}

/// The test only inspects the packet rules, and sends nothing to a metadata address.
fn metadata_access_is_opt_in(network: &mut Network) -> Result<()> {
    let first = &network.nodes.hosts[0];
    let [v4, v6] = network.addresses("client.1")?;
    let listed = |version: u8| first.shell(&format!("nft list set inet shoal metadata{version}"));
    ensure!(!listed(4)?.contains(&v4) && !listed(6)?.contains(&v6));

    let output = first.node.command("service update --detach --label-add shoal.metadata=yes client")?;
    ensure!(text(&output).contains("it may be \"closed\" (the default) or \"open\""), "{}", text(&output));
    first.ok("service update --detach --label-add shoal.metadata=open client")?;
    until("the rules allow the task", || {
        ensure!(listed(4)?.contains(&v4) && listed(6)?.contains(&v6));
        Ok(())
    })?;

    first.ok("service update --detach --label-rm shoal.metadata client")?;
    Ok(())
}

fn flushed_rules_are_restored(network: &mut Network) -> Result<()> {
    let first = &network.nodes.hosts[0];
    first.shell("nft flush ruleset")?;
    let started = Instant::now();
    until("the rules are back", || first.shell("nft list table inet shoal"))?;
    println!("     after {:.1} s", started.elapsed().as_secs_f64());
    ensure!(network.who("client.1", &network.outsider.node.address)? == first.node.address);
    ensure!(first.log().contains("another program removed the firewall rules"), "{}", first.log());
    Ok(())
}

fn firewall_blocking_tasks_is_reported(network: &mut Network) -> Result<()> {
    let first = &network.nodes.hosts[0];
    let address = &network.outsider.node.address;
    first.shell(
        "nft 'add table inet mine; add chain inet mine strict { type filter hook forward priority 0; policy drop; }'",
    )?;
    let warning = until("the status warns about the chain", || {
        ensure!(network.who("client.1", address).is_err(), "the firewall did not drop the request");
        let status = first.get("/shoal/status")?;
        let warning = status["warnings"][0].as_str().context("expected a warning")?;
        ensure!(warning.contains("chain strict of table inet mine"), "{warning}");
        Ok(warning.to_owned())
    })?;

    first.shell(warning.split('`').nth(1).context("expected a command")?)?;
    until("no problem is reported", || {
        ensure!(network.who("client.1", address)? == first.node.address);
        let status = first.get("/shoal/status")?;
        ensure!(status["warnings"] == json!([]), "{status}");
        Ok(())
    })?;

    first.shell("nft delete table inet mine")?;
    Ok(())
}

fn firewall_blocking_port_is_reported(network: &mut Network) -> Result<()> {
    network.serve("gated", "node2", "--publish 8070:80")?;
    let first = &network.nodes.hosts[0];
    let chain =
        "type filter hook input priority 0; policy drop; th dport != 8070 accept; meta l4proto { icmp, icmpv6 } accept";
    first.shell(&format!("nft 'add table inet mine; add chain inet mine strict {{ {chain}; }}'"))?;
    let fetch = || network.outsider.shell(&format!("curl -sS --max-time 1 {}:8070/cgi-bin/who", first.node.address));
    let warning = until("the status warns about the port", || {
        ensure!(fetch().is_err(), "the firewall did not drop the request");
        let status = first.get("/shoal/status")?["warnings"].to_string();
        status.contains("8070/tcp (chain strict of table inet mine)").then_some(status.clone()).context(status)
    })?;

    first.shell(warning.split('`').nth(1).context("expected a command")?)?;
    until("clients can connect", fetch)?;
    until("no problem is reported", || first.ok("doctor"))?;

    first.shell("nft delete table inet mine")?;
    first.ok("service rm gated")?;
    Ok(())
}

fn ingress_preserves_client_address(network: &mut Network) -> Result<()> {
    network.serve("front", "node2", "--publish 8080:80")?;
    let Network { nodes, outsider, .. } = network;
    for host in &nodes.hosts {
        let address = &host.node.address;
        let client = &outsider.node.address;
        until(&format!("{address} leads to the task, which sees the client"), || {
            for _ in 0..5 {
                let seen =
                    outsider.shell(&format!("curl --silent --show-error --max-time 2 {address}:8080/cgi-bin/who"))?;
                ensure!(seen.trim() == client, "{seen}");
            }
            Ok(())
        })?;
    }

    nodes.hosts[0].ok("service rm front")?;
    Ok(())
}

fn virtual_ip_balances_over_tasks(network: &mut Network) -> Result<()> {
    let first = &network.nodes.hosts[0];
    network.serve_many("")?;
    until("a task reaches all of them in turn by one address", || {
        let found = first.ok("exec client.1 busybox nslookup many")?;
        ensure!(found.matches("Name:").count() == 1, "{found}");

        let mut slots = Vec::new();
        for _ in 0..12 {
            slots.push(first.ok("exec client.1 curl --silent --show-error --max-time 2 http://many/hostname")?);
        }
        ensure!(BTreeSet::from_iter(&slots).len() == 3, "{slots:?}");
        ensure!(slots.chunks(3).all(|round| round == &slots[..3]), "{slots:?}");
        Ok(())
    })?;

    let found = first.ok("exec client.1 busybox nslookup tasks.many")?;
    ensure!(found.matches("Name:").count() >= 3, "{found}");
    first.ok("service rm many")?;
    Ok(())
}

fn ipv6_clients_reach_all_tasks(network: &mut Network) -> Result<()> {
    let first = &network.nodes.hosts[0];
    first.ok("service create --detach --name old -p 8081:80 web:1 busybox httpd -f -p 0.0.0.0:80 -h /www")?;
    network.nodes.settle("old", 1)?;
    network.serve("front", "node2", "--publish 8080:80")?;

    for (port, is_seen) in [(8080, true), (8081, false)] {
        until("the port leads to the task from each node", || {
            for node in 1..=3 {
                let seen = network.outsider.shell(&format!("{FETCH} http://[2001:db8::{node}]:{port}/cgi-bin/who"))?;
                ensure!((seen.trim() == "2001:db8::4") == is_seen, "{port} of node {node}: {seen}");
            }
            Ok(())
        })?;
    }

    first.ok("service rm front old")?;
    Ok(())
}

fn sticky_client_keeps_its_task(network: &mut Network) -> Result<()> {
    network.serve_many("--label shoal.sticky=on -p 8080:80")?;
    let first = &network.nodes.hosts[0];
    let outsider = &network.outsider;
    let thrice = |asked: &str| format!("for n in 1 2 3; do {FETCH} {asked}/hostname || exit; done");
    let only = |printed: String| {
        ensure!(printed.lines().collect::<BTreeSet<_>>().len() == 1, "{printed}");
        Ok(printed)
    };

    outsider.shell("for n in $(seq 100 139); do ip addr add 198.18.106.$n/24 dev eth0; done")?;
    until("each has one task, and all tasks have clients", || {
        let ask =
            |client| only(outsider.shell(&thrice(&format!("--interface 198.18.106.{client} 198.18.106.$n:8080")))?);
        ensure!((100..140).map(ask).collect::<Result<BTreeSet<_>>>()?.len() == 3);
        Ok(())
    })?;

    only(network.shell("client.1", &thrice("many"))?)?;
    only(first.shell(&thrice("127.0.0.1:8080"))?)?;
    first.ok("service rm many")?;
    Ok(())
}

fn embedded_dns_serves_slot_srv_and_ptr(network: &mut Network) -> Result<()> {
    let ids = network.serve_many("-p 8080:80 --label shoal.ipv6=on")?;
    let [v4, v6] = network.addresses("many.2")?;
    for (question, answer) in [
        ("2.many", v4.as_str()),
        (&format!("+tcp many.2.{} AAAA", ids[1]), &v6),
        ("many SRV", "0 1 80 3.many.shoal.internal."),
        (&format!("-x {v4}"), "2.many.shoal.internal."),
        ("tasks.nothing", "NXDOMAIN"),
    ] {
        until(question, || {
            let printed = network.shell("client.1", &format!("dig +tries=1 @127.0.0.11 {question}"))?;
            printed.contains(answer).then_some(()).context(printed)
        })?;
    }

    network.nodes.hosts[0].ok("service rm many")?;
    Ok(())
}

fn glibc_and_musl_clients_are_balanced(network: &mut Network) -> Result<()> {
    if network.shell("client.1", "test -x /musl-fetch").is_err() {
        return crate::support::skip("musl-gcc is not installed");
    }

    network.serve_many("")?;
    for fetch in [
        "/musl-fetch many",
        "busybox wget -qO- many/hostname",
        r"printf 'GET /hostname HTTP/1.0\r\n\r\n' | busybox nc many 80",
    ] {
        until(fetch, || {
            let printed = network.shell("client.1", &format!("for n in 1 2 3 4 5 6; do {fetch}; done"))?;
            (1..=3).all(|slot| printed.matches(&format!("slot-{slot}")).count() == 2).then_some(()).context(printed)
        })?;
    }

    network.nodes.hosts[0].ok("service rm many")?;
    Ok(())
}

fn doctor_reports_blocked_node_pairs(network: &mut Network) -> Result<()> {
    let [first, second, _] = &network.nodes.hosts[..] else { unreachable!("the cluster has three hosts") };
    ensure!(first.ok("doctor")?.matches(": ok").count() == 3);
    second.shell("nft 'add table ip mine; add chain ip mine in { type filter hook input priority 0; }'")?;

    let finds = |dropped: &str, lines: [&str; 3]| {
        second.shell(&format!("nft 'add rule ip mine in {dropped} drop'"))?;
        until(lines[1], || {
            let printed = format!("{:#}", first.ok("doctor").err().context("the doctor found no problem")?);
            lines.iter().all(|line| printed.contains(line)).then_some(()).context(printed)
        })
    };
    finds(
        "ip saddr 198.18.106.3 udp length > 500",
        ["node1: ok", "node2: only short packets get to node3", "node3: only short packets get to node2"],
    )?;
    // If only one pair were blocked, the first node would relay its packets.
    finds("udp dport 7946", ["node1: no tunnel to node2", "node2: no tunnel to node1", "node3: no tunnel to node2"])?;

    until("the status shows the firewall command", || {
        let status = second.get("/shoal/status")?.to_string();
        status.contains("Allow 7946/udp").then_some(()).context(status)
    })?;

    second.shell("nft delete table ip mine")?;
    until("no problem is reported", || first.ok("doctor")).map(drop)
}

fn ip_forwarding_is_restored(network: &mut Network) -> Result<()> {
    let first = &network.nodes.hosts[0];
    first.shell("echo 0 > /proc/sys/net/ipv4/ip_forward")?;
    until("tasks have outbound access", || network.who("client.1", &network.outsider.node.address))?;
    ensure!(first.log().contains("disabled net.ipv4.ip_forward"), "{}", first.log());
    Ok(())
}

fn rules_stay_until_node_leaves(network: &mut Network) -> Result<()> {
    // The daemon rebuilds the rules when the kernel rejects a change, so only the log shows such an error.
    for (number, printed) in network.nodes.hosts.iter().map(Host::log).enumerate() {
        for line in printed.lines() {
            let is_injected = line.contains("no such statement");
            ensure!(
                is_injected || !line.contains("rejected the rules") && !line.contains("rejected a change"),
                "{line}"
            );
            // The tests flush the rules of the first node only.
            ensure!(number == 0 || !line.contains("removed the firewall rules"), "{line}");
        }
    }

    let last = &mut network.nodes.hosts[2];
    last.end()?;
    last.shell("nft list table inet shoal")?;
    last.up(&[])?;
    network.nodes.agree()?;
    let last = &mut network.nodes.hosts[2];
    last.shell("nft list table inet shoal")?;

    last.ok("leave")?;
    ensure!(last.ended()?, "{}", last.log());
    ensure!(last.shell("nft list ruleset")?.is_empty());
    ensure!(!last.shell("ip link")?.contains("shoal-in"));
    Ok(())
}

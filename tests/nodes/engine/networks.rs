//! Tests local networks, published ports, DNS names, and standalone containers on cluster networks.

use anyhow::Result;
use nix::sys::signal::Signal;

use crate::engine::fixture::{ALONE, Engines, MANAGER, WORKER};
use crate::support::harness::Test;

pub(crate) const TESTS: &[(&str, Test<Engines>)] = &[
    ("network_names_and_isolation", names_and_isolation),
    ("network_addresses_and_options", addresses_and_options),
    ("network_ports_and_outbound_access", ports_and_outbound_access),
    ("network_udp_port", udp_port),
    ("network_modes_and_links", modes_and_links),
    ("network_keeps_loopback_private", loopback_is_private),
    ("network_bad_input", bad_input),
    ("network_of_the_cluster", cluster_networks),
    ("network_of_one_node_is_rejected_for_a_service", rejected_for_a_service),
    ("network_port_of_a_container_is_reported", port_of_a_container_is_reported),
    ("network_survives_daemon_and_membership", survives_daemon_and_membership),
];

/// Starts a web server whose name is also its host name, and waits until it listens. Returns its IPv4 address.
fn serve(engines: &Engines, node: usize, name: &str, options: &str) -> Result<String> {
    engines.sh(node, &format!("docker run -d --name {name} --hostname {name} {options} box:1"))?;
    engines.soon(node, &fetch(name, "127.0.0.1"), name)?;

    let addresses = "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}";
    engines.sh(node, &format!("docker inspect -f '{addresses}' {name} | cut -d' ' -f1"))
}

/// Returns a script that prints the host name of `server` as the container `client` sees it.
fn fetch(client: &str, server: &str) -> String {
    format!("docker exec {client} timeout 10 wget -qO- 'http://{server}/hostname'")
}

/// Like [`fetch`], but the host is the client.
fn curl(server: &str) -> String {
    format!("curl -gsS --max-time 10 \"http://{server}/hostname\"")
}

fn is_blocked(engines: &Engines, node: usize, client: &str, server: &str) -> Result<()> {
    let script = format!("docker exec {client} timeout 1 wget -qO- http://{server}/hostname || echo blocked");
    engines.soon(node, &script, "blocked")
}

fn names_and_isolation(engines: &mut Engines) -> Result<()> {
    engines.sh(WORKER, "docker network create left; docker network create right")?;
    let web = serve(engines, WORKER, "web", "--network left --network-alias www.example.test")?;
    serve(engines, WORKER, "client", "--network right")?;

    engines.prints(WORKER, &curl(&web), "web")?;
    engines.fails(WORKER, &fetch("client", "web."), "bad address")?;
    is_blocked(engines, WORKER, "client", &web)?;

    engines.sh(WORKER, "docker network connect --link web:linked left client; docker rename web My_App")?;
    for name in ["my_app", "My_App.left", "www.example.test", "linked"] {
        engines.prints(WORKER, &fetch("client", name), "web")?;
    }
    engines.prints(WORKER, &format!("docker exec client nslookup {web} | grep -o my_app.left"), "my_app.left")?;

    // The resolver and the default route move to the remaining interface.
    engines.sh(WORKER, "docker network disconnect right client")?;
    engines.prints(WORKER, &fetch("client", "my_app"), "web")?;
    engines.prints(WORKER, "docker exec client ip route | awk '/default/ { print $5 }'", "eth1")?;

    engines.fails(WORKER, "docker network rm left", "active endpoints")?;
    engines.prints(WORKER, "docker network prune -f | grep -xE 'left|right'", "right")?;
    let events = "docker events --since 1 --until $(date +%s.%N) -f network=right --format '{{.Action}}' | xargs";
    engines.prints(WORKER, events, "create connect disconnect destroy")?;
    engines.sh(WORKER, "docker rm -f My_App client; docker network rm left").map(drop)
}

fn addresses_and_options(engines: &mut Engines) -> Result<()> {
    let create = "docker network create --scope local";
    let subnets = "--subnet 172.30.9.0/24 --ip-range 172.30.9.128/25 --gateway 172.30.9.1 --ipv6 --subnet fd00:9::/64";
    engines.sh(MANAGER, &format!("{create} {subnets} -o com.docker.network.driver.mtu=1400 fixed"))?;
    engines.fails(MANAGER, &format!("{create} --subnet 172.30.0.0/16 wider"), "overlaps")?;

    serve(engines, MANAGER, "db", "--network fixed --ip 172.30.9.7 --ip6 fd00:9::7 -p 18086:80")?;
    serve(engines, MANAGER, "app", "--network fixed")?;
    engines.fails(MANAGER, "docker run --rm --network fixed --ip 172.30.9.7 box:1 true", "already in use")?;
    engines.fails(MANAGER, "docker create --network fixed --ip 172.30.8.7 box:1", "not in a subnet")?;
    engines.prints(MANAGER, "docker exec app cat /sys/class/net/eth0/mtu", "1400")?;

    engines.sh(MANAGER, "docker restart db app")?;
    engines.soon(MANAGER, &fetch("db", "172.30.9.128"), "app")?;
    engines.soon(MANAGER, &fetch("app", "[fd00:9::7]"), "db")?;
    engines.prints(MANAGER, &curl("[fd00:9::1]:18086"), "db")?;

    engines.sh(MANAGER, &format!("{create} -o com.docker.network.bridge.enable_icc=false apart"))?;
    let one = serve(engines, MANAGER, "one", "--network apart")?;
    serve(engines, MANAGER, "two", "--network apart")?;
    engines.prints(MANAGER, &curl(&one), "one")?;
    is_blocked(engines, MANAGER, "two", &one)?;
    engines.sh(MANAGER, "docker rm -f db app one two; docker network rm fixed apart").map(drop)
}

fn ports_and_outbound_access(engines: &mut Engines) -> Result<()> {
    let host = engines.address(ALONE);
    let public = format!("{host}:18080");
    let options = format!("-p 18080:80 -p 127.0.0.1:18081:80 -p {host}:18081-18082:80 --add-host up:host-gateway");
    let web = serve(engines, ALONE, "web", &options)?;

    for address in ["127.0.0.1:18080", "[::1]:18080", "127.0.0.1:18081", &public] {
        engines.prints(ALONE, &curl(address), "web")?;
    }
    engines.prints(ALONE, &fetch("web", "up:18080"), "web")?;
    engines.prints(WORKER, &curl(&format!("{host}:18081")), "web")?;
    engines.fails(ALONE, "docker run --rm -p 18080:80 box:1 true", "port is already allocated")?;

    // Another machine cannot use the container's own address, even with a route.
    let routed = format!("ip route add {web} via {host}; curl -sm1 {web} || echo blocked; ip route del {web}");
    engines.prints(WORKER, &routed, "blocked")?;

    serve(engines, WORKER, "open", "-P --expose 80")?;
    engines.prints(WORKER, &curl("127.0.0.1:$(docker port open 80 | sed -n '1s/.*://p')"), "open")?;
    engines.prints(WORKER, &fetch("open", &public), "web")?;

    // The tests of the rules check their effect, against a stand-in for the metadata service.
    let trusted = serve(engines, ALONE, "trusted", "-l shoal.metadata=open")?;
    let allowed = "nft list set inet shoal_local metadata4 | grep -oE '[0-9]+(\\.[0-9]+){3}' || true";
    engines.prints(ALONE, allowed, &trusted)?;
    engines.sh(ALONE, "docker rm -f trusted")?;
    engines.soon(ALONE, allowed, "")?;

    engines.sh(WORKER, "docker network create --internal closed")?;
    serve(engines, WORKER, "shut", "--network closed --network-alias inner")?;
    engines.prints(WORKER, &fetch("shut", "inner"), "shut")?;
    is_blocked(engines, WORKER, "shut", &public)?;

    engines.sh(ALONE, "docker stop web")?;
    // The record of recent clients expires by itself.
    engines.prints(ALONE, "{ ss -ltn; nft list ruleset; } | grep -v expires | grep -c 18080 || true", "0")?;
    engines.sh(WORKER, "docker rm -f shut; docker network rm closed").map(drop)
}

fn udp_port(engines: &mut Engines) -> Result<()> {
    const SOCKET: &str = "import socket; s = socket.socket(type=socket.SOCK_DGRAM)";
    let ask = |host: &str| {
        let exchange = format!("s.bind(('', 18054)); s.connect(('{host}', 18053)); s.send(b'?')");
        format!("python3 -c \"{SOCKET}; s.settimeout(1); {exchange}; print(s.recv(99).decode())\"")
    };

    // This flow begins before the port is published, and must still reach the container without the proxy.
    serve(engines, ALONE, "first", "")?;
    engines.run(WORKER, &ask(engines.address(ALONE)))?;
    serve(engines, ALONE, "echo", "-p 18053:53/udp")?;

    // The server replies with the client's address. It ends with the container's PID namespace.
    let server = format!("{SOCKET}; s.bind(('', 53))\nwhile 1: a = s.recvfrom(9)[1]; s.sendto(a[0].encode(), a)");
    let enter = "nsenter --net --pid --target $(docker inspect -f '{{.State.Pid}}' echo)";
    engines.sh(ALONE, &format!("{enter} python3 -c \"{server}\" &>/dev/null &"))?;

    engines.soon(WORKER, &ask(engines.address(ALONE)), engines.address(WORKER))?;
    let gateway = engines.sh(ALONE, "docker network inspect -f '{{(index .IPAM.Config 0).Gateway}}' bridge")?;
    engines.soon(ALONE, &ask("127.0.0.1"), &gateway)
}

fn modes_and_links(engines: &mut Engines) -> Result<()> {
    let db = serve(engines, ALONE, "db", "--expose 80 -e COLOUR=red")?;
    serve(engines, ALONE, "app", "--link db:store")?;
    engines.prints(ALONE, &fetch("app", "store"), "db")?;
    engines.fails(ALONE, &fetch("db", "app."), "bad address")?;
    let variables = "docker exec app sh -c 'echo $STORE_NAME $STORE_ENV_COLOUR $STORE_PORT'";
    engines.prints(ALONE, variables, &format!("/app/store red tcp://{db}:80"))?;

    engines.prints(ALONE, "docker run --rm --network container:db box:1 wget -qO- 127.0.0.1/hostname", "db")?;
    engines.prints(ALONE, "docker run --rm --network none box:1 ip -o -4 addr | awk '{ print $2 }'", "lo")?;
    let namespace = engines.sh(ALONE, "readlink /proc/self/ns/net")?;
    engines.prints(ALONE, "docker run --rm --network host box:1 readlink /proc/self/ns/net", &namespace)?;

    engines.fails(ALONE, "docker stop db app; docker start app", "cannot link to db")?;
    engines.sh(ALONE, "docker rm --link /app/store; docker start app").map(drop)
}

fn loopback_is_private(engines: &mut Engines) -> Result<()> {
    // Most hosts do not pass bridged packets through the IP rules.
    engines.sh(ALONE, "sysctl --ignore net.bridge.bridge-nf-call-iptables=0")?;
    let web = serve(engines, ALONE, "web", "")?;
    serve(engines, ALONE, "neighbour", "--cap-add NET_ADMIN")?;

    engines.sh(ALONE, &format!("docker exec neighbour ip route add 127.0.0.9 via {web} table 255"))?;
    engines.prints(ALONE, &fetch("neighbour", &web), "web")?;
    is_blocked(engines, ALONE, "neighbour", "127.0.0.9")
}

fn bad_input(engines: &mut Engines) -> Result<()> {
    for (command, expected) in [
        ("network create bridge", "pre-defined"),
        ("network create ../up", "invalid network name"),
        ("network create -d overlay wide", "not a swarm manager"),
        ("network create --subnet 127.0.0.0/16 wrong", "invalid subnet"),
        ("network create -o com.docker.network.bridge.name=../x wrong", "invalid com.docker.network.bridge.name"),
        ("network create -o com.docker.network.bridge.name=lo wrong", "in use"),
        ("network create -o com.docker.network.bridge.inhibit_ipv4=true wrong", "inhibit_ipv4 is not supported"),
        ("network rm none", "pre-defined"),
        ("create --network missing box:1", "network missing not found"),
        ("create --dns-option $'a\\nb' box:1", "invalid DNS"),
        ("create -p 80/sctp box:1", "SCTP"),
        ("create --network host -p 127.0.0.1:80:80 box:1", "cannot limit port 80/tcp"),
        ("create --network none -p 80:80 box:1", "without a network"),
        ("create -l shoal.metadata=yes box:1", "it may be"),
        ("network connect bridge $(docker create --network none box:1)", "cannot be combined"),
    ] {
        engines.fails(ALONE, &format!("docker {command}"), expected)?;
    }
    Ok(())
}

fn cluster_networks(engines: &mut Engines) -> Result<()> {
    engines.sh(MANAGER, "docker network create private; docker network create -d overlay --attachable shared")?;
    let placement = "--constraint node.role==manager --no-resolve-image";
    engines.sh(
        MANAGER,
        &format!("docker service create -d --name api --hostname api --network shared -p 18090:80 {placement} box:1"),
    )?;
    engines.soon(WORKER, "docker network ls --format '{{.Name}}' | grep -cxE 'private|shared'", "2")?;
    engines.fails(WORKER, "docker create --network private box:1", "not manually attachable")?;

    // A container on a local network reaches the service only through its published port.
    serve(engines, WORKER, "guest", "--add-host up:host-gateway")?;
    engines.soon(WORKER, &fetch("guest", "up:18090"), "api")?;
    engines.fails(WORKER, &fetch("guest", "api."), "bad address")?;

    engines.sh(WORKER, "docker network connect --alias api --alias bank.shoal.test shared guest")?;
    engines.soon(WORKER, &fetch("guest", "api"), "api")?;
    let task = engines.sh(MANAGER, "docker ps -q --filter label=com.docker.swarm.service.name=api")?;
    engines.soon(MANAGER, &fetch(&task, "guest"), "guest")?;

    // A worker's aliases take over neither a service nor a domain.
    engines.prints(MANAGER, &fetch(&task, "api"), "api")?;
    is_blocked(engines, MANAGER, &task, "bank.shoal.test")?;

    let own = serve(engines, MANAGER, "own", "--network private -p 18091:80")?;
    engines.prints(ALONE, &curl(&format!("{}:18091", engines.address(MANAGER))), "own")?;
    engines.fails(MANAGER, "docker network rm private", "active endpoints")?;
    is_blocked(engines, WORKER, "guest", &own)?;

    engines.restart(MANAGER)?;
    engines.sh(MANAGER, "docker network connect shared own")?;
    engines.soon(WORKER, &fetch("guest", &own), "own")?;
    engines.soon(MANAGER, &fetch("own", "guest"), "guest")?;

    engines.sh(MANAGER, "docker service rm api; docker rm -f own; docker network rm private")?;
    engines.fails(MANAGER, "docker network rm shared", "active endpoints")?;
    engines.sh(WORKER, "docker rm -f guest")?;
    engines.soon(MANAGER, "docker network rm shared", "shared")
}

fn survives_daemon_and_membership(engines: &mut Engines) -> Result<()> {
    let public = curl(&format!("{}:18085", engines.address(ALONE)));
    let works = |engines: &Engines| {
        engines.soon(ALONE, &fetch("client", "web"), "web")?;
        engines.prints(ALONE, &curl("127.0.0.1:18085"), "web")?;
        engines.prints(WORKER, &public, "web")
    };
    engines.sh(ALONE, "docker network create lasting")?;
    serve(engines, ALONE, "web", "--network lasting -p 18085:80")?;
    serve(engines, ALONE, "client", "--network lasting")?;

    engines.host(ALONE).signal(Signal::SIGKILL)?;
    engines.hosts.hosts[ALONE].ended()?;
    engines.prints(WORKER, &public, "web")?;
    engines.start(ALONE)?;
    works(engines)?;

    engines.sh(ALONE, "docker swarm init; docker network connect shoal client")?;
    works(engines)?;
    engines.sh(ALONE, "docker swarm leave --force")?;
    works(engines)?;
    engines.prints(ALONE, "docker exec client ls /sys/class/net | grep eth", "eth0")?;

    engines.sh(ALONE, "nft flush ruleset")?;
    engines.soon(ALONE, "nft list tables | grep -c shoal_local", "2")?;
    works(engines)?;

    engines.sh(ALONE, "docker rm -f web client")?;
    engines.restart(ALONE)?;
    engines.prints(ALONE, "nft list tables; ip -o link show type bridge; docker network rm lasting", "lasting")
}

fn rejected_for_a_service(engines: &mut Engines) -> Result<()> {
    const CREATE: &str = "docker service create -d --no-resolve-image --name late --replicas 0 --network first box:1";
    const REPLACE: &str =
        "shoal network rm first && shoal network create --driver overlay --attachable --internal first";
    const ADD: &str = "shoal service update --detach --network-add second late";
    const INSPECT: &str = "docker network inspect first second --format '{{.Scope}} {{.Internal}}'";
    let script = "docker network create --scope local --internal first
        docker network create --label com.docker.compose.project=shop second";
    engines.sh(MANAGER, script)?;

    engines.fails(MANAGER, CREATE, REPLACE)?;
    engines.prints(MANAGER, INSPECT, "local true\nlocal false")?;
    engines.sh(MANAGER, &format!("{REPLACE}; {CREATE}"))?;

    engines.fails(MANAGER, ADD, "second cannot be used with services: it is a local network of a Compose project")?;
    engines.prints(MANAGER, INSPECT, "swarm true\nlocal false")?;
    engines.sh(MANAGER, "docker service rm late; docker network rm first second").map(drop)
}

fn port_of_a_container_is_reported(engines: &mut Engines) -> Result<()> {
    let script = "docker run -d --name holder -p 18095:80 box:1
        (docker service create -d --name late -p 18095:80 box:1 2>&1 || true) | grep 'holder uses port 18095'
        ! docker service inspect late";
    engines.sh(MANAGER, script).map(drop)
}

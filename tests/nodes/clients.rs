//! Tests the Docker CLI and third-party Swarm tools against two managers and a worker, set up with `docker swarm`.
//!
//! These tests need root and the tools from `scripts/install-test-tools`. If `CI` is set, a skipped test fails.

mod fields;
mod opentofu;
mod programs;
mod read_back;
mod replayed;

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::{Host, Hosts};
use crate::support::{PROGRAM, tools, until};

const TESTS: &[(&str, harness::Test<Hosts>)] = named_by_function![
    nodes_report_leader_and_roles,
    exec_output_follows_headers,
    container_filters_match,
    killed_containers_are_pruned,
    image_globs_and_prune_filters_match,
    inspect_finds_every_object_type,
    service_spec_round_trips,
    read_back::every_field,
    networks_show_their_addresses_and_services,
    wait_ends_when_a_task_is_removed,
    replayed::portainer,
    replayed::swarm_cronjob,
    replayed::diun,
    replayed::shepherd,
    replayed::traefik,
    programs::traefik,
    programs::traefik_task_loses_no_request,
    programs::prometheus,
    programs::python_libraries,
    programs::dockerode,
    programs::docker_29_updates_and_rolls_back,
    opentofu::applies_changes_and_destroys,
    programs::ansible,
    engine_can_rejoin_after_leaving,
];

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, create_cluster)
}

/// Creates the cluster with the commands of a typical Swarm script, and runs the service `web` on every node.
fn create_cluster() -> Result<Hosts> {
    let mut cluster = Hosts::create(Path::new(PROGRAM))?;
    for host in &mut cluster.hosts {
        host.up(&["--engine", "--listen", "0.0.0.0:7946"])?;
    }

    let first = &cluster.hosts[0];
    let config = json!({ "Cmd": ["busybox", "httpd", "-f", "-h", "/data"], "ExposedPorts": { "80/tcp": {} } });
    let add = |root: &Path| Ok(std::fs::write(root.join("data/metrics"), "fish 1\n")?);
    let archive = tools::archive_with(&cluster.path("image"), "web:1", &config, &["sh", "busybox"], add)?;
    docker(first, &format!("load -i {}", archive.display()))?;
    docker(first, "swarm init --advertise-addr eth0 --task-history-limit 3")?;
    first.shell("busybox nc 127.0.0.1 2377 </dev/null")?;

    join(&cluster.hosts[1], first, "manager")?;
    join(&cluster.hosts[2], first, "worker")?;
    docker(first, "network create --driver overlay front")?;
    let labels =
        "-l traefik.http.services.web.loadbalancer.server.port=80 -l 'traefik.http.routers.web.rule=Path(`/seed`)'";
    create(first, &format!("--name web --replicas 3 --replicas-max-per-node 1 --network front {labels} web:1"))?;
    cluster.settle("web", 3)?;
    Ok(cluster)
}

/// Runs the Docker CLI against a host's node, and returns its output.
fn docker(host: &Host, line: &str) -> Result<String> {
    let words = shlex::split(line).context("unbalanced quotes")?;
    Ok(crate::support::docker(&host.node, &words.iter().map(String::as_str).collect::<Vec<_>>())?.trim().to_owned())
}

fn prints(host: &Host, line: &str, expected: &str) -> Result<()> {
    let printed = docker(host, line)?;
    ensure!(printed == expected, "docker {line}: {printed:?}, expected {expected:?}");
    Ok(())
}

fn check_rejected(host: &Host, line: &str, part: &str) -> Result<()> {
    let printed = docker(host, line).err().with_context(|| format!("docker {line} succeeded"))?.to_string();
    ensure!(printed.contains(part), "{printed}");
    Ok(())
}

fn post(host: &Host, path: &str, body: &Value) -> Result<Value> {
    let (status, answer) = host.node.api("POST", path, body.to_string().as_bytes())?;
    ensure!(status < 300, "POST {path}: {status} {answer}");
    Ok(answer)
}

fn create(host: &Host, options: &str) -> Result<String> {
    docker(host, &format!("service create --detach --stop-signal KILL {options}"))
}

fn join(host: &Host, manager: &Host, role: &str) -> Result<()> {
    let token = docker(manager, &format!("swarm join-token -q {role}"))?;
    let line = format!("swarm join --token {token} {}:2377", manager.node.address);
    prints(host, &line, &format!("This node joined a swarm as a {role}."))
}

fn nodes_report_leader_and_roles(cluster: &mut Hosts) -> Result<()> {
    cluster.agree()?;
    let [first, second, worker] = &cluster.hosts[..] else { unreachable!("the cluster has three hosts") };
    for host in [first, second] {
        prints(host, "node ls --format {{.Hostname}}:{{.ManagerStatus}}", "node1:Leader\nnode2:Reachable\nnode3:")?;
        prints(host, "info --format {{.Swarm.Cluster.Spec.Orchestration.TaskHistoryRetentionLimit}}", "3")?;
    }
    ensure!(first.get("/swarm")? == second.get("/swarm")? && first.get("/nodes")? == second.get("/nodes")?);
    ensure!(first.get("/nodes/node3")?["CreatedAt"].as_str() > Some("2020"));

    docker(second, "swarm update --dispatcher-heartbeat 7s")?;
    prints(second, "info --format {{.Swarm.Cluster.Spec.Dispatcher.HeartbeatPeriod}}", "7s")?;
    check_rejected(first, "swarm update --external-ca protocol=cfssl,url=https://ca.invalid", "shoal ca request")?;
    check_rejected(first, "swarm init", "This node is already part of a swarm.")?;
    prints(worker, "info --format '{{.Swarm.LocalNodeState}} {{.Swarm.ControlAvailable}}'", "active false")?;
    check_rejected(worker, "swarm join-token worker", "This node is not a swarm manager.")?;
    check_rejected(worker, "service rm web", "This node is not a swarm manager.")
}

fn exec_output_follows_headers(cluster: &mut Hosts) -> Result<()> {
    let host = &cluster.hosts[0];
    let framed = &b"\x01\0\0\0\0\0\0\x02hi"[..];
    for (terminal, start, expected) in [(false, "", framed), (true, "{}", framed), (false, r#"{"tty":true}"#, b"hi")] {
        let body = json!({ "cmd": ["sh", "-c", "printf hi"], "Tty": terminal, "AttachStdout": true, "Container": "x" });
        let id = post(host, "/containers/web.1/exec", &body)?["Id"].as_str().context("expected an ID")?.to_owned();

        let mut stream = UnixStream::connect(host.node.socket())?;
        let head = format!("Host: x\r\nConnection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: {}", start.len());
        write!(stream, "POST /exec/{id}/start HTTP/1.1\r\n{head}\r\n\r\n{start}")?;

        // Wait long enough for the command to exit if it had already been started.
        std::thread::sleep(Duration::from_millis(500));
        let mut first_read = [0; 4096];
        let mut rest = Vec::new();
        let length = stream.read(&mut first_read)?;
        stream.read_to_end(&mut rest)?;
        ensure!(first_read[..length].ends_with(b"\r\n\r\n") && rest == expected, "{terminal} {start}: {rest:?}");
    }
    Ok(())
}

fn container_filters_match(cluster: &mut Hosts) -> Result<()> {
    let host = &cluster.hosts[0];
    let options = "--mount source=rows,target=/rows -p mode=host,published=8053,target=53,protocol=udp \
                   --health-cmd true --health-interval 200ms --constraint node.hostname==node1";
    create(host, &format!("--name db {options} web:1"))?;
    cluster.settle("db", 1)?;
    let web = docker(host, "ps -q -f name=web")?;

    for (filters, expected) in [
        (r"name=^db\.[0-9] name=^/db health=healthy volume=rows volume=/rows network=shoal", "db"),
        (&format!("publish=8000-8100/udp expose=53/udp since={web}"), "db"),
        ("health=none network=front before=db.1", "web"),
        ("ancestor=web:1 expose=80 isolation=default status=running name=db|web", "db\nweb"),
        ("ancestor=other name=( publish=8053 exited=0 isolation=hyperv", ""),
    ] {
        for filter in filters.split(' ') {
            let format = r#"--format '{{.Label "com.docker.swarm.service.name"}}'"#;
            prints(host, &format!("ps -f '{filter}' {format}"), expected)?;
        }
    }

    let shown = "\"busybox httpd -f -h /data\" rows 80/tcp, 0.0.0.0:8053->53/udp";
    prints(host, "ps -n 1 --no-trunc --format '{{.Command}} {{.Mounts}} {{.Ports}}'", shown)?;
    ensure!(host.get("/containers/json?limit=-1")?[1]["ImageID"] == host.get("/images/web:1/json")?["Id"]);

    let usage = host.get("/system/df?type=volume&type=image")?;
    ensure!(usage["Containers"].is_null() && usage["Volumes"][0]["Name"] == "rows", "{usage}");
    docker(host, "service rm db")?;
    Ok(())
}

fn killed_containers_are_pruned(cluster: &mut Hosts) -> Result<()> {
    let host = &cluster.hosts[0];
    create(host, "--name once --replicas 3 --restart-condition none --constraint node.hostname==node1 web:1")?;
    let tasks = cluster.settle("once", 3)?;
    check_rejected(host, "rm once.3", "it is running")?;

    for (task, verb) in tasks.iter().zip(["kill", "stop", "rm -f"]) {
        docker(host, &format!("{verb} {task}"))?;
        ensure!(!host.get("/containers/json")?.to_string().contains(task), "the container still runs after {verb}");
    }

    docker(host, "container prune -f --filter until=24h")?;
    docker(host, "container prune -f --filter label!=com.docker.swarm.task")?;
    prints(host, "ps -a -f exited=137 -f name=once --format {{.State}}", "exited\nexited")?;

    let printed = docker(host, "system prune -f")?;
    ensure!(printed.contains(&tasks[0]) && printed.contains(&tasks[1]), "{printed}");
    prints(host, "ps -a -f name=once -q", "")?;
    ensure!(post(host, "/build/prune", &Value::Null)?["SpaceReclaimed"] == 0);

    docker(host, "service rm once")?;
    cluster.settle("web", 3)?;
    Ok(())
}

fn image_globs_and_prune_filters_match(cluster: &mut Hosts) -> Result<()> {
    let host = &cluster.hosts[0];
    let archive = tools::archive(&cluster.path("image"), "team/app:1", &json!({}))?;
    docker(host, &format!("load -i {}", archive.display()))?;
    docker(host, "tag team/app:1 team/app:2")?;
    for (glob, expected) in [("team/app", "1\n2"), ("*/a??:2", "2"), ("te*", ""), ("docker.io/team/app:1", "1")] {
        prints(host, &format!("images --format {{{{.Tag}}}} {glob}"), expected)?;
    }

    check_rejected(host, &format!("rmi {}", docker(host, "images -q team/app:1")?), "must be forced")?;
    docker(host, "image prune -af --filter label=other")?;
    prints(host, "images --format {{.Tag}} team/app", "1\n2")?;

    docker(host, "image prune -af --filter until=24h")?;
    prints(host, "images --format {{.Repository}}", "web")
}

fn inspect_finds_every_object_type(cluster: &mut Hosts) -> Result<()> {
    let host = &cluster.hosts[0];
    post(host, "/secrets/create", &json!({ "name": "key", "data": "aGk=" }))?;
    docker(host, "volume create here")?;
    docker(host, "tag web:1 a/b:1")?;
    docker(host, "inspect web.1 web:1 a/b:1 front here web node2 key")?;
    docker(host, "rmi a/b:1")?;
    ["nothing", "no/such:thing"]
        .iter()
        .try_for_each(|name| check_rejected(host, &format!("inspect {name}"), "o such object"))?;
    prints(host, "plugin ls -q", "")
}

fn service_spec_round_trips(cluster: &mut Hosts) -> Result<()> {
    let host = &cluster.hosts[0];
    let spread = json!([{ "Spread": { "SpreadDescriptor": "node.labels.rack:row" } }]);
    let task = json!({
        "ContainerSpec": { "Image": "web:1", "StopGracePeriod": 5 }, "Resources": { "Limits": { "NanoCPUs": 1_000_000 } },
        "Placement": { "Constraints": ["node.role == worker"], "Preferences": spread },
    });

    let spec =
        json!({ "Name": "exact", "Mode": { "global": {} }, "TaskTemplate": task, "UpdateConfig": { "Delay": 5 } });
    post(host, "/services/create", &spec)?;

    let shown = &cluster.hosts[0].get("/services/exact")?["Spec"];
    ensure!(shown["Mode"] == json!({ "Global": {} }) && shown["UpdateConfig"]["Delay"] == 5, "{shown}");
    for field in ["/Placement", "/Resources", "/ContainerSpec/StopGracePeriod"] {
        ensure!(shown["TaskTemplate"].pointer(field) == task.pointer(field), "{field}: {shown}");
    }

    docker(host, "service update -d --limit-cpu 0.009 exact")?;
    until("the task runs with less than 0.01 CPUs", || {
        host.node.running("exact")?.pop().with_context(|| host.ok("service ps --no-trunc exact").unwrap_or_default())
    })?;

    docker(host, "service rm exact")?;
    Ok(())
}

fn networks_show_their_addresses_and_services(cluster: &mut Hosts) -> Result<()> {
    let host = &cluster.hosts[0];
    let container = host.get(&format!("/containers/{}/json", docker(host, "ps -q -f name=web")?))?;
    let endpoint = &container["NetworkSettings"]["Networks"]["front"];

    let network = host.get("/networks/front")?;
    let pool = &network["IPAM"]["Config"][0];
    ensure!(pool["Gateway"] == endpoint["Gateway"] && network["Services"].is_null(), "{network}");

    until("the network counts three tasks and a virtual address", || {
        let network = host.get("/networks/front?verbose=true")?;
        let usage = &network["Status"]["IPAM"]["Subnets"][pool["Subnet"].as_str().unwrap_or_default()];
        ensure!(usage["IPsInUse"] == 4 && usage["DynamicIPsAvailable"] == 3 * 253 - 3, "{network}");

        let web = &network["Services"]["web"];
        let tasks = web["Tasks"].as_array().context("expected tasks")?;
        let own = tasks.iter().find(|task| task["Info"]["Host IP"] == host.node.address);
        ensure!(tasks.len() == 3 && own.is_some_and(|task| task["EndpointIP"] == endpoint["IPAddress"]), "{web}");

        let address = &host.get("/services/web")?["Endpoint"]["VirtualIPs"][0]["Addr"];
        ensure!(web["VIP"].as_str() == address.as_str().and_then(|text| text.split('/').next()), "{web}");
        Ok(())
    })?;

    create(host, "--name published --replicas 0 -p 8054:80 web:1")?;
    prints(
        host,
        "network inspect -v -f '{{len .Services}} {{.Services.published.Ports}}' ingress",
        "1 [Target: 80, Publish: 8054]",
    )?;
    docker(host, "service rm published").map(drop)
}

fn wait_ends_when_a_task_is_removed(cluster: &mut Hosts) -> Result<()> {
    let [first, second, _] = &cluster.hosts[..] else { unreachable!("the cluster has three hosts") };
    create(first, "--name gone --replicas 2 --restart-condition none --constraint node.hostname==node2 web:1")?;
    let tasks = cluster.settle("gone", 2)?;

    for (task, removal) in [(&tasks[0], format!("rm -f {}", tasks[0])), (&tasks[1], "service rm gone".to_owned())] {
        let mut stream = UnixStream::connect(first.node.socket())?;
        stream.set_read_timeout(Some(Duration::from_mins(1)))?;
        write!(stream, "POST /containers/{task}/wait?condition=removed HTTP/1.0\r\nContent-Length: 0\r\n\r\n")?;
        // The headers show that the node has found the container.
        stream.read_exact(&mut [0])?;

        docker(second, &removal)?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        ensure!(response.ends_with(r#"{"StatusCode":137}"#), "{removal}: {response}");
    }

    ensure!(first.node.api("GET", &format!("/containers/{}/json", tasks[1]), b"")?.0 == 404);
    Ok(())
}

fn engine_can_rejoin_after_leaving(cluster: &mut Hosts) -> Result<()> {
    let first = &cluster.hosts[0];
    let host = &cluster.hosts[2];
    docker(host, "swarm leave")?;
    prints(host, "info --format '{{.Swarm.LocalNodeState}} {{.Containers}}'", "inactive 0")?;
    // The node may also have images of earlier tests, depending on where their tasks ran.
    prints(host, "image ls --format {{.Repository}}:{{.Tag}} web", "web:1")?;
    check_rejected(host, "swarm leave", "This node is not part of a swarm")?;
    check_rejected(host, "service ls", "It is not in a cluster yet")?;
    check_rejected(host, "swarm init --advertise-addr nothing0", "expected an address")?;
    check_rejected(host, "swarm join --token wrong 127.0.0.1", "not a join token")?;

    docker(host, "swarm init --availability drain")?;
    prints(host, "node ls --format '{{.Availability}} {{.ManagerStatus}}'", "Drain Leader")?;
    docker(host, "swarm leave --force")?;
    let token = first.ok("join-token worker --quiet")?;
    let data = host.node.directory.join("data");
    let printed =
        host.ok(&format!("up --data-dir {} --seed {}:7946 --token {token}", data.display(), first.node.address))?;
    ensure!(printed.contains("joined the cluster"), "{printed}");

    cluster.settle("web", 3)?;
    Ok(())
}

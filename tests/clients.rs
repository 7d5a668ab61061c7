//! Clients: Docker's own, and the tools around a swarm, against two managers and a worker that `docker swarm` joined.
//!
//! Needs root, and for the tools `scripts/install-test-tools`; says so when something is skipped. With `CI` set a skip is a
//! failure. A name given as argument runs only the tests that contain it.

#![expect(clippy::print_stdout, reason = "these tests are their own harness")]

#[allow(dead_code, reason = "other tests use the rest of it")]
#[path = "support/hosts.rs"]
mod hosts;
#[path = "clients/programs.rs"]
mod programs;
#[path = "clients/replayed.rs"]
mod replayed;
#[allow(dead_code, reason = "other tests use the rest of it")]
mod support;

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use hosts::{Host, Hosts};
use support::harness::{self, named_by_function};
use support::{PROGRAM, has_docker, tools, until};

const TESTS: &[(&str, harness::Test<Hosts>)] = named_by_function![
    all_nodes_name_one_leader_and_a_worker_says_that_it_is_one,
    output_never_travels_with_the_head_and_is_framed_as_the_start_asks,
    containers_are_listed_by_every_filter,
    what_was_killed_has_ended_and_is_pruned,
    images_are_found_by_globs_and_keep_their_tags,
    anything_can_be_inspected,
    a_service_reads_back_as_it_was_written,
    replayed::portainer,
    replayed::swarm_cronjob,
    replayed::diun,
    replayed::shepherd,
    replayed::traefik,
    programs::traefik,
    programs::prometheus,
    programs::python_libraries,
    programs::dockerode,
    programs::ansible,
    a_node_that_has_left_waits_for_the_next_shoal,
];

fn main() -> ExitCode {
    harness::run(TESTS, make)
}

/// Makes the shoal as a script makes a swarm, with the service `web` on every node.
fn make() -> Result<Hosts> {
    ensure!(has_docker(), "the Docker client is not installed: run scripts/test, which installs it");
    let mut shoal = Hosts::make(Path::new(PROGRAM))?;
    shoal.hosts.iter_mut().try_for_each(|host| host.up(&["--engine", "--listen", "0.0.0.0:7946"]))?;
    let first = &shoal.hosts[0];
    let config = json!({ "Cmd": ["busybox", "httpd", "-f", "-h", "/data"], "ExposedPorts": { "80/tcp": {} } });
    let add = |root: &Path| Ok(std::fs::write(root.join("data/metrics"), "fish 1\n")?);
    let archive = tools::archive_with(&shoal.path("image"), "web:1", &config, &["sh", "busybox"], add)?;
    docker(first, &format!("load -i {}", archive.display()))?;
    docker(first, "swarm init --advertise-addr eth0 --task-history-limit 3")?;
    first.shell("busybox nc 127.0.0.1 2377 </dev/null")?;
    join(&shoal.hosts[1], first, "manager")?;
    join(&shoal.hosts[2], first, "worker")?;
    docker(first, "network create --driver overlay front")?;
    let labels =
        "-l traefik.http.services.web.loadbalancer.server.port=80 -l 'traefik.http.routers.web.rule=Path(`/seed`)'";
    create(first, &format!("--name web --replicas 3 --replicas-max-per-node 1 --network front {labels} web:1"))?;
    shoal.settle("web", 3)?;
    Ok(shoal)
}

/// Runs Docker's client against a host's node, and returns what it printed.
fn docker(host: &Host, line: &str) -> Result<String> {
    let words = shlex::split(line).context("quotes in pairs")?;
    Ok(support::docker(&host.node, &words.iter().map(String::as_str).collect::<Vec<_>>())?.trim().to_owned())
}

fn prints(host: &Host, line: &str, expected: &str) -> Result<()> {
    let said = docker(host, line)?;
    ensure!(said == expected, "docker {line}: {said:?}, expected {expected:?}");
    Ok(())
}

fn refuses(host: &Host, line: &str, part: &str) -> Result<()> {
    let said = docker(host, line).err().with_context(|| format!("docker {line} succeeded"))?.to_string();
    ensure!(said.contains(part), "{said}");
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

fn all_nodes_name_one_leader_and_a_worker_says_that_it_is_one(shoal: &mut Hosts) -> Result<()> {
    shoal.agree()?;
    let [first, second, worker] = &shoal.hosts[..] else { unreachable!("three hosts") };
    for host in [first, second] {
        prints(host, "node ls --format {{.Hostname}}:{{.ManagerStatus}}", "node1:Leader\nnode2:Reachable\nnode3:")?;
        prints(host, "info --format {{.Swarm.Cluster.Spec.Orchestration.TaskHistoryRetentionLimit}}", "3")?;
    }
    ensure!(first.get("/swarm")? == second.get("/swarm")? && first.get("/nodes")? == second.get("/nodes")?);
    ensure!(first.get("/nodes/node3")?["CreatedAt"].as_str() > Some("2020"));
    docker(second, "swarm update --dispatcher-heartbeat 7s")?;
    prints(second, "info --format {{.Swarm.Cluster.Spec.Dispatcher.HeartbeatPeriod}}", "7s")?;
    refuses(first, "swarm update --external-ca protocol=cfssl,url=https://ca.invalid", "shoal ca request")?;
    refuses(first, "swarm init", "This node is already part of a swarm.")?;
    prints(worker, "info --format '{{.Swarm.LocalNodeState}} {{.Swarm.ControlAvailable}}'", "active false")?;
    refuses(worker, "swarm join-token worker", "This node is not a swarm manager.")?;
    refuses(worker, "service rm web", "This node is not a swarm manager.")
}

fn output_never_travels_with_the_head_and_is_framed_as_the_start_asks(shoal: &mut Hosts) -> Result<()> {
    let host = &shoal.hosts[0];
    let framed = &b"\x01\0\0\0\0\0\0\x02hi"[..];
    for (terminal, start, expected) in [(false, "", framed), (true, "{}", framed), (false, r#"{"tty":true}"#, b"hi")] {
        let body = json!({ "cmd": ["sh", "-c", "printf hi"], "Tty": terminal, "AttachStdout": true, "Container": "x" });
        let id = post(host, "/containers/web.1/exec", &body)?["Id"].as_str().context("an id")?.to_owned();
        let mut stream = UnixStream::connect(host.node.socket())?;
        let head = format!("Host: x\r\nConnection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: {}", start.len());
        write!(stream, "POST /exec/{id}/start HTTP/1.1\r\n{head}\r\n\r\n{start}")?;
        // Long enough for the command to have ended, had it been started.
        std::thread::sleep(Duration::from_millis(500));
        let (mut gulp, mut rest) = ([0; 4096], Vec::new());
        let length = stream.read(&mut gulp)?;
        stream.read_to_end(&mut rest)?;
        ensure!(gulp[..length].ends_with(b"\r\n\r\n") && rest == expected, "{terminal} {start}: {rest:?}");
    }
    Ok(())
}

fn containers_are_listed_by_every_filter(shoal: &mut Hosts) -> Result<()> {
    let host = &shoal.hosts[0];
    let options = "--mount source=rows,target=/rows -p mode=host,published=8053,target=53,protocol=udp \
                   --health-cmd true --health-interval 200ms --constraint node.hostname==node1";
    create(host, &format!("--name db {options} web:1"))?;
    shoal.settle("db", 1)?;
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
    docker(host, "service rm db").map(drop)
}

fn what_was_killed_has_ended_and_is_pruned(shoal: &mut Hosts) -> Result<()> {
    let host = &shoal.hosts[0];
    create(host, "--name once --replicas 3 --restart-condition none --constraint node.hostname==node1 web:1")?;
    let tasks = shoal.settle("once", 3)?;
    refuses(host, "rm once.3", "it is running")?;
    for (task, verb) in tasks.iter().zip(["kill", "stop", "rm -f"]) {
        docker(host, &format!("{verb} {task}"))?;
        ensure!(!host.get("/containers/json")?.to_string().contains(task), "it runs after {verb}");
    }
    docker(host, "container prune -f --filter until=24h")?;
    docker(host, "container prune -f --filter label!=com.docker.swarm.task")?;
    prints(host, "ps -a -f exited=137 -f name=once --format {{.State}}", "exited\nexited")?;
    let said = docker(host, "system prune -f")?;
    ensure!(said.contains(&tasks[0]) && said.contains(&tasks[1]), "{said}");
    prints(host, "ps -a -f name=once -q", "")?;
    ensure!(post(host, "/build/prune", &Value::Null)?["SpaceReclaimed"] == 0);
    docker(host, "service rm once")?;
    shoal.settle("web", 3).map(drop)
}

fn images_are_found_by_globs_and_keep_their_tags(shoal: &mut Hosts) -> Result<()> {
    let host = &shoal.hosts[0];
    let archive = tools::archive(&shoal.path("image"), "team/app:1", &json!({}))?;
    docker(host, &format!("load -i {}", archive.display()))?;
    docker(host, "tag team/app:1 team/app:2")?;
    for (glob, expected) in [("team/app", "1\n2"), ("*/a??:2", "2"), ("te*", ""), ("docker.io/team/app:1", "1")] {
        prints(host, &format!("images --format {{{{.Tag}}}} {glob}"), expected)?;
    }
    refuses(host, &format!("rmi {}", docker(host, "images -q team/app:1")?), "must be forced")?;
    docker(host, "image prune -af --filter label=other")?;
    prints(host, "images --format {{.Tag}} team/app", "1\n2")?;
    docker(host, "image prune -af --filter until=24h")?;
    prints(host, "images --format {{.Repository}}", "web")
}

fn anything_can_be_inspected(shoal: &mut Hosts) -> Result<()> {
    let host = &shoal.hosts[0];
    post(host, "/secrets/create", &json!({ "name": "key", "data": "aGk=" }))?;
    docker(host, "volume create here")?;
    docker(host, "tag web:1 a/b:1")?;
    docker(host, "inspect web.1 web:1 a/b:1 front here web node2 key")?;
    docker(host, "rmi a/b:1")?;
    ["nothing", "no/such:thing"]
        .iter()
        .try_for_each(|name| refuses(host, &format!("inspect {name}"), "o such object"))?;
    prints(host, "plugin ls -q", "")
}

fn a_service_reads_back_as_it_was_written(shoal: &mut Hosts) -> Result<()> {
    let host = &shoal.hosts[0];
    let spread =
        ["com.example.zone", "node.labels.rack:row"].map(|label| json!({ "Spread": { "SpreadDescriptor": label } }));
    let task = json!({
        "ContainerSpec": { "Image": "web:1", "StopGracePeriod": 5 }, "Resources": { "Limits": { "NanoCPUs": 1_000_000 } },
        "Placement": { "Constraints": ["node.role == worker"], "Preferences": spread },
    });
    let spec =
        json!({ "Name": "exact", "Mode": { "global": {} }, "TaskTemplate": task, "UpdateConfig": { "Delay": 5 } });
    let created = post(host, "/services/create", &spec)?;
    ensure!(created["Warnings"].to_string().contains("com.example.zone has no effect"), "{created}");
    let shown = &shoal.hosts[0].get("/services/exact")?["Spec"];
    ensure!(shown["Mode"] == json!({ "Global": {} }) && shown["UpdateConfig"]["Delay"] == 5, "{shown}");
    for field in ["/Placement", "/Resources", "/ContainerSpec/StopGracePeriod"] {
        ensure!(shown["TaskTemplate"].pointer(field) == task.pointer(field), "{field}: {shown}");
    }
    docker(host, "service update -d --limit-cpu 0.009 exact")?;
    until("it runs with less than a hundredth of a processor", || {
        host.node.running("exact")?.pop().with_context(|| host.ok("service ps --no-trunc exact").unwrap_or_default())
    })?;
    docker(host, "service rm exact").map(drop)
}

fn a_node_that_has_left_waits_for_the_next_shoal(shoal: &mut Hosts) -> Result<()> {
    let (first, host) = (&shoal.hosts[0], &shoal.hosts[2]);
    docker(host, "swarm leave")?;
    prints(host, "info --format '{{.Swarm.LocalNodeState}} {{.Images}} {{.Containers}}'", "inactive 1 0")?;
    refuses(host, "swarm leave", "This node is not part of a swarm")?;
    refuses(host, "service ls", "It is in no shoal yet")?;
    refuses(host, "swarm init --advertise-addr nothing0", "expected an address")?;
    refuses(host, "swarm join --token wrong 127.0.0.1", "not a join token")?;
    docker(host, "swarm init --availability drain")?;
    prints(host, "node ls --format '{{.Availability}} {{.ManagerStatus}}'", "Drain Leader")?;
    docker(host, "swarm leave --force")?;
    let token = first.ok("join-token worker --quiet")?;
    let data = host.node.directory.join("data");
    let said =
        host.ok(&format!("up --data-dir {} --seed {}:7946 --token {token}", data.display(), first.node.address))?;
    ensure!(said.contains("has joined the shoal"), "{said}");
    shoal.settle("web", 3).map(drop)
}

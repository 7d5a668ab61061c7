//! Tests everyday operations on three hosts: degraded nodes, volume backups and moves, and Compose files.
//!
//! These tests need root and share one cluster.

mod backups;
pub(crate) mod boot;
pub(crate) mod daemon;
pub(crate) mod failover;
pub(crate) mod majority;
mod rebalancing;
mod slot_volumes;
mod start_failures;
mod volumes;
mod writers;

use std::collections::BTreeSet;
use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::{Host, Hosts};
use crate::support::{PROGRAM, docker, inside, skip, tools, until};
use volumes::{lost_volume_is_given_up_beside_an_old_copy, volumes_move_together_and_survive_a_drain};

const TESTS: &[(&str, harness::Test<Hosts>)] = named_by_function![
    slots_avoid_node_with_missing_path,
    slots_avoid_node_with_busy_port,
    slots_avoid_node_with_full_disk,
    start_failures::update_completes_beside_a_broken_node,
    clock_skew_is_reported,
    dns_works_when_port_53_is_busy,
    volume_export_import_and_move,
    backups::paused_export_is_consistent,
    backups::paused_tasks_always_resume,
    backups::export_on_a_full_disk,
    backups::reflink_export_needs_no_flag,
    backups::node_is_restored_from_its_backup,
    volumes_move_together_and_survive_a_drain,
    lost_volume_is_given_up_beside_an_old_copy,
    volumes::task_waits_for_a_missing_volume,
    volumes::established_volume_wins_over_a_stale_copy,
    shared_volume_mounts_on_all_nodes,
    writers::killed_daemon_leaves_one_writer,
    slot_volumes::each_slot_stays_with_its_volume,
    rebalancing::tasks_with_volumes_of_their_image_stay,
    rebalancing::only_the_tasks_of_a_lost_node_move,
    wait_times_out_with_reason,
    listed_names_and_formats_work,
    docker_socket_maps_to_node_socket,
    docker_and_shoal_deploy_same_spec,
    stack_deploy_follows_moved_tag,
    stack_errors_are_reported_together,
    terminal_gets_prompts_and_narrow_tables,
    rejoined_machine_reuses_volumes,
];

/// The options, image and command of a task that sleeps and stops immediately on a signal.
const IDLE: &str = "--init --update-monitor 100ms box:1 sleep 10000";

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, || {
        let mut hosts = Hosts::create(Path::new(PROGRAM))?;
        hosts.hosts[2].disk(256)?;
        hosts.create_cluster()?;
        load_image(&hosts, "first")?;
        Ok(hosts)
    })
}

fn load_image(hosts: &Hosts, text: &str) -> Result<()> {
    let programs = [&tools::TOOLS[..], &["busybox", "curl"]].concat();
    let add = |root: &Path| Ok(fs::write(root.join("edition"), text)?);
    let archive = tools::archive_with(&hosts.path(text), "box:1", &json!({}), &programs, add)?;
    hosts.hosts[0].ok(&format!("image load {}", archive.display()))?;
    Ok(())
}

/// Runs a shell command on a host, with `shoal` connected to that host's node. Returns stdout and stderr.
fn shell(host: &Host, line: &str) -> Result<String> {
    let folder = Path::new(PROGRAM).parent().context("expected a folder")?;
    let socket = host.node.socket();
    let directory = host.node.directory.display();
    host.shell(&format!(
        "exec 2>&1; export PATH={}:$PATH SHOAL_SOCKET={}; cd {directory}; {line}",
        folder.display(),
        socket.display()
    ))
}

/// Waits until the output of a shell command contains all these parts.
fn wait_for_output(host: &Host, line: &str, parts: &[&str]) -> Result<String> {
    until(&format!("`{line}` prints {parts:?}"), || {
        let printed = shell(host, &format!("{line}; echo status $?"))?;
        ensure!(parts.iter().all(|part| printed.contains(part)), "{printed}");
        Ok(printed)
    })
}

/// Waits until the three tasks of a service run on these nodes.
fn runs_on(hosts: &Hosts, service: &str, nodes: &[&str]) -> Result<()> {
    until(&format!("{service} runs on {nodes:?}"), || {
        let printed =
            hosts.hosts[0].ok(&format!("service ps --format {{{{.Node}}}},{{{{.CurrentState}}}} {service}"))?;
        let running: Vec<&str> = printed.lines().filter_map(|line| Some(line.split_once(",Running")?.0)).collect();
        ensure!(running.len() == 3 && BTreeSet::from_iter(running) == nodes.iter().copied().collect(), "{printed}");
        Ok(())
    })
}

fn check_node3_avoided_until(hosts: &Hosts, options: &str, why: &str, fix: impl FnOnce() -> Result<()>) -> Result<()> {
    let first = &hosts.hosts[0];
    first.ok(&format!("service create --detach --name web --replicas 3 --restart-delay 100ms {options} {IDLE}"))?;
    for line in ["shoal status", "shoal node ls", "shoal why web.1", "shoal doctor"] {
        wait_for_output(first, line, &["node3", why])?;
    }

    if !options.contains("mode=host") {
        runs_on(hosts, "web", &["node1", "node2"])?;
    }

    fix()?;
    runs_on(hosts, "web", &["node1", "node2", "node3"])?;
    until("the doctor finds no problem", || first.ok("doctor"))?;

    first.ok("service rm web")?;
    Ok(())
}

/// The hosts share one file system, so the third daemon gets a mount namespace that hides the path.
fn slots_avoid_node_with_missing_path(hosts: &mut Hosts) -> Result<()> {
    let path = hosts.path("srv/www");
    fs::create_dir_all(&path)?;
    let hide = format!("mount -t tmpfs none {}", hosts.path("srv").display());
    restart_with(hosts, &format!("exec unshare -m sh -c '{hide}; exec \"$@\"' sh {PROGRAM} \"$@\""))?;
    let fix = || {
        let daemon = hosts.hosts[2].node.pid()?;
        hosts.hosts[2].shell(&format!("nsenter -m -t {daemon} mkdir {}", path.display())).map(drop)
    };

    check_node3_avoided_until(
        hosts,
        &format!("--rebalance on --mount type=bind,src={},dst=/www", path.display()),
        "www is missing",
        fix,
    )?;

    hosts.hosts[2].restart(Path::new(PROGRAM))
}

/// Restarts the third daemon through a wrapper script, which receives the daemon's arguments.
fn restart_with(hosts: &mut Hosts, script: &str) -> Result<()> {
    let path = hosts.path("daemon.sh");
    fs::write(&path, format!("#!/bin/sh\n{script}\n"))?;
    hosts.hosts[2].shell(&format!("chmod +x {}", path.display()))?;
    hosts.hosts[2].restart(&path)?;
    hosts.hosts[2].program = PROGRAM.into();
    hosts.agree()
}

fn slots_avoid_node_with_busy_port(hosts: &mut Hosts) -> Result<()> {
    let holder = inside(&hosts.hosts[2].node.namespace, || TcpListener::bind("0.0.0.0:8080"))??;
    check_node3_avoided_until(hosts, "-p published=8080,target=80,mode=host", "port 8080/tcp is taken", || {
        drop(holder);
        Ok(())
    })
}

fn slots_avoid_node_with_full_disk(hosts: &mut Hosts) -> Result<()> {
    let third = &hosts.hosts[2];
    // The node would free enough space by removing the image, if no service used it.
    third.ok(&format!("service create --detach --name keeps-image --replicas 0 {IDLE}"))?;
    until("the earlier containers are gone", || shell(third, "cd data/containers/containers && ! ls | grep ."))?;
    wait_for_output(third, "cat /dev/zero > data/filler", &["No space left"])?;
    wait_for_output(&hosts.hosts[1], "shoal status", &["node3", "nearly full"])?;
    check_node3_avoided_until(hosts, "", "its disk is full", || shell(third, "rm data/filler").map(drop))?;

    third.ok("service rm keeps-image").map(drop)
}

fn clock_skew_is_reported(hosts: &mut Hosts) -> Result<()> {
    let faketime = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    if !Path::new(&faketime).exists() {
        return skip("libfaketime is not installed, so no process can have another clock");
    }

    restart_with(
        hosts,
        &format!("LD_PRELOAD={faketime} FAKETIME=+10m FAKETIME_DONT_FAKE_MONOTONIC=1 exec {PROGRAM} \"$@\""),
    )?;
    let printed =
        wait_for_output(&hosts.hosts[0], "shoal node ls", &["node node3: its clock is more than a minute ahead"])?;
    ensure!(printed.matches("clock").count() == 1, "{printed}");

    hosts.hosts[2].restart(Path::new(PROGRAM))
}

fn dns_works_when_port_53_is_busy(hosts: &mut Hosts) -> Result<()> {
    let second = &mut hosts.hosts[1];
    second.signal(nix::sys::signal::Signal::SIGTERM)?;
    second.ended()?;
    let _holder = inside(&second.node.namespace, || UdpSocket::bind("0.0.0.0:53"))??;
    second.up(&[])?;
    hosts.agree()?;
    let second = &hosts.hosts[1];
    second.ok(&format!("service create --name asks --constraint node.hostname==node2 {IDLE}"))?;

    for server in ["", "127.0.0.11"] {
        wait_for_output(
            second,
            &format!("shoal exec asks.1 busybox nslookup -type=a asks.shoal.internal {server}"),
            &["Name:", "status 0"],
        )?;
    }

    second.ok("service rm asks")?;
    Ok(())
}

fn volume_export_import_and_move(hosts: &mut Hosts) -> Result<()> {
    let [first, second, third] = &hosts.hosts[..] else { unreachable!("the cluster has three hosts") };
    second.ok("volume create rows")?;
    first.ok(&format!("service create --name db --mount source=rows,target=/rows {IDLE}"))?;
    let fill = "head -c 3000000 /dev/urandom > a; ln a hard; ln -s /etc/passwd soft; chown 70:71 a; chmod 4750 a";
    let listed = "shoal exec db.1 sh -c 'cd /rows; busybox stat -c \"%N %u %g %a %h\" *; busybox md5sum a'";
    shell(second, &format!("cd data/volumes/rows/_data; {fill}"))?;
    let before = shell(first, listed)?;
    shell(first, "shoal volume export -o rows.tar rows; shoal volume export rows | cmp - rows.tar; gzip -k rows.tar")?;
    wait_for_output(first, "shoal volume import --force rows rows.tar", &["shoal service scale db=0", "status 1"])?;

    shell(second, "echo later > data/volumes/rows/_data/a")?;
    first.ok("service scale db=0")?;
    wait_for_output(first, "shoal volume import rows rows.tar", &["--force replaces", "status 1"])?;

    for (bytes, why) in [(1536, "cut short"), (2_000_000, "tar")] {
        wait_for_output(
            first,
            &format!("head -c {bytes} rows.tar | shoal volume import -f rows -"),
            &[why, "status 1"],
        )?;
    }
    ensure!(shell(second, "cat data/volumes/rows/_data/a")? == "later\n", "a truncated archive changed the volume");

    shell(first, "shoal volume import --force rows rows.tar.gz && shoal service scale db=1")?;
    ensure!(shell(first, listed)? == before, "{before}");
    wait_for_output(first, "shoal volume move rows node3", &["rows lives on node3", "status 0"])?;
    ensure!(shell(first, listed)? == before, "{before}");
    wait_for_output(third, "shoal service ps db", &["node3"])?;
    ensure!(!second.node.directory.join("data/volumes/rows").exists(), "the old directory was not removed");

    first.ok("service rm db")?;
    until("the volume is no longer in use", || third.ok("volume rm rows")).map(drop)
}

fn shared_volume_mounts_on_all_nodes(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let second = &hosts.hosts[1];
    let films = hosts.path("films");
    fs::create_dir(&films)?;
    fs::write(films.join("title"), "Jaws")?;
    first.ok(&format!("volume create -o type=none -o o=bind -o device={} films", films.display()))?;
    wait_for_output(second, "shoal volume inspect -f '{{.Options.o}} {{.Status.Node}}' films", &["bind any"])?;

    second.ok(&format!("service create --name cinema --replicas 3 --mount source=films,target=/films {IDLE}"))?;
    runs_on(hosts, "cinema", &["node1", "node2", "node3"])?;
    wait_for_output(first, "for n in 1 2 3; do shoal exec cinema.$n cat /films/title; done", &["JawsJawsJaws"])?;

    first.ok("service rm cinema")?;
    until("the volume is no longer in use", || first.ok("volume rm films"))?;
    ensure!(films.join("title").exists() && !first.ok("volume ls")?.contains("films"));
    Ok(())
}

fn wait_times_out_with_reason(hosts: &mut Hosts) -> Result<()> {
    let create = format!("shoal service create --timeout 3s --name lost --constraint node.labels.a==b {IDLE}");
    let printed = shell(&hosts.hosts[0], &format!("{create}; echo status $?"))?;
    ensure!(printed.contains("node.labels.a==b not satisfied on 3 nodes") && printed.contains("status 1"), "{printed}");
    hosts.hosts[0].ok("service rm lost")?;
    Ok(())
}

fn listed_names_and_formats_work(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    first.ok(&format!("service create --name agent --mode global {IDLE}"))?;
    let each = "shoal exec $name sh -c 'echo in $SHOAL_NODE'; shoal logs $name; shoal why $name";
    let printed =
        shell(first, &format!("for name in $(shoal service ps --format '{{{{.Name}}}}' agent); do {each}; done"))?;
    ensure!(
        (1..=3).all(|n| printed.contains(&format!("in node{n}"))
            && printed.contains(&format!("on node{n}: the service is global"))),
        "{printed}"
    );

    for (line, shown) in [
        ("service ls --format '{{.Name}} {{.Replicas}}'", "agent 3/3"),
        ("node ls -f name=node2 --format '{{.Hostname}} {{.Self}}'", "node2 false"),
        ("service inspect -f '{{json .Spec.Mode}}' agent", r#"{"Global":{}}"#),
        ("node inspect --pretty node2", "Availability:"),
        ("image ls -f reference=box --format '{{.Repository}}:{{.Tag}}'", "box:1"),
    ] {
        wait_for_output(first, &format!("shoal {line}"), &[shown, "status 0"])?;
    }

    first.ok("service rm agent")?;
    Ok(())
}

fn docker_socket_maps_to_node_socket(hosts: &mut Hosts) -> Result<()> {
    // The test must not talk to a real Docker daemon on this machine.
    if Path::new("/var/run/docker.sock").exists() {
        println!("     (not tried: this machine has Docker's socket)");
        return Ok(());
    }

    let first = &hosts.hosts[0];
    let bind = "type=bind,src=/var/run/docker.sock,dst=/var/run/docker.sock";
    let create = "shoal service create --constraint node.hostname==node1";
    let created = shell(first, &format!("{create} --name tool --mount {bind} {IDLE}"))?;
    ensure!(created.contains("node's shoal socket"), "{created}");

    shell(first, &format!("{create} --name private --userns private {IDLE}"))?;
    let updated = shell(first, &format!("shoal service update --mount-add {bind},readonly private"))?;
    ensure!(updated.contains("node's shoal socket"), "{updated}");

    let tasks = [hosts.settle("tool", 1)?, hosts.settle("private", 1)?].concat();
    let check_sockets = |host: &Host| {
        for (task, mode) in tasks.iter().zip(["rw", "ro"]) {
            let ask = format!("shoal exec {task} curl -s --unix-socket /var/run/docker.sock http://x/services");
            wait_for_output(host, &ask, &["\"tool\""])?;
            let mounts = format!("shoal exec {task} cat /proc/self/mountinfo");
            wait_for_output(host, &mounts, &[&format!("docker.sock {mode},")])?;
        }
        anyhow::Ok(())
    };

    let first = &mut hosts.hosts[0];
    check_sockets(first)?;
    first.restart(Path::new(PROGRAM))?;
    check_sockets(first).context("after a restart")?;

    first.signal(Signal::SIGKILL)?;
    first.ended()?;
    first.up(&[])?;
    check_sockets(first).context("after a crash")?;

    first.ok("service rm tool private")?;
    hosts.ready()?;
    Ok(())
}

const SHOP: &str = r#"version: "3.9"
services:
  web:
    image: box:1
    init: true
    command: sh -c "sleep \ 10000"
    environment: { B: 2, A: 1 }
    cap_add: [sys_time, NET_ADMIN]
    cap_drop: [CHOWN]
    extra_hosts: ["b:192.0.2.2", "a:192.0.2.1"]
    ulimits: { nproc: 900, nofile: { soft: 100, hard: 200 } }
    sysctls: { net.core.somaxconn: 99 }
    healthcheck: { test: "true", interval: 1s }
    logging: { driver: json-file, options: { max-size: 1m } }
    configs: [small, large]
    secrets: [two, one]
    networks: [front, back]
    ports: ["8091:81", "8090:80"]
    volumes: ["shop:/data", "/etc/hostname:/host:ro"]
    deploy:
      update_config: { monitor: 100ms }
      restart_policy: { condition: on-failure }
      resources: { limits: { memory: 64M } }
networks: { front: {}, back: {} }
volumes: { shop: {} }
configs: { small: { file: small }, large: { file: large }, unused: { file: small } }
secrets: { one: { file: small }, two: { file: small } }
"#;

fn docker_and_shoal_deploy_same_spec(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let file = first.node.directory.join("shop.yml");
    fs::write(&file, SHOP)?;
    shell(first, "echo x > small; head -c 1000000 /dev/zero > large")?;
    shell(
        first,
        r"sed 's/$/\r/; $a ---' shop.yml | iconv -t UTF-16 > windows.yml; shoal stack deploy -c windows.yml shop",
    )?;

    let tasks = hosts.settle("shop_web", 1)?;
    wait_for_output(first, "shoal config ls; shoal exec shop_web.1 busybox wc -c /large", &["shop_unused", "1000000"])?;
    let template = "shoal service inspect -f '{{json .Spec.TaskTemplate.ContainerSpec}}' shop_web";
    let before = shell(first, template)?;
    docker(&first.node, &["stack", "deploy", "-c", file.to_str().context("the path is not UTF-8")?, "shop"])?;
    let printed = shell(first, "shoal stack deploy -c shop.yml shop")?;
    ensure!(printed.contains("0 to create, 0 to update"), "{printed}");
    ensure!(hosts.settle("shop_web", 1)? == tasks, "{before}{}", shell(first, template)?);

    first.ok("stack rm shop")?;
    Ok(())
}

fn stack_deploy_follows_moved_tag(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let service = "image: box:1, init: true, command: sleep 10000, deploy: { update_config: { monitor: 100ms } }";
    fs::write(first.node.directory.join("tag.yml"), format!("services: {{ a: {{ {service} }} }}"))?;
    let deploy = "shoal stack deploy -c tag.yml tag && shoal exec tag_a.1 cat /edition";
    ensure!(shell(first, deploy)?.ends_with("first"));

    load_image(hosts, "second")?;
    wait_for_output(first, deploy, &["second"])?;
    first.ok("stack rm tag")?;
    Ok(())
}

fn stack_errors_are_reported_together(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let file = "services:
      a: { image: box:1, priviledged: true, mem_limit: lots, configs: [page] }
      b: { image: box:1, logging: { driver: gelf } }
      c: { image: box:1, cap_add: [FLY] }\n\
      configs: { page: { content: x, template_driver: jinja } }";
    fs::write(first.node.directory.join("wrong.yml"), file)?;

    let all = ["priviledged", "mem_limit", "services.b", "FLY", "not a template driver", "status 1"];
    for command in ["config", "deploy --dry-run", "deploy"] {
        wait_for_output(first, &format!("shoal stack {command} -c wrong.yml wrong"), &all)?;
    }

    let file = "services: { a: { image: box:1, ports: ['81:80'] }, b: { image: 127.0.0.1:9/none, ports: ['81:80'] } }";
    fs::write(first.node.directory.join("wrong.yml"), file)?;
    wait_for_output(
        first,
        "shoal stack deploy --dry-run -c wrong.yml wrong",
        &["cannot publish port 81/tcp", "is on no node", "status 1"],
    )?;
    ensure!(!first.ok("network ls")?.contains("wrong"), "something was deployed");
    Ok(())
}

fn terminal_gets_prompts_and_narrow_tables(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let typed = |answer: &str, line: &str| {
        shell(first, &format!("echo {answer} | script -qc 'stty cols 80; {line}' /dev/null"))
    };

    first.ok("volume create spare")?;
    for (answer, stays) in [("n", true), ("y", false)] {
        ensure!(typed(answer, "shoal volume prune --all")?.contains("Are you sure"));
        ensure!(first.ok("volume ls")?.contains("spare") == stays);
    }

    first.ok(&format!("service create --name storefront --replicas 2 {IDLE}"))?;
    for line in
        ["node ls", "service ls", "service ps storefront", "status", "stats --all", "service history storefront"]
    {
        let printed = typed("", &format!("shoal {line} 2>/dev/null"))?;
        ensure!(printed.lines().all(|line| line.trim_end().chars().count() <= 80), "{printed}");
    }

    first.ok("service rm storefront")?;
    Ok(())
}

fn rejoined_machine_reuses_volumes(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let second = &hosts.hosts[1];
    shell(second, "shoal volume create diary; echo kept > data/volumes/diary/_data/page")?;
    first.ok(&format!("service create --name db --mount source=diary,target=/diary {IDLE}"))?;
    second.id()?;
    let printed = shell(second, "shoal leave")?;
    ensure!(printed.contains("diary") && printed.contains("wait for them: db"), "{printed}");

    let seed = format!("{}:7946", first.node.address);
    let token = first.ok("join-token --quiet")?;
    let second = &mut hosts.hosts[1];
    second.ended()?;
    let logged = second.log().len();
    second.up(&["--seed", &seed, "--token", token.trim()])?;
    let first = &hosts.hosts[0];
    wait_for_output(first, "shoal status", &["`shoal volume place diary node2`"])?;

    first.ok("volume place diary node2")?;
    wait_for_output(first, "shoal exec db.1 cat /diary/page", &["kept"])?;
    let printed = hosts.hosts[1].log().split_off(logged);
    let is_unprotected = hosts.hosts[1].shell("echo -998 > /proc/self/oom_score_adj").is_err();
    ensure!(printed.contains("CAP_SYS_RESOURCE") == is_unprotected, "{printed}");
    let warnings = printed.matches("WARN").count();
    ensure!(warnings == usize::from(is_unprotected), "a normal join logged a warning: {printed}");
    Ok(())
}

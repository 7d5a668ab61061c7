//! Tests ports on loopback addresses, and runs the commands of `docs/guides/coming-from-compose.md`.

use std::fs;

use serde_json::json;

use super::*;

const GUIDE: &str = include_str!("../../../docs/guides/coming-from-compose.md");

pub(super) fn loopback_port_is_private(lab: &mut Lab) -> Result<()> {
    let deploy = |address: &str| {
        let stack = format!(
            "services: {{ web: {{ image: 'echo:1', command: perl /app.pl, environment: [SLOT=1], stop_grace_period: 1s, \
             tmpfs: '/own:uid=7', ports: ['{address}8080:80', '{address}8080:81/udp'] }} }}"
        );
        lab.hosts.hosts[0].run_with(Path::new(PROGRAM), "stack deploy --detach -c - private", &stack)
    };
    deploy("")?;
    for address in lab.addresses() {
        until("the port is public", || curl(&lab.outsider.node, &address, 8080))?;
    }

    deploy("127.0.0.1:")?;
    for address in lab.addresses() {
        until("the port is private", || {
            ensure!(curl(&lab.outsider.node, &address, 8080).is_err());
            Ok(())
        })?;
    }
    for host in &lab.hosts.hosts {
        until("the node reaches the port", || curl(&host.node, "127.0.0.1", 8080))?;
        until("the node reaches the UDP port", || datagram(&host.node, "127.0.0.1", 8080, 9))?;
        ensure!(curl(&host.node, &host.node.address, 8080).is_err());
        ensure!(curl(&lab.outsider.node, &host.node.address, 8080).is_err());
        ensure!(datagram(&lab.outsider.node, &host.node.address, 8080, 9).is_err());
    }

    let again = deploy("127.0.0.1:")?;
    ensure!(again.contains("0 to update"), "{again}");
    let mounts = lab.hosts.hosts[0].ok("exec private_web cat /proc/self/mounts")?;
    ensure!(mounts.lines().any(|line| line.contains(" /own ") && line.contains("uid=7")), "{mounts}");

    lab.hosts.hosts[1].restart(Path::new(PROGRAM))?;
    curl(&lab.hosts.hosts[1].node, "127.0.0.1", 8080)?;
    ensure!(curl(&lab.outsider.node, &lab.hosts.hosts[1].node.address, 8080).is_err());
    lab.hosts.agree()?;
    lab.hosts.hosts[0].ok("stack rm private").map(drop)
}

/// The other machines are drained until the guide adds them. The echo server stands in for the guide's images.
pub(super) fn compose_guide_works(lab: &mut Lab) -> Result<()> {
    let first = &lab.hosts.hosts[0];
    let directory = lab.hosts.path("shop");
    let program = include_str!("../support/echo.pl").replace("LocalPort => 80,", "LocalPort => $ENV{PORT},");
    let config = json!({ "Cmd": ["perl", "/app.pl"], "Env": ["PORT=5432", "SLOT=db", "PATH=/bin"] });
    let archive = tools::perl_archive_with(&lab.hosts.path("image"), "postgres:17", &config, &program)?;
    first.ok(&format!("image load {}", archive.display()))?;
    fs::create_dir(&directory)?;
    fs::write(directory.join("Dockerfile"), "FROM postgres:17\nENV PORT=80 SLOT=web\n")?;

    let (one_machine, three_machines) = GUIDE.split_once("## Add two machines").context("the heading has changed")?;
    for (availability, part) in [("drain", one_machine), ("active", three_machines)] {
        for node in ["node2", "node3"] {
            first.ok(&format!("node update --availability {availability} {node}"))?;
        }
        follow(part, first, &directory)?;
    }

    let nodes = first.ok("service ps --filter desired-state=running --format {{.Node}} shop_web")?;
    ensure!(nodes.lines().collect::<BTreeSet<_>>().len() == 3, "{nodes}");
    // Scripts send such filters without encoding the quotes.
    let services = first.get(r#"/services?filters={"label":["com.docker.stack.namespace=shop"]}"#)?;
    ensure!(services.as_array().map(Vec::len) == Some(2), "{services}");
    let environment = first.ok("exec shop_web.1 cat /proc/self/environ")?;
    ensure!(environment.contains("postgres:change-me@db"), "{environment}");

    for host in &lab.hosts.hosts {
        ensure!(curl(&lab.outsider.node, &host.node.address, 8080)?.starts_with("slot web"));
        ensure!(curl(&host.node, "127.0.0.1", 5432)?.starts_with("slot db"));
        ensure!(curl(&lab.outsider.node, &host.node.address, 5432).is_err());
    }
    first.ok("stack rm shop").map(drop)
}

/// Writes the files in a part of the guide, and runs its commands.
fn follow(part: &str, host: &Host, directory: &Path) -> Result<()> {
    for block in part.split("```").skip(1).step_by(2) {
        let (language, body) = block.split_once('\n').context("the block is empty")?;
        if language != "sh" {
            let name = body.lines().next().and_then(|line| line.strip_prefix("# ")).context("the file has no name")?;
            fs::write(directory.join(name), body)?;
            continue;
        }

        let script = format!("shoal() {{ '{PROGRAM}' \"$@\"; }}\n{body}");
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &host.node.namespace, "sh", "-ec", &script]).current_dir(directory);
        let output = command.env("SHOAL_SOCKET", host.node.socket()).env("no_proxy", "*").output()?;
        ensure!(output.status.success(), "{body}{}", text(&output));
    }
    Ok(())
}

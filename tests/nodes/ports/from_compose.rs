//! Tests ports on loopback addresses, and runs the commands of the guides for Compose projects.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::json;

use super::*;
use crate::support::laptop::Laptop;
use crate::support::require_tool;

const GUIDE: &str = include_str!("../../../docs/guides/coming-from-compose.md");
const STAGING_GUIDE: &str = include_str!("../../../docs/guides/staging.md");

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

/// The proxy is the real nginx. The echo server stands in for PostgreSQL and for the application.
pub(super) fn compose_guides_work(lab: &mut Lab) -> Result<()> {
    let first = &lab.hosts.hosts[0];
    let program = include_str!("../support/echo.pl");
    let config = json!({ "Cmd": ["perl", "/app.pl"], "Env": ["SLOT=db", "PATH=/bin"], "StopSignal": "SIGKILL" });
    let base = tools::perl_archive_with(&lab.hosts.path("image"), "base:1", &config, program)?;
    for archive in [base, nginx_archive(&lab.hosts.path("image"))?] {
        first.ok(&format!("image load {}", archive.display()))?;
    }

    let laptop = Laptop::new(&lab.hosts, "shop")?;
    laptop.write("Dockerfile", "FROM base:1\nCOPY pg_isready /bin/\n")?;
    laptop.write("pg_isready", "#!/bin/sh\n")?;
    laptop.ok("chmod +x pg_isready; shoal build -t postgres:17 .", &[])?;
    laptop.write("migrate", "#!/bin/sh\ngetent hosts db && echo migrated\n")?;
    laptop.ok("chmod +x migrate", &[])?;
    let check_out =
        |branch: &str| laptop.write("Dockerfile", &format!("FROM base:1\nCOPY migrate /\nENV SLOT={branch}\n"));

    check_out("main")?;
    follow(GUIDE, &laptop, &first.node.address)?;
    let nodes = first.ok("service ps --filter desired-state=running --format {{.Node}} shop_web")?;
    ensure!(nodes.lines().collect::<BTreeSet<_>>().len() == 3, "{nodes}");
    // Scripts send such filters without encoding the quotes.
    let services = first.get(r#"/services?filters={"label":["com.docker.stack.namespace=shop"]}"#)?;
    ensure!(services.as_array().map(Vec::len) == Some(4), "{services}");
    laptop.ok("shoal exec web cat /proc/self/environ", &["postgres:change-me@db"])?;
    let runs = first.ok("service logs shop_migrate")?;
    ensure!(runs.matches("migrated").count() == 1, "{runs}");

    check_out("branch")?;
    follow(STAGING_GUIDE, &laptop, &first.node.address)?;
    // Neither the checked-out branch nor a moved tag reaches production without --build.
    laptop.ok("shoal image tag staging-web shop-web; DB_PASSWORD=new shoal stack deploy", &["[DATABASE_URL]"])?;
    for host in &lab.hosts.hosts {
        ensure!(curl(&lab.outsider.node, &host.node.address, 8080)?.starts_with("slot main"));
        ensure!(curl(&lab.outsider.node, &host.node.address, 8081)?.starts_with("slot branch"));
    }
    first.ok("stack rm --volumes --force shop staging").map(drop)
}

fn nginx_archive(directory: &Path) -> Result<std::path::PathBuf> {
    let nginx = require_tool("usr/sbin/nginx")?;
    let config = json!({ "Cmd": ["/bin/nginx", "-g", "daemon off; user web; pid /tmp/pid;"] });
    tools::archive_with(directory, "nginx:alpine", &config, &["sh"], |root| {
        for folder in ["etc/nginx", "var/lib/nginx", "var/log/nginx"] {
            fs::create_dir_all(root.join(folder))?;
        }
        for library in tools::libraries(&nginx)? {
            let target = root.join(library.strip_prefix("/")?);
            fs::create_dir_all(target.parent().context("expected a directory")?)?;
            fs::copy(&library, target)?;
        }
        fs::copy(&nginx, root.join("bin/nginx"))?;
        Ok(fs::set_permissions(root.join("tmp"), fs::Permissions::from_mode(0o1777))?)
    })
}

/// Writes the files of a guide, runs its commands, and checks their output. `…` stands for any text.
fn follow(guide: &str, laptop: &Laptop<'_>, node: &str) -> Result<()> {
    for block in guide.split("```").skip(1).step_by(2) {
        let (language, body) = block.split_once('\n').context("the block is empty")?;
        if language != "console" {
            let name = body.lines().next().and_then(|line| line.strip_prefix("# ")).context("the file has no name")?;
            laptop.write(name, body)?;
            continue;
        }

        for step in format!("\n{body}").split("\n$ ").skip(1) {
            let (command, expected) = step.split_once('\n').unwrap_or((step, ""));
            let command = command.replace("curl http://node1", &format!("curl --fail http://{node}"));
            let parts: Vec<&str> = expected.split(['\n', '…']).map(str::trim).collect();
            laptop.ok(&command, &parts)?;
        }
    }
    Ok(())
}

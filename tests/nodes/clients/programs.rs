//! Runs unmodified third-party tools that are available as packages. `scripts/install-test-tools` installs them.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::support::hosts::{Host, Hosts};
use crate::support::{PROGRAM, dns, inside, require_tool, skip, text, tool, until};

/// The directory of the test scripts, relative to the directory in which cargo runs the tests.
pub(super) const HERE: &str = "../tests/nodes/clients";
const FETCH: &str = "curl --fail --silent --show-error --noproxy '*' --max-time 5";

fn url(host: &Host) -> String {
    format!("unix://{}", host.node.socket().display())
}

pub(super) fn run(cluster: &Hosts, command: &mut Command) -> Result<String> {
    let output = command.env("DOCKER_HOST", url(&cluster.hosts[0])).stdin(Stdio::null()).output()?;
    ensure!(output.status.success(), "{}", text(&output));
    Ok(text(&output))
}

/// A program that runs on a host until this is dropped.
struct Running(Child);

impl Running {
    fn on(host: &Host, program: &str, arguments: &str) -> Result<Self> {
        let mut command = Command::new(require_tool(program)?);
        command.args(arguments.split(' ')).env_clear().stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self(inside(&host.node.namespace, move || command.spawn())??))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) fn python_libraries(cluster: &mut Hosts) -> Result<()> {
    run(cluster, Command::new(require_tool("python/bin/python")?).arg(format!("{HERE}/libraries.py"))).map(drop)
}

pub(crate) fn dockerode(cluster: &mut Hosts) -> Result<()> {
    let mut node = Command::new("node");
    run(cluster, node.arg(format!("{HERE}/dockerode.js")).env("NODE_PATH", require_tool("node_modules")?)).map(drop)
}

/// Creates, fills, empties and dissolves a swarm on two more hosts. Repeating a play must change nothing.
pub(crate) fn ansible(cluster: &mut Hosts) -> Result<()> {
    for number in [3, 4] {
        cluster.add(Path::new(PROGRAM))?;
        cluster.hosts[number].up(&["--engine"])?;
    }

    let manager = &cluster.hosts[3];
    let worker = &cluster.hosts[4];
    manager.ok(&format!("image load {}", cluster.path("image/web-1/image.tar").display()))?;
    let variables = json!({ "manager": url(manager), "worker": url(worker), "address": manager.node.address });

    for (play, changes) in [("make", 12), ("empty", 9), ("part", 2)] {
        for changed in [changes, 0] {
            let mut playbook = Command::new(require_tool("python/bin/ansible-playbook")?);
            playbook.arg(format!("{HERE}/playbook.yml")).args(["--diff", "--tags", play, "-e", &variables.to_string()]);
            let printed = run(cluster, playbook.env("ANSIBLE_HOME", cluster.path("ansible")).env("LC_ALL", "C.UTF-8"))?;
            ensure!(printed.contains(&format!(" changed={changed} ")), "{printed}");
        }
    }

    for mut host in cluster.hosts.drain(3..) {
        host.remove();
    }
    Ok(())
}

pub(crate) fn prometheus(cluster: &mut Hosts) -> Result<()> {
    let host = &cluster.hosts[0];
    let job = |name: &str, kind: &str, mut config: Value| {
        config["host"] = url(host).into();
        config["refresh_interval"] = "1s".into();
        json!({ "job_name": name, "scrape_interval": "1s", kind: [config] })
    };

    let mut jobs = ["tasks", "services", "nodes"]
        .map(|role| job(role, "dockerswarm_sd_configs", json!({ "role": role })))
        .to_vec();
    jobs.push(job("containers", "docker_sd_configs", json!({})));
    let config = cluster.path("prometheus.yml").display().to_string();
    fs::write(&config, json!({ "scrape_configs": jobs }).to_string())?;
    let _prometheus =
        Running::on(host, "usr/bin/prometheus", &format!("--config.file={config} --storage.tsdb.path={config}.d"))?;
    until("all targets are found and scraped", || {
        let found: Value = serde_json::from_str(&host.shell(&format!("{FETCH} 127.0.0.1:9090/api/v1/targets"))?)?;
        let targets = found["data"]["activeTargets"].as_array().context("expected a list")?;
        // Nothing listens on port 80 of a node.
        for (job, health, count) in
            [("tasks", "up", 3), ("services", "up", 1), ("containers", "up", 1), ("nodes", "down", 3)]
        {
            let such = targets.iter().filter(|target| target["scrapePool"] == job && target["health"] == health);
            ensure!(such.count() == count, "{job}: {found}");
        }
        Ok(())
    })
}

pub(crate) fn traefik(cluster: &mut Hosts) -> Result<()> {
    if !tool("traefik/bin/traefik").exists() {
        return skip("Traefik is not installed: install micromamba, then run scripts/install-test-tools");
    }

    let host = &cluster.hosts[0];
    let options = "--entrypoints.web.address=127.0.0.1:8000 --api.insecure --global.checknewversion=false";
    let _traefik =
        Running::on(host, "traefik/bin/traefik", &format!("{options} --providers.swarm.endpoint={}", url(host)))?;
    until("Traefik routes to all three tasks", || {
        let service = host.shell(&format!("{FETCH} 127.0.0.1:8080/api/http/services/web@swarm"))?;
        ensure!(service.matches("\"UP\"").count() == 3, "{service}");
        ensure!(host.shell(&format!("{FETCH} '127.0.0.1:8000/seed?[1-3]'"))?.matches("from the image").count() == 3);
        Ok(())
    })
}

/// Traefik runs as a task and polls the API. It must follow an update and a move after the daemon has restarted.
pub(crate) fn traefik_task_loses_no_request(cluster: &mut Hosts) -> Result<()> {
    let Ok(program) = tool("traefik/bin/traefik").canonicalize() else {
        return skip("Traefik is not installed: install micromamba, then run scripts/install-test-tools");
    };

    let first = &cluster.hosts[0];
    let create = "service create --detach --stop-signal KILL --network front";
    first.ok(&format!(
        "{create} --name site --constraint node.hostname==node2 --update-order start-first --update-monitor 0s \
         --health-tcp 80 --health-start-interval 100ms --health-start-period 1m -l shoal.stop-delay=5m \
         -l traefik.http.services.site.loadbalancer.server.port=80 -l traefik.http.routers.site.rule=Path(`/metrics`) web:1"
    ))?;
    first.ok(&format!(
        "{create} --name proxy --constraint node.hostname==node1 --mount type=bind,src={},dst=/traefik \
         --mount type=bind,src={},dst=/var/run/docker.sock,readonly web:1 /traefik --entrypoints.web.address=:80 \
         --api.insecure --global.checknewversion=false --providers.swarm.refreshseconds=2",
        program.display(),
        first.node.socket().display()
    ))?;
    cluster.settle("proxy", 1)?;
    let proxy = *dns::ask(&first.node, "proxy.shoal.internal")?.addresses.first().context("expected an address")?;

    let wait_for_route = |host: &Host, old: &str| {
        until("Traefik routes to the new task alone", || {
            let task = dns::ask(&host.node, "site.shoal.internal")?.addresses;
            let service: Value =
                serde_json::from_str(&host.shell(&format!("{FETCH} {proxy}:8080/api/http/services/site@swarm"))?)?;
            let url = format!("http://{}:80", task.first().context("expected a task")?);
            ensure!(url != old && service["serverStatus"] == json!({ &url: "UP" }), "{service}");
            Ok(url)
        })
    };
    let mut url = wait_for_route(first, "")?;
    cluster.hosts[0].restart(Path::new(PROGRAM))?;
    cluster.ready()?;

    let first = &cluster.hosts[0];
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                first.shell(&format!("{FETCH} --fail-early '{proxy}/metrics?[1-20]'"))?;
            }
            anyhow::Ok(())
        });

        let changes = ["--force", "--constraint-rm node.hostname==node2 --constraint-add node.hostname==node3"];
        let changed = changes.iter().try_for_each(|change| {
            first.ok(&format!("service update --detach {change} site"))?;
            url = wait_for_route(first, &url)?;
            anyhow::Ok(())
        });
        is_done.store(true, Ordering::Relaxed);
        load.join().map_err(|_| anyhow::anyhow!("the client panicked"))?.and(changed)
    })?;

    let wait_for_stopping = |count: usize| {
        until(&format!("{count} tasks are stopping"), || {
            let tasks = first.get("/tasks")?.to_string();
            ensure!(tasks.matches(r#""Message":"stopping"#).count() == count, "{tasks}");
            Ok(())
        })
    };
    wait_for_stopping(2)?;

    // A new delay applies to the waiting tasks, and replaces no task.
    let running = cluster.settle("site", 1)?;
    first.ok("service update --detach --label-add shoal.stop-delay=0 site")?;
    wait_for_stopping(0)?;
    ensure!(cluster.settle("site", 1)? == running);

    first.ok("service rm site proxy")?;
    Ok(())
}

pub(crate) fn docker_29_updates_and_rolls_back(cluster: &mut Hosts) -> Result<()> {
    let host = &cluster.hosts[0];
    let docker = format!("'{}' --host {}", require_tool("docker/bin/docker")?.display(), url(host));
    host.ok("service create --detach --name newest --replicas 0 --label step=1 web:1")?;

    for (command, step, rollbacks) in [("update --label-add step=2", "2", 0), ("rollback", "1", 1)] {
        host.shell(&format!("{docker} service {command} --detach newest"))?;
        ensure!(host.get("/services/newest")?["Spec"]["Labels"]["step"] == step);

        let audit = host.ok("audit")?;
        let recorded = audit.lines().filter(|line| line.contains("service rollback") && line.contains("newest"));
        ensure!(recorded.count() == rollbacks, "{audit}");
    }
    host.ok("service rm newest").map(drop)
}

//! Runs unmodified third-party tools that are available as packages. `scripts/install-test-tools` installs them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::hosts::{Host, Hosts};
use crate::support::{PROGRAM, inside, skip, text, until};

/// The directory of the test scripts, relative to the directory in which cargo runs the tests.
const HERE: &str = "../tests/clients";
const FETCH: &str = "curl --fail --silent --show-error --noproxy '*' --max-time 5";

/// Returns the path of an installed tool. The tools are in the build directory.
fn tool(path: &str) -> PathBuf {
    Path::new(PROGRAM).with_file_name("../tools").join(path)
}

fn url(host: &Host) -> String {
    format!("unix://{}", host.node.socket().display())
}

/// Runs a test if the tools are installed.
fn with_tools(test: impl FnOnce() -> Result<()>) -> Result<()> {
    if tool("installed").exists() { test() } else { skip("scripts/install-test-tools gets the tools") }
}

fn run(cluster: &Hosts, command: &mut Command) -> Result<String> {
    let output = command.env("DOCKER_HOST", url(&cluster.hosts[0])).stdin(Stdio::null()).output()?;
    ensure!(output.status.success(), "{}", text(&output));
    Ok(text(&output))
}

/// A program that runs on a host until this is dropped.
struct Running(Child);

impl Running {
    fn on(host: &Host, program: &str, arguments: &str) -> Result<Self> {
        let mut command = Command::new(tool(program));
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
    with_tools(|| run(cluster, Command::new(tool("python/bin/python")).arg(format!("{HERE}/libraries.py"))).map(drop))
}

pub(crate) fn dockerode(cluster: &mut Hosts) -> Result<()> {
    let mut node = Command::new("node");
    with_tools(|| {
        run(cluster, node.arg(format!("{HERE}/dockerode.js")).env("NODE_PATH", tool("node_modules"))).map(drop)
    })
}

/// Creates, fills, empties and dissolves a swarm on two more hosts. Repeating a play must change nothing.
pub(crate) fn ansible(cluster: &mut Hosts) -> Result<()> {
    with_tools(|| {
        for number in [3, 4] {
            cluster.add(Path::new(PROGRAM))?;
            cluster.hosts[number].up(&["--engine"])?;
        }

        let manager = &cluster.hosts[3];
        let worker = &cluster.hosts[4];
        manager.ok(&format!("image load {}", cluster.path("image/web-1/image.tar").display()))?;
        let variables = json!({ "manager": url(manager), "worker": url(worker), "address": manager.node.address });

        for (play, changes) in [("make", 9), ("empty", 6), ("part", 2)] {
            for changed in [changes, 0] {
                let mut playbook = Command::new(tool("python/bin/ansible-playbook"));
                playbook.arg(format!("{HERE}/playbook.yml")).args([
                    "--diff",
                    "--tags",
                    play,
                    "-e",
                    &variables.to_string(),
                ]);
                let printed =
                    run(cluster, playbook.env("ANSIBLE_HOME", cluster.path("ansible")).env("LC_ALL", "C.UTF-8"))?;
                ensure!(printed.contains(&format!(" changed={changed} ")), "{printed}");
            }
        }

        for mut host in cluster.hosts.drain(3..) {
            host.remove();
        }
        Ok(())
    })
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
    with_tools(|| {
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

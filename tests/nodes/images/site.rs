//! Two managers and a worker on small disks, a registry, and an application that reports what it was given.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::support::hosts::Hosts;
use crate::support::registry::Registry;
use crate::support::{PROGRAM, skip, text, tools, until};

/// Room for about 20 images.
const DISK_MEGABYTES: usize = 128;

/// The application. It exits at once if any of its parts is broken.
const APPLICATION: &str = r#"
report=$(echo $(cat /image /config /run/secrets/secret 2>/dev/null) $SETTING)
case $report in *broken*) exit 1 ;; esac
trap 'exit 0' TERM
echo "$report" >/tmp/report
sleep 86400 & wait
"#;

pub(super) struct Site {
    /// `None` during an outage. Only the first node can reach the registry.
    pub(super) registry: Option<Registry>,
    pub(super) cluster: Hosts,
}

impl Site {
    pub(super) fn create() -> Result<Self> {
        if !Registry::is_installed() {
            return skip("docker-registry and skopeo are not installed");
        }

        let mut cluster = Hosts::create(Path::new(PROGRAM))?;
        for host in &mut cluster.hosts {
            // Lookups of names without a registry end at a closed port on the host itself.
            host.environment = vec![("HTTPS_PROXY", "http://127.0.0.1:9"), ("NO_PROXY", "127.0.0.1")];
            host.disk(DISK_MEGABYTES)?;
        }
        cluster.create_cluster_with(["manager", "worker"])?;
        Ok(Self { registry: None, cluster })
    }

    /// Writes an archive of the image `name`, which reports `version`. Repeated calls return the same image.
    fn archive(&self, name: &str, version: &str) -> Result<PathBuf> {
        let archive = self.cluster.path(&format!("{}-{version}.tar", name.replace([':', '/'], "-")));
        if !archive.exists() {
            let scratch = tempfile::tempdir_in(self.cluster.path(""))?;
            let config = json!({ "Cmd": ["/bin/sh", "-c", APPLICATION] });
            let built = tools::archive_with(scratch.path(), name, &config, &["sh", "cat", "sleep"], |root| {
                Ok(fs::write(root.join("image"), format!("{version}\n"))?)
            })?;
            fs::rename(built, &archive)?;
        }
        Ok(archive)
    }

    pub(super) fn load(&self, host: usize, name: &str, version: &str) -> Result<()> {
        self.ok(host, &format!("image load {}", self.archive(name, version)?.display())).map(drop)
    }

    /// Pushes an image. This ends an outage of the registry.
    pub(super) fn push(&mut self, name: &str, version: &str) -> Result<()> {
        let archive = self.archive(name, version)?;
        let registry = match self.registry.take() {
            Some(registry) => registry,
            None => Registry::start(&self.cluster.hosts[0].node.namespace, self.cluster.path("registry"))?,
        };
        self.registry.insert(registry).push(&archive, name)
    }

    /// Runs a command as a user who has logged in to the registry.
    pub(super) fn run(&self, host: usize, line: &str) -> Result<Output> {
        let mut command = Command::new(PROGRAM);
        command.env("DOCKER_CONFIG", self.cluster.path("registry"));
        command.arg("--socket").arg(self.cluster.hosts[host].node.socket());
        Ok(command.args(line.split_whitespace()).output()?)
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub(super) fn ok(&self, host: usize, line: &str) -> Result<String> {
        let output = self.run(host, line)?;
        ensure!(output.status.success(), "shoal {line}: {}", text(&output));
        Ok(String::from_utf8(output.stdout)?)
    }

    pub(super) fn fails(&self, host: usize, line: &str) -> Result<String> {
        let output = self.run(host, line)?;
        ensure!(output.status.code() == Some(1), "shoal {line} ended with {}: {}", output.status, text(&output));
        Ok(text(&output))
    }

    /// Returns the report of each running task of a service.
    pub(super) fn reports(&self, host: usize, service: &str) -> Result<Vec<String>> {
        let mut reports = Vec::new();
        for task in self.cluster.hosts[host].node.running(service)? {
            let id = task["ID"].as_str().context("expected a task ID")?;
            match self.ok(host, &format!("exec {id} cat /tmp/report")) {
                Ok(report) => reports.push(report.trim().to_owned()),
                // The old task of a moving slot may just have stopped.
                Err(error) => until("the task is no longer listed", || {
                    let running = self.cluster.hosts[host].node.running(service)?;
                    ensure!(running.iter().all(|task| task["ID"] != id), "{error}");
                    Ok(())
                })?,
            }
        }
        Ok(reports)
    }
}

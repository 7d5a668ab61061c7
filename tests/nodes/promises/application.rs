//! Writes the images and the stack files of the application.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::history::{Number, Role};
use super::tasks::Behaviour;
use crate::support::hosts::NETWORK;
use crate::support::{skip, text, tools};

/// The replicas of the web service in every release.
pub(super) const REPLICAS: u32 = 3;
/// Two slots on one node, so that a node that joins is owed one of them.
pub(super) const FILES_REPLICAS: u32 = 2;
/// The directories in each machine's `/srv`, for [`Role::Files`] and for [`Role::Directory`].
pub(super) const COMMON_DIRECTORY: &str = "files";
pub(super) const OWN_DIRECTORY: &str = "own";
pub(super) const SITE: &str = "shop.lan";
/// The published ports of the web service. A restricted release opens the first only to the lower half of the hosts'
/// network, and the second only on 127.0.0.1.
pub(super) const LISTED_PORT: u16 = 8080;
pub(super) const PRIVATE_PORT: u16 = 8081;
pub(super) const VOLUME: &str = "rows";
pub(super) const PASSWORD: &str = "shop_password";
/// A secret that no service uses at first.
pub(super) const SPARE_SECRET: &str = "spare";
/// The number of backups that the schedule keeps at first.
pub(super) const BACKUPS_KEPT: usize = 2;

/// One release of the web service.
#[derive(Clone, Debug)]
pub(super) struct Release {
    pub(super) number: Number,
    pub(super) image: String,
    pub(super) behaviour: Behaviour,
    pub(super) is_canary: bool,
}

/// An archive in `docker save` format.
pub(super) struct Image {
    pub(super) archive: PathBuf,
    pub(super) id: String,
}

pub(super) struct Application {
    directory: PathBuf,
    /// Whether the releases from now on restrict their ports.
    pub(super) is_restricted: bool,
}

impl Application {
    pub(super) fn build(directory: &Path) -> Result<Self> {
        fs::create_dir(directory.join("share"))?;
        fs::write(directory.join("app.c"), include_str!("app.c"))?;

        let mut compiler = Command::new("musl-gcc");
        compiler.args(["-static", "-Wall", "-Wextra", "-o", "app", "app.c"]).current_dir(directory);
        let Ok(output) = compiler.output() else { return skip("musl-gcc is not installed") };
        ensure!(output.status.success(), "{}", text(&output));
        Ok(Self { directory: directory.to_owned(), is_restricted: false })
    }

    /// Returns the path of the socket to which the tasks report.
    pub(super) fn socket(&self) -> PathBuf {
        self.directory.join("reports.sock")
    }

    /// Writes the image `app:NUMBER`, which contains its number, and may declare `VOLUME /data`.
    pub(super) fn image(&self, number: Number, has_volume: bool) -> Result<Image> {
        let mut config = json!({ "Entrypoint": ["/app"] });
        if has_volume {
            config["Volumes"] = json!({ "/data": {} });
        }
        let archive = tools::archive_with(&self.directory, &format!("app:{number}"), &config, &[], |root| {
            fs::copy(self.directory.join("app"), root.join("app"))?;
            Ok(fs::write(root.join("image"), number.to_string())?)
        })?;

        let digest = Command::new("sha256sum").arg(archive.with_file_name("image/config.json")).output()?;
        let id = format!("sha256:{}", text(&digest).split(' ').next().context("expected a digest")?);
        Ok(Image { archive, id })
    }

    /// Writes the stack `shop`. Returns the name of its file.
    pub(super) fn web_stack(&self, release: &Release) -> Result<String> {
        let number = release.number;
        let mut web = self.service(Role::Web, &release.image);
        web["environment"]["SETTING"] = json!(number.to_string());
        web["configs"] = json!(["config"]);
        web["secrets"] = json!(["password"]);
        web["healthcheck"] =
            json!({ "test": ["TCP", "80"], "interval": "30s", "start_period": "5m", "start_interval": "100ms" });

        let address = if self.is_restricted { "127.0.0.1:" } else { "" };
        web["ports"] = json!([format!("{LISTED_PORT}:80"), format!("{address}{PRIVATE_PORT}:80")]);

        let deploy = &mut web["deploy"];
        deploy["replicas"] = json!(REPLICAS);
        deploy["labels"] = json!({ "shoal.https": format!("{SITE}:80"), "release": number.to_string() });
        deploy["rollback_config"] = json!({ "monitor": "500ms", "parallelism": 0 });
        deploy["update_config"] = json!({
            "monitor": "500ms",
            "parallelism": 2,
            "order": if number.is_multiple_of(2) { "stop-first" } else { "start-first" },
            "failure_action": "rollback",
        });
        if self.is_restricted {
            deploy["labels"]["shoal.allow"] = json!(format!("{NETWORK}.0/25"));
        }
        if release.is_canary {
            deploy["labels"]["shoal.canary"] = json!("1");
        }

        match release.behaviour {
            Behaviour::Works | Behaviour::Crashes => {}
            Behaviour::Exits => deploy["restart_policy"]["condition"] = json!("on-failure"),
            Behaviour::NeedsNetwork => {
                deploy["update_config"]["parallelism"] = json!(1);
                deploy["update_config"]["delay"] = json!("2s");
            }
            Behaviour::NeverHealthy => {
                deploy["update_config"] = json!({ "monitor": "500ms", "failure_action": "pause" });
                web["healthcheck"] = json!({ "test": ["TCP", "80"], "interval": "1s", "start_period": "2s" });
            }
        }

        let contents = self.number_file(number)?;
        let stack = json!({
            "services": { "web": web },
            "configs": { "config": { "file": contents } },
            "secrets": { "password": { "file": contents } },
        });
        self.write(&format!("release-{number}.yml"), &stack.to_string())
    }

    /// Writes the stack `data`. Returns the name of its file.
    ///
    /// The two writers on one host path start on the first of the nodes, and may use any node that joins later. The
    /// writers without a backup start on `home`.
    pub(super) fn data_stack(&self, image: &str, nodes: &[String], home: &str) -> Result<String> {
        let mut database = self.writer(Role::Database, image, VOLUME);
        database["deploy"]["replicas"] = json!(1);

        let mut files = self.writer(Role::Files, image, &format!("/srv/{COMMON_DIRECTORY}"));
        let constraints: Vec<_> = nodes[1..].iter().map(|node| format!("node.hostname!={node}")).collect();
        files["deploy"]["replicas"] = json!(FILES_REPLICAS);
        files["deploy"]["placement"] = json!({ "constraints": constraints });
        files["deploy"]["labels"] = json!({ "shoal.writers": "many" });

        let mut directory = self.writer(Role::Directory, image, &format!("/srv/{OWN_DIRECTORY}"));
        let mut anonymous = self.service(Role::Anonymous, image);
        for service in [&mut directory, &mut anonymous] {
            service["deploy"]["placement"] = json!({ "constraints": [format!("node.hostname=={home}")] });
        }

        let mut share = self.writer(Role::Share, image, "share");
        let last = nodes.last().context("expected a node")?;
        share["deploy"]["placement"] = json!({ "constraints": [format!("node.hostname=={last}")] });
        share["deploy"]["labels"] = json!({ "shoal.rebalance": "off" });

        let mut job = self.service(Role::Job, image);
        job["deploy"] = json!({ "mode": "replicated-job" });

        let stack = json!({
            "services": {
                "db": database, "files": files, "dir": directory, "image": anonymous, "share": share, "job": job,
            },
            "volumes": {
                VOLUME: { "external": true },
                "share": { "driver_opts": { "type": "none", "o": "bind", "device": self.directory.join("share") } },
            },
        });
        self.write("data.yml", &stack.to_string())
    }

    /// Writes a file that contains a number, as the contents of a secret or config. Returns its name.
    pub(super) fn number_file(&self, number: Number) -> Result<String> {
        self.write(&format!("number-{number}"), &number.to_string())
    }

    fn service(&self, role: Role, image: &str) -> Value {
        json!({
            "image": image,
            "command": [role.service()],
            "environment": { "NODE": "{{.Node.Hostname}}", "SLOT": "{{.Task.Slot}}" },
            "volumes": [format!("{}:/reports.sock", self.socket().display())],
            "stop_grace_period": "2s",
            "deploy": { "restart_policy": { "delay": "1s" }, "update_config": { "monitor": "500ms" } },
        })
    }

    fn writer(&self, role: Role, image: &str, source: &str) -> Value {
        let mut service = self.service(role, image);
        service["volumes"] = json!([service["volumes"][0], format!("{source}:/data")]);
        service
    }

    fn write(&self, name: &str, contents: &str) -> Result<String> {
        fs::write(self.directory.join(name), contents)?;
        Ok(name.to_owned())
    }
}

//! Runs `docker-registry` on a node's loopback interface, and pushes images to it with `skopeo`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Result, ensure};
use serde_json::json;

use super::{inside, until};

/// The address of the registry.
pub(crate) const HOST: &str = "127.0.0.1:5000";
/// The login `anna:geheim`, hashed with bcrypt.
const USERS: &str = "anna:$2y$05$u9A.GGjzSldhHLNRZjAEEeJO4ZmfD6h40huU1jReOirK0vCE3pLxW\n";

/// A running registry, which stops when it is dropped.
pub(crate) struct Registry {
    process: Child,
    namespace: String,
    /// The registry's files. The directory also works as the `DOCKER_CONFIG` of a user who has logged in.
    pub(crate) directory: PathBuf,
}

impl Registry {
    /// Returns `true` if `docker-registry` and `skopeo` are installed.
    pub(crate) fn is_installed() -> bool {
        ["docker-registry", "skopeo"].iter().all(|program| Command::new(program).arg("--version").output().is_ok())
    }

    /// Starts the registry. Images that are already in the directory are kept.
    pub(crate) fn start(namespace: &str, directory: PathBuf) -> Result<Self> {
        fs::create_dir_all(&directory)?;
        let users = directory.join("users");
        let configuration = directory.join("registry.yml");
        fs::write(&users, USERS)?;
        let document = json!({
            "version": 0.1, "log": { "level": "error" },
            "storage": { "filesystem": { "rootdirectory": directory.join("data") } },
            "http": { "addr": HOST }, "auth": { "htpasswd": { "realm": "here", "path": users } },
        });

        // JSON is YAML.
        fs::write(&configuration, document.to_string())?;
        let log = fs::File::options().create(true).append(true).open(directory.join("log"))?;
        let mut command = Command::new("docker-registry");
        command.arg("serve").arg(configuration).stdout(log.try_clone()?).stderr(log);
        let process = inside(namespace, move || command.spawn())??;
        let registry = Self { process, namespace: namespace.to_owned(), directory };
        until("the registry answers", || {
            let mut command = Command::new("skopeo");
            command.args(["login", "--tls-verify=false", "--username=anna", "--password=geheim", "--authfile"]);
            command.arg(registry.directory.join("config.json")).arg(HOST).stdout(Stdio::null()).stderr(Stdio::null());
            ensure!(inside(namespace, move || command.status())??.success(), "the login failed");
            Ok(())
        })?;

        Ok(registry)
    }

    /// Pushes an image, replacing any image with the same tag.
    pub(crate) fn push(&self, archive: &Path, name: &str) -> Result<()> {
        let mut command = Command::new("skopeo");
        command.args(["--insecure-policy", "copy", "--quiet", "--dest-tls-verify=false", "--authfile"]);
        command.arg(self.directory.join("config.json")).arg(format!("docker-archive:{}", archive.display()));
        command.arg(format!("docker://{HOST}/{name}"));
        ensure!(inside(&self.namespace, move || command.status())??.success(), "cannot push {name}");
        Ok(())
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

//! Finds buildah and runs it, isolated from the host's own buildah configuration and storage.
//!
//! Each call has its own PID and mount namespaces and is killed when the daemon exits, so it cannot leave a process or
//! a mount behind.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::{env, fmt, fs, io};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tokio::process::Command;

use super::{Network, Workspace};
use crate::dockerfile::corrections::EMPTY_CONTEXT;

const VERSION_MIN: Version = Version(1, 28);
/// The environment variable that selects a buildah binary.
const PROGRAM_VARIABLE: &str = "SHOAL_BUILDAH";
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The variables that buildah inherits from the daemon, for `ADD URL`. They do not reach `RUN`.
const INHERITED: &[&str] = &[
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];
/// Restricts buildah to local images, because shoal pulls the base images itself.
const SIGNATURE_POLICY: &str = r#"{
    "default": [{ "type": "reject" }],
    "transports": {
        "containers-storage": { "": [{ "type": "insecureAcceptAnything" }] },
        "dir": { "": [{ "type": "insecureAcceptAnything" }] }
    }
}"#;
/// Makes the runtime's wrapper executable, even if the data directory is mounted with `noexec`, and runs buildah.
/// The build steps must not inherit the daemon's protection from the OOM killer.
const PREPARE_BUILD: &str = r#"[ -x runtime.sh ] || {
    mount --bind runtime.sh runtime.sh && mount -o remount,bind,exec runtime.sh
}; echo 0 2>/dev/null >/proc/self/oom_score_adj; exec "$@""#;

/// A major and a minor version of buildah.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version(pub(super) u32, pub(super) u32);

impl Version {
    /// Parses the output of `buildah --version`.
    fn parse(output: &str) -> Option<Self> {
        let mut numbers = output.split_whitespace().nth(2)?.split('.');
        Some(Self(numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
    }

    /// Explains how to replace this version.
    pub(super) fn upgrade_advice(self) -> String {
        format!(
            "this node has buildah {self}: install a newer buildah from your distribution or from conda-forge, and \
             set {PROGRAM_VARIABLE} to its path if it is not in the daemon's PATH"
        )
    }
}

impl fmt::Display for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{}", self.0, self.1)
    }
}

/// An installed buildah.
#[derive(Debug)]
pub struct Buildah {
    program: PathBuf,
    /// The OCI runtime for `RUN` instructions.
    runtime: PathBuf,
    pub(super) version: Version,
}

impl Buildah {
    /// Finds buildah and the programs that it needs. An error says what to install.
    pub async fn find() -> Result<Self> {
        let name = env::var(PROGRAM_VARIABLE).unwrap_or_else(|_| "buildah".to_owned());
        let program = require(&name, "buildah")?;
        require("setpriv", "util-linux")?;
        require("unshare", "util-linux")?;

        // runc comes first, because crun does not support hosts that use both cgroup versions.
        let runtime = find_program(program.with_file_name("runc"))
            .or_else(|| find_program("runc"))
            .map_or_else(|| require("crun", "crun"), Ok)?;

        let output = stdout_of(Command::new(&program).arg("--version")).await?;
        let version = Version::parse(&String::from_utf8_lossy(&output))
            .with_context(|| format!("{} did not print a buildah version", program.display()))?;
        ensure!(version >= VERSION_MIN, "building requires buildah {VERSION_MIN}, but {}", version.upgrade_advice());
        Ok(Self { program, runtime, version })
    }

    /// Returns the command for one of buildah's subcommands.
    pub(super) fn command(&self, workspace: &Workspace, subcommand: &str) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "unshare", "--pid", "--mount-proc", "--kill-child"]);
        if subcommand == "build" {
            command.args(["sh", "-c", PREPARE_BUILD, "sh"]);
        }
        command.arg(&self.program);
        command.args(["--cgroup-manager=cgroupfs", "--log-level=error"]);
        for flag in ["--registries-conf", "--default-mounts-file"] {
            command.arg(flag).arg(workspace.path("empty"));
        }

        command.arg(subcommand);
        if matches!(subcommand, "build" | "pull" | "push") {
            command.arg("--signature-policy").arg(workspace.path("policy.json"));
        }

        command.env_clear().envs(INHERITED.iter().filter_map(|name| Some((name, env::var_os(name)?))));
        command.env("PATH", search_path()).env("HOME", workspace.path("")).env("TMPDIR", workspace.cache.temp());
        command.env("CONTAINERS_CONF", workspace.path("containers.conf"));
        command.env("CONTAINERS_STORAGE_CONF", workspace.path("storage.conf"));
        command.current_dir(workspace.path("")).stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Returns `buildah build` with the flags that all builds have.
    pub(super) fn build_command(&self, workspace: &Workspace, network: &Network) -> Command {
        let mut command = self.command(workspace, "build");
        command.args(["--layers", "--force-rm", "--format=docker", "--pull-never"]);
        command.args(["--identity-label=false", "--http-proxy=false"]);
        // Docker grants these capabilities by default, but newer versions of buildah do not.
        command.arg("--cap-add=CAP_AUDIT_WRITE,CAP_MKNOD,CAP_NET_RAW,CAP_SYS_CHROOT");
        // The client has already applied `.dockerignore`.
        command.arg("--ignorefile").arg(workspace.path("empty"));
        command.arg(format!("--build-context={EMPTY_CONTEXT}=no-files"));

        command.arg("--runtime").arg(workspace.path("runtime.sh")).env("SHOAL_RUNTIME", &self.runtime);
        command.args(network.flags()).env("SHOAL_HOST_NETWORK", matches!(network, Network::Host).to_string());
        command.arg(format!("--runtime-flag=root={}", workspace.path("runtime").display()));
        command.arg(format!("--cgroup-parent=/{}", workspace.cgroup()));
        command
    }
}

/// Writes the configuration files that [`Buildah::command`] refers to.
pub(super) fn configure(workspace: &Workspace) -> io::Result<()> {
    // A JSON string is also a TOML string.
    let quoted = |path: PathBuf| json!(path.to_string_lossy());
    fs::write(workspace.path("empty"), "")?;
    fs::write(workspace.path("policy.json"), SIGNATURE_POLICY)?;
    fs::create_dir(workspace.path("no-files"))?;
    fs::write(workspace.path("runtime.sh"), include_str!("runtime.sh"))?;
    for name in ["no-files", "runtime.sh"] {
        fs::set_permissions(workspace.path(name), fs::Permissions::from_mode(0o755))?;
    }

    let storage = format!(
        "[storage]\ndriver = \"overlay\"\ngraphroot = {}\nrunroot = {}\n",
        quoted(workspace.cache.storage()),
        quoted(workspace.cache.run_state())
    );
    fs::write(workspace.path("storage.conf"), storage)?;

    // buildah refuses to start without its network helper, but never runs it, because shoal provides the network.
    symlink("/bin/false", workspace.path("netavark"))?;
    let containers = format!(
        "[engine]\nhelper_binaries_dir = [{}]\n[network]\nnetwork_backend = \"netavark\"\nnetwork_config_dir = {}\n",
        quoted(workspace.path("")),
        quoted(workspace.path("networks"))
    );
    fs::write(workspace.path("containers.conf"), containers)
}

/// Runs buildah and returns its standard output.
pub(super) async fn stdout_of(command: &mut Command) -> Result<Vec<u8>> {
    let output = command.output().await.context("cannot start buildah")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "buildah failed ({}): {:.2000}", output.status, errors.trim());
    Ok(output.stdout)
}

fn search_path() -> String {
    env::var("PATH").map_or_else(|_| SYSTEM_PATH.to_owned(), |path| format!("{path}:{SYSTEM_PATH}"))
}

/// Finds a program by its name or its absolute path.
fn find_program(name: impl AsRef<Path>) -> Option<PathBuf> {
    let is_executable = |path: &PathBuf| {
        path.is_absolute() && path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    env::split_paths(&search_path()).map(|directory| directory.join(&name)).find(is_executable)
}

fn require(name: &str, package: &str) -> Result<PathBuf> {
    find_program(name).with_context(|| {
        format!(
            "building images requires {name}, which is not installed on this node: run `apt install {package}` or \
             `dnf install {package}`"
        )
    })
}

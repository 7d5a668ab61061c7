//! Detects that `docker build` would use buildx, which keeps the result out of the node's image store, and selects the
//! node's builder on request.

use std::env;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};

/// The line that selects the node's builder. Docker's client has no such setting in its configuration file.
const EXPORT: &str = "export DOCKER_BUILDKIT=0";

/// The directories in which Docker's client looks for `cli-plugins`, besides its configuration directory.
const SYSTEM_DIRECTORIES: [&str; 4] =
    ["/usr/local/lib/docker", "/usr/local/libexec/docker", "/usr/lib/docker", "/usr/libexec/docker"];

const ADVICE: &str =
    "buildx is installed, so `docker build` starts BuildKit in a container and does not load the image.
  To use the node's builder, run `shoal doctor --fix-buildx`, which sets DOCKER_BUILDKIT=0 in your shell's profile.
  To keep BuildKit, add `export BUILDX_BUILDER=shoal` instead, and run this command once:
    docker buildx create --name shoal --driver-opt default-load=true";

/// Returns the advice for this user, if any is needed.
pub(crate) fn advice() -> Option<&'static str> {
    // `docker build` ignores the builder that `docker buildx use` has selected.
    let has_builder = env::var("BUILDX_BUILDER").is_ok_and(|name| !matches!(name.as_str(), "" | "default"));
    if has_builder || matches!(env::var("DOCKER_BUILDKIT").as_deref(), Ok("0" | "false")) {
        return None;
    }

    let own = shoal_images::registry::logins_file().map(|file| file.with_file_name(""));
    let mut directories = own.into_iter().chain(SYSTEM_DIRECTORIES.map(PathBuf::from));
    directories.any(|directory| directory.join("cli-plugins/docker-buildx").is_file()).then_some(ADVICE)
}

/// Selects the node's builder in the profile of this user's shell. Returns a message that says what was done.
pub(crate) fn fix() -> anyhow::Result<String> {
    ensure!(env::var_os("SUDO_USER").is_none(), "--fix-buildx changes your own shell's profile: run it without sudo");
    let profile = profile()?;
    let is_added = add_export(&profile).with_context(|| format!("cannot change {}", profile.display()))?;

    let done = if is_added { "Added" } else { "Found" };
    let place = if is_added { "to" } else { "in" };
    Ok(format!(
        "{done} `{EXPORT}` {place} {}. Open a new login shell, or run that line in this one.",
        profile.display()
    ))
}

/// Returns the file that the user's shell reads when it starts.
fn profile() -> anyhow::Result<PathBuf> {
    let directory = |name| env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
    let home = directory("HOME").context("cannot find your shell's profile, because HOME is not set")?;
    let shell = env::var("SHELL").unwrap_or_default();

    Ok(match shell.rsplit('/').next().unwrap_or_default() {
        "bash" => home.join(".bashrc"),
        "zsh" => directory("ZDOTDIR").unwrap_or(home).join(".zshenv"),
        "fish" => directory("XDG_CONFIG_HOME").unwrap_or_else(|| home.join(".config")).join("fish/config.fish"),
        "" | "sh" | "ash" | "dash" | "ksh" => home.join(".profile"),
        other => bail!("cannot find the profile of the shell {other}: set DOCKER_BUILDKIT=0 in it yourself"),
    })
}

/// Appends the line, unless it is already the last one that sets the variable. Returns `true` if the file changed.
fn add_export(profile: &Path) -> std::io::Result<bool> {
    let contents = match fs::read(profile) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        result => result?,
    };
    let contents = String::from_utf8_lossy(&contents);
    if contents.lines().rfind(|line| line.contains("DOCKER_BUILDKIT")) == Some(EXPORT) {
        return Ok(false);
    }

    if let Some(directory) = profile.parent() {
        fs::create_dir_all(directory)?;
    }
    // Appending keeps the file's owner and mode, and a symbolic link to it.
    let mut file = File::options().create(true).append(true).open(profile)?;
    file.write_all(format!("\n# Makes `docker build` use shoal's builder instead of buildx.\n{EXPORT}\n").as_bytes())?;
    Ok(true)
}

//! Runs `install.sh` on a host, shows its steps, and sends the binary when the script asks for it.

use std::env::consts::ARCH;
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use shoal_api::SOCKET;
use shoal_api::units::progress_bar;
use shoal_client::encoded;
use shoal_cluster::address::Pool;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{AddArgs, failure};
use crate::commands::output::Output;
use crate::remote::host::SshHost;
use crate::remote::session::{READY, Session};
use crate::remote::ssh::{Prompts, RemoteCommand, quote};

const SCRIPT: &str = include_str!("install.sh");
const UNIT: &str = include_str!("../../../../../packaging/shoal.service");
const DOCKER_SOCKET: &str = include_str!("../../../../../packaging/docker-socket");
const DOCKER_SSH: &str = include_str!("../../../../../packaging/docker-ssh");

/// Runs its arguments as root. It has only one line, because the login shell can be any shell.
const AS_ROOT: &str = r#"[ "$(id -u)" = 0 ] && exec "$@"; exec sudo -n "$@""#;
const CHUNK_BYTES: usize = 1 << 20;
const BAR_CHARS: u64 = 30;

/// Makes sure that a node runs on the host, and connects to it. If the node is not in a cluster when the session ends,
/// the host undoes the installation.
pub(super) async fn run(args: &AddArgs, pool: Option<Pool>, output: &mut Output) -> anyhow::Result<Session> {
    let mut step = "Connecting".to_owned();
    output.note(&format!("{step} to {}", args.host));

    let script = script(args, pool);
    let loader = format!(r#"eval "$(head -c {})""#, script.len());
    let words = ["sh", "-c", AS_ROOT, "sh", "sh", "-c", &loader];
    let start = |prompts| RemoteCommand::start(&args.host, &words, script.as_bytes(), prompts);
    let started = match start(Prompts::Forbidden).await {
        Err(exit) if exit.needs_prompt() => start(Prompts::Allowed).await,
        started => started,
    };
    let mut command = started.map_err(|exit| {
        let hint = "Log in as root, or as a user who can run sudo without a password.";
        failure(args, &step, &format!("{exit}\n{}", if exit.message.contains("sudo") { hint } else { "" }))
    })?;

    match follow(args, &mut command, &mut step, output).await {
        Ok(Some(host)) => Session::over(host, command).await,
        Ok(None) => Err(failure(args, &step, &command.finish().await.to_string())),
        Err(error) => Err(failure(args, &step, &format!("{error:#}\n{}", command.finish().await.message))),
    }
}

/// Returns the script with its parameters. The braces make the shell reject a script that arrives incomplete.
fn script(args: &AddArgs, pool: Option<Pool>) -> String {
    let parameters = [
        ("unit", UNIT.replace("/usr/libexec/", "/usr/local/libexec/")),
        ("docker_socket", DOCKER_SOCKET.to_owned()),
        ("docker_ssh", DOCKER_SSH.to_owned()),
        ("socket", args.host.socket.clone().unwrap_or_default()),
        ("pool", pool.map(|pool| pool.to_string()).unwrap_or_default()),
        ("skip_checks", args.skip_checks.to_string()),
    ];
    let assignments = parameters.map(|(name, value)| format!("{name}={}\n", quote(&value))).concat();
    format!("{{\n{assignments}{SCRIPT}}}\n")
}

/// Handles the script's messages. Returns the node's address, or `None` if the script has failed.
async fn follow(
    args: &AddArgs,
    command: &mut RemoteCommand,
    step: &mut String,
    output: &mut Output,
) -> anyhow::Result<Option<SshHost>> {
    let mut host = args.host.clone();
    while let Some(message) = command.message().await {
        match message.split_once(' ').unwrap_or((&message, "")) {
            (READY, _) => return Ok(Some(host)),
            ("step", name) => {
                output.note(name);
                name.clone_into(step);
            }
            ("send", machine) => {
                let path = binary(args, machine)?;
                let sent = async { send(File::open(&path).await?, command, output).await }.await;
                output.clear_progress();
                sent.with_context(|| format!("cannot send {}", path.display()))?;
            }
            ("socket", path) if path == SOCKET || host.socket.is_some() => {}
            ("socket", path) => {
                let address = format!("{host}/{}", encoded(path.trim_start_matches('/')));
                host = address.parse().map_err(anyhow::Error::msg)?;
            }
            _ => bail!("unexpected response from the host"),
        }
    }
    Ok(None)
}

/// Chooses the file to install on a host for which `uname -m` prints `machine`.
fn binary(args: &AddArgs, machine: &str) -> anyhow::Result<PathBuf> {
    if let Some(path) = &args.binary {
        return Ok(path.clone());
    }

    let advice = format!("pass a Linux build of shoal for {machine} with --binary");
    if !cfg!(feature = "node") {
        bail!("this program contains only the client: {advice}");
    }
    ensure!(machine == ARCH, "this program is built for {ARCH}: {advice}");
    Ok(std::env::current_exe()?)
}

async fn send(mut file: File, command: &mut RemoteCommand, output: &mut Output) -> anyhow::Result<()> {
    let metadata = file.metadata().await?;
    let total = metadata.len();
    ensure!(metadata.is_file() && total > 0, "it is not a Linux executable");
    command.input.write_all(format!("{total}\n").as_bytes()).await?;

    let mut buffer = vec![0; CHUNK_BYTES];
    let mut sent = 0;
    while sent < total {
        let chunk = &mut buffer[..(total - sent).min(CHUNK_BYTES as u64) as usize];
        file.read_exact(chunk).await?;
        ensure!(sent > 0 || chunk.starts_with(b"\x7fELF"), "it is not a Linux executable");

        command.input.write_all(chunk).await?;
        sent += chunk.len() as u64;
        output.progress(&format!("copying… {}", progress_bar(sent, total, BAR_CHARS)));
    }
    Ok(())
}

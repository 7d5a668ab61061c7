//! Runs `install.sh` on a host, shows its steps, and sends the binary when the script asks for it.

use std::env::consts::ARCH;
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use shoal_api::SOCKET;
use shoal_client::encoded;
use shoal_cluster::address::Pool;

use super::{AddArgs, failure};
use crate::commands::machines::{package, script};
use crate::commands::output::Output;
use crate::remote::host::SshHost;
use crate::remote::session::{READY, Session};
use crate::remote::ssh::RemoteCommand;

const SCRIPT: &str = include_str!("install.sh");

/// The state of the conversation with the script.
struct Progress {
    step: String,
    /// The node's address, including its socket.
    host: SshHost,
}

/// Makes sure that a node runs on the host, and connects to it. If the node is not in a cluster when the session ends,
/// the host undoes the installation.
pub(super) async fn run(args: &AddArgs, pool: Option<Pool>, output: &mut Output) -> anyhow::Result<Session> {
    let mut progress = Progress { step: "Connecting".to_owned(), host: args.host.clone() };
    output.note(&format!("Connecting to {}", args.host));

    let variables: [(&str, &str); 3] = [
        ("pool", &pool.map_or_default(|pool| pool.to_string())),
        ("skip_checks", &args.skip_checks.to_string()),
        ("fix_firewall", &args.fix_firewall.to_string()),
    ];
    let started = script::start(&args.host, &(script::host_files() + SCRIPT), &variables).await;
    let mut command = started.map_err(|error| failure(args, &progress.step, &error.to_string()))?;

    let followed = follow(args, &mut command, &mut progress, output).await;
    if !matches!(followed, Ok(true)) {
        let reason = script::failure(command, followed.err(), output).await;
        return Err(failure(args, &progress.step, &format!("{reason:#}")));
    }
    Session::over(progress.host, command).await
}

/// Handles the script's messages. Returns `false` if the script has failed.
async fn follow(
    args: &AddArgs,
    command: &mut RemoteCommand,
    progress: &mut Progress,
    output: &mut Output,
) -> anyhow::Result<bool> {
    while let Some(message) = command.message().await {
        match script::parse(&message) {
            (READY, _) => return Ok(true),
            ("step", name) => {
                output.note(name);
                name.clone_into(&mut progress.step);
            }
            ("warning", text) => output.warning(text),
            ("send", architecture) => send_binary(args, architecture, command, output).await?,
            ("note", line) => output.note(&format!("  {line}")),
            ("socket", path) if path == SOCKET || progress.host.socket.is_some() => {}
            ("socket", path) => {
                let address = format!("{}/{}", progress.host, encoded(path.trim_start_matches('/')));
                progress.host = address.parse().map_err(anyhow::Error::msg)?;
            }
            _ => bail!("unexpected response from the host"),
        }
    }
    Ok(false)
}

async fn send_binary(
    args: &AddArgs,
    architecture: &str,
    command: &mut RemoteCommand,
    output: &mut Output,
) -> anyhow::Result<()> {
    let paths = if args.binary.is_empty() { vec![default_binary(architecture)?] } else { args.binary.clone() };
    let packages = package::read_all(&paths)?;
    let package = package::choose(&packages, architecture)?
        .with_context(|| format!("the machine needs a build of shoal for {architecture}: pass it with --binary"))?;

    let sent = script::send(command, &package.binary, output).await;
    sent.with_context(|| format!("cannot send {}", package.path.display()))
}

/// Returns this program if it runs on the architecture, or else the archive of the same release in its directory.
fn default_binary(architecture: &str) -> anyhow::Result<PathBuf> {
    let program = std::env::current_exe()?;
    if cfg!(feature = "node") && architecture == ARCH {
        return Ok(program);
    }

    let name = format!("shoal-{}-{}-linux.tar.gz", env!("CARGO_PKG_VERSION"), architecture.replace('/', "-"));
    let archive = program.with_file_name(&name);
    ensure!(archive.exists(), "this program cannot run a node on {architecture}: pass {name} with --binary");
    Ok(archive)
}

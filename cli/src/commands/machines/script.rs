//! Runs a shell script as root on a host, and sends files to it. `common.sh` is the beginning of every script.

use anyhow::{anyhow, bail};
use shoal_api::units::progress_bar;
use tokio::io::AsyncWriteExt;

use crate::commands::output::Output;
use crate::remote::host::SshHost;
use crate::remote::ssh::{Prompts, RemoteCommand, quote};

const COMMON: &str = include_str!("common.sh");
/// Runs its arguments as root. It has only one line, because the login shell can be any shell.
const AS_ROOT: &str = r#"[ "$(id -u)" = 0 ] && exec "$@"; exec sudo -n "$@""#;
const CHUNK_BYTES: usize = 1 << 20;
const BAR_CHARS: u64 = 30;

/// Returns shell assignments of the files that an installation without a package needs.
///
/// Other releases read this text through `shoal system host-files`, so the names must not change.
pub fn host_files() -> String {
    let unit = include_str!("../../../../packaging/shoal.service");
    assignments(&[
        ("unit", &unit.replace("/usr/libexec/", "/usr/local/libexec/")),
        ("docker_socket", include_str!("../../../../packaging/docker-socket")),
        ("docker_ssh", include_str!("../../../../packaging/docker-ssh")),
        ("networkd_settings", include_str!("../../../../packaging/network/00-shoal.network")),
        ("network_manager_settings", include_str!("../../../../packaging/network/80-shoal.conf")),
    ])
}

fn assignments(variables: &[(&str, &str)]) -> String {
    let lines: Vec<String> = variables.iter().map(|(name, value)| format!("{name}={}\n", quote(value))).collect();
    lines.concat()
}

/// Logs in to a host, and starts a script with these variables.
pub async fn start(host: &SshHost, script: &str, variables: &[(&str, &str)]) -> anyhow::Result<RemoteCommand> {
    let socket = assignments(&[("socket", host.socket.as_deref().unwrap_or_default())]);
    // The braces make the shell reject a script that arrives incomplete.
    let script = format!("{{\n{socket}{}{COMMON}{script}}}\n", assignments(variables));
    let loader = format!(r#"eval "$(head -c {})""#, script.len());
    let words = ["sh", "-c", AS_ROOT, "sh", "sh", "-c", &loader];

    let mut started = RemoteCommand::start(host, &words, script.as_bytes(), Prompts::Forbidden).await;
    if started.as_ref().is_err_and(|exit| exit.needs_prompt()) {
        started = RemoteCommand::start(host, &words, script.as_bytes(), Prompts::Allowed).await;
    }

    match started {
        Ok(command) => Ok(command),
        Err(exit) if exit.is_from_command() => {
            bail!("{exit}\nLog in as root, or as a user who can run sudo without a password.")
        }
        Err(exit) => Err(exit.into()),
    }
}

/// Splits a script's message into its kind and its text.
pub fn parse(message: &str) -> (&str, &str) {
    message.split_once(' ').unwrap_or((message, ""))
}

/// Lets the script continue after its function `ask`.
pub async fn confirm(command: &mut RemoteCommand) -> std::io::Result<()> {
    command.input.write_all(b"y").await
}

/// Sends a file to the script's function `receive`.
pub async fn send(command: &mut RemoteCommand, file: &[u8], output: &mut Output) -> std::io::Result<()> {
    command.input.write_all(format!("{}\n", file.len()).as_bytes()).await?;

    let mut sent = 0;
    for chunk in file.chunks(CHUNK_BYTES) {
        command.input.write_all(chunk).await?;
        sent += chunk.len() as u64;
        output.progress(&format!("copying… {}", progress_bar(sent, file.len() as u64, BAR_CHARS)));
    }
    output.clear_progress();
    Ok(())
}

/// Ends a script that has failed, and returns its error output together with the client's own error, if any.
pub async fn failure(command: RemoteCommand, error: Option<anyhow::Error>, output: &mut Output) -> anyhow::Error {
    output.clear_progress();
    let exit = command.finish().await;
    match error {
        Some(error) if exit.message.is_empty() => error,
        Some(error) => anyhow!("{error:#}\n{}", exit.message),
        None => exit.into(),
    }
}

//! Forwards the output of `buildah build`, and converts its last message into an error if it fails.

use std::collections::BTreeMap;
use std::io;
use std::process::Stdio;

use anyhow::{Context, Result, anyhow};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::process::Command;
use tokio::sync::mpsc;

use super::buildah::Version;

/// Longer lines are forwarded in pieces.
const LINE_BYTES_MAX: u64 = 128 << 10;

/// A `RUN` instruction exited with an error. Clients match on Docker's wording and exit with the code.
#[derive(Debug, thiserror::Error)]
#[error("The command '{command}' returned a non-zero code: {code}")]
pub struct StepFailed {
    command: String,
    pub code: u8,
}

/// The texts that are replaced in the output.
pub(super) struct Replacements {
    /// The names of the base images, with the IDs that buildah prints in their place.
    pub(super) ids: BTreeMap<String, String>,
    pub(super) secrets: Vec<String>,
}

/// Runs the build.
pub(super) async fn follow(
    mut command: Command,
    version: Version,
    replacements: &Replacements,
    lines: mpsc::Sender<String>,
) -> Result<()> {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().context("cannot start buildah")?;
    let mut stdout = BufReader::new(child.stdout.take().context("buildah has no standard output")?);
    let mut stderr = BufReader::new(child.stderr.take().context("buildah has no standard error")?);

    let forward_output = async {
        while let Some(line) = next_line(&mut stdout, replacements).await? {
            lines.send(line).await?;
        }
        anyhow::Ok(())
    };
    let forward_errors = async {
        let mut last_error = None;
        while let Some(line) = next_line(&mut stderr, replacements).await? {
            // The output of the failed command may not end with a line break.
            let start = line.find("Error: building at STEP").unwrap_or(0);
            if let Some(message) = line[start..].strip_prefix("Error: ") {
                last_error = Some(message.trim().to_owned());
            }
            // Docker shows the standard error of a build in red.
            lines.send(format!("\x1b[91m{line}\x1b[0m")).await?;
        }
        anyhow::Ok(last_error)
    };
    let ((), last_error) = futures::future::try_join(forward_output, forward_errors).await?;

    let status = child.wait().await?;
    if status.success() {
        return Ok(());
    }
    Err(last_error.map_or_else(|| anyhow!("buildah failed ({status})"), |message| explain(message, version)))
}

async fn next_line(
    reader: &mut BufReader<impl AsyncRead + Unpin>,
    replacements: &Replacements,
) -> io::Result<Option<String>> {
    let mut bytes = Vec::new();
    if reader.take(LINE_BYTES_MAX).read_until(b'\n', &mut bytes).await? == 0 {
        return Ok(None);
    }

    let mut line = String::from_utf8_lossy_owned(bytes);
    for secret in &replacements.secrets {
        if line.contains(secret) {
            line = line.replace(secret, "***");
        }
    }
    for (name, id) in &replacements.ids {
        line = line.replace(id, name);
    }
    Ok(Some(line))
}

fn explain(message: String, version: Version) -> anyhow::Error {
    match failed_step(&message) {
        Some(step) => step.into(),
        None if message.contains("only supports the") || message.contains("flag provided but not defined") => {
            anyhow!("{message}. If the flag is valid, buildah is too old for it; {}", version.upgrade_advice())
        }
        None if let Some((_, word)) = message.split_once(" in substitution: ") => {
            anyhow!("buildah {version} cannot substitute {word}: use the modifier :- or :+, or use a shell in RUN")
        }
        None if message.contains("secret should have syntax") => {
            anyhow!("{message}. Mount the secret as a file, and read the file in the command")
        }
        None => anyhow!(message),
    }
}

fn failed_step(message: &str) -> Option<StepFailed> {
    let step = message.strip_prefix("building at STEP \"RUN ")?;
    let (command, code) = step.rsplit_once("\": while running runtime: exit status ")?;
    Some(StepFailed { command: format!("/bin/sh -c {command}"), code: code.parse().ok()? })
}

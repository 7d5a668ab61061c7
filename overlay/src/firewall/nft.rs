//! Runs the program `nft`, which creates the tables and lists the host's ruleset.

use std::io::{self, Write};
use std::process::{Child, Command, Stdio};

/// The program in `PATH`, and its usual location. Debian leaves `/usr/sbin` out of `PATH` after `su` and in cron jobs.
const PROGRAMS: [&str; 2] = ["nft", "/usr/sbin/nft"];

/// `nft` failed. The tables are unchanged.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NftError {
    #[error("the program nft is missing: install the package nftables")]
    Missing,
    #[error("nft rejected the rules: {0}")]
    Refused(String),
    #[error("cannot run nft: {0}")]
    Io(String),
}

/// Applies a script as one transaction.
pub(super) fn load(script: &str) -> Result<(), NftError> {
    run(&["--file", "-"], script).map(drop)
}

/// Runs `nft` and returns its standard output.
pub(super) fn run(arguments: &[&str], input: &str) -> Result<String, NftError> {
    let mut child = spawn(arguments)?;

    // nft reads all input before it prints, so this cannot deadlock. If it exits early, its stderr explains why.
    if let Some(mut stdin) = child.stdin.take() {
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().map_err(|error| NftError::Io(error.to_string()))?;

    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(NftError::Refused(stderr.lines().take(2).collect::<Vec<_>>().join(" ")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn spawn(arguments: &[&str]) -> Result<Child, NftError> {
    for program in PROGRAMS {
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        match command.spawn() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            spawned => return spawned.map_err(|error| NftError::Io(error.to_string())),
        }
    }
    Err(NftError::Missing)
}

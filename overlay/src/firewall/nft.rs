//! Runs the program `nft`, which creates the tables and lists the host's ruleset.

use std::io::{self, Write};
use std::process::{Child, Command, Stdio};

/// `nft` failed. The tables are unchanged.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum NftError {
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

/// Lists the rules of all tables, without the elements of sets.
pub(super) fn ruleset() -> Result<String, NftError> {
    run(&["--terse", "list", "ruleset"], "")
}

/// Runs `nft` and returns its standard output.
pub(super) fn run(arguments: &[&str], input: &str) -> Result<String, NftError> {
    let mut child = spawn("nft", arguments).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => NftError::Missing,
        _ => NftError::Io(error.to_string()),
    })?;

    // nft reads all input before it prints, so this cannot deadlock. If it exits early, its stderr explains why.
    if let Some(mut stdin) = child.stdin.take() {
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().map_err(|error| NftError::Io(error.to_string()))?;

    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(NftError::Refused(stderr.lines().take(2).collect::<Vec<_>>().join(" ")));
    }
    Ok(String::from_utf8_lossy_owned(output.stdout))
}

/// Starts a program from `PATH` or from `/usr/sbin`, which Debian leaves out of `PATH` after `su` and in cron jobs.
pub(super) fn spawn(program: &str, arguments: &[&str]) -> io::Result<Child> {
    for path in [program, &format!("/usr/sbin/{program}")] {
        let mut command = Command::new(path);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        match command.spawn() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            spawned => return spawned,
        }
    }
    Err(io::Error::from_raw_os_error(libc::ENOENT))
}

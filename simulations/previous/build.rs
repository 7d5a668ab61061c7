//! Extracts the source of the previous release's core from the repository's history.

use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, fs, io};

const RELEASES: &str = "../../releases.txt";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={RELEASES}");
    if env::var_os("CARGO_FEATURE_SOURCE").is_none() {
        return Ok(());
    }

    let commit = previous_commit()?;
    let out = env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?;
    let mut archive = Command::new("git")
        .args(["archive", &commit, "cluster/src"])
        .current_dir("../..")
        .stdout(Stdio::piped())
        .spawn()?;
    let stdin = archive.stdout.take().map_or(Stdio::null(), Stdio::from);
    let unpacked = Command::new("tar").arg("-x").current_dir(&out).stdin(stdin).status()?;
    if !(archive.wait()?.success() && unpacked.success()) {
        let message = format!("cannot extract commit {commit}: in a shallow clone, run `git fetch --unshallow` first");
        return Err(io::Error::other(message));
    }

    // An included file must not contain crate-level docs or attributes. Our own `lib.rs` provides those.
    let source = Path::new(&out).join("cluster/src");
    let root = fs::read_to_string(source.join("lib.rs"))?;
    let items = root.lines().filter(|line| !line.starts_with("//!") && !line.starts_with("#!["));
    fs::write(source.join("included.rs"), items.collect::<Vec<_>>().join("\n"))
}

/// Returns the full commit of the last release in the list.
fn previous_commit() -> io::Result<String> {
    let releases = fs::read_to_string(RELEASES)?;
    let last = releases.lines().last().unwrap_or_default();
    match last.split(' ').collect::<Vec<_>>()[..] {
        [_version, _name, _format, commit] => Ok(commit.to_owned()),
        _ => Err(io::Error::other(format!("releases.txt must end with a release, but ends with `{last}`"))),
    }
}

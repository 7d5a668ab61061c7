//! Extracts the source of a released core from the repository's history.

use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=../build.rs");
    if env::var_os("CARGO_FEATURE_SOURCE").is_none() {
        return Ok(());
    }

    let commit = commit_of(env!("CARGO_PKG_NAME").trim_start_matches("shoal-released-"))?;
    let out = env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?;
    let mut archive = Command::new("git")
        .args(["archive", &commit, "cluster/src"])
        .current_dir("../../..")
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

/// Returns the full commit of a release. It never changes, so a new line in the list does not rebuild the cores.
fn commit_of(name: &str) -> io::Result<String> {
    for line in fs::read_to_string("../../../releases.txt")?.lines() {
        if let [_version, listed, _format, commit] = line.split(' ').collect::<Vec<_>>()[..]
            && listed == name
        {
            return Ok(commit.to_owned());
        }
    }
    Err(io::Error::other(format!("release {name} is missing from releases.txt")))
}

//! Extracts the source of a released core from the repository's history.

use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=../build.rs");
    if env::var_os("CARGO_FEATURE_SOURCE").is_none() {
        return Ok(());
    }

    let commit = env!("CARGO_PKG_NAME").trim_start_matches("shoal-released-");
    let out = env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?;
    let mut archive = Command::new("git")
        .args(["archive", commit, "cluster/src"])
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

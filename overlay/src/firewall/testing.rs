//! Helpers for tests that load rules into the kernel.

use std::process::Command;

use nix::sched::{CloneFlags, unshare};

use super::nft;

/// Runs `work` in a new network namespace that has only a loopback interface. This needs root.
pub(crate) fn in_new_namespace(work: impl FnOnce() + Send + 'static) {
    let thread = std::thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
        work();
    });
    thread.join().unwrap();
}

/// Returns the rules and elements of all tables, in an order that does not depend on how they were added.
pub(super) fn ruleset() -> Vec<String> {
    let listing = nft::run(&["list", "ruleset"], "").unwrap();
    let parts = listing.split(['\n', ',', '{', '}']).map(str::trim).filter(|part| !part.is_empty());
    let mut parts: Vec<String> = parts.map(str::to_owned).collect();
    parts.sort_unstable();
    parts
}

//! Checks that the client-only build has no Linux-only crates in its dependency graph.

use std::collections::BTreeSet;
use std::process::Command;

use crate::sources::root;

const PORTABLE: [&str; 5] = ["shoal-api", "shoal-client", "shoal-cluster", "shoal-compose", "shoal-images"];
const LINUX_ONLY: [&str; 7] = ["caps", "libcgroups", "libcontainer", "netlink-sys", "procfs", "rtnetlink", "syscalls"];

/// Returns the crates in a build of the program that need Linux.
fn linux_only_crates(flags: &[&str]) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--frozen", "--package", "shoal", "--edges", "normal", "--prefix", "none"]);
    let output = cargo.args(["--format", "{p} ,{f},"]).args(flags).current_dir(root()).output().expect("cargo starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let mut found = BTreeSet::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let name = line.split(' ').next().unwrap_or_default();
        let is_part_of_node = name.starts_with("shoal-") && (!PORTABLE.contains(&name) || line.contains(",store,"));
        if is_part_of_node || LINUX_ONLY.contains(&name) {
            found.insert(name.to_owned());
        }
    }
    found
}

#[test]
fn client_has_no_linux_only_crates() {
    assert_eq!(linux_only_crates(&["--no-default-features"]), BTreeSet::new());

    let complete = linux_only_crates(&[]);
    for name in ["shoal-node", "shoal-images", "libcontainer"] {
        assert!(complete.contains(name), "the check does not find {name} in the complete build");
    }
}

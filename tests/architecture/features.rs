//! Checks that the tests can reuse the libraries that `cargo build` has compiled.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use crate::sources::root;

/// Returns the lists of enabled features for each package in a build. A package has two lists if the program and the
/// procedural macros use it with different features.
fn features(selection: &[&str]) -> BTreeMap<String, BTreeSet<String>> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--frozen", "--prefix", "none", "--format", "{p}|{f}"]);
    let output = cargo.args(selection).current_dir(root()).output().expect("cargo starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let mut packages: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        if let Some((package, features)) = line.trim_end_matches(" (*)").split_once('|') {
            packages.entry(package.to_owned()).or_default().insert(features.to_owned());
        }
    }
    packages
}

#[test]
fn tests_enable_no_further_features() {
    // The first comparison leaves out a package's build-time copy, which could hide a change in the program's copy.
    for edges in ["normal,no-proc-macro", "normal,build"] {
        let build = features(&["--edges", edges]);
        let tests = features(&["--edges", &format!("{edges},dev"), "--workspace"]);
        assert!(
            build.keys().any(|package| package.starts_with("shoal-engine ")),
            "the build lacks the node: {build:?}"
        );

        for (package, built) in &build {
            let tested = &tests[package];
            assert!(
                built.is_subset(tested),
                "`cargo build` compiles {package} with the features {built:?}, but the tests need {tested:?}, so they \
                 compile it and its dependents again. Enable the same features in both builds."
            );
        }
    }
}

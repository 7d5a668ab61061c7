//! Checks that the command reports what it has not tested.

use std::process::{Command, Output};

use shoal_simulations::options::Release;
use shoal_simulations::script::Script;

/// A script that needs the core of the first release.
const OLD_SCRIPT: &str = "plans/upgrade-and-back.toml";

fn simulator(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_shoal-simulations"));
    command.args(arguments).env_remove("CI");
    command
}

/// Runs a command, checks its exit status, and returns everything that it has printed.
fn printed(command: &mut Command, status: i32) -> String {
    let Output { status: actual, stdout, stderr } = command.output().expect("the simulator starts");
    let text = String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned();
    assert_eq!(actual.code(), Some(status), "{text}");
    text
}

#[test]
fn scripts_need_the_release_that_they_were_recorded_with() {
    for (file, needed) in [
        (OLD_SCRIPT, Some(Release::Format1)),
        ("plans/upgrade-from-format-16.toml", Some(Release::Format16)),
        ("plans/clock-jump.toml", None),
        ("regressions/a-slow-node-loses-power.toml", None),
    ] {
        assert_eq!(Script::read(file.as_ref()).expect("the script is valid").needed_release(), needed, "{file}");
    }
}

#[test]
#[cfg(not(feature = "core-9c62f4a"))]
fn script_without_its_core_is_skipped_and_fails_in_ci() {
    let folder = format!("{}/skipped plans", env!("CARGO_TARGET_TMPDIR"));
    std::fs::create_dir_all(&folder).expect("the target directory is writable");
    std::fs::copy(OLD_SCRIPT, format!("{folder}/old.toml")).expect("the script exists");
    std::fs::write(format!("{folder}/small.toml"), "[options]\nseed = 1\nnodes = 1\nsafety-s = 1")
        .expect("the folder is writable");

    let local = printed(&mut simulator(&["plans", &folder]), 0);
    assert!(local.contains("old.toml: it needs a build with `--features core-9c62f4a`"), "{local}");
    assert!(local.contains("1 skipped") && local.contains("1 of 1 runs passed"), "{local}");

    printed(simulator(&["plans", &folder]).env("CI", "1"), 2);
    printed(simulator(&["plans", &folder, "--cores", "recent"]).env("CI", "1"), 0);
    printed(&mut simulator(&["replay", OLD_SCRIPT]), 2);
}

#[test]
fn unreached_assertion_fails_the_check() {
    let file = format!("{}/calm run.json", env!("CARGO_TARGET_TMPDIR"));
    printed(&mut simulator(&["run", "--seeds", "1", "--nodes", "2", "--faults", "none", "--json", &file]), 0);

    let text = printed(&mut simulator(&["assertions", &file]), 1);
    let (_, unreached) = text.split_once("NOT REACHED").expect("the output names the unreached assertions");
    assert!(unreached.contains("Forged") && !unreached.contains("Replicas"), "{text}");
}

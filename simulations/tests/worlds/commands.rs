//! Checks that the command reports what it has not tested.

use std::process::{Command, Output};

use shoal_simulations::script::Script;

/// A script that needs the core of the previous release.
const MIXED_SCRIPT: &str = "plans/upgrade-and-back.toml";

fn simulator(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_shoal-simulations"));
    command.args(arguments);
    command
}

/// Runs a command, checks its exit status, and returns everything that it has printed.
fn printed(command: &mut Command, status: i32) -> String {
    let Output { status: actual, stdout, stderr } = command.output().expect("the simulator starts");
    let text = String::from_utf8_lossy_owned([stdout, stderr].concat());
    assert_eq!(actual.code(), Some(status), "{text}");
    text
}

#[test]
fn only_scripts_with_released_nodes_need_the_previous_release() {
    for (file, is_needed) in [
        (MIXED_SCRIPT, true),
        ("plans/clock-jump.toml", false),
        ("plans/mixed-versions.toml", false),
        ("regressions/a-slow-node-loses-power.toml", false),
    ] {
        let script = Script::read(file.as_ref()).expect("the script is valid");
        assert_eq!(script.needs_previous_release(), is_needed, "{file}");
    }
}

#[test]
#[cfg(not(feature = "previous"))]
fn script_without_its_core_is_rejected() {
    for arguments in [["plans", "plans"], ["replay", MIXED_SCRIPT], ["shrink", MIXED_SCRIPT]] {
        let text = printed(&mut simulator(&arguments), 2);
        assert!(text.contains("upgrade-and-back.toml") && text.contains("`--features previous`"), "{text}");
    }
}

#[test]
fn unreached_assertion_fails_the_check() {
    let file = format!("{}/calm run.json", env!("CARGO_TARGET_TMPDIR"));
    printed(&mut simulator(&["run", "--seeds", "1", "--nodes", "2", "--faults", "none", "--json", &file]), 0);

    let text = printed(&mut simulator(&["assertions", &file]), 1);
    let (_, unreached) = text.split_once("NOT REACHED").expect("the output names the unreached assertions");
    assert!(unreached.contains("Forged") && !unreached.contains("Replicas"), "{text}");
}

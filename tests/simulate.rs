//! Runs `shoal simulate` as a CI job would. The exit status shows whether the services survive.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::process::{Command, Stdio};

const NODES: &str = r#"
    [[node]]
    name = "a"
    cpus = 4
    memory_mib = 4096
    labels = { disk = "ssd" }
    [[node]]
    name = "b"
    cpus = 4
    memory_mib = 4096
    [[node]]
    name = "c"
    cpus = 4
    memory_mib = 4096
"#;

/// Simulates one service on three nodes, and returns the exit status and the output.
fn simulate(service: &str, kill: &str) -> (Option<i32>, String) {
    let folder = tempfile::tempdir().unwrap();
    let services = folder.path().join("services.toml");
    let nodes = folder.path().join("nodes.toml");
    fs::write(&services, format!("[[service]]\nname = \"web\"\n{service}")).unwrap();
    fs::write(&nodes, NODES).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_shoal"));
    command.arg("simulate").arg("--stack").arg(services).arg("--nodes").arg(nodes).args(["--kill", kill]);

    let output = command.stdin(Stdio::null()).output().unwrap();
    let printed = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy_owned(printed))
}

#[test]
fn surviving_services_exit_zero() {
    let (code, printed) = simulate("replicas = 3", "any:1");
    assert_eq!(code, Some(0), "{printed}");
    assert!(printed.contains("every service holds"), "{printed}");
}

#[test]
fn pinned_service_fails_simulation() {
    let (code, printed) = simulate("constraints = [\"node.labels.disk==ssd\"]", "a");
    assert_eq!(code, Some(1), "{printed}");
    assert!(printed.contains("some services do not hold"), "{printed}");
}

#[test]
fn unknown_node_is_an_error() {
    let (code, printed) = simulate("replicas = 1", "nowhere");
    assert!(code.is_some_and(|code| code != 0) && printed.contains("nowhere"), "{code:?}: {printed}");
}

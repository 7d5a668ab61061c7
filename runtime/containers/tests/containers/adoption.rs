//! Tests recovery after the daemon, a shim or the host has crashed.

use std::assert_matches;
use std::ffi::OsString;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use shoal_containers::{ContainerState, Runtime, RuntimeError, ShimCommand};

use super::Case;
use super::lab::{Lab, eventually, open, output, parent_of, processes_with, until_output, within};

pub(crate) const CASES: &[Case] = cases![
    containers_survive_a_daemon_crash,
    adoption_works_after_a_crash_at_any_stage,
    killing_the_shim_kills_the_container,
    dropped_runtime_stops_writing,
    frozen_shim_does_not_block_removal,
    reboot_is_reported_as_an_exit,
    bundle_with_empty_spec_is_removed,
    two_daemons_cannot_share_a_directory,
    broken_bundles_do_not_prevent_startup,
    bundle_that_cannot_be_read_is_kept
];

/// Entry point for `--as-daemon STATE_DIR CGROUP_PARENT`. Creates three containers and waits to be killed.
pub(crate) fn daemon(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let state_dir = PathBuf::from(arguments.next().unwrap());
    let mut lab = Lab::new();
    lab.cgroup_parent = arguments.next().unwrap().into_string().unwrap();

    lab.block_on(async {
        let runtime = open(state_dir).await;
        for (id, script) in
            [("lasting", "echo up; sleep 1; echo later; exit 9"), ("short", "exit 4"), ("waiting", "exit 6")]
        {
            runtime.create(&lab.spec(id, script)).await.unwrap();
        }
        runtime.start("lasting").await.unwrap();
        runtime.start("short").await.unwrap();

        println!("ready");
        std::future::pending::<()>().await;
    });
    ExitCode::SUCCESS
}

fn containers_survive_a_daemon_crash(lab: &Lab) {
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.arg("--as-daemon").arg(lab.state_dir()).arg(&lab.cgroup_parent);
    // The killed child cannot clean up, so its temporary files go into this test's directory.
    child.env("TMPDIR", lab.top());
    let mut child = child.stdout(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "ready\n");

    // The container's first process has the command line of its shim until it starts.
    let waiting = processes_with(lab.state_dir().join("containers/waiting").to_str().unwrap());
    let spawner = waiting.iter().map(|pid| parent_of(*pid)).find(|parent| !waiting.contains(parent)).unwrap();
    assert_eq!(parent_of(spawner), child.id().cast_signed());

    child.kill().unwrap();
    child.wait().unwrap();
    eventually("the spawner has exited", || fs::read_link(format!("/proc/{spawner}/exe")).is_err());

    lab.block_on(async {
        let runtime = lab.open().await;
        let mut listed = Vec::new();
        for status in runtime.list() {
            assert_eq!(status.labels["task"], status.id);
            listed.push((status.id, matches!(status.state, ContainerState::Created { .. })));
        }
        assert_eq!(listed, [("lasting".to_owned(), false), ("short".to_owned(), false), ("waiting".to_owned(), true)]);

        runtime.start("waiting").await.unwrap();
        for (id, code) in [("lasting", 9), ("short", 4), ("waiting", 6)] {
            let exit = within(runtime.wait(id)).await.unwrap();
            assert_eq!((exit.code, exit.error, exit.started_at_ms > 0), (code, None, true), "{id}");
        }
        assert_eq!(output(&runtime, "lasting").await, "up\nlater\n");

        runtime.acknowledge_exit("short").unwrap();
        drop(runtime);
        let runtime = lab.open().await;
        let exit_acknowledged: Vec<bool> = runtime.list().into_iter().map(|status| status.exit_acknowledged).collect();
        assert_eq!(exit_acknowledged, [false, true, false]);
        for id in ["lasting", "short", "waiting"] {
            runtime.remove(id).await.unwrap();
        }
    });
}

/// Entry point for `--as-looping-daemon STATE_DIR CGROUP_PARENT`. Creates, starts, stops and removes containers until
/// it is killed.
pub(crate) fn looping_daemon(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let state_dir = PathBuf::from(arguments.next().unwrap());
    let mut lab = Lab::new();
    lab.cgroup_parent = arguments.next().unwrap().into_string().unwrap();

    lab.block_on(async {
        let runtime = open(state_dir).await;
        // Build the tools layer first, because that takes longer than a container's whole lifecycle.
        let _ = lab.spec("first", "true");
        println!("ready");

        for number in 0..u32::MAX {
            let id = format!("staged-{number}");
            runtime.create(&lab.spec(&id, "echo up; while :; do sleep 0.05; done")).await.unwrap();
            runtime.start(&id).await.unwrap();
            runtime.stop(&id, libc::SIGKILL, std::time::Duration::ZERO).await.unwrap();
            runtime.remove(&id).await.unwrap();
        }
    });
    ExitCode::SUCCESS
}

/// Kills the daemon a little later in each round, so that the kills cover a container's whole lifecycle.
fn adoption_works_after_a_crash_at_any_stage(lab: &Lab) {
    let mut stages_seen = std::collections::BTreeSet::new();
    for round in 0..40_u64 {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.arg("--as-looping-daemon").arg(lab.state_dir()).arg(&lab.cgroup_parent).env("TMPDIR", lab.top());
        let mut child = child.stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();

        std::thread::sleep(std::time::Duration::from_millis(round * 7));
        child.kill().unwrap();
        child.wait().unwrap();

        lab.block_on(async {
            let runtime = lab.open().await;
            for status in runtime.list() {
                let id = status.id.as_str();
                stages_seen.insert(match status.state {
                    ContainerState::Created { .. } => {
                        runtime.start(id).await.unwrap();
                        "created"
                    }
                    ContainerState::Running { .. } => "running",
                    ContainerState::Exited(_) => "exited",
                });
                within(runtime.remove(id)).await.unwrap();
            }
            assert!(runtime.list().is_empty());
        });
    }

    println!("  stages seen: {stages_seen:?}");
    assert!(stages_seen.len() > 1, "the kills hit too few stages: {stages_seen:?}");
}

fn shims(lab: &Lab) -> Vec<i32> {
    processes_with(lab.state_dir().to_str().unwrap())
}

fn killing_the_shim_kills_the_container(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let pid = runtime.create(&lab.spec("orphan", "echo up; sleep 1000 & sleep 1000")).await.unwrap().pid;
        runtime.start("orphan").await.unwrap();
        until_output(&runtime, "orphan", "up").await;

        let shims = shims(lab);
        assert_eq!(shims.len(), 1);
        kill(Pid::from_raw(shims[0]), Signal::SIGKILL).unwrap();
        let exit = within(runtime.wait("orphan")).await.unwrap();
        assert_eq!(exit.code, 137);
        assert!(exit.error.unwrap().contains("shim was killed"));
        eventually("its process is gone", || !PathBuf::from(format!("/proc/{pid}/root/bin")).exists());
        runtime.remove("orphan").await.unwrap();

        // Repeat with a container that has not been started.
        runtime.create(&lab.spec("orphan", "true")).await.unwrap();
        kill(Pid::from_raw(self::shims(lab)[0]), Signal::SIGKILL).unwrap();
        within(runtime.wait("orphan")).await.unwrap();
        runtime.remove("orphan").await.unwrap();
    });
}

/// The next daemon may already be removing the bundle.
fn dropped_runtime_stops_writing(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        runtime.create(&lab.spec("left", "sleep 1000")).await.unwrap();
        drop(runtime);

        kill(Pid::from_raw(shims(lab)[0]), Signal::SIGKILL).unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        assert!(!lab.state_dir().join("containers/left/exit.json").exists());

        let runtime = lab.open().await;
        assert_eq!(runtime.wait("left").await.unwrap().code, 137);
        runtime.remove("left").await.unwrap();
    });
}

fn frozen_shim_does_not_block_removal(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        runtime.create(&lab.spec("frozen", "sleep 1000")).await.unwrap();
        runtime.start("frozen").await.unwrap();
        kill(Pid::from_raw(shims(lab)[0]), Signal::SIGSTOP).unwrap();
        within(runtime.remove("frozen")).await.unwrap();
        assert!(runtime.list().is_empty());
    });
}

/// A reboot keeps the files but no processes or cgroups.
fn reboot_is_reported_as_an_exit(lab: &Lab) {
    let bundle = lab.state_dir().join("containers/ghost");
    fs::create_dir_all(bundle.join("upper/some/dir")).unwrap();
    fs::write(bundle.join("spec.json"), serde_json::to_vec(&lab.spec("ghost", "true")).unwrap()).unwrap();
    leave_socket(&bundle);

    lab.block_on(async {
        let runtime = lab.open().await;
        let exit = runtime.wait("ghost").await.unwrap();
        assert!(exit.error.as_deref().unwrap().contains("host restarted"), "{exit:?}");

        drop(runtime);
        let runtime = lab.open().await;
        assert_eq!(runtime.wait("ghost").await.unwrap(), exit, "the recorded exit must not change");
        runtime.remove("ghost").await.unwrap();
    });
}

/// A file that was not synced can exist but be empty after a host crash.
fn bundle_with_empty_spec_is_removed(lab: &Lab) {
    let bundle = lab.state_dir().join("containers/emptied");
    fs::create_dir_all(bundle.join("upper/some/dir")).unwrap();
    fs::write(bundle.join("spec.json"), "").unwrap();
    leave_socket(&bundle);

    lab.block_on(async {
        assert!(lab.open().await.list().is_empty());
    });
    assert!(!bundle.exists());
}

/// Creates a socket file without a listener. The bundle's path is too long for a socket address, so this changes the
/// working directory.
fn leave_socket(bundle: &Path) {
    std::env::set_current_dir(bundle).unwrap();
    drop(UnixListener::bind("socket").unwrap());
}

fn two_daemons_cannot_share_a_directory(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let exe = std::env::current_exe().unwrap();
        let second = Runtime::open(lab.state_dir(), ShimCommand { exe, runtime: None }).await;
        assert_matches!(second, Err(RuntimeError::InUse(_)));

        drop(runtime);
        lab.open().await;
    });
}

fn bundle_that_cannot_be_read_is_kept(lab: &Lab) {
    // Reading a directory fails with an error other than "not found".
    let bundle = lab.state_dir().join("containers/unreadable");
    fs::create_dir_all(bundle.join("spec.json")).unwrap();

    let shim = ShimCommand { exe: std::env::current_exe().unwrap(), runtime: None };
    let opened = lab.block_on(Runtime::open(lab.state_dir(), shim));
    assert!(opened.is_err_and(|error| error.to_string().contains("spec.json")));
    fs::remove_dir_all(bundle).unwrap();
}

fn broken_bundles_do_not_prevent_startup(lab: &Lab) {
    let containers = lab.state_dir().join("containers");
    fs::create_dir_all(containers.join("empty")).unwrap();
    fs::create_dir_all(containers.join("torn/upper")).unwrap();
    fs::write(containers.join("torn/spec.json"), "{\"id\":").unwrap();
    fs::write(containers.join("stray"), "file").unwrap();

    lab.block_on(async {
        assert!(lab.open().await.list().is_empty());
    });
    fs::remove_file(containers.join("stray")).unwrap();
}

//! Tests the process from which the shims are forked.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getsid};
use shoal_containers::Runtime;

use super::Case;
use super::lab::{Lab, eventually, parent_of, processes_with, until_output, within};

pub(crate) const CASES: &[Case] = cases![
    shims_inherit_nothing_from_each_other,
    shims_outlive_a_killed_spawner,
    hung_spawner_is_replaced,
    stopped_spawner_is_reaped,
];

/// Starts a container that exits with status 7 on SIGTERM, and returns its shim.
async fn start(lab: &Lab, runtime: &Runtime, id: &str) -> i32 {
    let spec = lab.spec(id, "trap 'exit 7' TERM; echo up; sleep 1000 & wait");
    let created = within(runtime.create(&spec)).await.unwrap();
    runtime.start(id).await.unwrap();
    until_output(runtime, id, "up").await;
    parent_of(created.pid)
}

/// Checks that the shim still reports its container's exit.
async fn finish(runtime: &Runtime, id: &str) {
    runtime.signal(id, libc::SIGTERM).await.unwrap();
    assert_eq!(within(runtime.wait(id)).await.unwrap().code, 7);
    runtime.remove(id).await.unwrap();
}

fn read(pid: i32, name: &str) -> String {
    fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap()
}

/// A zombie still has its directory.
fn is_reaped(pid: i32) -> bool {
    !Path::new(&format!("/proc/{pid}")).exists()
}

/// Returns what a process has open, apart from files that cannot be told apart.
fn open_files(pid: i32) -> BTreeSet<String> {
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
    let targets = entries.filter_map(|entry| fs::read_link(entry.path()).ok());
    let names = targets.map(|target| target.display().to_string());
    names.filter(|name| name != "/dev/null" && !name.starts_with("anon_inode:")).collect()
}

fn shims_inherit_nothing_from_each_other(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let (first, second) = tokio::join!(start(lab, &runtime, "first"), start(lab, &runtime, "second"));
        let spawner = parent_of(first);
        assert_eq!(parent_of(second), spawner);
        assert_eq!(read(spawner, "comm"), "shoal-spawner\n");
        // Its three standard streams, and its socket.
        eventually("the spawner keeps nothing", || fs::read_dir(format!("/proc/{spawner}/fd")).unwrap().count() == 4);

        for (shim, id, other) in [(first, "first", second), (second, "second", first)] {
            let files = open_files(shim);
            assert!(files.is_disjoint(&open_files(other)), "{files:?}");
            assert!(files.is_disjoint(&open_files(spawner)), "{files:?}");

            let bundle = lab.state_dir().canonicalize().unwrap().join("containers").join(id);
            let line = read(shim, "cmdline");
            let words: Vec<&str> = line.trim_end_matches('\0').split('\0').skip(1).collect();
            assert_eq!(words, ["shim", bundle.to_str().unwrap(), "run"]);
            assert_eq!(read(shim, "comm"), "shoal-shim\n");
            assert_eq!(read(shim, "environ"), "");
            assert_eq!(getsid(Some(Pid::from_raw(shim))).unwrap().as_raw(), shim);
        }

        finish(&runtime, "first").await;
        finish(&runtime, "second").await;
        eventually("the shims are reaped", || is_reaped(first) && is_reaped(second));
    });
}

fn shims_outlive_a_killed_spawner(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let spawner = parent_of(start(lab, &runtime, "before").await);

        kill(Pid::from_raw(spawner), Signal::SIGKILL).unwrap();
        start(lab, &runtime, "after").await;
        eventually("the spawner is reaped", || is_reaped(spawner));

        finish(&runtime, "before").await;
        finish(&runtime, "after").await;
    });
}

fn hung_spawner_is_replaced(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let before = start(lab, &runtime, "before").await;
        let spawner = parent_of(before);

        kill(Pid::from_raw(spawner), Signal::SIGSTOP).unwrap();
        let (first, second) = tokio::join!(start(lab, &runtime, "first"), start(lab, &runtime, "second"));
        eventually("the spawner is reaped", || is_reaped(spawner));

        let shims = BTreeSet::from_iter(processes_with(lab.state_dir().to_str().unwrap()));
        assert_eq!(shims, BTreeSet::from([before, first, second]));
        for id in ["before", "first", "second"] {
            finish(&runtime, id).await;
        }
    });
}

fn stopped_spawner_is_reaped(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let spawner = parent_of(start(lab, &runtime, "kept").await);

        shoal_containers::stop_spawner().await;
        assert!(is_reaped(spawner));
        finish(&runtime, "kept").await;
    });
}

//! Stops containers while their node's disk, their share or their whole machine is frozen.

use std::assert_matches;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use shoal_containers::{ContainerSpec, ContainerState, Lease, Mount, MountSource, Runtime};

use super::Case;
use super::lab::{Lab, eventually, output, parent_of, processes_with, until_output, within};

pub(crate) const CASES: &[Case] =
    cases![frozen_disk_delays_no_signal, long_freeze_leaves_no_grace_period, container_runs_until_its_cgroup_is_empty,];

/// A file system on a loop device, which is thawed and unmounted even if the test fails.
struct Disk(PathBuf);

impl Disk {
    fn mount(lab: &Lab, point: PathBuf) -> Option<Self> {
        if !Path::new("/dev/loop-control").exists() {
            lab.skip("needs loop devices");
            return None;
        }

        let image = lab.top().join("ext4");
        fs::create_dir_all(&point).unwrap();
        assert!(Command::new("mkfs.ext4").arg("-q").arg(&image).arg("32M").output().unwrap().status.success());
        assert!(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&point).status().unwrap().success());
        Some(Self(point))
    }

    fn fsfreeze(&self, option: &str) -> bool {
        Command::new("fsfreeze").arg(option).arg(&self.0).output().is_ok_and(|output| output.status.success())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.fsfreeze("--unfreeze");
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

/// Starts a container that prints `up`, and returns its PID.
async fn start(runtime: &Runtime, spec: &ContainerSpec) -> i32 {
    let pid = runtime.create(spec).await.unwrap().pid;
    runtime.start(&spec.id).await.unwrap();
    until_output(runtime, &spec.id, "up").await;
    pid
}

/// Returns the letter that `ps` shows, or `None` if the process has been reaped.
fn state_of(pid: i32) -> Option<char> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("State:"))?.trim().chars().next()
}

/// Returns a lease that nobody renews.
fn lease(lab: &Lab, timeout_ms: u64) -> Option<Lease> {
    Some(Lease { file: lab.top().join("lease"), timeout_ms, signal: libc::SIGTERM, grace_ms: 500 })
}

fn frozen_disk_delays_no_signal(lab: &Lab) {
    let Some(disk) = Disk::mount(lab, lab.state_dir()) else { return };
    let deaf = "trap '' TERM; while :; do echo up; sleep 0.1; done";

    lab.block_on(async {
        let runtime = lab.open().await;
        let stopped = start(&runtime, &lab.spec("stopped", deaf)).await;
        let leased = start(&runtime, &ContainerSpec { lease: lease(lab, 3_000), ..lab.spec("leased", deaf) }).await;
        assert!(disk.fsfreeze("--freeze"));
        eventually("the shim waits for its log", || state_of(parent_of(stopped)) == Some('D'));

        let stopping = runtime.clone();
        let stop = tokio::spawn(async move { stopping.stop("stopped", libc::SIGTERM, Duration::ZERO).await });
        eventually("the daemon has killed its container", || state_of(stopped) == Some('Z'));
        eventually("the lease has killed its container", || matches!(state_of(leased), Some('Z') | None));

        assert!(disk.fsfreeze("--unfreeze"));
        assert_eq!(within(stop).await.unwrap().unwrap().code, 137);
        assert_eq!(within(runtime.wait("leased")).await.unwrap().code, 137);
        assert!(runtime.status("leased").unwrap().exit_acknowledged);
        for id in ["stopped", "leased"] {
            runtime.remove(id).await.unwrap();
        }
    });
}

/// Stopping the shim's processes stands for a frozen machine, because their clock keeps running.
fn long_freeze_leaves_no_grace_period(lab: &Lab) {
    let script = "trap 'echo flushed; exit 0' TERM; echo up; while :; do sleep 0.1; done";

    lab.block_on(async {
        let runtime = lab.open().await;
        start(&runtime, &ContainerSpec { lease: lease(lab, 3_000), ..lab.spec("late", script) }).await;

        let shims = processes_with(lab.state_dir().to_str().unwrap());
        for pid in &shims {
            kill(Pid::from_raw(*pid), Signal::SIGSTOP).unwrap();
        }
        tokio::time::sleep(Duration::from_millis(3_600)).await;
        for pid in &shims {
            kill(Pid::from_raw(*pid), Signal::SIGCONT).unwrap();
        }

        assert_eq!(within(runtime.wait("late")).await.unwrap().code, 137);
        assert_eq!(output(&runtime, "late").await, "up\n");
        runtime.remove("late").await.unwrap();
    });
}

fn container_runs_until_its_cgroup_is_empty(lab: &Lab) {
    let Some(share) = Disk::mount(lab, lab.top().join("share")) else { return };
    let mount = Mount { target: "/data".to_owned(), readonly: false, source: MountSource::Bind(share.0.clone()) };
    let script = "echo up; while :; do echo line >/data/journal; sleep 0.1; done";

    lab.block_on(async {
        let runtime = lab.open().await;
        let pid = start(&runtime, &ContainerSpec { mounts: vec![mount], ..lab.spec("stuck", script) }).await;
        assert!(share.fsfreeze("--freeze"));
        eventually("the container waits for its share", || {
            // A shell is also in this state for a moment while it starts a command.
            (0..5).all(|_| {
                std::thread::sleep(Duration::from_millis(30));
                state_of(pid) == Some('D')
            })
        });

        kill(Pid::from_raw(parent_of(pid)), Signal::SIGKILL).unwrap();
        within(runtime.until_stuck("stuck")).await.unwrap();

        drop(runtime);
        let runtime = lab.open().await;
        assert_matches!(runtime.status("stuck").unwrap().state, ContainerState::Running { .. });
        assert_eq!(runtime.stuck(), ["stuck"]);

        assert!(share.fsfreeze("--unfreeze"));
        assert_eq!(within(runtime.wait("stuck")).await.unwrap().code, 137);
        assert!(runtime.stuck().is_empty());
        runtime.remove("stuck").await.unwrap();
    });
}

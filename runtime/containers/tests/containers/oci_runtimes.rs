//! Tests that containers behave the same with `runc` and `crun`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use shoal_containers::{ContainerSpec, Limits, Privileges, Runtime, ShimCommand};

use super::Case;
use super::exec::{outcome, shell};
use super::lab::{Lab, output, until_output, within};

pub(crate) const CASES: &[Case] = cases![containers_run_with_runc, containers_run_with_crun];

/// Finds an OCI runtime, or skips the test if the runtime is not installed.
fn find(lab: &Lab, name: &str) -> Option<PathBuf> {
    let candidates = ["/usr/bin", "/usr/sbin"].map(|directory| Path::new(directory).join(name));
    let found = candidates.into_iter().find(|path| path.exists());
    if found.is_none() {
        lab.skip(&format!("needs {name} (apt-get install {name})"));
    }
    found
}

fn containers_run_with_runc(lab: &Lab) {
    if let Some(runtime) = find(lab, "runc") {
        check_runtime(lab, runtime);
    }
}

fn containers_run_with_crun(lab: &Lab) {
    if find(lab, "crun").is_some() {
        super::isolation::run_in_subprocess("--with-crun");
    }
}

/// Entry point for `--with-crun`. Hides the v2 hierarchy, because crun mistakes a hybrid host for a v2-only host.
pub(crate) fn with_crun() -> ExitCode {
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
    let hidden = mount(None::<&str>, "/sys/fs/cgroup/unified", Some("tmpfs"), MsFlags::empty(), None::<&str>).is_ok();

    let lab = Lab::new();
    check_runtime(&lab, find(&lab, "crun").unwrap());

    if hidden {
        umount2("/sys/fs/cgroup/unified", MntFlags::MNT_DETACH).unwrap();
    }
    lab.assert_nothing_left();
    super::lab::remove_tools();
    ExitCode::SUCCESS
}

fn check_runtime(lab: &Lab, runtime: PathBuf) {
    lab.block_on(async {
        let exe = std::env::current_exe().unwrap();
        let runtime = Runtime::open(lab.state_dir(), ShimCommand { exe, runtime: Some(runtime) }).await.unwrap();
        life(lab, &runtime).await;
        failures(lab, &runtime).await;
        terminal(lab, &runtime).await;
    });
}

async fn life(lab: &Lab, runtime: &Runtime) {
    let limits = Limits { memory_bytes: Some(64 << 20), pids_max: Some(50), ..Limits::default() };
    let privileges = Privileges { cap_drop: vec!["ALL".to_owned()], ..Privileges::default() };
    let script =
        "cat /proc/self/status; cat /etc/hostname; trap 'exit 9' TERM; echo ready; while :; do sleep 0.05; done";
    let spec = ContainerSpec { limits, privileges, ..lab.spec("other", script) };

    let created = runtime.create(&spec).await.unwrap();
    assert!(created.pid > 1);
    runtime.start("other").await.unwrap();
    until_output(runtime, "other", "ready").await;

    let text = output(runtime, "other").await;
    for expected in ["NoNewPrivs:\t1", "Seccomp:\t2", "CapEff:\t0000000000000000", "\nlab\n"] {
        assert!(text.contains(expected), "{expected} in {text}");
    }

    let (code, out, _) = outcome(runtime.exec("other", &shell("cat /etc/hostname; exit 8"), None).await.unwrap()).await;
    assert_eq!((code, out.as_str()), (8, "lab\n"));

    let stats = runtime.stats("other").await.unwrap();
    assert_eq!((stats.memory_limit_bytes, stats.pids_limit), (Some(64 << 20), Some(50)));

    let exit = runtime.stop("other", libc::SIGTERM, Duration::from_secs(50)).await.unwrap();
    assert_eq!((exit.code, exit.signal, exit.error), (9, None, None));
    runtime.remove("other").await.unwrap();
}

async fn failures(lab: &Lab, runtime: &Runtime) {
    let spec = ContainerSpec { args: vec!["no-such-command".to_owned()], ..lab.spec("wrong", "") };
    let failure = match runtime.create(&spec).await {
        Ok(_) => runtime.start("wrong").await.unwrap_err(),
        Err(failure) => failure,
    };
    assert_eq!(failure.exit_code(), 127, "{failure}");
    runtime.remove("wrong").await.unwrap();

    let failure = runtime.create(&ContainerSpec { init: true, ..lab.spec("wrong", "true") }).await.unwrap_err();
    assert!(failure.to_string().contains("does not support --init"), "{failure}");

    let spec = ContainerSpec { user_namespace: Some(1 << 20), ..lab.spec("wrong", "true") };
    let failure = runtime.create(&spec).await.unwrap_err();
    assert!(failure.to_string().contains("does not support --userns private"), "{failure}");
}

async fn terminal(lab: &Lab, runtime: &Runtime) {
    let spec = ContainerSpec { tty: true, ..lab.spec("tty", "[ -t 1 ] && echo terminal; exit 6") };
    runtime.create(&spec).await.unwrap();
    runtime.start("tty").await.unwrap();
    assert_eq!(within(runtime.wait("tty")).await.unwrap().code, 6);
    assert_eq!(output(runtime, "tty").await, "terminal\r\n");
    runtime.remove("tty").await.unwrap();
}

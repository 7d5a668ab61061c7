//! Tests the features for standalone containers: storage, shared namespaces, tuning, freezing and lossless output.

use std::fs;
use std::time::Duration;

use shoal_containers::log::LogQuery;
use shoal_containers::{
    ContainerSpec, ExecSpec, Limits, LogStream, Mount, MountSource, Namespace, Namespaces, Runtime, Tuning,
};
use tokio::io::AsyncReadExt;

use super::Case;
use super::lab::{Lab, eventually, output, until_output, within};

pub(crate) const CASES: &[Case] = cases![
    storage_outlives_the_container,
    stopped_files_keep_their_owners,
    namespaces_are_shared,
    host_pid_namespace_keeps_no_processes,
    privileges_and_rules_open_devices,
    domain_name_and_tmpfs_options_apply,
    resources_can_be_updated,
    freeze_outlasts_pauses_and_daemons,
    stalled_reader_loses_nothing,
];

fn stored(lab: &Lab, id: &str, script: &str) -> ContainerSpec {
    let storage = lab.top().join(format!("{id}, a:b"));
    fs::create_dir(&storage).unwrap();
    ContainerSpec { storage: Some(storage), ..lab.spec(id, script) }
}

fn command(script: &str) -> ExecSpec {
    ExecSpec { args: ["sh", "-c", script].map(str::to_owned).to_vec(), ..ExecSpec::default() }
}

async fn start(runtime: &Runtime, spec: &ContainerSpec) -> i32 {
    let pid = runtime.create(spec).await.unwrap().pid;
    runtime.start(&spec.id).await.unwrap();
    pid
}

async fn exec(runtime: &Runtime, id: &str, script: &str) -> String {
    let mut running = within(runtime.exec(id, &command(script), None)).await.unwrap();
    let mut text = String::new();
    within(running.stdout.read_to_string(&mut text)).await.unwrap();
    text
}

fn storage_outlives_the_container(lab: &Lab) {
    for (id, is_disposable) in [("durable", false), ("disposable", true)] {
        let spec = ContainerSpec { is_disposable, ..stored(lab, id, "printf x >>/runs; echo $(cat /runs)") };
        let storage = spec.storage.as_ref().unwrap();
        assert_eq!(lab.run(&spec).1, "x\n");

        // A crash leaves half a line.
        let log = storage.join("log.json");
        fs::write(&log, fs::read_to_string(&log).unwrap() + "{\"log\":").unwrap();
        assert_eq!(lab.run(&spec).1, "x\nxx\n");

        let mut stream = lab.block_on(LogStream::stored(storage, LogQuery::default())).unwrap();
        assert_eq!(lab.block_on(stream.next()).unwrap().unwrap().len(), 2);

        let mut changes = Vec::new();
        shoal_containers::write_changes(&spec, &mut changes).unwrap();
        let changes: serde_json::Value = serde_json::from_slice(&changes).unwrap();
        assert_eq!(changes, serde_json::json!([{ "Path": "/runs", "Kind": 1 }]));
    }
}

fn stopped_files_keep_their_owners(lab: &Lab) {
    let mut spec = ContainerSpec { user_namespace: Some(1 << 20), ..stored(lab, "owners", "touch /made") };
    assert_eq!(lab.run(&spec).0.code, 0);

    let runtime = lab.block_on(lab.open());
    for path in ["/bin/sh", "/made"] {
        let mut bytes = Vec::new();
        lab.block_on(runtime.files(&spec)).unwrap().write_archive(path, &mut bytes).unwrap();
        assert_eq!(tar::Header::from_byte_slice(&bytes[..512]).uid().unwrap(), 0);

        // The writable layer also works without an image.
        spec.layers.clear();
    }
}

fn namespaces_are_shared(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let first = lab.spec("first", "echo shared >/dev/shm/file; echo up; sleep 600");
        let of = Namespace::Of(start(&runtime, &first).await);
        until_output(&runtime, "first", "up").await;

        let namespaces = Namespaces { network: of, pid: of, ipc: of, uts: of, ..Namespaces::default() };
        start(&runtime, &ContainerSpec { namespaces, ..lab.spec("second", "sleep 600") }).await;

        let script = "cd /proc/self/ns; readlink net pid ipc uts; cat /dev/shm/file";
        let seen = exec(&runtime, "second", script).await;
        assert_eq!(seen.lines().count(), 5, "{seen}");

        runtime.remove("second").await.unwrap();
        assert_eq!(exec(&runtime, "first", script).await, seen);
        runtime.remove("first").await.unwrap();
    });
}

fn host_pid_namespace_keeps_no_processes(lab: &Lab) {
    let host = Namespace::Host;
    let namespaces = Namespaces { pid: host, ipc: host, uts: host, cgroup: host, ..Namespaces::default() };
    let (_, text) =
        lab.run(&ContainerSpec { namespaces, ..lab.spec("host", "sleep 600 & readlink /proc/self/ns/pid") });
    assert_eq!(text.trim(), fs::read_link("/proc/self/ns/pid").unwrap().as_os_str());
}

fn privileges_and_rules_open_devices(lab: &Lab) {
    let script = "[ -c /dev/kmsg ] && (: >>/dev/kmsg) && echo opened; cat /proc/self/status /proc/mounts";
    let (_, text) = lab.run(&ContainerSpec { privileged: true, ..lab.spec("all", script) });
    for expected in ["opened", "Seccomp:\t0", "/sys sysfs rw"] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    assert!(!text.contains(" /proc/sys "), "{text}");

    for (rule, is_allowed) in [("c 1:* w", true), ("b 1:* w", false)] {
        let mut spec = lab.spec("rule", "mknod /dev/log c 1 11 && : >>/dev/log");
        spec.privileges.cap_add = vec!["MKNOD".to_owned()];
        spec.device_rules = vec![rule.to_owned()];
        assert_eq!(lab.run(&spec).0.code == 0, is_allowed, "{rule}");
    }
}

fn domain_name_and_tmpfs_options_apply(lab: &Lab) {
    let source = MountSource::Tmpfs { bytes_max: None, mode: None };
    let (_, text) = lab.run(&ContainerSpec {
        domainname: "example.test".to_owned(),
        mounts: vec![Mount { target: "/scratch".to_owned(), readonly: false, source }],
        tmpfs_options: [("/scratch".to_owned(), vec!["exec".to_owned(), "uid=33".to_owned()])].into(),
        ..lab.spec("options", "cat /proc/sys/kernel/domainname /proc/mounts")
    });

    assert!(text.starts_with("example.test\n"), "{text}");
    let mount = text.lines().find(|line| line.contains("/scratch")).unwrap();
    assert!(mount.contains("uid=33") && !mount.contains("noexec"), "{mount}");
}

fn resources_can_be_updated(lab: &Lab) {
    let memory = |mebibytes: u64| Limits { memory_bytes: Some(mebibytes << 20), ..Limits::default() };
    let cpus = |list: &str| Tuning { cpuset_cpus: Some(list.to_owned()), ..Tuning::default() };
    let read = "cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes";

    lab.block_on(async {
        let runtime = lab.open().await;
        start(&runtime, &ContainerSpec { limits: memory(64), tuning: cpus("0"), ..lab.spec("c", "sleep 600") }).await;
        assert!(exec(&runtime, "c", "cat /proc/1/status").await.contains("Cpus_allowed_list:\t0\n"));

        for size in [512, 32] {
            runtime.update("c", &memory(size), &cpus("0")).await.unwrap();
            assert_eq!(exec(&runtime, "c", read).await.trim(), (size << 20).to_string());
        }

        let error = runtime.update("c", &memory(128), &cpus("99999")).await.unwrap_err();
        assert!(error.to_string().contains("--cpuset-cpus"), "{error}");
        assert_eq!(exec(&runtime, "c", read).await.trim(), (32 << 20).to_string());
        runtime.remove("c").await.unwrap();
    });
}

fn freeze_outlasts_pauses_and_daemons(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        start(&runtime, &lab.spec("ice", "trap 'echo woken' USR1; echo up; while :; do sleep 0.01; done")).await;
        until_output(&runtime, "ice", "up").await;

        runtime.freeze("ice").await.unwrap();
        runtime.signal("ice", libc::SIGUSR1).await.unwrap();
        runtime.pause(&["ice".to_owned()], Duration::from_mins(1)).await.unwrap().resume().await.unwrap();
        drop(runtime);

        let runtime = lab.open().await;
        assert!(runtime.exec("ice", &command(":"), None).await.unwrap_err().to_string().contains("paused"));
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert_eq!(output(&runtime, "ice").await, "up\n");

        runtime.thaw("ice").await.unwrap();
        until_output(&runtime, "ice", "woken").await;

        runtime.freeze("ice").await.unwrap();
        runtime.signal("ice", libc::SIGKILL).await.unwrap();
        assert_eq!(within(runtime.wait("ice")).await.unwrap().error, None);
        runtime.remove("ice").await.unwrap();
    });
}

fn stalled_reader_loses_nothing(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let spec = stored(lab, "flood", "exec dd if=/dev/zero bs=4096");
        let pid = runtime.create(&spec).await.unwrap().pid;
        let (mut stalled, _) = runtime.tap("flood", false).await.unwrap();
        runtime.start("flood").await.unwrap();

        let written = || -> usize {
            let counters = fs::read_to_string(format!("/proc/{pid}/io")).unwrap();
            counters.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
        };
        eventually("the tap is full", || written() > (1024 + 64) << 10);
        assert_eq!(exec(&runtime, "flood", "echo alive").await, "alive\n");
        within(runtime.remove("flood")).await.unwrap();

        let mut log = LogStream::stored(spec.storage.as_ref().unwrap(), LogQuery::default()).await.unwrap();
        let mut logged = 0;
        while let Some(lines) = log.next().await {
            logged += lines.unwrap().iter().map(|line| line.log.len()).sum::<usize>();
        }
        assert_eq!(within(stalled.read_to_end(&mut Vec::new())).await.unwrap(), logged);
    });
}

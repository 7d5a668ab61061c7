//! Tests user namespaces, in which root is unprivileged on the host but still owns the container's files.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use shoal_containers::{ContainerSpec, Device, ExecSpec, Mount, MountSource};
use tokio::io::AsyncWriteExt;

use super::Case;
use super::exec::{outcome, shell};
use super::lab::{Lab, output, until_output};

pub(crate) const CASES: &[Case] = cases![
    root_is_unprivileged_on_the_host,
    volumes_store_unshifted_ids,
    users_and_terminals_work,
    unmappable_mount_is_rejected
];

/// The host UID of the container's root user.
const FIRST: u32 = 0x0100_0000;

fn private(lab: &Lab, id: &str, script: &str) -> ContainerSpec {
    ContainerSpec { user_namespace: Some(FIRST), ..lab.spec(id, script) }
}

fn status(pid: i32, field: &str) -> Vec<u32> {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    line.split_whitespace().map(|id| id.parse().unwrap()).collect()
}

/// Checks the IDs from inside and outside the container, before and after a daemon restart.
fn root_is_unprivileged_on_the_host(lab: &Lab) {
    let script = "id; touch /bin/new /etc/hosts && ls -n /bin/new /bin/sh /etc/hostname /proc/sys/net/ipv4/ip_forward; \
        cat /proc/self/status /proc/self/uid_map; echo ready; while :; do sleep 0.1; done";
    lab.block_on(async {
        let runtime = lab.open().await;
        let pid = runtime.create(&private(lab, "private", script)).await.unwrap().pid;
        runtime.start("private").await.unwrap();
        until_output(&runtime, "private", "ready").await;

        assert_eq!((status(pid, "Uid:"), status(pid, "Gid:")), (vec![FIRST; 4], vec![FIRST; 4]));
        assert_ne!(
            fs::read_link(format!("/proc/{pid}/ns/user")).unwrap(),
            fs::read_link("/proc/self/ns/user").unwrap()
        );

        let text = output(&runtime, "private").await;
        assert!(text.starts_with("uid=0(root) gid=0(root) groups=0(root)\n"), "{text}");
        let owners = text.lines().filter(|line| line.contains(" /")).map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            (fields[2], fields[3])
        });
        // The last file belongs to the network namespace, which the user namespace owns.
        assert_eq!(owners.collect::<Vec<_>>(), [("0", "0"); 4], "{text}");
        for expected in ["CapEff:\t00000000a00425fb", "CapBnd:\t00000000a00425fb", "NoNewPrivs:\t1", "Seccomp:\t2"] {
            assert!(text.contains(expected), "{expected} in {text}");
        }

        drop(runtime);
        let runtime = lab.open().await;
        let command = shell("id; touch /root-was-here; cat /proc/self/uid_map; read x");
        let mut exec = runtime.exec("private", &command, None).await.unwrap();
        assert_eq!(status(exec.pid, "Uid:"), [FIRST; 4]);
        exec.stdin.write_all(b"go on\n").await.unwrap();
        let (_, text, errors) = outcome(exec).await;
        assert!(text.starts_with("uid=0(root) gid=0(root)") && text.contains(&FIRST.to_string()), "{text}{errors}");
        runtime.remove("private").await.unwrap();
    });
}

fn owner(path: &Path) -> (u32, u32) {
    let metadata = fs::metadata(path).unwrap();
    (metadata.uid(), metadata.gid())
}

fn volumes_store_unshifted_ids(lab: &Lab) {
    let volume = lab.top().join("volume");
    let bound = lab.top().join("bound");
    let layer = lab.top().join("layer");
    for directory in [&volume, &bound, &layer.join("data/of-web")] {
        fs::create_dir_all(directory).unwrap();
    }
    chown(layer.join("data/of-web"), Some(1234), Some(1235)).unwrap();
    fs::write(bound.join("secret"), "of root\n").unwrap();
    fs::set_permissions(bound.join("secret"), std::os::unix::fs::PermissionsExt::from_mode(0o400)).unwrap();

    let mount = |target: &str, source| Mount { target: target.to_owned(), readonly: false, source };
    let mounts = vec![
        mount("/data", MountSource::Volume { directory: volume.clone(), copy: true, from: None }),
        mount("/secret", MountSource::Bind(bound.join("secret"))),
        mount("/memory", MountSource::Tmpfs { bytes_max: None, mode: Some(0o700) }),
    ];
    let script = "cat /secret; touch /data/new /memory/new && ls -n /data; exit 3";
    let mut spec = ContainerSpec { mounts, ..private(lab, "volume", script) };
    spec.layers.push(layer);

    let (exit, text) = lab.run(&spec);
    assert_eq!(exit.code, 3, "{text}");
    assert!(text.starts_with("of root\n") && text.contains("1234 1235"), "{text}");
    assert_eq!((owner(&volume.join("new")), owner(&volume.join("of-web"))), ((0, 0), (1234, 1235)));
}

fn users_and_terminals_work(lab: &Lab) {
    let device = Device { host: "/dev/full".into(), target: "/dev/own".to_owned(), access: "rw".to_owned() };
    let script = "id; echo $HOME; echo again >/dev/stderr; [ -t 0 ] && echo terminal; cat /proc/self/status";
    for init in [false, true] {
        let user = "web".to_owned();
        let spec = ContainerSpec { user, init, devices: vec![device.clone()], ..private(lab, "web", script) };
        for tty in [false, true] {
            let (exit, text) = lab.run(&ContainerSpec { tty, ..spec.clone() });
            assert_eq!((exit.code, text.contains("terminal")), (0, tty), "{text}");
            assert!(text.contains("uid=1234(web) gid=1235(web) groups=1235(web),1300(logs)"), "{text}");
            assert!(text.contains("/home/web") && text.contains("again"), "{text}");
            assert!(text.contains("CapEff:\t0000000000000000"), "{text}");
        }
    }

    lab.block_on(async {
        let runtime = lab.open().await;
        runtime.create(&private(lab, "host", "echo up; while :; do sleep 0.1; done")).await.unwrap();
        runtime.start("host").await.unwrap();
        until_output(&runtime, "host", "up").await;

        let spec = ExecSpec { user: "web".to_owned(), tty: true, ..shell("id; echo again >/dev/stderr; exit 5") };
        let (code, text, _) = outcome(runtime.exec("host", &spec, None).await.unwrap()).await;
        assert!(code == 5 && text.starts_with("uid=1234(web)") && text.ends_with("again\r\n"), "{text}");

        let spec = ExecSpec { user: "70000".to_owned(), ..shell("true") };
        let error = runtime.exec("host", &spec, None).await.unwrap_err().to_string();
        assert!(error.contains("the id 70000 is not in a user namespace"), "{error}");
        runtime.remove("host").await.unwrap();
    });
}

fn unmappable_mount_is_rejected(lab: &Lab) {
    let source = MountSource::Bind("/proc/sys".into());
    let mounts = vec![Mount { target: "/x".to_owned(), readonly: true, source }];
    let error = lab.block_on(async {
        let error = lab.open().await.create(&ContainerSpec { mounts, ..private(lab, "unmapped", "true") }).await;
        error.expect_err("creation must fail").to_string()
    });
    assert!(error.contains("cannot map the owners of /proc/sys") && error.contains("--userns private"), "{error}");
}

//! Tests the options of a spec: privileges, mounts, devices, ulimits, terminals and `--init`.

use std::fs;
use std::path::Path;
use std::process::Command;

use shoal_containers::{ContainerSpec, Device, FileSystem, Mount, MountSource, Privileges, Ulimit};

use super::Case;
use super::lab::{Lab, output, until_output, within};

pub(crate) const CASES: &[Case] = cases![
    capabilities_are_added_and_dropped,
    new_privileges_and_seccomp_follow_the_spec,
    binds_and_tmpfs_are_mounted,
    working_directory_is_created_in_a_mount,
    later_mount_hides_no_mount_below_it,
    rslave_bind_sees_later_host_mounts,
    volume_is_filled_once_and_persists,
    file_system_volume_is_mounted_privately,
    missing_source_or_device_is_reported,
    mount_cannot_escape_through_a_symlink,
    host_devices_are_usable,
    bind_mount_at_dev_leaves_its_source_unchanged,
    devices_can_be_inside_bind_mounts,
    device_can_belong_to_the_user,
    hook_sees_the_mounts,
    sysctls_ulimits_and_groups_are_set,
    init_reaps_and_forwards_signals,
    init_reports_a_failed_command,
    container_gets_a_terminal,
    stdin_is_delivered_and_closed,
    attached_clients_get_all_output
];

fn words(list: &[&str]) -> Vec<String> {
    list.iter().map(|word| (*word).to_owned()).collect()
}

fn capabilities_are_added_and_dropped(lab: &Lab) {
    let sets = [
        (&["NET_ADMIN"][..], &["chown"][..], "00000000a00435fa"),
        (&["CAP_SYS_TIME"], &["ALL"], "0000000002000000"),
        (&[], &["ALL"], "0000000000000000"),
    ];

    for (add, drop, expected) in sets {
        let privileges = Privileges { cap_add: words(add), cap_drop: words(drop), ..Privileges::default() };
        let (_, text) = lab.run(&ContainerSpec { privileges, ..lab.spec("caps", "cat /proc/self/status") });
        for set in ["CapBnd", "CapEff", "CapPrm"] {
            assert!(text.contains(&format!("{set}:\t{expected}")), "{add:?} {drop:?}: {set} {expected} in {text}");
        }
    }
}

fn new_privileges_and_seccomp_follow_the_spec(lab: &Lab) {
    let privileges = Privileges { new_privileges: true, unfiltered: true, ..Privileges::default() };
    let (_, text) = lab.run(&ContainerSpec { privileges, ..lab.spec("free", "cat /proc/self/status") });
    assert!(text.contains("NoNewPrivs:\t0") && text.contains("Seccomp:\t0"), "{text}");

    let privileges = Privileges { new_privileges: true, ..Privileges::default() };
    for (user, held) in [("", "a00425fb"), ("web", "00000000")] {
        let user = user.to_owned();
        let spec =
            ContainerSpec { privileges: privileges.clone(), user, ..lab.spec("raising", "cat /proc/self/status") };
        let (_, text) = lab.run(&spec);
        assert!(text.contains("NoNewPrivs:\t0") && text.contains("Seccomp:\t2"), "{text}");
        assert!(text.contains(&format!("CapEff:\t00000000{held}")), "{text}");
    }
}

fn mount(target: &str, readonly: bool, source: MountSource) -> Mount {
    Mount { target: target.to_owned(), readonly, source }
}

fn working_directory_is_created_in_a_mount(lab: &Lab) {
    let host = lab.top().join("project");
    fs::create_dir(&host).unwrap();

    let mounts = vec![mount("/project", false, MountSource::Bind(host.clone()))];
    let (_, text) = lab.run(&ContainerSpec { mounts, cwd: "/project/a/b".to_owned(), ..lab.spec("cwd", "pwd") });
    assert_eq!(text, "/project/a/b\n");
    assert!(host.join("a/b").is_dir());
}

fn binds_and_tmpfs_are_mounted(lab: &Lab) {
    let host = lab.top().join("host");
    fs::create_dir(&host).unwrap();
    fs::write(host.join("file"), "of the host\n").unwrap();

    let mounts = vec![
        mount("/new/place", false, MountSource::Bind(host.clone())),
        mount("/new/fixed", true, MountSource::Bind(host.clone())),
        mount("/etc/one-file", false, MountSource::Bind(host.join("file"))),
        mount("/scratch", false, MountSource::Tmpfs { bytes_max: Some(64 * 1024), mode: Some(0o700) }),
    ];
    let script = "cat /new/place/file /etc/one-file; echo x >/new/place/written; (echo x >/new/fixed/no) || echo fixed; \
        ls -ld /scratch; dd if=/dev/zero of=/scratch/big bs=1024 count=100 2>/dev/null || echo full; \
        cat /proc/self/mounts";

    let (_, text) = lab.run(&ContainerSpec { mounts, shm_bytes: Some(1 << 20), ..lab.spec("mounts", script) });
    assert!(text.starts_with("of the host\nof the host\n"), "{text}");
    for expected in ["fixed\n", "drwx------", "full\n", "/dev/shm tmpfs rw,nosuid,nodev,noexec,relatime,size=1024k"] {
        assert!(text.contains(expected), "{expected} in {text}");
    }
    assert_eq!(fs::read_to_string(host.join("written")).unwrap(), "x\n");
    assert!(!host.join("no").exists());
}

fn later_mount_hides_no_mount_below_it(lab: &Lab) {
    let file = lab.top().join("file");
    fs::write(&file, "of the host\n").unwrap();
    let directory = lab.top().join("volume");
    fs::create_dir(&directory).unwrap();

    let mounts = vec![
        mount("/outer/volume/file", true, MountSource::Bind(file)),
        mount("/outer/volume", false, MountSource::Volume { directory, copy: false, from: None }),
        mount("/outer", false, MountSource::Tmpfs { bytes_max: None, mode: None }),
    ];
    let (_, text) = lab.run(&ContainerSpec { mounts, ..lab.spec("nested", "cat /outer/volume/file") });
    assert_eq!(text, "of the host\n");
}

/// Unmounts a path recursively, even if the test fails.
struct Mounted<'a>(&'a Path);

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        let _ = Command::new("umount").args(["--recursive", "--lazy"]).arg(self.0).status();
    }
}

fn rslave_bind_sees_later_host_mounts(lab: &Lab) {
    let host = lab.top().join("host");
    fs::create_dir_all(host.join("later")).unwrap();

    let run = |command: &mut Command| assert!(command.status().unwrap().success(), "{command:?}");
    // On a machine with systemd, the root mount is shared like this.
    run(Command::new("mount").arg("--bind").args([&host, &host]));
    let _mounted = Mounted(&host);
    run(Command::new("mount").arg("--make-shared").arg(&host));

    let mounts = vec![mount("/host", true, MountSource::BindSlave(host.clone()))];
    let script = "echo waiting; while ! [ -e /host/later/file ]; do sleep 0.1; done; cat /host/later/file";
    let spec = ContainerSpec { mounts, ..lab.spec("follows", script) };
    let text = lab.block_on(async {
        let runtime = lab.open().await;
        runtime.create(&spec).await.unwrap();
        runtime.start("follows").await.unwrap();
        until_output(&runtime, "follows", "waiting").await;

        run(Command::new("mount").args(["-t", "tmpfs", "later"]).arg(host.join("later")));
        fs::write(host.join("later/file"), "seen\n").unwrap();
        within(runtime.wait("follows")).await.unwrap();
        let text = output(&runtime, "follows").await;
        runtime.remove("follows").await.unwrap();
        text
    });
    assert_eq!(text, "waiting\nseen\n");
}

fn volume_is_filled_once_and_persists(lab: &Lab) {
    let volume = lab.top().join("volume");
    fs::create_dir(&volume).unwrap();
    let source = MountSource::Volume { directory: volume.clone(), copy: true, from: None };
    let spec = |script: &str| ContainerSpec {
        mounts: vec![mount("/home", false, source.clone())],
        ..lab.spec("volume", script)
    };

    let (_, text) = lab.run(&spec("ls /home; echo kept >/home/note"));
    assert_eq!(text, "web\n", "the image's files must be copied into the volume");

    let (_, text) = lab.run(&spec("cat /home/note; ls /home"));
    assert_eq!(text, "kept\nnote\nweb\n");

    let bare = lab.top().join("bare");
    fs::create_dir(&bare).unwrap();
    let mounts = vec![mount("/home", false, MountSource::Volume { directory: bare, copy: false, from: None })];
    assert_eq!(lab.run(&ContainerSpec { mounts, ..lab.spec("volume", "ls /home") }).1, "");
}

fn file_system_volume_is_mounted_privately(lab: &Lab) {
    let elsewhere = lab.top().join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    let from = |kind: &str, device: &Path, options: &str| {
        let from = Some(FileSystem {
            kind: kind.to_owned(),
            device: device.display().to_string(),
            options: options.to_owned(),
        });
        vec![mount("/data", false, MountSource::Volume { directory: "/nowhere".into(), copy: true, from })]
    };
    let run = |mounts, script: &str| lab.run(&ContainerSpec { mounts, ..lab.spec("share", script) }).1;

    run(from("none", &elsewhere, "bind"), "echo kept >/data/note");
    assert_eq!(fs::read_to_string(elsewhere.join("note")).unwrap(), "kept\n");

    let text =
        run(from("tmpfs", Path::new("tmpfs"), "size=1m,ro"), "ls /data; touch /data/x 2>/dev/null || echo read-only");
    assert_eq!(text, "read-only\n");
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    assert!(!mounts.contains("share-0"), "the mount must not be visible on the host");

    let spec = ContainerSpec { mounts: from("ext4", Path::new("/dev/no-such"), ""), ..lab.spec("share", "true") };
    let text = refused(lab, &spec);
    assert!(text.contains("cannot mount the volume /dev/no-such"), "{text}");
}

fn refused(lab: &Lab, spec: &ContainerSpec) -> String {
    lab.block_on(async {
        let error = lab.open().await.create(spec).await.expect_err("creation must fail");
        assert_eq!(error.exit_code(), 125);
        error.to_string()
    })
}

fn missing_source_or_device_is_reported(lab: &Lab) {
    let missing = lab.top().join("missing");
    for source in
        [MountSource::Bind(missing.clone()), MountSource::Volume { directory: missing.clone(), copy: true, from: None }]
    {
        let spec = ContainerSpec { mounts: vec![mount("/x", false, source)], ..lab.spec("missing", "true") };
        let text = refused(lab, &spec);
        assert!(text.contains("missing does not exist on this node"), "{text}");
    }

    let device = |host: &str| Device { host: host.into(), target: "/dev/x".to_owned(), access: "rw".to_owned() };
    for (host, words) in [("/dev/no-such", "cannot be found"), ("/etc/passwd", "is neither")] {
        let text = refused(lab, &ContainerSpec { devices: vec![device(host)], ..lab.spec("missing", "true") });
        assert!(text.contains(host) && text.contains(words), "{text}");
    }
}

fn mount_cannot_escape_through_a_symlink(lab: &Lab) {
    let layer = lab.top().join("layer");
    let outside = lab.top().join("outside");
    fs::create_dir(&layer).unwrap();
    fs::create_dir(&outside).unwrap();
    std::os::unix::fs::symlink(&outside, layer.join("trap")).unwrap();
    let mut spec = lab.spec("trap", "true");
    spec.layers.push(layer);
    spec.mounts = vec![mount("/trap/in", false, MountSource::Tmpfs { bytes_max: None, mode: None })];

    let _ = lab.block_on(async {
        let runtime = lab.open().await;
        let created = runtime.create(&spec).await;
        runtime.remove("trap").await.unwrap();
        created
    });
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 0, "nothing may be created outside the root");
}

fn host_devices_are_usable(lab: &Lab) {
    let device = Device { host: "/dev/full".into(), target: "/dev/my/full".to_owned(), access: "rw".to_owned() };
    let (_, text) = lab.run(&ContainerSpec {
        devices: vec![device],
        ..lab.spec("devices", "ls -l /dev/my; dd if=/dev/zero of=/dev/my/full count=1; true")
    });
    assert!(text.contains("1, 7") && text.to_lowercase().contains("space left"), "{text}");
}

/// Returns a private directory that resembles the host's `/dev`, which a faulty runtime would damage.
fn fake_dev(lab: &Lab) -> std::path::PathBuf {
    let dev = lab.top().join("dev");
    for directory in ["pts", "shm", "usb"] {
        fs::create_dir_all(dev.join(directory)).unwrap();
    }
    for (name, major, minor) in [("null", "1", "3"), ("ptmx", "5", "2"), ("usb/stick", "1", "5")] {
        assert!(Command::new("mknod").arg(dev.join(name)).args(["c", major, minor]).status().unwrap().success());
    }
    std::os::unix::fs::symlink("/proc/self/fd", dev.join("fd")).unwrap();
    dev
}

fn bind_mount_at_dev_leaves_its_source_unchanged(lab: &Lab) {
    let dev = fake_dev(lab);
    let list = || Command::new("find").arg(&dev).args(["-printf", "%p %y %i %C@\n"]).output().unwrap().stdout;
    let before = list();

    for (target, readonly, tty) in [("/dev", false, false), ("/dev/", true, true)] {
        let (_, text) = lab.run(&ContainerSpec {
            mounts: vec![mount(target, readonly, MountSource::Bind(dev.clone()))],
            devices: vec![Device { host: "/dev/full".into(), target: "/dev/new".to_owned(), access: "rw".to_owned() }],
            tty,
            ..lab.spec("dev", "echo own >/dev/shm/file && ls /dev/usb /dev/pts && cat /dev/shm/file")
        });
        assert!(["stick", "ptmx", "own"].iter().all(|word| text.contains(word)), "{text}");
        assert_eq!(list(), before);
    }
}

fn devices_can_be_inside_bind_mounts(lab: &Lab) {
    let usb = fake_dev(lab).join("usb");
    let (_, text) = lab.run(&ContainerSpec {
        devices: vec![Device { host: usb.join("stick"), target: "/dev/usb/stick".to_owned(), access: "rw".to_owned() }],
        mounts: vec![
            mount("/dev/usb", false, MountSource::Bind(usb.clone())),
            mount("/dev/random", false, MountSource::Bind(usb.join("stick"))),
        ],
        ..lab.spec("inside", "ls -l /dev/usb/stick /dev/random")
    });
    assert_eq!(text.matches("1, 5").count(), 2, "{text}");
}

fn device_can_belong_to_the_user(lab: &Lab) {
    let host = fake_dev(lab).join("usb/stick");
    let (_, text) = lab.run(&ContainerSpec {
        user: "1000:1000".to_owned(),
        devices: vec![Device { host, target: "/dev/render".to_owned(), access: "rw".to_owned() }],
        user_devices: words(&["/dev/render"]),
        ..lab.spec("owner", "echo >/dev/render && echo opened")
    });
    assert_eq!(text, "opened\n");
}

fn hook_sees_the_mounts(lab: &Lab) {
    let library = lab.top().join("library");
    fs::write(&library, "driver\n").unwrap();
    // Like a vendor's hook, this script finds the root file system through the state on its standard input.
    let script = r#"cd "$(sed 's/.*"bundle": *"\([^"]*\)".*/\1/')/rootfs" && cat opt/library >"$COPY""#;
    let hook = |script: &str| shoal_containers::Hook {
        stage: shoal_containers::HookStage::CreateContainer,
        path: "/bin/sh".into(),
        args: words(&["sh", "-c", script]),
        env: words(&["COPY=copy"]),
        timeout_s: Some(60),
    };

    let (_, text) = lab.run(&ContainerSpec {
        mounts: vec![mount("/opt/library", true, MountSource::Bind(library))],
        bind_flags: [("/opt/library".to_owned(), words(&["nosuid", "noexec"]))].into(),
        hooks: vec![hook(script)],
        ..lab.spec("hook", "cat /copy /proc/self/mountinfo")
    });
    let mounted = text.lines().find(|line| line.contains(" /opt/library ")).unwrap_or_default();
    assert!(text.starts_with("driver\n") && mounted.contains(" ro,nosuid,") && mounted.contains("noexec"), "{text}");

    let text = refused(lab, &ContainerSpec { hooks: vec![hook("exit 3")], ..lab.spec("missing", "true") });
    assert!(text.contains("the hook /bin/sh failed"), "{text}");
}

fn sysctls_ulimits_and_groups_are_set(lab: &Lab) {
    let ulimit = |name: &str, soft, hard| Ulimit { name: name.to_owned(), soft, hard };
    let spec = ContainerSpec {
        sysctls: [("net.core.somaxconn".to_owned(), "77".to_owned()), ("kernel.msgmax".to_owned(), "9000".to_owned())]
            .into(),
        ulimits: vec![ulimit("nofile", 100, 200), ulimit("core", 0, 0)],
        groups: words(&["logs", "4321"]),
        ..lab.spec("set", "cat /proc/sys/net/core/somaxconn /proc/sys/kernel/msgmax /proc/self/limits; id")
    };

    let (_, text) = lab.run(&spec);
    assert!(text.starts_with("77\n9000\n"), "{text}");

    let line =
        |name: &str| text.lines().find(|line| line.starts_with(name)).unwrap().split_whitespace().collect::<Vec<_>>();
    assert_eq!(line("Max open files")[3..5], ["100", "200"]);
    assert_eq!(line("Max core file size")[4..6], ["0", "0"]);
    assert!(text.contains("1300(logs)") && text.contains("4321"), "{text}");
}

fn init_reaps_and_forwards_signals(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        // The script prints "up" once the init has reaped all zombies.
        let script = "echo $$; trap 'echo term; exit 5' TERM; (sh -c 'sleep 0.1 & exit' &) ; sleep 0.5; \
            cat /proc/1/comm; while cat /proc/[0-9]*/stat | grep -q ') Z 1 '; do sleep 0.05; done; echo up; \
            while :; do sleep 0.05; done";
        runtime.create(&ContainerSpec { init: true, ..lab.spec("init", script) }).await.unwrap();
        runtime.start("init").await.unwrap();
        until_output(&runtime, "init", "up").await;

        let exit = runtime.stop("init", libc::SIGTERM, std::time::Duration::from_secs(50)).await.unwrap();
        assert_eq!((exit.code, exit.signal), (5, None));
        let text = output(&runtime, "init").await;
        assert!(!text.starts_with("1\n") && text.ends_with("term\n"), "{text}");
        runtime.remove("init").await.unwrap();
    });

    let (exit, _) = lab.run(&ContainerSpec { init: true, ..lab.spec("init", "kill -KILL $$") });
    assert_eq!(exit.code, 137);
}

fn init_reports_a_failed_command(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let spec = ContainerSpec { init: true, args: words(&["not-a-program"]), ..lab.spec("init", "") };
        runtime.create(&spec).await.unwrap();

        let error = runtime.start("init").await.unwrap_err();
        assert_eq!(error.exit_code(), 126, "{error}");
        assert_eq!(within(runtime.wait("init")).await.unwrap().code, 126);
        runtime.remove("init").await.unwrap();
    });
}

fn container_gets_a_terminal(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let script = "[ -t 0 ] && [ -t 1 ] && readlink /proc/self/fd/0; echo $TERM; echo err >&2; echo up; sleep 1000";
        runtime.create(&ContainerSpec { tty: true, ..lab.spec("tty", script) }).await.unwrap();
        runtime.start("tty").await.unwrap();
        until_output(&runtime, "tty", "up").await;

        let text = output(&runtime, "tty").await;
        assert_eq!(text, "/dev/pts/0\r\nxterm\r\nerr\r\nup\r\n");

        let size = shoal_containers::WindowSize { rows: 11, columns: 22 };
        runtime.resize("tty", size).await.unwrap();
        runtime.remove("tty").await.unwrap();
    });

    let user = "web".to_owned();
    let (exit, text) = lab.run(&ContainerSpec { tty: true, user, ..lab.spec("tty", "echo reopened >/dev/stderr") });
    assert_eq!((exit.code, text.as_str()), (0, "reopened\r\n"));
}

/// An attached client sees partial lines immediately, and a client that disconnects does not block the others.
fn attached_clients_get_all_output(lab: &Lab) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    lab.block_on(async {
        let runtime = lab.open().await;
        let script = "read a; printf 'prompt> '; printf oops >&2; read b; n=0; \
            while [ $n -lt 40000 ]; do echo 'a line of some length, again and again and again'; n=$((n + 1)); done; \
            echo last; read c; exit 3";
        runtime.create(&ContainerSpec { stdin: true, ..lab.spec("tap", script) }).await.unwrap();
        runtime.start("tap").await.unwrap();
        let mut input = runtime.attach("tap").await.unwrap();
        let (mut out, err) = runtime.tap("tap", false).await.unwrap();
        let (slow, _) = runtime.tap("tap", false).await.unwrap();

        input.write_all(b"1\n").await.unwrap();
        let mut prompt = [0; 8];
        let mut error = [0; 4];
        within(out.read_exact(&mut prompt)).await.unwrap();
        within(err.unwrap().read_exact(&mut error)).await.unwrap();
        assert_eq!((&prompt, &error), (b"prompt> ", b"oops"));

        input.write_all(b"2\n").await.unwrap();
        drop(slow);
        let mut text = Vec::new();
        while !text.ends_with(b"last\n") {
            assert!(within(out.read_buf(&mut text)).await.unwrap() > 0, "disconnected after {} bytes", text.len());
        }

        let mut late = runtime.tap("tap", false).await.unwrap().0;
        input.write_all(b"3\n").await.unwrap();
        assert_eq!(within(runtime.wait("tap")).await.unwrap().code, 3);
        for reader in [&mut out, &mut late] {
            assert_eq!(within(reader.read(&mut [0; 16])).await.unwrap(), 0, "the stream must end with the container");
        }
        runtime.remove("tap").await.unwrap();
    });
}

fn stdin_is_delivered_and_closed(lab: &Lab) {
    use tokio::io::AsyncWriteExt;
    lab.block_on(async {
        let runtime = lab.open().await;
        runtime.create(&ContainerSpec { stdin: true, ..lab.spec("input", "cat; echo end") }).await.unwrap();
        runtime.start("input").await.unwrap();

        let mut input = runtime.attach("input").await.unwrap();
        input.write_all(b"hello\n").await.unwrap();
        until_output(&runtime, "input", "hello").await;

        runtime.close_stdin("input").await.unwrap();
        drop(input);
        assert_eq!(within(runtime.wait("input")).await.unwrap().code, 0);
        assert_eq!(output(&runtime, "input").await, "hello\nend\n");
        runtime.remove("input").await.unwrap();
    });
}

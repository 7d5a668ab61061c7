//! Tests what a container can see and which operations it is denied.

use std::fs;
use std::process::{Command, ExitCode};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use shoal_containers::{ContainerSpec, Limits};

use super::Case;
use super::lab::{Lab, until_output};

pub(crate) const CASES: &[Case] = cases![
    etc_files_come_from_the_spec,
    users_come_from_the_image,
    command_is_pid_1_in_its_own_namespaces,
    daemon_state_does_not_leak_in,
    container_sees_its_own_cgroups,
    cpu_limit_is_enforced,
    privileges_are_dropped,
    defaults_are_as_strict_as_docker,
    loopback_is_the_only_interface,
    read_only_root_rejects_writes,
    writable_layers_are_separate,
    runs_32_bit_programs,
    works_without_mounted_cgroups,
    works_with_only_cgroup_v2
];

fn etc_files_come_from_the_spec(lab: &Lab) {
    let script = "cat /etc/hostname /etc/resolv.conf /etc/hosts; cat /proc/sys/kernel/hostname; echo $HOSTNAME $HOME";
    let (exit, text) = lab.run(&lab.spec("etc", script));
    assert_eq!(exit.code, 0);
    assert!(text.starts_with("lab\nnameserver 10.1.2.3\nsearch shoal.internal\n127.0.0.1\tlocalhost\n"), "{text}");
    assert!(text.contains("10.9.8.7\tlab\n") && text.ends_with("lab\nlab /root\n"), "{text}");
}

fn users_come_from_the_image(lab: &Lab) {
    for (user, expected) in [
        ("", "uid=0(root) gid=0(root)"),
        ("web", "uid=1234(web) gid=1235(web) groups=1235(web),1300(logs)"),
        ("web:logs", "uid=1234(web) gid=1300(logs)"),
        ("77:88", "uid=77 gid=88"),
    ] {
        // Many images log through symlinks to the standard streams, which reopens them.
        let spec = ContainerSpec {
            user: user.to_owned(),
            ..lab.spec("user", "id; echo x >/dev/stdout && echo y >/dev/stderr")
        };
        let (exit, text) = lab.run(&spec);
        assert_eq!((exit.code, text.starts_with(expected)), (0, true), "{user}: {text}");
        assert!(text.contains("\nx\n") && text.contains("y\n"), "{user}: {text}");
    }
}

fn command_is_pid_1_in_its_own_namespaces(lab: &Lab) {
    let (_, text) = lab.run(&lab.spec("alone", "echo $$; ls /proc/1/task; ls / /dev; cat /proc/1/cgroup"));
    assert!(text.starts_with("1\n1\n"), "{text}");
    for name in ["null", "zero", "full", "random", "urandom", "tty", "pts", "shm", "mqueue", "ptmx", "fd", "stdin"] {
        assert!(text.lines().any(|line| line == name), "/dev/{name} is missing: {text}");
    }
    assert!(!text.contains("shoal-lab"), "the cgroup namespace must hide the cgroup's path: {text}");
    for line in text.lines().filter(|line| line.contains("::") || line.split(':').count() == 3) {
        assert!(!line.ends_with("/alone"), "{line}");
    }
}

fn daemon_state_does_not_leak_in(lab: &Lab) {
    // Open the file without CLOEXEC, as a careless library would.
    let secret = lab.top().join("secret");
    fs::write(&secret, "secret").unwrap();
    let path = std::ffi::CString::new(secret.to_str().unwrap()).unwrap();
    let leaked = nix::fcntl::open(path.as_c_str(), nix::fcntl::OFlag::O_RDONLY, nix::sys::stat::Mode::empty()).unwrap();

    let script =
        "ls -l /proc/self/fd /proc/$$/fd; cat /proc/self/environ; cat /proc/self/status; cat /proc/self/mounts";
    let (_, text) = lab.run(&lab.spec("leak", script));
    drop(leaked);

    for word in ["secret", "socket:", "CARGO", "LD_LIBRARY", "shoal-lab"] {
        assert!(!text.replace(&*lab.cgroup_parent, "").contains(word) || overlay_only(&text, word), "{word}: {text}");
    }
    assert!(text.contains("SigBlk:\t0000000000000000") && text.contains("SigIgn:\t0000000000000000"), "{text}");
}

/// Returns `true` if `word` appears only in the root's line of `/proc/mounts`, which has only relative layer names.
fn overlay_only(text: &str, word: &str) -> bool {
    text.lines().filter(|line| line.contains(word)).all(|line| line.starts_with("overlay / "))
}

/// This test covers cgroup v1. `works_with_only_cgroup_v2` covers v2.
fn container_sees_its_own_cgroups(lab: &Lab) {
    let host = fs::read_to_string("/proc/self/mountinfo").unwrap();
    if !host.lines().any(|line| line.contains(" - cgroup ") && line.split(' ').nth(4) == Some("/sys/fs/cgroup/memory"))
    {
        return lab.skip("needs the cgroup v1 memory controller");
    }

    let limits = Limits { memory_bytes: Some(32 << 20), pids_max: Some(40), ..Limits::default() };
    let script = "cat /sys/fs/cgroup/memory/memory.limit_in_bytes /sys/fs/cgroup/pids/pids.max; \
        cat /sys/fs/cgroup/memory/cgroup.procs; ls /sys/fs/cgroup; cat /proc/self/mountinfo";
    let (exit, text) = lab.run(&ContainerSpec { limits, ..lab.spec("sees", script) });
    assert_eq!(exit.code, 0, "{text}");
    assert!(text.starts_with("33554432\n40\n1\n"), "{text}");

    let groups: Vec<&str> = text.lines().filter(|line| line.contains(" - cgroup ")).collect();
    assert!(groups.len() > 1, "{text}");
    // As in Docker, the mounts in `/etc` show their paths on the host.
    assert!(text.lines().all(|line| !line.contains("shoal-lab") || line.contains(" /etc/")), "{text}");
    for group in groups {
        let fields: Vec<&str> = group.split(' ').collect();
        // Programs find their limits by matching the mount's root against `/proc/self/cgroup`, which also shows `/`.
        assert!(fields[3] == "/" && fields[5].starts_with("ro,"), "{group}");
    }
}

fn cpu_limit_is_enforced(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let limits = Limits { nano_cpus: Some(100_000_000), ..Limits::default() };
        let script = "cd /sys/fs/cgroup; cat cpu/cpu.cfs_quota_us cpu.max; echo spinning; while :; do :; done";
        runtime.create(&ContainerSpec { limits, ..lab.spec("greedy", script) }).await.unwrap();
        runtime.start("greedy").await.unwrap();
        until_output(&runtime, "greedy", "spinning").await;

        let text = super::lab::output(&runtime, "greedy").await;
        assert!(text.contains("10000\n") || text.contains("10000 100000\n"), "{text}");

        let begin = std::time::Instant::now();
        let before = runtime.stats("greedy").await.unwrap().cpu_ns;
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        let used = u128::from(runtime.stats("greedy").await.unwrap().cpu_ns - before);
        let elapsed = begin.elapsed().as_nanos();
        // The limit is a tenth of a CPU. A sixth allows for partial periods at the start and the end.
        assert!(used > 0 && used * 6 < elapsed, "{used} ns of {elapsed} ns");
        runtime.remove("greedy").await.unwrap();
    });
}

fn privileges_are_dropped(lab: &Lab) {
    let script = "cat /proc/self/status; mknod /dev/disk b 254 0; echo mknod=$?; \
        echo 1 >/proc/sys/kernel/domainname; echo sysctl=$?; ls /sys/firmware /proc/kcore; touch /sys/x; echo sys=$?; \
        ls /proc/scsi; dd if=/proc/kcore count=1; for group in /sys/fs/cgroup /sys/fs/cgroup/*/; do (echo 1 >$group/notify_on_release); touch $group/x && echo $group is writable; done; true";
    let (_, text) = lab.run(&lab.spec("caps", script));

    for expected in ["NoNewPrivs:\t1", "Seccomp:\t2", "CapEff:\t00000000a00425fb", "CapBnd:\t00000000a00425fb"] {
        assert!(text.contains(expected), "{expected} in {text}");
    }
    for refused in ["mknod=1", "sysctl=2", "sys=1"] {
        assert!(text.contains(refused), "{refused} in {text}");
    }
    assert!(!text.contains("is writable"), "{text}");
    let attempts = text.matches("notify_on_release").count();
    let failures =
        text.matches("notify_on_release: Read-only").count() + text.matches("notify_on_release: Directory").count();
    assert_eq!(attempts, failures, "{text}");

    let (_, text) = lab.run(&ContainerSpec { user: "web".to_owned(), ..lab.spec("caps", "cat /proc/self/status") });
    for expected in ["CapEff:\t0000000000000000", "CapPrm:\t0000000000000000", "CapAmb:\t0000000000000000"] {
        assert!(text.contains(expected), "{expected} in {text}");
    }
}

/// The expected lists come from Docker 28 (`oci/defaults.go` and `oci/caps/defaults.go`). The unit tests in
/// `src/seccomp.rs` compare the system calls.
fn defaults_are_as_strict_as_docker(lab: &Lab) {
    let (_, status) = lab.run(&lab.spec("status", "cat /proc/self/status"));
    // CHOWN, DAC_OVERRIDE, FOWNER, FSETID, KILL, SETGID, SETUID, SETPCAP, NET_BIND_SERVICE, NET_RAW, SYS_CHROOT,
    // MKNOD, AUDIT_WRITE and SETFCAP. Our containers have all of these except MKNOD.
    let dockers = [0, 1, 3, 4, 5, 6, 7, 8, 10, 13, 18, 27, 29, 31].iter().map(|bit| 1_u64 << bit).sum::<u64>();
    for (set, expected) in [("Eff", dockers), ("Prm", dockers), ("Bnd", dockers), ("Inh", 0), ("Amb", 0)] {
        assert!(status.contains(&format!("Cap{set}:\t{:016x}", expected & !(1 << 27))), "{set} in {status}");
    }

    let (_, mounts) = lab.run(&lab.spec("mounts", "cat /proc/self/mounts"));
    let mount = |path: &str| {
        let line = mounts.lines().rfind(|line| line.split(' ').nth(1) == Some(path));
        line.unwrap_or_else(|| panic!("nothing is mounted on {path}: {mounts}")).split(' ').collect::<Vec<_>>()
    };
    let masked = "/proc/acpi /proc/asound /proc/interrupts /proc/kcore /proc/keys /proc/latency_stats /proc/sched_debug \
        /proc/scsi /proc/timer_list /proc/timer_stats /sys/devices/virtual/powercap /sys/firmware \
        /sys/devices/system/cpu/cpu0/thermal_throttle";
    let on_this_host = |path: &&str| fs::metadata(path).is_ok();
    for path in masked.split(' ').filter(on_this_host) {
        assert!(mount(path)[2].ends_with("tmpfs"), "{:?}", mount(path));
    }
    for path in "/proc/bus /proc/fs /proc/irq /proc/sys /proc/sysrq-trigger /sys".split(' ').filter(on_this_host) {
        assert!(mount(path)[3].starts_with("ro,"), "{:?}", mount(path));
    }
    for path in ["/proc", "/sys", "/dev/shm", "/dev/mqueue"] {
        assert!(mount(path)[3].contains("nosuid,nodev,noexec"), "{:?}", mount(path));
    }

    let script = "for path in /dev/* /dev/*/*; do [ -L $path ] || [ ! -c $path -a ! -b $path ] || echo $path; done";
    let (_, devices) = lab.run(&lab.spec("devices", script));
    let devices: Vec<&str> = devices.lines().filter(|path| !path.starts_with("/dev/fd/")).collect();
    assert_eq!(devices.join(" "), "/dev/full /dev/null /dev/random /dev/tty /dev/urandom /dev/zero /dev/pts/ptmx");
}

fn loopback_is_the_only_interface(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        let created =
            runtime.create(&lab.spec("net", "ls /sys/class/net; cat /sys/class/net/lo/flags; sleep 1000")).await;
        let pid = created.unwrap().pid;
        let own = fs::read_link("/proc/self/ns/net").unwrap();
        assert_ne!(fs::read_link(format!("/proc/{pid}/ns/net")).unwrap(), own);

        runtime.start("net").await.unwrap();
        until_output(&runtime, "net", "lo\n0x9\n").await;
        runtime.remove("net").await.unwrap();
    });
}

fn read_only_root_rejects_writes(lab: &Lab) {
    let spec = ContainerSpec {
        readonly_rootfs: true,
        ..lab.spec("ro", "cat /etc/hostname; touch /x; echo touch=$?; touch /dev/shm/x; echo shm=$?")
    };
    let (_, text) = lab.run(&spec);
    assert!(text.starts_with("lab\n") && text.contains("touch=1") && text.contains("shm=0"), "{text}");
}

fn writable_layers_are_separate(lab: &Lab) {
    let (exit, _) = lab.run(&lab.spec("one", "touch /tmp/mine /bin/mine"));
    assert_eq!(exit.code, 0);
    let (_, text) = lab.run(&lab.spec("two", "ls /tmp /bin"));
    assert!(!text.contains("mine"), "{text}");
}

/// A 32-bit program uses different system call numbers than the host.
fn runs_32_bit_programs(lab: &Lab) {
    let layer = lab.top().join("layer");
    fs::create_dir(&layer).unwrap();
    let program = layer.join("program");
    fs::write(&program, build_32_bit_program()).unwrap();
    fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();

    if Command::new(&program).output().is_err() {
        return lab.skip("needs a host that can run 32-bit x86 programs");
    }

    let mut spec = ContainerSpec { args: vec!["/program".to_owned()], ..lab.spec("old", "") };
    spec.layers.push(layer);
    let (exit, text) = lab.run(&spec);
    assert_eq!((exit.code, exit.signal, text.as_str()), (7, None, "32 bits\n"));
}

/// Builds a program that prints a line and exits with 7, using `int 0x80`. Hosts usually have no 32-bit compiler.
fn build_32_bit_program() -> Vec<u8> {
    let base = 0x0804_8000_u32;
    let text = b"32 bits\n";
    let headers = 52 + 32;
    let code = 34;
    let length = headers + code + text.len() as u32;

    let mut program = b"\x7fELF\x01\x01\x01".to_vec();
    program.resize(16, 0);
    let mut words = |words: &[u32]| program.extend(words.iter().flat_map(|word| word.to_le_bytes()));
    // The ELF header for i386, directly followed by a single program header.
    words(&[2 | 3 << 16, 1, base + headers, 52, 0, 0, 52 | 32 << 16, 1, 0]);
    words(&[1, 0, base, base, length, length, 5, 0x1000]);

    // write(1, text, 8), then exit(7). eax holds the call number, and ebx, ecx and edx hold the arguments.
    for (opcode, value) in [(0xb8, 4), (0xbb, 1), (0xb9, base + headers + code), (0xba, text.len() as u32)] {
        program.push(opcode);
        program.extend(value.to_le_bytes());
    }
    program.extend(b"\xcd\x80\xb8\x01\0\0\0\xbb\x07\0\0\0\xcd\x80");
    program.extend(text);
    program
}

/// `ip netns exec` mounts a new `/sys`, which contains no cgroup mounts.
fn works_without_mounted_cgroups(_: &Lab) {
    run_in_subprocess("--with-new-sysfs");
}

/// Re-executes this binary with the given argument, for tests that change their own mounts or seccomp filter.
pub(crate) fn run_in_subprocess(part: &str) {
    let mut child = Command::new(std::env::current_exe().unwrap()).arg(part).spawn().unwrap();
    assert!(child.wait().unwrap().success());
    let left = super::lab::cgroups_named(&format!("shoal-lab-{}", child.id()));
    assert!(left.is_empty(), "{left:?}");
}

fn works_with_only_cgroup_v2(_: &Lab) {
    run_in_subprocess("--with-cgroup-v2");
}

/// Entry point for `--with-cgroup-v2`, which simulates a host without cgroup v1. The available v2 controllers depend
/// on the host, so this tests only features that need no controller.
pub(crate) fn with_cgroup_v2() -> ExitCode {
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
    mount(Some("cgroup2"), "/sys/fs/cgroup", Some("cgroup2"), MsFlags::empty(), None::<&str>).unwrap();

    let lab = Lab::new();
    let (exit, text) =
        lab.run(&lab.spec("v2", "cat /proc/1/cgroup; touch /sys/fs/cgroup/x || cat /sys/fs/cgroup/cgroup.procs"));
    assert_eq!(exit.code, 0, "{text}");
    assert!(text.contains("0::/\n") && text.contains("1\n"), "{text}");

    if !fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").unwrap().contains("memory") {
        check_unsupported_limit(&lab);
    }

    super::confinement::devices_are_restricted(&lab);
    super::confinement::check_bound_device(&lab);
    kill_shim_and_sweep(&lab);
    lab.assert_nothing_left();
    super::lab::remove_tools();
    ExitCode::SUCCESS
}

/// On a hybrid host, the controllers belong to v1 and are missing from v2.
fn check_unsupported_limit(lab: &Lab) {
    let memory_bytes = Some(32 * 1024 * 1024);
    let spec = |where_possible| ContainerSpec {
        limits: Limits { memory_bytes, where_possible, ..Limits::default() },
        ..lab.spec("limited", "exit 3")
    };

    let error = lab.block_on(async { lab.open().await.create(&spec(false)).await.unwrap_err().to_string() });
    assert!(error.contains("the limit on memory cannot be enforced"), "{error}");
    assert_eq!(lab.run(&spec(true)).0.code, 3);
}

/// Entry point for `--with-new-sysfs`.
pub(crate) fn with_new_sysfs() -> ExitCode {
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET).unwrap();
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
    mount(Some("sysfs"), "/sys", Some("sysfs"), MsFlags::empty(), None::<&str>).unwrap();
    assert!(fs::read_dir("/sys/fs/cgroup").unwrap().next().is_none());

    let lab = Lab::new();
    let limits = Limits { memory_bytes: Some(32 * 1024 * 1024), ..Limits::default() };
    let spec = ContainerSpec { limits, ..lab.spec("hidden", "x=aaaaaaaa; while :; do x=$x$x; done") };
    let (exit, _) = lab.run(&spec);
    assert_eq!((exit.signal, exit.oom), (Some(9), true));

    kill_shim_and_sweep(&lab);
    lab.assert_nothing_left();
    super::lab::remove_tools();
    ExitCode::SUCCESS
}

/// Kills a shim, so that `shim sweep` has to remove its cgroup.
fn kill_shim_and_sweep(lab: &Lab) {
    lab.block_on(async {
        let runtime = lab.open().await;
        runtime.create(&lab.spec("left", "sleep 1000")).await.unwrap();
        runtime.start("left").await.unwrap();

        let shim = super::lab::processes_with(lab.state_dir().to_str().unwrap())[0];
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(shim), nix::sys::signal::Signal::SIGKILL).unwrap();
        runtime.wait("left").await.unwrap();
        runtime.remove("left").await.unwrap();
    });
}

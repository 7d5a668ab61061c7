//! Compares a running container with its own `config.json`, item by item.
//!
//! The checks follow `runtimetest` from github.com/opencontainers/runtime-tools, which Debian does not package.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::sys::statvfs::{FsFlags, statvfs};
use serde_json::Value;
use shoal_containers::{ContainerSpec, Device, Mount, MountSource, Privileges, Runtime, Ulimit};

use super::Case;
use super::exec::{outcome, shell};
use super::lab::{Lab, until_output};

pub(crate) const CASES: &[Case] = cases![default_container_matches_its_config, customised_container_matches_its_config];

/// The names from linux/capability.h. The position in the list is the capability number.
const CAPABILITIES: &str = "CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP \
    LINUX_IMMUTABLE NET_BIND_SERVICE NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO SYS_CHROOT \
    SYS_PTRACE SYS_PACCT SYS_ADMIN SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE AUDIT_WRITE \
    AUDIT_CONTROL SETFCAP MAC_OVERRIDE MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ PERFMON BPF \
    CHECKPOINT_RESTORE";

/// The devices and links that every container has (runtime-spec, config-linux.md, "Default Devices").
const DEVICES: [(&str, u32, u32); 6] =
    [("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9), ("tty", 5, 0)];
const LINKS: [(&str, &str); 5] = [
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
    ("ptmx", "pts/ptmx"),
];

fn default_container_matches_its_config(lab: &Lab) {
    compare(lab, &lab.spec("plain", ""));
}

fn customised_container_matches_its_config(lab: &Lab) {
    let bound = lab.top().join("bound");
    fs::create_dir(&bound).unwrap();
    let mount = |target: &str, readonly, source| Mount { target: target.to_owned(), readonly, source };
    let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();

    compare(
        lab,
        &ContainerSpec {
            env: words(&["A=b=c", "PATH=/bin"]),
            cwd: "/home/web".to_owned(),
            user: "web:logs".to_owned(),
            groups: words(&["4321", "web"]),
            readonly_rootfs: true,
            mounts: vec![
                mount("/bound", true, MountSource::Bind(bound.clone())),
                mount("/writable", false, MountSource::Bind(bound)),
                mount("/memory", false, MountSource::Tmpfs { bytes_max: Some(1 << 20), mode: Some(0o750) }),
            ],
            devices: vec![Device { host: "/dev/full".into(), target: "/dev/own".to_owned(), access: "r".to_owned() }],
            sysctls: [("net.core.somaxconn".to_owned(), "77".to_owned())].into(),
            ulimits: vec![
                Ulimit { name: "nofile".to_owned(), soft: 100, hard: 200 },
                Ulimit { name: "core".to_owned(), soft: 0, hard: 0 },
            ],
            privileges: Privileges { cap_add: words(&["SYS_TIME"]), cap_drop: words(&["KILL"]), ..Default::default() },
            ..lab.spec("wishes", "")
        },
    );
}

/// A running container's OCI configuration and `/proc` directory.
struct Observed {
    config: Value,
    process: PathBuf,
}

fn compare(lab: &Lab, spec: &ContainerSpec) {
    let args = ["sh", "-c", "echo up; while :; do sleep 0.1; done"].map(str::to_owned).to_vec();
    lab.block_on(async {
        let runtime = lab.open().await;
        let pid = runtime.create(&ContainerSpec { args, ..spec.clone() }).await.unwrap().pid;
        runtime.start(&spec.id).await.unwrap();
        until_output(&runtime, &spec.id, "up").await;

        let config = lab.state_dir().join("containers").join(&spec.id).join("config.json");
        let config = serde_json::from_slice(&fs::read(config).unwrap()).unwrap();
        let seen = Observed { config, process: format!("/proc/{pid}").into() };
        seen.user_and_privileges();
        seen.command_and_environment();
        seen.limits();
        seen.mounts();
        seen.devices();
        seen.hidden_paths();
        seen.namespaces();
        seen.settings(&runtime, &spec.id).await;
        runtime.remove(&spec.id).await.unwrap();
    });
}

fn texts(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().unwrap().iter().map(|text| text.as_str().unwrap())
}

impl Observed {
    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.process.join(name)).unwrap()
    }

    fn inside(&self, path: &str) -> PathBuf {
        self.process.join("root").join(path.trim_start_matches('/'))
    }

    fn user_and_privileges(&self) {
        let status = self.read("status");
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
            line.unwrap_or_else(|| panic!("no {name} in {status}")).trim().to_owned()
        };

        let process = &self.config["process"];
        let user = &process["user"];
        for (name, id) in [("Uid", &user["uid"]), ("Gid", &user["gid"])] {
            assert_eq!(
                field(name),
                [id.to_string(), id.to_string(), id.to_string(), id.to_string()].join("\t"),
                "{name}"
            );
        }

        let mut groups: Vec<u64> =
            user["additionalGids"].as_array().unwrap().iter().map(|id| id.as_u64().unwrap()).collect();
        groups.sort_unstable();
        let held: Vec<u64> = field("Groups").split_whitespace().map(|id| id.parse().unwrap()).collect();
        assert_eq!(held, groups);
        assert_eq!(u64::from_str_radix(&field("Umask"), 8).unwrap(), user["umask"].as_u64().unwrap());

        for (name, set) in [
            ("CapBnd", "bounding"),
            ("CapEff", "effective"),
            ("CapPrm", "permitted"),
            ("CapInh", "inheritable"),
            ("CapAmb", "ambient"),
        ] {
            let number = |name: &str| {
                let known = CAPABILITIES.split_whitespace().position(|known| Some(known) == name.strip_prefix("CAP_"));
                1_u64 << known.unwrap()
            };
            let expected: u64 = texts(&process["capabilities"][set]).map(number).sum();
            assert_eq!(u64::from_str_radix(&field(name), 16).unwrap(), expected, "{name}");
        }

        assert_eq!(field("NoNewPrivs") == "1", process["noNewPrivileges"].as_bool().unwrap());
        assert_eq!(field("Seccomp"), "2", "a seccomp filter must be installed");
    }

    fn command_and_environment(&self) {
        let process = &self.config["process"];
        assert_eq!(fs::read_link(self.process.join("cwd")).unwrap(), Path::new(process["cwd"].as_str().unwrap()));
        let environment = self.read("environ");
        let environment: BTreeSet<&str> = environment.split_terminator('\0').collect();
        assert_eq!(environment, texts(&process["env"]).collect());
        let line = self.read("cmdline");
        assert!(line.split_terminator('\0').eq(texts(&process["args"])), "{line:?}");
    }

    fn limits(&self) {
        let names = BTreeMap::from([("RLIMIT_NOFILE", "Max open files"), ("RLIMIT_CORE", "Max core file size")]);
        let limits = self.read("limits");
        for limit in self.config["process"]["rlimits"].as_array().unwrap() {
            let name = names[limit["type"].as_str().unwrap()];
            let line = limits.lines().find_map(|line| line.strip_prefix(name)).unwrap();
            let held: Vec<u64> = line.split_whitespace().take(2).map(|number| number.parse().unwrap()).collect();
            assert_eq!(held, [limit["soft"].as_u64().unwrap(), limit["hard"].as_u64().unwrap()], "{name}");
        }
    }

    fn mounts(&self) {
        let table = self.read("mountinfo");
        let mut order = Vec::new();
        for mount in self.config["mounts"].as_array().unwrap() {
            let target = mount["destination"].as_str().unwrap();
            let found = table.lines().enumerate().filter(|(_, line)| line.split(' ').nth(4) == Some(target)).last();
            let (number, line) = found.unwrap_or_else(|| panic!("{target} is not mounted: {table}"));
            order.push(number);

            let (mount_fields, file_system_fields) = line.split_once(" - ").unwrap();
            let (kind, options) = file_system_fields.split_once(' ').unwrap();
            let requested = mount["type"].as_str().unwrap();
            assert!(requested == "bind" || requested == kind, "{target}: expected {requested}, found {kind}");

            let mount_options = mount_fields.split(' ').nth(5).unwrap();
            let held: Vec<&str> = mount_options.split(',').chain(options.split([',', ' '])).collect();
            for option in texts(&mount["options"]) {
                assert!(is_in_effect(option, &held, line), "{target}: {option} is not in {line}");
            }
            let is_read_only = texts(&mount["options"]).any(|option| option == "ro");
            assert_eq!(mount_options.split(',').any(|option| option == "ro"), is_read_only, "{line}");
        }

        assert!(order.is_sorted(), "mounts must be created in the configured order: {order:?}");
        let read_only = statvfs(&self.inside("/")).unwrap().flags().contains(FsFlags::ST_RDONLY);
        assert_eq!(read_only, self.config["root"]["readonly"].as_bool().unwrap());
    }

    fn devices(&self) {
        let asked = self.config["linux"]["devices"].as_array().unwrap().iter().map(|device| {
            let number = |name: &str| u32::try_from(device[name].as_u64().unwrap()).unwrap();
            (device["path"].as_str().unwrap().to_owned(), number("major"), number("minor"))
        });
        let default = DEVICES.iter().map(|(name, major, minor)| (format!("/dev/{name}"), *major, *minor));
        for (path, major, minor) in default.chain(asked) {
            let metadata = fs::symlink_metadata(self.inside(&path)).unwrap();
            let found = (libc::major(metadata.rdev()), libc::minor(metadata.rdev()), metadata.mode() & 0o777);
            assert!(metadata.file_type().is_char_device(), "{path}");
            assert_eq!(found, (major, minor, 0o666), "{path}");
        }

        for (name, target) in LINKS {
            assert_eq!(fs::read_link(self.inside(&format!("/dev/{name}"))).unwrap(), Path::new(target), "{name}");
        }
    }

    fn hidden_paths(&self) {
        let linux = &self.config["linux"];
        let mut checked = 0;
        for path in texts(&linux["maskedPaths"]).map(|path| self.inside(path)).filter(|path| path.exists()) {
            checked += 1;
            let empty = if path.is_dir() { fs::read_dir(&path).unwrap().next().is_none() } else { is_null(&path) };
            assert!(empty, "{} is not masked", path.display());
        }

        for path in texts(&linux["readonlyPaths"]).map(|path| self.inside(path)).filter(|path| path.exists()) {
            checked += 1;
            assert!(statvfs(&path).unwrap().flags().contains(FsFlags::ST_RDONLY), "{} is writable", path.display());
        }
        assert!(checked > 4, "too few of the paths exist on this host: {checked}");
    }

    fn namespaces(&self) {
        for namespace in self.config["linux"]["namespaces"].as_array().unwrap() {
            let name = match namespace["type"].as_str().unwrap() {
                "mount" => "mnt",
                "network" => "net",
                name => name,
            };
            let of = |process: &Path| fs::read_link(process.join("ns").join(name)).unwrap();
            assert_ne!(of(&self.process), of(Path::new("/proc/self")), "{name}");
        }
    }

    /// Sysctl values depend on the reader's namespaces, so they are read inside the container.
    async fn settings(&self, runtime: &Runtime, id: &str) {
        let settings = self.config["linux"]["sysctl"].as_object().unwrap();
        let mut settings: Vec<(String, &str)> =
            settings.iter().map(|(name, value)| (name.replace('.', "/"), value.as_str().unwrap())).collect();
        settings.push(("kernel/hostname".to_owned(), self.config["hostname"].as_str().unwrap()));

        for (name, value) in settings {
            let exec = runtime.exec(id, &shell(&format!("cat /proc/sys/{name}")), None).await.unwrap();
            let (_, text, _) = outcome(exec).await;
            assert!(text.split_whitespace().eq(value.split_whitespace()), "{name}: {text:?} is not {value:?}");
        }
    }
}

fn is_null(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| (libc::major(metadata.rdev()), libc::minor(metadata.rdev())) == (1, 3))
}

/// Returns `true` if a mount option is in effect. The kernel spells some options differently.
fn is_in_effect(option: &str, held: &[&str], line: &str) -> bool {
    let value = |name: &str| held.iter().find_map(|held| held.strip_prefix(name));
    let octal = |text: &str| u32::from_str_radix(text, 8).unwrap();
    match option.split_once('=') {
        // tmpfs omits the default mode.
        Some(("mode", mode)) => value("mode=").map_or(0o1777, octal) == octal(mode),
        Some(("ptmxmode", mode)) => value("ptmxmode=").map(octal) == Some(octal(mode)),
        Some(("size", size)) => {
            let kilobytes = size.strip_suffix('k').map(str::to_owned);
            let kilobytes = kilobytes.unwrap_or_else(|| (size.parse::<u64>().unwrap() / 1024).to_string());
            value("size=") == Some(&format!("{kilobytes}k"))
        }
        Some(_) => held.contains(&option),
        None => match option {
            "strictatime" => !held.iter().any(|held| held.ends_with("atime")),
            "rprivate" => !line.contains(" shared:") && !line.contains(" master:"),
            // These options describe how the mount is created and do not appear in mountinfo.
            "rbind" | "newinstance" | "rro" => true,
            _ => held.contains(&option),
        },
    }
}

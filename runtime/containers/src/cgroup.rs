//! Creates, reads and removes a container's cgroups on v1, hybrid and v2 hosts.
//!
//! The OCI runtime writes the initial limits. This module runs only in the shim. It also mounts the hierarchies in the
//! shim's private mount namespace if they are hidden, for example by the new `/sys` that `ip netns exec` mounts.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use nix::mount::{MsFlags, mount};
use nix::sys::signal::{Signal, kill};
use nix::sys::statfs::{CGROUP_SUPER_MAGIC, CGROUP2_SUPER_MAGIC, TMPFS_MAGIC, statfs};
use nix::unistd::Pid;

use super::ContainerSpec;
use super::stats::{field, number, text};

mod resources;

pub(super) use resources::{Resources, cpu_bandwidth};

const MOUNT_POINT: &str = "/sys/fs/cgroup";

/// Maximum number of attempts to remove a cgroup. The pauses between them grow and add up to about four seconds.
const ATTEMPTS: u32 = 60;

/// A container's cgroup in every hierarchy of the host.
pub(super) struct Cgroup {
    hierarchies: Vec<Hierarchy>,
    relative: PathBuf,
    keeps_parent: bool,
}

struct Hierarchy {
    mount_point: PathBuf,
    kind: Kind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Kind {
    /// A v1 hierarchy with these controllers.
    V1(Vec<String>),
    /// A v1 hierarchy without controllers, such as systemd's.
    Named,
    V2,
}

impl Cgroup {
    /// Finds the mounted hierarchies.
    pub(super) fn locate(spec: &ContainerSpec) -> io::Result<Self> {
        let relative = Path::new(spec.cgroup_parent.trim_matches('/')).join(&spec.id);
        Ok(Self { hierarchies: visible()?, relative, keeps_parent: spec.keeps_cgroup_parent })
    }

    fn groups(&self) -> impl Iterator<Item = (&Hierarchy, PathBuf)> {
        self.hierarchies.iter().map(|hierarchy| (hierarchy, hierarchy.mount_point.join(&self.relative)))
    }

    /// Creates the cgroup in the hierarchies that OCI runtimes use. Retries after a failure, because another daemon
    /// may be removing a shared parent cgroup at the same time.
    pub(super) fn create(&self) -> io::Result<()> {
        for (hierarchy, group) in self.used_groups() {
            let mut attempt = 0;
            while let Err(error) = hierarchy.create_group(&group) {
                attempt += 1;
                if attempt == 5 {
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Returns `true` if cgroup v1 enforces the limits. This includes hybrid hosts, where v2 has no controllers.
    pub(super) fn has_v1(&self) -> bool {
        self.hierarchies.iter().any(|hierarchy| matches!(hierarchy.kind, Kind::V1(_)))
    }

    /// Returns the cgroup's directory in the hierarchy that has `controller`. The cgroup must already exist.
    pub(super) fn group_with(&self, controller: &str) -> Option<PathBuf> {
        let has = |(hierarchy, group): &(&Hierarchy, PathBuf)| match &hierarchy.kind {
            Kind::V1(names) => names.iter().any(|name| name == controller),
            Kind::Named => false,
            Kind::V2 => {
                let names = fs::read_to_string(group.join("cgroup.controllers")).unwrap_or_default();
                names.split_whitespace().any(|name| name == controller)
            }
        };
        self.groups().find(has).map(|(_, group)| group)
    }

    /// Returns `true` if the kernel can limit the cgroup's swap usage. The cgroup must already exist.
    pub(super) fn has_swap_limit(&self) -> bool {
        let has = |group: PathBuf| {
            ["memory.memsw.limit_in_bytes", "memory.swap.max"].iter().any(|file| group.join(file).exists())
        };
        self.group_with("memory").is_some_and(has)
    }

    /// Returns the cgroup's directory in the first hierarchy that OCI runtimes use.
    pub(super) fn any_group(&self) -> Option<PathBuf> {
        self.used_groups().next().map(|(_, group)| group)
    }

    /// Returns the directories that OCI runtimes use: the v1 hierarchies if any exist, and otherwise v2.
    fn used_groups(&self) -> impl Iterator<Item = (&Hierarchy, PathBuf)> {
        let has_v1 = self.has_v1();
        self.groups().filter(move |(hierarchy, _)| match hierarchy.kind {
            Kind::V1(_) => true,
            Kind::V2 => !has_v1,
            Kind::Named => false,
        })
    }

    /// Returns the mount points of the hierarchies inside a container, innermost first. They must be remounted
    /// read-only, because OCI runtimes mount v1 hierarchies writable.
    pub(super) fn paths_inside(&self) -> Vec<String> {
        let mut paths: Vec<String> =
            self.hierarchies.iter().map(|found| found.mount_point.display().to_string()).collect();
        paths.retain(|path| path != MOUNT_POINT);
        paths.push(MOUNT_POINT.to_owned());
        paths
    }

    /// Mounts the container's own cgroup from each v1 hierarchy below `directory`.
    ///
    /// The container then needs only one bind mount. libcontainer would create one mount per hierarchy, which is much
    /// slower.
    pub(super) fn mount_view(&self, directory: &Path, is_writable: bool) -> io::Result<()> {
        let hidden = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        let read_only = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY | hidden;
        let none = None::<&str>;

        mount(Some("tmpfs"), directory, Some("tmpfs"), hidden, Some("mode=755,size=64k"))?;
        for (hierarchy, group) in self.used_groups() {
            let Some(name) = hierarchy.mount_point.file_name() else { continue };
            let target = directory.join(name);
            fs::create_dir(&target)?;
            mount(Some(&group), &target, none, MsFlags::MS_BIND, none)?;
            if !is_writable {
                mount(none, &target, none, read_only, none)?;
            }

            // Programs expect a directory per controller, even in a combined hierarchy such as `cpu,cpuacct`.
            for alias in name.to_string_lossy().split(',').filter(|alias| **alias != *name) {
                symlink(name, directory.join(alias))?;
            }
        }

        if !is_writable {
            mount(none, directory, none, read_only, none)?;
        }
        Ok(())
    }

    /// Returns the sorted PIDs in the cgroup and its descendants that are visible in this PID namespace.
    pub(super) fn processes(&self) -> Vec<i32> {
        let mut found = Vec::new();
        for group in self.any_group().into_iter().flat_map(with_descendants) {
            let members = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
            found.extend(members.lines().filter_map(|line| line.parse::<i32>().ok()).filter(|pid| *pid > 0));
        }

        found.sort_unstable();
        found
    }

    /// Returns the number of processes in the cgroup that the OOM killer has killed.
    pub(super) fn oom_kills(&self) -> u64 {
        let Some(group) = self.group_with("memory") else { return 0 };
        let file = if self.has_v1() { "memory.oom_control" } else { "memory.events" };
        field(&text(&group, file), "oom_kill")
    }

    /// Returns `true` if the cgroup's own limit can explain its OOM kills.
    pub(super) fn has_reached_memory_limit(&self) -> bool {
        let Some(group) = self.group_with("memory") else { return false };
        if !self.has_v1() {
            return field(&text(&group, "memory.events"), "oom") > 0;
        }

        // Version 1 does not count the shortages. Its peak can be a few pages below a limit that was reached.
        let [peak, limit] = ["memory.max_usage_in_bytes", "memory.limit_in_bytes"].map(|file| number(&group, file));
        peak.zip(limit).is_none_or(|(peak, limit)| peak >= limit - limit / 50)
    }

    /// Sends SIGKILL to every process in the cgroup, without waiting or retrying.
    pub(super) fn kill(&self) {
        for group in self.groups().flat_map(|(_, group)| with_descendants(group)) {
            if fs::write(group.join("cgroup.kill"), "1").is_ok() {
                continue;
            }

            let members = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
            // Processes outside our PID namespace are listed as 0, and `kill(0)` would kill this process.
            for pid in members.lines().filter_map(|line| line.parse::<i32>().ok()).filter(|pid| *pid > 1) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
    }

    /// Kills any remaining processes, removes the cgroup, and removes its parents if they are empty.
    pub(super) fn remove(&self) -> io::Result<()> {
        let mut result = Ok(());
        for attempt in 0..ATTEMPTS {
            result = self.groups().try_for_each(|(_, group)| remove_dir(&group));
            if result.is_ok() {
                break;
            }

            self.kill();
            // A privileged container can create cgroups of its own.
            for group in self.groups().flat_map(|(_, group)| with_descendants(group).into_iter().skip(1).rev()) {
                let _ = fs::remove_dir(group);
            }
            sleep(Duration::from_millis(u64::from(attempt * 2 + 1)));
        }

        if self.keeps_parent {
            return result;
        }

        for (hierarchy, group) in self.groups() {
            for parent in group.ancestors().skip(1).take_while(|parent| *parent != hierarchy.mount_point) {
                if fs::remove_dir(parent).is_err() {
                    break;
                }
            }
        }

        result
    }
}

impl Hierarchy {
    fn create_group(&self, group: &Path) -> io::Result<()> {
        // This comes first, because an exiting container removes empty parents with their enabled controllers.
        fs::create_dir_all(group)?;

        if self.kind == Kind::V2 {
            let controllers = fs::read_to_string(self.mount_point.join("cgroup.controllers"))?;
            let mut parents: Vec<&Path> = group.ancestors().skip(1).collect();
            parents.retain(|parent| parent.starts_with(&self.mount_point));

            for parent in parents.into_iter().rev() {
                for controller in controllers.split_whitespace() {
                    // Some controllers cannot be enabled here. A limit that needs such a controller fails later.
                    let _ = fs::write(parent.join("cgroup.subtree_control"), format!("+{controller}"));
                }
            }
        }
        Ok(())
    }
}

/// Returns a cgroup and all cgroups below it, parents first.
fn with_descendants(group: PathBuf) -> Vec<PathBuf> {
    let mut pending = vec![group];
    let mut found = Vec::new();
    while let Some(group) = pending.pop() {
        let entries = fs::read_dir(&group).into_iter().flatten().flatten();
        let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        pending.extend(children.map(|entry| entry.path()));
        found.push(group);
    }
    found
}

fn remove_dir(group: &Path) -> io::Result<()> {
    match fs::remove_dir(group) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Returns the mounted hierarchies, except those hidden by a later mount.
fn visible() -> io::Result<Vec<Hierarchy>> {
    let mut hierarchies = parse_mountinfo(&fs::read_to_string("/proc/thread-self/mountinfo")?);
    hierarchies.retain(|hierarchy| {
        let expected = match hierarchy.kind {
            Kind::V1(_) | Kind::Named => CGROUP_SUPER_MAGIC,
            Kind::V2 => CGROUP2_SUPER_MAGIC,
        };
        statfs(&hierarchy.mount_point).is_ok_and(|found| found.filesystem_type() == expected)
    });

    // If several mounts have the same path, only the last mount is visible.
    let mut seen = BTreeSet::new();
    hierarchies.reverse();
    hierarchies.retain(|hierarchy| seen.insert(hierarchy.mount_point.clone()));
    hierarchies.reverse();
    Ok(hierarchies)
}

/// Extracts the cgroup mounts from the text of `/proc/self/mountinfo`. See proc(5).
fn parse_mountinfo(text: &str) -> Vec<Hierarchy> {
    let parse = |line: &str| {
        let (mount, file_system) = line.split_once(" - ")?;
        let mount_point = PathBuf::from(mount.split(' ').nth(4)?);

        let mut fields = file_system.split(' ');
        let kind = match (fields.next()?, fields.nth(1)?) {
            ("cgroup2", _) => Kind::V2,
            ("cgroup", options) if options.split(',').any(|option| option.starts_with("name=")) => Kind::Named,
            ("cgroup", options) => {
                let controllers = options.split(',').filter(|option| !matches!(*option, "rw" | "ro"));
                Kind::V1(controllers.map(str::to_owned).collect())
            }
            _ => return None,
        };

        mount_point.starts_with(MOUNT_POINT).then_some(Hierarchy { mount_point, kind })
    };
    text.lines().filter_map(parse).collect()
}

/// Mounts the hierarchies at `/sys/fs/cgroup` if they are missing. Call this only in a private mount namespace.
pub(super) fn ensure_mounted() -> io::Result<()> {
    let kind = statfs(MOUNT_POINT).map_err(io::Error::from)?.filesystem_type();
    if kind == CGROUP2_SUPER_MAGIC || kind == TMPFS_MAGIC {
        return Ok(());
    }

    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let own = fs::read_to_string("/proc/self/cgroup")?;
    let controllers: Vec<&str> = own.lines().filter_map(|line| line.split(':').nth(1)).collect();
    if controllers.iter().all(|names| names.is_empty() || names.starts_with("name=")) {
        return Ok(mount(Some("cgroup2"), MOUNT_POINT, Some("cgroup2"), flags, None::<&str>)?);
    }

    mount(Some("tmpfs"), MOUNT_POINT, Some("tmpfs"), flags, Some("mode=755"))?;
    for names in controllers.iter().filter(|names| !names.is_empty() && !names.starts_with("name=")) {
        let target = Path::new(MOUNT_POINT).join(names);
        fs::create_dir(&target)?;
        mount(Some("cgroup"), &target, Some("cgroup"), flags, Some(*names))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountinfo_distinguishes_hierarchy_kinds() {
        let text = "22 1 0:21 / /sys rw - sysfs sysfs rw\n\
            30 22 0:26 / /sys/fs/cgroup rw shared:9 - tmpfs tmpfs rw,mode=755\n\
            31 30 0:27 / /sys/fs/cgroup/memory rw shared:10 - cgroup cgroup rw,memory\n\
            32 30 0:28 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,xattr,name=systemd\n\
            33 30 0:29 / /sys/fs/cgroup/unified rw master:1 - cgroup2 cgroup2 rw\n\
            34 30 0:30 / /elsewhere/memory rw - cgroup cgroup rw,memory\n";

        let found = parse_mountinfo(text);
        let names: Vec<_> =
            found.iter().map(|found| found.mount_point.file_name().unwrap().to_str().unwrap()).collect();
        assert_eq!(names, ["memory", "systemd", "unified"]);
        assert_eq!(found[0].kind, Kind::V1(vec!["memory".to_owned()]));
        assert_eq!(found[1].kind, Kind::Named);
        assert_eq!(found[2].kind, Kind::V2);
    }
}

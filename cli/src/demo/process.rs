//! Finds, kills and measures the processes of the demo's hosts.
//!
//! A process belongs to a host if it is in the host's network namespace, is in a cgroup of the host's node, or
//! descends from such a process. Together these rules also find processes that have been reparented.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The parent of all node cgroups, as created by `shoal up`.
const CGROUP_PARENT: &str = "shoal";
/// Maximum time for killed processes to exit. The kernel tears down their mounts and interfaces during this time.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Selects the processes of one or more hosts.
#[derive(Clone, Debug, Default)]
pub(super) struct ProcessFilter {
    /// The inode numbers of the hosts' network namespaces.
    pub(super) namespaces: BTreeSet<u64>,
    /// The IDs of the hosts' nodes.
    pub(super) nodes: BTreeSet<String>,
}

impl ProcessFilter {
    /// Returns all matching processes except the current process.
    pub(super) fn processes(&self) -> BTreeSet<i32> {
        let mut parents = BTreeMap::new();
        let mut found = BTreeSet::new();
        for pid in pids() {
            parents.insert(pid, parent(pid));
            if self.has(pid) {
                found.insert(pid);
            }
        }

        // Add the descendants, one generation at a time.
        loop {
            let descends = |pid: &i32| parents[pid].is_some_and(|parent| found.contains(&parent));
            let more: Vec<i32> = parents.keys().filter(|pid| !found.contains(pid) && descends(pid)).copied().collect();
            if more.is_empty() {
                break;
            }
            found.extend(more);
        }

        found.remove(&i32::try_from(std::process::id()).unwrap_or_default());
        found
    }

    fn has(&self, pid: i32) -> bool {
        let namespace = fs::metadata(format!("/proc/{pid}/ns/net")).map(|metadata| metadata.ino());
        namespace.is_ok_and(|number| self.namespaces.contains(&number))
            || cgroup_of(pid).is_some_and(|(node, _)| self.nodes.contains(&node))
    }

    /// Kills the matching processes repeatedly until none are left.
    ///
    /// # Errors
    /// Returns an error with the remaining PIDs after a timeout.
    pub(super) fn kill_all(&self) -> io::Result<()> {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        loop {
            let left = self.processes();
            if left.is_empty() {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(io::Error::other(format!("processes {left:?} did not exit after SIGKILL")));
            }
            self.send_sigkill(&left);
            sleep(Duration::from_millis(10));
        }
    }

    /// Sends SIGKILL to each process without waiting for it to exit.
    pub(super) fn send_sigkill(&self, processes: &BTreeSet<i32>) {
        for pid in processes {
            // The process may have exited already.
            let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }
    }

    /// Removes the cgroups of these nodes, which must be empty.
    pub(super) fn remove_cgroups(&self) {
        for mount in cgroup_mounts() {
            let parent = mount.join(CGROUP_PARENT);
            for node in &self.nodes {
                remove_tree(&parent.join(node));
            }
            // This fails while another node on this machine still has cgroups there.
            let _ = fs::remove_dir(&parent);
        }
    }

    /// Returns the lowest PID of each running task on these nodes, by task ID. That is normally its first process.
    pub(super) fn tasks(&self) -> BTreeMap<String, i32> {
        let mut tasks = BTreeMap::new();
        for pid in pids() {
            if let Some((node, task)) = cgroup_of(pid)
                && self.nodes.contains(&node)
            {
                tasks.entry(task).or_insert(pid);
            }
        }
        tasks
    }
}

/// Returns the node ID and task ID of a process, if the process is in one of shoal's cgroups.
fn cgroup_of(pid: i32) -> Option<(String, String)> {
    let text = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    text.lines().find_map(|line| {
        let mut parts = line.splitn(3, ':').nth(2)?.split('/');
        parts.find(|part| *part == CGROUP_PARENT)?;
        Some((parts.next()?.to_owned(), parts.next()?.to_owned()))
    })
}

/// Returns the mount points of all cgroup hierarchies.
pub(super) fn cgroup_mounts() -> Vec<PathBuf> {
    let text = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mount = |line: &str| {
        let (mount, kind) = line.split_once(" - ")?;
        matches!(kind.split(' ').next()?, "cgroup" | "cgroup2").then(|| mount.split(' ').nth(4).map(PathBuf::from))?
    };
    text.lines().filter_map(mount).collect()
}

fn remove_tree(group: &Path) {
    for child in fs::read_dir(group).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir()) {
        remove_tree(&child.path());
    }

    // The kernel returns EBUSY for a short time after the last process has exited.
    for _ in 0..50 {
        match fs::remove_dir(group) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => sleep(Duration::from_millis(10)),
            _ => return,
        }
    }
}

/// Returns the PIDs of all processes in ascending order.
fn pids() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let all: BTreeSet<i32> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    all.into_iter()
}

fn parent(pid: i32) -> Option<i32> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The command name is in parentheses and can itself contain parentheses.
    stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()
}

/// Returns the resident set size (RSS) and proportional set size (PSS) of a process, in bytes.
pub(super) fn memory(pid: i32) -> Option<(u64, u64)> {
    let field = |file: &str, name: &str| {
        let text = fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix(name))?;
        Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
    };
    Some((field("status", "VmRSS:")?, field("smaps_rollup", "Pss:")?))
}

/// Returns the bytes received and sent on `eth0` in the network namespace of a process.
pub(super) fn traffic(pid: i32) -> Option<(u64, u64)> {
    let text = fs::read_to_string(format!("/proc/{pid}/net/dev")).ok()?;
    let line = text.lines().find_map(|line| line.trim_start().strip_prefix("eth0:"))?;
    let mut fields = line.split_whitespace();
    Some((fields.next()?.parse().ok()?, fields.nth(7)?.parse().ok()?))
}

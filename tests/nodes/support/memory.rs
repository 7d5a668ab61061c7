//! Gives a host little memory, with a cgroup that its daemon sees as the root of the memory controller.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use nix::sys::signal::Signal;

use super::hosts::Host;
use super::{signal, until};

const V1_ROOT: &str = "/sys/fs/cgroup/memory";

/// The memory of one host. Dropping it kills the processes that use it.
pub(crate) struct Memory {
    group: PathBuf,
}

fn root() -> &'static Path {
    Path::new(if Path::new(V1_ROOT).exists() { V1_ROOT } else { "/sys/fs/cgroup" })
}

impl Memory {
    pub(crate) fn of(host: &Host, mebibytes: u64) -> Result<Self> {
        let memory = Self { group: root().join(&host.node.namespace) };
        fs::create_dir_all(memory.group.join("system"))?;

        let bytes = (mebibytes << 20).to_string();
        let (limit, swap, no_swap) = if root() == Path::new(V1_ROOT) {
            ("memory.limit_in_bytes", "memory.memsw.limit_in_bytes", bytes.as_str())
        } else {
            ("memory.max", "memory.swap.max", "0")
        };
        fs::write(memory.group.join(limit), &bytes)?;
        if memory.group.join(swap).exists() {
            fs::write(memory.group.join(swap), no_swap)?;
        }
        Ok(memory)
    }

    /// Returns the file that moves a process into this memory, outside all containers.
    pub(crate) fn host_processes(&self) -> PathBuf {
        self.group.join("system/cgroup.procs")
    }

    /// Makes a wrapper run its further arguments in this memory. The wrapper must have a mount namespace of its own.
    pub(crate) fn enter(&self, wrapper: &mut Command) {
        // After a daemon restart, the namespace has the mount already, and that mount hides the cgroup's own path.
        let script = r#"{ [ ! -d "$0" ] || mount --bind "$0" "$1"; } && echo $$ >"$1/system/cgroup.procs" && shift &&
            exec "$@""#;
        wrapper.args(["sh", "-c", script]).arg(&self.group).arg(root());
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        if let Err(error) = until("the host's cgroups are removed", || remove(&self.group)) {
            println!("     {error:#}");
        }
    }
}

fn remove(group: &Path) -> Result<()> {
    for pid in fs::read_to_string(group.join("cgroup.procs"))?.lines().filter(|pid| *pid != "0") {
        let _ = signal(pid.parse()?, Signal::SIGKILL);
    }
    for child in fs::read_dir(group)?.flatten().filter(|entry| entry.path().is_dir()) {
        // The removal of this cgroup fails if a child remains.
        let _ = remove(&child.path());
    }
    Ok(fs::remove_dir(group)?)
}

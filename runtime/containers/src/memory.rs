//! Reads how much memory the host has, and how much of it is in use.
//!
//! The host may itself be a container. LXC gives it its own `/proc/meminfo`, while `sysinfo(2)` describes the whole
//! machine. Other runtimes show its limit at the root of its cgroups.

use std::path::{Path, PathBuf};

use super::stats::{field, number, text};

const ZFS_STATISTICS: &str = "/proc/spl/kstat/zfs";

/// Returns the host's memory in bytes, or 0 if it cannot be read.
pub fn total_bytes() -> u64 {
    let machine = size_in(&meminfo(), "MemTotal:");
    machine.into_iter().chain(Hierarchy::mounted().host_limit()).min().unwrap_or(0)
}

/// Returns the memory that the host can still hand out, including the caches that the kernel can drop.
pub fn available_bytes() -> Option<u64> {
    let hierarchy = Hierarchy::mounted();
    let machine = available_in(&meminfo(), &text(Path::new(ZFS_STATISTICS), "arcstats"));
    let in_cgroup = hierarchy.host_limit().map(|limit| limit.saturating_sub(hierarchy.used_bytes(&hierarchy.root)));
    machine.into_iter().chain(in_cgroup).min()
}

/// The hierarchy of the memory controller, and the names that its version uses.
pub(super) struct Hierarchy {
    pub(super) root: PathBuf,
    pub(super) limit_file: &'static str,
    pub(super) no_limit: &'static str,
    usage_file: &'static str,
    page_cache_fields: [&'static str; 2],
}

impl Hierarchy {
    pub(super) fn mounted() -> Self {
        let v1 = Path::new("/sys/fs/cgroup/memory");
        if v1.join("memory.limit_in_bytes").exists() {
            return Self {
                root: v1.to_owned(),
                limit_file: "memory.limit_in_bytes",
                no_limit: "-1",
                usage_file: "memory.usage_in_bytes",
                page_cache_fields: ["total_active_file", "total_inactive_file"],
            };
        }
        Self::v2(Path::new("/sys/fs/cgroup"))
    }

    pub(super) fn v2(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            limit_file: "memory.max",
            no_limit: "max",
            usage_file: "memory.current",
            page_cache_fields: ["active_file", "inactive_file"],
        }
    }

    fn host_limit(&self) -> Option<u64> {
        // Without a limit, cgroup v1 shows the largest signed number, rounded down to whole pages.
        number(&self.root, self.limit_file).filter(|limit| *limit < 1 << 62)
    }

    /// Returns the memory of a cgroup, without the caches that [`available_bytes`] includes.
    pub(super) fn used_bytes(&self, group: &Path) -> u64 {
        let counters = text(group, "memory.stat");
        let page_cache: u64 = self.page_cache_fields.iter().map(|name| field(&counters, name)).sum();

        // Cgroup v1 has only the sum of a cgroup's kernel memory. The host's reclaimable slab is an upper bound.
        let slab = match number(group, "memory.kmem.usage_in_bytes") {
            Some(kernel_bytes) => kernel_bytes.min(size_in(&meminfo(), "SReclaimable:").unwrap_or(0)),
            None => field(&counters, "slab_reclaimable"),
        };
        number(group, self.usage_file).unwrap_or(0).saturating_sub(page_cache + slab)
    }
}

fn meminfo() -> String {
    text(Path::new("/proc"), "meminfo")
}

/// Returns the available memory from `/proc/meminfo`, plus the cache of ZFS, which that file counts as used.
fn available_in(meminfo: &str, arcstats: &str) -> Option<u64> {
    let [cache, cache_min] = ["size", "c_min"].map(|name| value_in(arcstats, name, 2).unwrap_or(0));
    Some(size_in(meminfo, "MemAvailable:")? + cache.saturating_sub(cache_min))
}

/// Returns a line of `/proc/meminfo` in bytes.
fn size_in(meminfo: &str, name: &str) -> Option<u64> {
    value_in(meminfo, name, 1)?.checked_mul(1024)
}

fn value_in(table: &str, name: &str, column: usize) -> Option<u64> {
    let line = table.lines().find(|line| line.split_whitespace().next() == Some(name))?;
    line.split_whitespace().nth(column)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reclaimable_slab_is_not_in_use() {
        let group = tempfile::tempdir().unwrap();
        let counters = "inactive_file 100\nslab_reclaimable 600\nslab_unreclaimable 50\nslab 650\n";
        std::fs::write(group.path().join("memory.stat"), counters).unwrap();
        std::fs::write(group.path().join("memory.current"), "1000\n").unwrap();
        assert_eq!(Hierarchy::v2(group.path()).used_bytes(group.path()), 300);
    }

    #[test]
    fn cache_of_zfs_is_available() {
        let meminfo = "MemFree:  1 kB\nMemAvailable:    2 kB\n";
        assert_eq!(available_in(meminfo, ""), Some(2_048));
        assert_eq!(available_in(meminfo, "name type data\nc_min  4  100\nsize  4  1100\n"), Some(3_048));
    }
}

//! Keeps some memory free for the daemon, the proxy and the host, with one limit for all containers together.
//!
//! See `docs/internals/engine.md#memory-reserve`.

use std::path::{Path, PathBuf};
use std::sync::{LazyLock, OnceLock};
use std::{fs, io};

use super::stats::{field, number, text};

/// The cgroup that contains the cgroups of all tasks and standalone containers.
const CGROUP: &str = "shoal";
/// The default reserve is this much, plus 1% of the host's memory.
const BASE_BYTES: u64 = 32 << 20;
const DEFAULT_BYTES_MAX: u64 = 512 << 20;
const ZFS_STATISTICS: &str = "/proc/spl/kstat/zfs";
/// A reservation never lowers an OOM score as far as the shims' score.
const SCORE_MIN: i64 = -990;

/// The reserve that the operator has chosen, if any. Programs other than the daemon never set this.
static CHOSEN: OnceLock<Option<u64>> = OnceLock::new();

/// Makes [`enforce`] keep this many bytes free, or the default amount.
pub fn enable(bytes: Option<u64>) {
    CHOSEN.get_or_init(|| bytes);
}

/// Returns the host's memory, which is less than the machine's if the host is itself a container with a limit.
pub fn host_bytes() -> u64 {
    Hierarchy::mounted().host_bytes()
}

fn reserve_bytes(host_bytes: u64) -> u64 {
    CHOSEN.get().copied().flatten().unwrap_or((BASE_BYTES + host_bytes / 100).min(DEFAULT_BYTES_MAX))
}

/// Sets the limit, if the containers' cgroup exists. This can block while the kernel shrinks their page cache.
pub fn enforce() -> io::Result<()> {
    if CHOSEN.get().is_none() {
        return Ok(());
    }
    let hierarchy = Hierarchy::mounted();
    let host_bytes = hierarchy.host_bytes();

    match hierarchy.limit(host_bytes, hierarchy.available_bytes(), reserve_bytes(host_bytes)) {
        // The cgroup is removed together with its last container.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Returns `true` if the containers have almost used up the memory that they share.
pub fn is_nearly_reached() -> bool {
    let hierarchy = Hierarchy::mounted();
    let group = hierarchy.root.join(CGROUP);
    number(&group, hierarchy.limit_file).is_some_and(|limit| with_headroom(hierarchy.used_bytes(&group)) >= limit)
}

fn with_headroom(used_bytes: u64) -> u64 {
    used_bytes + used_bytes / 20
}

/// Lowers an OOM score, so that the kernel ranks a container by the memory that it uses beyond its reservation.
pub fn oom_score(requested: i64, reserved_bytes: u64) -> i64 {
    if reserved_bytes == 0 {
        return requested;
    }

    // The kernel adds the score to the thousandths of the available memory that a process uses.
    let hierarchy = Hierarchy::mounted();
    let host_bytes = hierarchy.host_bytes();
    // The first container has no cgroup yet, so the limit cannot be read.
    let limit = hierarchy.room(host_bytes, hierarchy.available_bytes(), reserve_bytes(host_bytes));
    let thousandths = reserved_bytes.saturating_mul(1000) / limit.max(1);

    let lowest = if can_lower_oom_score() { SCORE_MIN } else { 0 };
    requested.saturating_sub_unsigned(thousandths).max(lowest.min(requested))
}

/// Returns whether this process and its children may lower their OOM scores as far as a shim does.
///
/// Only an attempt can tell, because `CAP_SYS_RESOURCE` has no effect in a user namespace.
pub fn can_lower_oom_score() -> bool {
    const PATH: &str = "/proc/self/oom_score_adj";
    static IS_ALLOWED: LazyLock<bool> = LazyLock::new(|| {
        let Ok(current) = fs::read(PATH) else { return false };
        fs::write(PATH, "-998").and_then(|()| fs::write(PATH, current)).is_ok()
    });
    *IS_ALLOWED
}

/// The hierarchy of the memory controller, and the names that its version uses.
struct Hierarchy {
    root: PathBuf,
    limit_file: &'static str,
    no_limit: &'static str,
    usage_file: &'static str,
    page_cache_fields: [&'static str; 2],
}

impl Hierarchy {
    fn mounted() -> Self {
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

    fn v2(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            limit_file: "memory.max",
            no_limit: "max",
            usage_file: "memory.current",
            page_cache_fields: ["active_file", "inactive_file"],
        }
    }

    fn host_bytes(&self) -> u64 {
        let machine = nix::sys::sysinfo::sysinfo().map_or(u64::MAX, |info| info.ram_total());
        number(&self.root, self.limit_file).map_or(machine, |limit| limit.min(machine))
    }

    /// Returns the memory that the host can still hand out, including the caches that the kernel can drop.
    fn available_bytes(&self) -> u64 {
        let machine = available_in(&text(Path::new("/proc"), "meminfo"), &text(Path::new(ZFS_STATISTICS), "arcstats"));
        let in_cgroup =
            number(&self.root, self.limit_file).map(|limit| limit.saturating_sub(self.used_bytes(&self.root)));
        machine.into_iter().chain(in_cgroup).min().unwrap_or(u64::MAX)
    }

    /// Returns the memory of a cgroup, without the page cache that the kernel can drop.
    fn used_bytes(&self, group: &Path) -> u64 {
        let counters = text(group, "memory.stat");
        let page_cache: u64 = self.page_cache_fields.iter().map(|name| field(&counters, name)).sum();
        number(group, self.usage_file).unwrap_or(0).saturating_sub(page_cache)
    }

    /// Returns the memory for all containers. It is at least half, in case another program on the host leaks.
    fn room(&self, host_bytes: u64, available_bytes: u64, reserve: u64) -> u64 {
        let used = self.used_bytes(&self.root.join(CGROUP));
        used.saturating_add(available_bytes).min(host_bytes).saturating_sub(reserve).max(host_bytes / 2)
    }

    fn limit(&self, host_bytes: u64, available_bytes: u64, reserve: u64) -> io::Result<()> {
        let group = self.root.join(CGROUP);
        let file = group.join(self.limit_file);
        let current = fs::read_to_string(&file)?.trim().parse().unwrap_or(u64::MAX);
        if reserve == 0 {
            return if current > host_bytes { Ok(()) } else { fs::write(file, self.no_limit) };
        }

        // A lower limit must not kill containers that have fitted until now, nor may it rise with a leak.
        let fitting = with_headroom(self.used_bytes(&group)).min(current);
        let wanted = self.room(host_bytes, available_bytes, reserve).max(fitting).next_multiple_of(1 << 20);
        if wanted != current {
            fs::write(file, wanted.to_string())?;
        }
        Ok(())
    }
}

/// Returns the available memory from `/proc/meminfo`, plus the cache of ZFS, which that file counts as used.
fn available_in(meminfo: &str, arcstats: &str) -> Option<u64> {
    let value = |text: &str, name: &str, column: usize| -> Option<u64> {
        let line = text.lines().find(|line| line.split_whitespace().next() == Some(name))?;
        line.split_whitespace().nth(column)?.parse().ok()
    };
    let [cache, cache_min] = ["size", "c_min"].map(|name| value(arcstats, name, 2).unwrap_or(0));
    Some(value(meminfo, "MemAvailable:", 1)? * 1024 + cache.saturating_sub(cache_min))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn default_reserve_is_small() {
        let in_mebibytes = |host: u64| reserve_bytes(host * MIB) / MIB;
        assert_eq!([512, 4_096, 262_144].map(in_mebibytes), [37, 72, 512]);
    }

    #[test]
    fn limit_follows_the_available_memory_but_kills_nothing() {
        let root = tempfile::tempdir().unwrap();
        let group = root.path().join(CGROUP);
        fs::create_dir(&group).unwrap();
        fs::write(group.join("memory.max"), "max\n").unwrap();
        fs::write(group.join("memory.stat"), format!("inactive_file {}\n", 10 * MIB)).unwrap();

        let limit_with = |used: u64, available: u64, reserve: u64| {
            fs::write(group.join("memory.current"), ((used + 10) * MIB).to_string()).unwrap();
            Hierarchy::v2(root.path()).limit(1_000 * MIB, available * MIB, reserve * MIB).unwrap();
            number(&group, "memory.max").map(|bytes| bytes / MIB)
        };
        assert_eq!(limit_with(800, 20, 50), Some(840), "an upgrade on a full node");
        assert_eq!(limit_with(820, 0, 50), Some(840), "the limit must not rise with a leak");
        assert_eq!(limit_with(100, 720, 50), Some(770));
        assert_eq!(limit_with(100, 800, 50), Some(850), "another program has exited");
        assert_eq!(limit_with(100, 0, 50), Some(500), "another program leaks");
        assert_eq!(limit_with(100, 0, 0), None);
    }

    #[test]
    fn cache_of_zfs_is_available() {
        let meminfo = "MemFree:  1 kB\nMemAvailable:    2 kB\n";
        assert_eq!(available_in(meminfo, ""), Some(2_048));
        assert_eq!(available_in(meminfo, "name type data\nc_min  4  100\nsize  4  1100\n"), Some(3_048));
    }

    #[test]
    fn reservation_lowers_the_score_but_not_below_that_of_the_shims() {
        assert_eq!([oom_score(300, 0), oom_score(-1000, u64::MAX)], [300, -1000]);
        assert!(oom_score(900, host_bytes() / 4) <= 651);
        assert_eq!(oom_score(0, u64::MAX), if can_lower_oom_score() { SCORE_MIN } else { 0 });
    }
}

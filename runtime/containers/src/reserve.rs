//! Keeps some memory free for the daemon, the proxy and the host, with one limit for all containers together.
//!
//! See `docs/internals/engine.md#memory-reserve`.

use std::collections::VecDeque;
use std::sync::{LazyLock, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io};

use super::memory::{self, Hierarchy};
use super::stats::number;

/// The cgroup that contains the cgroups of all tasks and standalone containers.
const CGROUP: &str = "shoal";
/// The default reserve is this much, plus 1% of the host's memory.
const BASE_BYTES: u64 = 32 << 20;
const DEFAULT_BYTES_MAX: u64 = 512 << 20;
/// A reservation never lowers an OOM score as far as the shims' score.
const SCORE_MIN: i64 = -990;
/// The host's programs lower the limit only by the memory that they have used for this long.
const LASTING: Duration = Duration::from_mins(1);

/// The reserve that the operator has chosen, if any. Programs other than the daemon never set this.
static CHOSEN: OnceLock<Option<u64>> = OnceLock::new();
static HOST_USAGE: Mutex<RecentUsage> = Mutex::new(RecentUsage(VecDeque::new()));

/// The samples that are the lowest of the last [`LASTING`], or can become so. The oldest sample is the lowest.
struct RecentUsage(VecDeque<(Instant, u64)>);

impl RecentUsage {
    /// Adds a sample, and returns the lowest recent sample.
    fn lowest_with(&mut self, now: Instant, bytes: u64) -> u64 {
        self.0.retain(|(at, earlier)| *earlier < bytes && now.saturating_duration_since(*at) < LASTING);
        self.0.push_back((now, bytes));
        self.0[0].1
    }
}

/// Makes [`enforce`] keep this many bytes free, or the default amount.
pub fn enable(bytes: Option<u64>) {
    CHOSEN.get_or_init(|| bytes);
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
    let host_bytes = memory::total_bytes();
    if host_bytes == 0 {
        return Err(io::Error::other("cannot read the size of the memory from /proc/meminfo"));
    }

    let reserve = reserve_bytes(host_bytes);
    let room = room(host_bytes, lasting_host_usage(&hierarchy, host_bytes), reserve);

    match set_limit(&hierarchy, host_bytes, (reserve > 0).then_some(room)) {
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
    let host_bytes = memory::total_bytes();
    // The first container has no cgroup yet, so the limit cannot be read.
    let limit = room(host_bytes, lasting_host_usage(&hierarchy, host_bytes), reserve_bytes(host_bytes));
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

/// Returns the memory that the kernel and the programs outside the containers have used throughout [`LASTING`].
fn lasting_host_usage(hierarchy: &Hierarchy, host_bytes: u64) -> u64 {
    // Memory that a container allocates or frees between two readings must not count as both its own and available.
    let group = hierarchy.root.join(CGROUP);
    let before = hierarchy.used_bytes(&group);
    let available = memory::available_bytes().unwrap_or(host_bytes);
    let containers = hierarchy.used_bytes(&group).min(before);

    let used = host_bytes.saturating_sub(available).saturating_sub(containers);
    HOST_USAGE.lock().unwrap_or_else(PoisonError::into_inner).lowest_with(Instant::now(), used)
}

/// Returns the memory for all containers. It is at least half, in case another program on the host leaks.
fn room(host_bytes: u64, host_usage: u64, reserve: u64) -> u64 {
    host_bytes.saturating_sub(host_usage).saturating_sub(reserve).max(host_bytes / 2)
}

/// Limits the containers to `room`, or removes their limit.
fn set_limit(hierarchy: &Hierarchy, host_bytes: u64, room: Option<u64>) -> io::Result<()> {
    let group = hierarchy.root.join(CGROUP);
    let file = group.join(hierarchy.limit_file);
    let current = fs::read_to_string(&file)?.trim().parse().unwrap_or(u64::MAX);
    let Some(room) = room else {
        return if current > host_bytes { Ok(()) } else { fs::write(file, hierarchy.no_limit) };
    };

    // A lower limit must not kill containers that have fitted until now, nor may it rise with a leak.
    let fitting = with_headroom(hierarchy.used_bytes(&group)).min(current);
    let wanted = room.max(fitting).next_multiple_of(1 << 20);
    if wanted != current {
        fs::write(file, wanted.to_string())?;
    }
    Ok(())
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
            let room = room(1_000 * MIB, (1_000 - used - available) * MIB, reserve * MIB);
            set_limit(&Hierarchy::v2(root.path()), 1_000 * MIB, (reserve > 0).then_some(room)).unwrap();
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
    fn usage_rises_after_a_minute_and_falls_at_once() {
        let start = Instant::now();
        let mut usage = RecentUsage(VecDeque::new());
        let samples = [(0, 100), (10, 400), (50, 300), (65, 500), (115, 500), (116, 120)];
        let lowest = samples.map(|(seconds, bytes)| usage.lowest_with(start + Duration::from_secs(seconds), bytes));
        assert_eq!(lowest, [100, 100, 100, 300, 500, 120]);
    }

    #[test]
    fn reservation_lowers_the_score_but_not_below_that_of_the_shims() {
        assert_eq!([oom_score(300, 0), oom_score(-1000, u64::MAX)], [300, -1000]);
        assert!(oom_score(900, memory::total_bytes() / 4) <= 651);
        assert_eq!(oom_score(0, u64::MAX), if can_lower_oom_score() { SCORE_MIN } else { 0 });
    }
}

//! Reads a container's CPU, memory, process, network and disk statistics.
//!
//! The values are the kernel's counters from cgroup v1 or v2 and from `/proc/<pid>/net/dev`. A counter that the host
//! does not provide is 0 or `None`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::cgroup::Cgroup;

/// Nanoseconds per tick in `cpuacct.stat`. `USER_HZ` is 100 on all supported platforms.
const TICK_NS: u64 = 10_000_000;

/// Maximum number of block devices in [`Stats`].
const BLOCKS_MAX: usize = 64;

/// A cgroup v1 memory limit above this value means unlimited.
const NO_LIMIT: u64 = i64::MAX as u64 / 2;

/// A container's current resource usage, and its totals since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stats {
    /// The time of the reading, in milliseconds since the Unix epoch.
    pub read_at_ms: u64,
    /// CPU time in nanoseconds, summed over all CPUs.
    pub cpu_ns: u64,
    /// The part of `cpu_ns` spent in user mode.
    pub cpu_user_ns: u64,
    /// The part of `cpu_ns` spent in the kernel.
    pub cpu_system_ns: u64,
    /// The number of scheduling periods during which a CPU limit applied.
    pub cpu_periods: u64,
    /// The number of periods in which the container was throttled.
    pub cpu_throttled_periods: u64,
    /// The total time for which the container was throttled.
    pub cpu_throttled_ns: u64,
    /// Memory usage, including page cache.
    pub memory_bytes: u64,
    /// The page cache that the kernel would reclaim first. Docker subtracts it from the memory usage that it shows.
    pub memory_inactive_file_bytes: u64,
    /// The highest memory usage so far, including page cache.
    pub memory_peak_bytes: u64,
    pub memory_limit_bytes: Option<u64>,
    /// The number of processes that the OOM killer has killed.
    pub oom_kills: u64,
    /// The number of processes and threads.
    pub pids: u64,
    pub pids_limit: Option<u64>,
    /// All network interfaces except `lo`.
    pub networks: Vec<NetworkStats>,
    /// The block devices that the container has read or written, ordered by device number.
    pub blocks: Vec<BlockStats>,
    /// The counters in `memory.stat`. They are not sent to other nodes.
    #[serde(with = "crate::spec::named")]
    pub memory_counters: BTreeMap<String, u64>,
    /// How often the kernel has refused a new process or thread because of the limit. It is not sent to other nodes,
    /// and the shims of releases up to 0.3.0 do not report it.
    #[serde(with = "crate::spec::named")]
    pub pids_refused: Option<u64>,
    /// Like [`Exit::was_host_full`](super::Exit::was_host_full).
    #[serde(with = "crate::spec::named")]
    pub was_host_full: bool,
}

/// I/O counters for one block device. Writes are counted when they leave the page cache.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockStats {
    /// The major and minor device numbers.
    pub device: (u64, u64),
    /// Bytes and requests read.
    pub read: [u64; 2],
    /// Bytes and requests written.
    pub written: [u64; 2],
}

/// Traffic counters for one network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkStats {
    /// The interface name in the container.
    pub name: String,
    /// Received bytes, packets, errors, drops.
    pub received: [u64; 4],
    /// Sent bytes, packets, errors, drops.
    pub sent: [u64; 4],
}

/// One process of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerProcess {
    /// The PID on the host.
    pub pid: i32,
    /// The parent's PID on the host.
    pub parent: i32,
    /// The UID on the host.
    pub uid: u32,
    /// CPU time in milliseconds.
    pub cpu_ms: u64,
    /// Resident memory in bytes.
    pub memory_bytes: u64,
    /// The command line, or the process name in brackets if the command line is empty.
    pub command: String,
}

/// Reads a container's statistics. `pid` is its first process.
pub(super) fn read(cgroup: &Cgroup, pid: i32, read_at_ms: u64) -> Stats {
    let mut stats = Stats { read_at_ms, oom_kills: cgroup.oom_kills(), ..Stats::default() };
    stats.was_host_full = stats.oom_kills > 0 && !cgroup.has_reached_memory_limit();
    let group = |controller: &str| cgroup.group_with(controller).unwrap_or_else(|| PathBuf::from("/nonexistent"));
    if cgroup.has_v1() {
        read_v1(&mut stats, &group("cpu"), &group("cpuacct"), &group("memory"));
        let blkio = group("blkio");
        let counters = |file: &str| text(&blkio, &format!("blkio.throttle.{file}_recursive"));
        stats.blocks = blocks_v1(&counters("io_service_bytes"), &counters("io_serviced"));
    } else {
        read_v2(&mut stats, &cgroup.any_group().unwrap_or_default());
    }

    let pids = group("pids");
    stats.pids = number(&pids, "pids.current").unwrap_or(0);
    stats.pids_limit = number(&pids, "pids.max");
    stats.pids_refused = counters(&text(&pids, "pids.events")).get("max").copied();
    stats.networks = networks(&fs::read_to_string(format!("/proc/{pid}/net/dev")).unwrap_or_default());
    stats
}

fn read_v1(stats: &mut Stats, cpu: &Path, cpuacct: &Path, memory: &Path) {
    stats.cpu_ns = number(cpuacct, "cpuacct.usage").unwrap_or(0);
    let modes = text(cpuacct, "cpuacct.stat");
    stats.cpu_user_ns = field(&modes, "user") * TICK_NS;
    stats.cpu_system_ns = field(&modes, "system") * TICK_NS;

    let throttling = text(cpu, "cpu.stat");
    stats.cpu_periods = field(&throttling, "nr_periods");
    stats.cpu_throttled_periods = field(&throttling, "nr_throttled");
    stats.cpu_throttled_ns = field(&throttling, "throttled_time");

    stats.memory_bytes = number(memory, "memory.usage_in_bytes").unwrap_or(0);
    stats.memory_counters = counters(&text(memory, "memory.stat"));
    stats.memory_inactive_file_bytes = stats.memory_counters.get("total_inactive_file").copied().unwrap_or(0);
    stats.memory_peak_bytes = number(memory, "memory.max_usage_in_bytes").unwrap_or(0);
    stats.memory_limit_bytes = number(memory, "memory.limit_in_bytes").filter(|limit| *limit < NO_LIMIT);
}

fn read_v2(stats: &mut Stats, group: &Path) {
    let cpu = text(group, "cpu.stat");
    let ns = |name| field(&cpu, name).saturating_mul(1000);
    stats.cpu_ns = ns("usage_usec");
    stats.cpu_user_ns = ns("user_usec");
    stats.cpu_system_ns = ns("system_usec");
    stats.cpu_periods = field(&cpu, "nr_periods");
    stats.cpu_throttled_periods = field(&cpu, "nr_throttled");
    stats.cpu_throttled_ns = ns("throttled_usec");

    stats.memory_bytes = number(group, "memory.current").unwrap_or(0);
    stats.memory_counters = counters(&text(group, "memory.stat"));
    stats.memory_inactive_file_bytes = stats.memory_counters.get("inactive_file").copied().unwrap_or(0);
    stats.memory_peak_bytes = number(group, "memory.peak").unwrap_or(0);
    stats.memory_limit_bytes = number(group, "memory.max");
    stats.blocks = blocks_v2(&text(group, "io.stat"));
}

/// Parses the `MAJOR:MINOR Read|Write N` lines of the two `blkio.throttle` files, and ignores all other lines.
fn blocks_v1(bytes: &str, requests: &str) -> Vec<BlockStats> {
    let mut blocks = BTreeMap::new();
    for (index, text) in [bytes, requests].into_iter().enumerate() {
        for line in text.lines() {
            let mut words = line.split_whitespace();
            let Some(device) = words.next().and_then(device) else { continue };
            let Some(operation) = words.next() else { continue };
            let Some(Ok(value)) = words.next().map(str::parse) else { continue };

            let block: &mut BlockStats = blocks.entry(device).or_default();
            match operation {
                "Read" => block.read[index] = value,
                "Write" => block.written[index] = value,
                _ => {}
            }
        }
    }
    in_order(blocks)
}

/// Parses `io.stat`, whose lines have the form `MAJOR:MINOR rbytes=N wbytes=N rios=N wios=N …`.
fn blocks_v2(text: &str) -> Vec<BlockStats> {
    let mut blocks = BTreeMap::new();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        let Some(device) = words.next().and_then(device) else { continue };

        let block: &mut BlockStats = blocks.entry(device).or_default();
        for (name, value) in words.filter_map(|word| word.split_once('=')) {
            let Ok(value) = value.parse() else { continue };
            match name {
                "rbytes" => block.read[0] = value,
                "rios" => block.read[1] = value,
                "wbytes" => block.written[0] = value,
                "wios" => block.written[1] = value,
                _ => {}
            }
        }
    }
    in_order(blocks)
}

fn device(text: &str) -> Option<(u64, u64)> {
    let (major, minor) = text.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

fn in_order(blocks: BTreeMap<(u64, u64), BlockStats>) -> Vec<BlockStats> {
    let used = blocks.into_iter().filter(|(_, block)| block.read != [0, 0] || block.written != [0, 0]);
    used.take(BLOCKS_MAX).map(|(device, block)| BlockStats { device, ..block }).collect()
}

pub(super) fn text(group: &Path, file: &str) -> String {
    fs::read_to_string(group.join(file)).unwrap_or_default()
}

/// Reads a file with a single number. Returns `None` for `max`.
pub(super) fn number(group: &Path, file: &str) -> Option<u64> {
    text(group, file).trim().parse().ok()
}

/// Parses lines of the form `NAME NUMBER`.
fn counters(text: &str) -> BTreeMap<String, u64> {
    let pairs = text.lines().filter_map(|line| line.split_once(' '));
    pairs.filter_map(|(name, number)| Some((name.to_owned(), number.parse().ok()?))).collect()
}

pub(super) fn field(text: &str, name: &str) -> u64 {
    let mut values = text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok());
    values.next().unwrap_or(0)
}

/// Parses `/proc/<pid>/net/dev`. See proc(5).
fn networks(text: &str) -> Vec<NetworkStats> {
    let parse = |line: &str| {
        let (name, numbers) = line.split_once(':')?;
        let numbers: Vec<u64> = numbers.split_whitespace().filter_map(|number| number.parse().ok()).collect();
        let received = numbers.get(..4)?.try_into().ok()?;
        let sent = numbers.get(8..12)?.try_into().ok()?;
        Some(NetworkStats { name: name.trim().to_owned(), received, sent })
    };
    text.lines().filter_map(parse).filter(|link| link.name != "lo").collect()
}

/// Describes a process. Returns `None` if it has exited.
pub(super) fn process(pid: i32) -> Option<ContainerProcess> {
    let directory = PathBuf::from(format!("/proc/{pid}"));
    let stat = fs::read_to_string(directory.join("stat")).ok()?;
    // The name is in parentheses and may contain any character, so it ends at the last parenthesis.
    let (head, tail) = stat.rsplit_once(')')?;
    let name = head.split_once('(')?.1;
    let fields: Vec<&str> = tail.split_whitespace().collect();
    let ticks = |index: usize| fields.get(index).and_then(|field| field.parse::<u64>().ok()).unwrap_or(0);

    let status = fs::read_to_string(directory.join("status")).ok()?;
    let status_field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
    let line = fs::read(directory.join("cmdline")).ok()?;
    let line = String::from_utf8_lossy(&line).trim_end_matches('\0').replace('\0', " ");

    Some(ContainerProcess {
        pid,
        parent: fields.get(1)?.parse().ok()?,
        uid: status_field("Uid:")?.parse().ok()?,
        cpu_ms: (ticks(11) + ticks(12)) * (TICK_NS / 1_000_000),
        memory_bytes: status_field("VmRSS:").and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) * 1024,
        command: if line.is_empty() { format!("[{name}]") } else { line },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_cgroup_v2_counters() {
        let top = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| fs::write(top.path().join(file), text).unwrap();
        write(
            "cpu.stat",
            "usage_usec 1500\nuser_usec 1000\nsystem_usec 500\nnr_periods 7\nnr_throttled 2\nthrottled_usec 9\n",
        );
        write("memory.current", "4096\n");
        write("memory.max", "max\n");
        write("memory.stat", "anon 1\ninactive_file 2048\n");

        let mut stats = Stats::default();
        read_v2(&mut stats, top.path());

        assert_eq!((stats.cpu_ns, stats.cpu_user_ns, stats.cpu_throttled_ns), (1_500_000, 1_000_000, 9_000));
        assert_eq!(
            (stats.memory_bytes, stats.memory_inactive_file_bytes, stats.memory_limit_bytes),
            (4096, 2048, None)
        );
        assert_eq!((stats.cpu_periods, stats.cpu_throttled_periods), (7, 2));
    }

    #[test]
    fn block_stats_match_in_v1_and_v2() {
        let bytes =
            "8:16 Read 4096\n8:16 Write 100\n8:16 Sync 1\n8:16 Total 4196\n254:0 Read 0\n254:0 Write 0\nTotal 4196\n";
        let requests = "8:16 Read 2\n8:16 Write 1\nTotal 3\n";
        let v2 = "8:16 rbytes=4096 wbytes=100 rios=2 wios=1 dbytes=0 dios=0\n254:0 \nnonsense\n7:x rbytes=1\n";
        let block = BlockStats { device: (8, 16), read: [4096, 2], written: [100, 1] };

        assert_eq!(blocks_v1(bytes, requests), blocks_v2(v2));
        assert_eq!(blocks_v2(v2), [block]);
        assert_eq!((blocks_v1("", "\n"), blocks_v2("8:0")), (Vec::new(), Vec::new()));
    }

    #[test]
    fn network_stats_exclude_loopback() {
        let text = "Inter-|   Receive\n face |bytes\n    lo: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0\n  eth0: 100 2 3 4 0 0 0 0 50 6 7 8 0 0 0 0\n";
        let links = networks(text);
        assert_eq!(links.len(), 1);
        assert_eq!((links[0].received, links[0].sent), ([100, 2, 3, 4], [50, 6, 7, 8]));
    }

    #[test]
    fn describes_the_current_process() {
        let own = process(i32::try_from(std::process::id()).unwrap()).unwrap();
        assert!(own.command.contains("shoal") && own.memory_bytes > 0 && own.parent > 0);
        assert_eq!(process(-1), None);
    }
}

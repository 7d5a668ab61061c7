//! Information about the host: its name, resources, addresses and security modules.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use shoal_cluster::name::Name;

/// The interface on which the overlay's shortcut receives packets.
pub const SHORTCUT_INTERFACE: &str = "shoal-in";
/// The prefix of the names that the daemon chooses for bridges.
pub const BRIDGE_PREFIX: &str = "shbr-";

/// Returns the OCI name of the host's architecture.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Returns `true` if `OS`, `ARCHITECTURE` or `OS/ARCHITECTURE[/VARIANT]` describes this machine.
pub fn is_own_platform(platform: &str) -> bool {
    let architecture = platform.trim_prefix("linux/").split('/').next().unwrap_or_default();
    platform == "linux" || [self::architecture(), std::env::consts::ARCH].contains(&architecture)
}

/// Returns the number of CPUs that this process may use, in billionths of a CPU.
pub fn nano_cpus() -> u64 {
    std::thread::available_parallelism().map_or(1, |count| count.get() as u64) * 1_000_000_000
}

/// Returns this process's resident memory.
pub fn resident_bytes() -> Option<u64> {
    kibibytes_in("/proc/self/status", "VmRSS:")
}

/// Reads a size from a file in `/proc`, and converts it to bytes.
fn kibibytes_in(path: &str, field: &str) -> Option<u64> {
    let text = std::fs::read_to_string(path).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(field))?;
    let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kibibytes.checked_mul(1024)
}

/// Returns the share of the last minute in percent for which processes have waited for a resource, such as `memory`.
pub fn pressure_percent(resource: &str) -> Option<f64> {
    let text = std::fs::read_to_string(format!("/proc/pressure/{resource}")).ok()?;
    text.split_whitespace().find_map(|field| field.strip_prefix("avg60=")?.parse().ok())
}

/// Returns the load average of the last minute, divided by the number of CPUs.
pub fn load_per_cpu() -> f64 {
    // In an LXC container, the files in `/proc` can describe the container, but `sysinfo(2)` never does.
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load: Option<f64> = text.split_whitespace().next().and_then(|field| field.parse().ok());
    load.unwrap_or(0.0) / f64::from(CpuTimes::read().cpus)
}

/// Returns `true` if a process waits for a disk at this moment, or if that is unknown.
pub fn is_waiting_for_disks() -> bool {
    !std::fs::read_to_string("/proc/stat").is_ok_and(|stat| stat.lines().any(|line| line == "procs_blocked 0"))
}

/// Keeps the pages of the program that this process uses in memory. When memory is full, the kernel otherwise drops
/// them and reads them again and again, long before it kills anything. Later allocations are not locked.
#[expect(unsafe_code, reason = "nix lacks MCL_ONFAULT")]
pub fn lock_program_in_memory() -> io::Result<()> {
    // SAFETY: The call takes only flags, and changes no contents of memory.
    let result = unsafe { nix::libc::mlockall(nix::libc::MCL_CURRENT | nix::libc::MCL_ONFAULT) };
    Ok(nix::errno::Errno::result(result).map(drop)?)
}

/// The time that all CPUs of the host have spent since boot.
#[derive(Clone, Copy, Debug)]
pub struct CpuTimes {
    pub cpus: u32,
    pub total_ns: u64,
    /// The part of the total in which a CPU was idle or waited for a disk.
    pub idle_ns: u64,
}

impl CpuTimes {
    pub fn read() -> Self {
        /// The length of a tick in `/proc/stat`. `USER_HZ` is 100 on all Linux platforms.
        const TICK_NS: u64 = 10_000_000;
        /// The number of fields to sum. The later `guest` fields are already included in `user` and `nice`.
        const FIELDS: usize = 8;
        const IDLE_FIELDS: std::ops::Range<usize> = 3..5;

        let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        let fields = stat.lines().next().unwrap_or_default().split_whitespace().skip(1).take(FIELDS);
        let ticks: Vec<u64> = fields.filter_map(|field| field.parse().ok()).collect();
        let nanoseconds = |ticks: &[u64]| ticks.iter().sum::<u64>().saturating_mul(TICK_NS);

        let is_cpu = |line: &&str| line.strip_prefix("cpu").is_some_and(|rest| !rest.starts_with(' '));
        Self {
            cpus: u32::try_from(stat.lines().filter(is_cpu).count()).unwrap_or(1).max(1),
            total_ns: nanoseconds(&ticks),
            idle_ns: nanoseconds(ticks.get(IDLE_FIELDS).unwrap_or_default()),
        }
    }
}

/// The usage of a file system. As in `df`, reserved blocks are neither used nor free.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    pub used_percent: u8,
    pub used_bytes: u64,
    pub free_bytes: u64,
}

impl DiskSpace {
    /// Reads the usage of the file system that contains `path`. A file system without free inodes is reported as full.
    pub fn of(path: &Path) -> Option<Self> {
        let stat = nix::sys::statvfs::statvfs(path).ok()?;
        let used = u128::from(stat.blocks().saturating_sub(stat.blocks_free()));
        let percent = (used * 100).checked_div(used + u128::from(stat.blocks_available()))?;
        let used_bytes = u64::try_from(used).unwrap_or(u64::MAX).saturating_mul(stat.fragment_size());
        let has_inodes = stat.files() == 0 || stat.files_available() > 0;
        if !has_inodes {
            return Some(Self { used_percent: 100, used_bytes, free_bytes: 0 });
        }

        let free_bytes = stat.blocks_available().saturating_mul(stat.fragment_size());
        Some(Self { used_percent: u8::try_from(percent).unwrap_or(100), used_bytes, free_bytes })
    }

    /// Returns `true` if the operator should free some space soon.
    pub fn is_nearly_full(&self) -> bool {
        self.used_percent >= 95 && self.free_bytes < 8 << 30
    }

    /// Returns `true` if there is probably too little space to start a container.
    pub fn is_full(&self) -> bool {
        self.is_nearly_full() && self.free_bytes < 64 << 20
    }
}

/// Raises the limit on open files to the hard limit, because every task, peer and log reader needs file descriptors.
/// Containers have their own limits.
pub fn allow_open_files() -> io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    Ok(setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?)
}

/// Returns the host name, or an empty string if it cannot be read.
pub fn hostname() -> String {
    nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default()
}

/// Returns the first label of the host name, or `node` if that label is not a valid node name.
pub fn name() -> Name {
    let host = hostname();
    let label = host.split('.').next().unwrap_or_default();
    Name::new(label).unwrap_or_else(|_| Name::new("node").expect("`node` is a valid name"))
}

/// Returns the source address of the route to `towards`, or of the default route for IPv4.
pub fn routed_address(towards: Option<SocketAddr>) -> Option<IpAddr> {
    // Connecting a UDP socket only looks up the route and sends nothing. 192.0.2.1 is reserved by RFC 5737.
    let towards = towards.unwrap_or_else(|| (Ipv4Addr::new(192, 0, 2, 1), 9).into());
    let any: IpAddr =
        if towards.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { std::net::Ipv6Addr::UNSPECIFIED.into() };

    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(towards).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|address| !address.is_unspecified())
}

/// Returns the first address of an interface other than `tun`, or else the loopback address.
pub fn fallback_address(tun: &str) -> IpAddr {
    let candidates = assigned().filter(|entry| entry.interface != tun && !entry.address.is_loopback());
    let best = candidates.min_by_key(|entry| (!entry.is_running, entry.address.is_ipv6()));
    best.map_or(Ipv4Addr::LOCALHOST.into(), |entry| entry.address)
}

/// Returns an address of the named interface, preferring IPv4.
pub fn address_of(name: &str) -> Option<IpAddr> {
    assigned().filter(|entry| entry.interface == name).map(|entry| entry.address).min_by_key(IpAddr::is_ipv6)
}

/// An address that is assigned to an interface of this host.
#[derive(Debug)]
pub struct Assigned {
    pub interface: String,
    pub address: IpAddr,
    /// Whether the interface has a carrier.
    pub is_running: bool,
}

/// Returns the addresses of all interfaces that are up, except link-local IPv6 addresses, the overlay's shortcuts and
/// the bridges of local networks.
pub fn assigned() -> impl Iterator<Item = Assigned> {
    use nix::net::if_::InterfaceFlags;

    nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|entry| {
        let is_listed = entry.flags.contains(InterfaceFlags::IFF_UP)
            && !entry.interface_name.starts_with(SHORTCUT_INTERFACE)
            && !entry.interface_name.starts_with(BRIDGE_PREFIX);
        let address = entry.address.filter(|_| is_listed)?;
        let v6 = || Some(address.as_sockaddr_in6()?.ip()).filter(|v6| !v6.is_unicast_link_local()).map(IpAddr::V6);
        let address = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip())).or_else(v6)?;

        let is_running = entry.flags.contains(InterfaceFlags::IFF_RUNNING);
        Some(Assigned { interface: entry.interface_name, address, is_running })
    })
}

/// Returns the host's DNS search domains.
pub fn search_domains() -> Vec<String> {
    domains_in(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default())
}

fn domains_in(resolv_conf: &str) -> Vec<String> {
    let mut lines = resolv_conf.lines().rev().map(str::split_whitespace);
    let words = lines.find_map(|mut words| matches!(words.next()?, "search" | "domain").then_some(words));
    let domains = words.into_iter().flatten().take_while(|word| !word.starts_with(['#', ';']));
    domains.filter(|domain| *domain != ".").map(str::to_owned).collect()
}

/// Excludes this process's memory from core dumps, because it contains keys and secrets.
pub fn keep_out_of_core_files() -> std::io::Result<()> {
    const SYS_PTRACE: u64 = 1 << 19;

    let status = std::fs::read_to_string("/proc/self/status")?;
    let capabilities =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    if capabilities.is_some_and(|capabilities| capabilities & SYS_PTRACE != 0) {
        Ok(nix::sys::prctl::set_dumpable(false)?)
    } else {
        // Without CAP_SYS_PTRACE, shims cannot open the executable of a non-dumpable daemon, so use the filter
        // instead. Child processes inherit it, which means that core dumps of tasks contain no memory either.
        std::fs::write("/proc/self/coredump_filter", "0")
    }
}

/// Returns advice for the operator if SELinux confines this process, which would deny tasks access to their files.
pub fn selinux_advice(root: &std::path::Path) -> Option<String> {
    let read = |path| std::fs::read_to_string(root.join(path)).unwrap_or_default();
    let domain = read("proc/self/attr/current").split(':').nth(2).map(str::to_owned)?;
    // A unit that starts a shell runs in initrc_t. The targeted policy leaves it unconfined.
    let is_unconfined = domain.starts_with("unconfined_") || domain == "initrc_t";
    let is_confined = read("sys/fs/selinux/enforce").trim() == "1" && !is_unconfined;

    is_confined.then(|| {
        format!(
            "SELinux confines shoal to {domain}, which also restricts its tasks: install the binary as /usr/bin/shoal, \
             run `restorecon /usr/bin/shoal`, and start it with the shoal.service of this release, so that it runs as \
             unconfined_service_t"
        )
    })
}

/// Returns advice for the operator if an AppArmor profile confines this process.
pub fn apparmor_advice(root: &std::path::Path) -> Option<String> {
    let label = std::fs::read_to_string(root.join("proc/self/attr/apparmor/current")).ok()?;
    let profile = label.trim().strip_suffix(" (enforce)")?;
    Some(format!(
        "AppArmor confines shoal with the profile {profile}, which must allow mounts and new namespaces: start shoal outside \
         that profile, or run `aa-complain {profile}`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_search_line_wins() {
        assert_eq!(domains_in("domain old\r\nsearch\ta.example . b # c\r\n\n#search d\n"), ["a.example", "b"]);
    }

    #[test]
    fn open_file_limit_is_raised() {
        allow_open_files().unwrap();
        let limit = getrlimit(Resource::Nofile);
        assert_eq!(limit.current, limit.maximum);
    }

    #[test]
    fn advice_only_for_confining_modules() {
        let root = tempfile::tempdir().unwrap();
        let advice = |files: &[(&str, &str)]| {
            for (path, text) in files {
                std::fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
                std::fs::write(root.path().join(path), text).unwrap();
            }
            selinux_advice(root.path()).or(apparmor_advice(root.path())).unwrap_or_default()
        };
        let label = "proc/self/attr/current";
        let profile = "proc/self/attr/apparmor/current";

        assert_eq!(advice(&[(profile, "unconfined\n"), (label, "system_u:system_r:init_t:s0")]), "");
        assert!(advice(&[("sys/fs/selinux/enforce", "1")]).contains("confines shoal to init_t"));
        assert_eq!(advice(&[(label, "system_u:system_r:unconfined_service_t:s0")]), "");
        assert_eq!(advice(&[(label, "system_u:system_r:initrc_t:s0")]), "");
        assert!(
            advice(&[(profile, "lxc-container-default (enforce)\n")]).contains("aa-complain lxc-container-default")
        );
    }
}

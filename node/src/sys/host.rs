//! The host: what this machine is called, what it has, and which of its addresses others can reach.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use shoal_cluster::name::Name;

/// Returns the architecture as OCI names it.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Returns billionths of a CPU that this process may use.
pub fn nano_cpus() -> u64 {
    std::thread::available_parallelism().map_or(1, |count| count.get() as u64) * 1_000_000_000
}

/// Returns bytes of memory; 0 if the kernel does not say.
pub fn memory_bytes() -> u64 {
    nix::sys::sysinfo::sysinfo().map_or(0, |info| info.ram_total())
}

/// The room on a file system, as `df` has it: what is reserved is neither used nor free.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    /// How full it is.
    pub used_percent: u8,
    /// What is left.
    pub free_bytes: u64,
}

impl DiskSpace {
    /// Returns that of the file system at `path`, if the kernel says.
    pub fn of(path: &Path) -> Option<Self> {
        let stat = nix::sys::statvfs::statvfs(path).ok()?;
        let used = u128::from(stat.blocks().saturating_sub(stat.blocks_free()));
        let percent = (used * 100).checked_div(used + u128::from(stat.blocks_available()))?;
        let has_inodes = stat.files() == 0 || stat.files_available() > 0;
        let free_bytes = stat.blocks_available().saturating_mul(stat.fragment_size());
        let full = Self { used_percent: 100, free_bytes: 0 };
        Some(if has_inodes { Self { used_percent: u8::try_from(percent).unwrap_or(100), free_bytes } } else { full })
    }

    /// Returns `true` if operators should make room soon.
    pub fn is_nearly_full(&self) -> bool {
        self.used_percent >= 95 && self.free_bytes < 8 << 30
    }

    /// Returns `true` if there is hardly room for a container.
    pub fn is_full(&self) -> bool {
        self.is_nearly_full() && self.free_bytes < 64 << 20
    }
}

/// Lets this process open as many files as the system allows it: each task, peer and reader of a log needs some.
/// Containers have limits of their own.
pub fn allow_open_files() -> io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    Ok(setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?)
}

/// Returns the host name's first label, as a node's name, or `node` if it has none that is valid.
pub fn name() -> Name {
    let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
    let label = host.split('.').next().unwrap_or_default();
    Name::new(label).unwrap_or_else(|_| Name::new("node").expect("a plain name"))
}

/// Returns the address of this host that others are told: the one that a packet to `towards` would leave from, or the
/// first of another interface than `tun`, or loopback.
pub fn address(towards: Option<SocketAddr>, tun: &str) -> IpAddr {
    // Connecting a UDP socket sends nothing: the kernel only looks up the route. 192.0.2.1 is of RFC 5737.
    let towards = towards.unwrap_or_else(|| (Ipv4Addr::new(192, 0, 2, 1), 9).into());
    let any: IpAddr =
        if towards.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { std::net::Ipv6Addr::UNSPECIFIED.into() };
    let routed = UdpSocket::bind((any, 0)).and_then(|socket| {
        socket.connect(towards)?;
        Ok(socket.local_addr()?.ip())
    });
    let is_plain = |one: &Assigned| one.interface != tun && !one.address.is_loopback();
    let first = || assigned().filter(is_plain).min_by_key(|one| (!one.is_running, one.address.is_ipv6()));
    routed.ok().or_else(|| Some(first()?.address)).unwrap_or(Ipv4Addr::LOCALHOST.into())
}

/// Returns the address of the interface of this name, IPv4 if it has one.
pub fn address_of(name: &str) -> Option<IpAddr> {
    assigned().filter(|one| one.interface == name).map(|one| one.address).min_by_key(IpAddr::is_ipv6)
}

/// Returns `true` if other machines may reach this one by IPv6, at another address than this.
pub fn has_ipv6_besides(own: std::net::Ipv6Addr) -> bool {
    let (listed, own) = (std::fs::read_to_string("/proc/net/if_inet6"), format!("{:032x}", own.to_bits()));
    listed
        .unwrap_or_default()
        .lines()
        .any(|line| line.split_whitespace().nth(3) == Some("00") && !line.starts_with(&own))
}

/// An address of this host.
#[derive(Debug)]
pub struct Assigned {
    /// The name of its interface.
    pub interface: String,
    /// The address.
    pub address: IpAddr,
    is_running: bool,
}

/// Returns the addresses of all interfaces that are up, but those of IPv6 that count on their link only.
pub fn assigned() -> impl Iterator<Item = Assigned> {
    use nix::net::if_::InterfaceFlags;
    nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|one| {
        let address = one.address.filter(|_| one.flags.contains(InterfaceFlags::IFF_UP))?;
        let v6 = || Some(address.as_sockaddr_in6()?.ip()).filter(|v6| !v6.is_unicast_link_local()).map(IpAddr::V6);
        let address = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip())).or_else(v6)?;
        Some(Assigned {
            interface: one.interface_name,
            address,
            is_running: one.flags.contains(InterfaceFlags::IFF_RUNNING),
        })
    })
}

/// Returns the domains in which this host looks for short names.
pub fn search_domains() -> Vec<String> {
    domains_in(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default())
}

fn domains_in(resolv_conf: &str) -> Vec<String> {
    let mut lines = resolv_conf.lines().rev().map(str::split_whitespace);
    let words = lines.find_map(|mut words| matches!(words.next()?, "search" | "domain").then_some(words));
    let domains = words.into_iter().flatten().take_while(|word| !word.starts_with(['#', ';']));
    domains.filter(|domain| *domain != ".").map(str::to_owned).collect()
}

/// Keeps the memory of this process, with its keys and secrets, out of core files.
pub fn keep_out_of_core_files() -> std::io::Result<()> {
    const SYS_PTRACE: u64 = 1 << 19;
    let status = std::fs::read_to_string("/proc/self/status")?;
    let held = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    match held.is_some_and(|held| held & SYS_PTRACE != 0) {
        true => Ok(nix::sys::prctl::set_dumpable(false)?),
        // Shims could not find its program then. This is inherited: core files of tasks have no memory either.
        false => std::fs::write("/proc/self/coredump_filter", "0"),
    }
}

/// Says what to do on a host whose SELinux would keep tasks from their files.
pub fn selinux_advice(root: &std::path::Path) -> Option<String> {
    let read = |path| std::fs::read_to_string(root.join(path)).unwrap_or_default();
    let domain = read("proc/self/attr/current").split(':').nth(2).map(str::to_owned)?;
    let is_confined = read("sys/fs/selinux/enforce").trim() == "1" && !domain.starts_with("unconfined_");
    is_confined.then(|| {
        format!(
            "SELinux confines shoal to {domain}, and its tasks with it: install the binary as /usr/bin/shoal and run \
             `restorecon /usr/bin/shoal`, so that it runs as unconfined_service_t"
        )
    })
}

/// Says what to do on a host whose AppArmor confines this process.
pub fn apparmor_advice(root: &std::path::Path) -> Option<String> {
    let label = std::fs::read_to_string(root.join("proc/self/attr/apparmor/current")).ok()?;
    let profile = label.trim().strip_suffix(" (enforce)")?;
    Some(format!(
        "AppArmor confines shoal by the profile {profile}, which must let it mount and make namespaces: start it outside \
         that profile, or run `aa-complain {profile}`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_that_names_domains_counts() {
        assert_eq!(domains_in("domain old\r\nsearch\ta.example . b # c\r\n\n#search d\n"), ["a.example", "b"]);
    }

    #[test]
    fn as_many_files_may_be_open_as_the_system_allows() {
        allow_open_files().unwrap();
        let limit = getrlimit(Resource::Nofile);
        assert_eq!(limit.current, limit.maximum);
    }

    #[test]
    fn only_security_modules_that_confine_this_process_are_named() {
        let root = tempfile::tempdir().unwrap();
        let advice = |files: &[(&str, &str)]| {
            for (path, text) in files {
                std::fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
                std::fs::write(root.path().join(path), text).unwrap();
            }
            selinux_advice(root.path()).or(apparmor_advice(root.path())).unwrap_or_default()
        };
        let (label, profile) = ("proc/self/attr/current", "proc/self/attr/apparmor/current");
        assert_eq!(advice(&[(profile, "unconfined\n"), (label, "system_u:system_r:init_t:s0")]), "");
        assert!(advice(&[("sys/fs/selinux/enforce", "1")]).contains("confines shoal to init_t"));
        assert_eq!(advice(&[(label, "system_u:system_r:unconfined_service_t:s0")]), "");
        assert!(
            advice(&[(profile, "lxc-container-default (enforce)\n")]).contains("aa-complain lxc-container-default")
        );
    }
}

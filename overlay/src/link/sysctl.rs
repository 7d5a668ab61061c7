//! Kernel settings under `/proc/sys/net`, in the network namespace of the calling thread.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;

use crate::link::netlink::LinkError;

/// Returns `true` if the kernel supports IPv6.
pub fn has_ipv6() -> bool {
    // The module can be loaded later, but it cannot be unloaded.
    static IS_LOADED: AtomicBool = AtomicBool::new(false);

    if !IS_LOADED.load(Ordering::Relaxed) && Path::new("/proc/sys/net/ipv6/conf").is_dir() {
        IS_LOADED.store(true, Ordering::Relaxed);
    }
    IS_LOADED.load(Ordering::Relaxed)
}

/// Returns `true` if this host forwards IPv4.
pub(crate) fn forwards() -> bool {
    read("ipv4/ip_forward").is_ok_and(|value| value == "1")
}

/// Enables IP forwarding without losing the routes that the host learns from router advertisements.
pub(crate) fn enable_forwarding() -> Result<(), LinkError> {
    set("ipv4/ip_forward", "1")?;
    if !has_ipv6() {
        return Ok(());
    }

    // A forwarding host ignores router advertisements unless `accept_ra` is 2, and could lose its default route.
    if read("ipv6/conf/all/forwarding")? != "1" {
        for interface in interfaces()? {
            let accept = format!("ipv6/conf/{interface}/accept_ra");
            if read(&accept).is_ok_and(|value| value == "1") {
                set(&accept, "2")?;
            }
        }
    }
    set("ipv6/conf/all/forwarding", "1")
}

/// Configures the host side of a task link: no automatic addresses, and no spoofed IPv4 sources.
pub(crate) fn prepare_task_link(interface: &str) -> Result<(), LinkError> {
    prepare_task_ipv4(interface)?;
    prepare_ipv6(interface)
}

/// Like [`prepare_task_link`], for an interface that is up. See [`repair_tun`].
pub(crate) fn repair_task_link(interface: &str) -> Result<(), LinkError> {
    if has_ipv6() {
        enable_ipv6(interface)?;
    }
    prepare_task_ipv4(interface)
}

fn prepare_task_ipv4(interface: &str) -> Result<(), LinkError> {
    let ipv4 = Settings::open(&format!("ipv4/conf/{interface}"))?;
    ipv4.set("rp_filter", "1")?;
    ipv4.set("send_redirects", "0")
}

/// Configures the node's TUN or its shortcut, which get no automatic addresses.
pub(crate) fn prepare_tun(interface: &str) -> Result<(), LinkError> {
    repair_tun(interface)?;
    prepare_ipv6(interface)
}

/// Like [`prepare_tun`], for an interface that is up.
///
/// `addr_gen_mode` is left out. A link-local address does not affect the traffic, and reading the setting keeps a CPU
/// busy for as long as any other thread on the host is changing an interface.
pub(crate) fn repair_tun(interface: &str) -> Result<(), LinkError> {
    let ipv4 = Settings::open(&format!("ipv4/conf/{interface}"))?;
    ipv4.set("send_redirects", "0")?;
    // Clients of other nodes can have any source address, including this host's. The kernel uses the higher of this
    // value and the `all` value, so 2 (loose mode) always applies.
    ipv4.set("rp_filter", "2")?;
    ipv4.set("accept_local", "1")?;

    if has_ipv6() {
        enable_ipv6(interface)?;
    }
    Ok(())
}

/// Configures an interface inside a task's network namespace.
pub(crate) fn prepare_inside(interface: &str) -> Result<(), LinkError> {
    // The resolver at 127.0.0.11 needs this. The host does not forward packets to loopback addresses.
    set(&format!("ipv4/conf/{interface}/route_localnet"), "1")?;
    prepare_ipv6(interface)
}

/// Configures the bridge of a local network, which accepts no IPv4 sources from outside its subnets.
pub(crate) fn prepare_bridge(interface: &str, uses_ipv6: bool) -> Result<(), LinkError> {
    set(&format!("ipv4/conf/{interface}/rp_filter"), "1")?;
    set_ipv6(interface, uses_ipv6)
}

/// Configures an interface inside a standalone container.
pub(crate) fn prepare_container(interface: &str, uses_ipv6: bool) -> Result<(), LinkError> {
    set(&format!("ipv4/conf/{interface}/route_localnet"), "1")?;
    // The neighbours may remember another MAC address for this IP address.
    set(&format!("ipv4/conf/{interface}/arp_notify"), "1")?;
    set_ipv6(interface, uses_ipv6)
}

/// Turns IPv6 off on an interface, or turns it on with addresses that are usable immediately.
pub(crate) fn set_ipv6(interface: &str, is_enabled: bool) -> Result<(), LinkError> {
    if !has_ipv6() {
        return Ok(());
    }

    if is_enabled {
        set(&format!("ipv6/conf/{interface}/accept_ra"), "0")?;
        set(&format!("ipv6/conf/{interface}/accept_dad"), "0")?;
        set(&format!("ipv6/conf/{interface}/ndisc_notify"), "1")?;
    }
    set(&format!("ipv6/conf/{interface}/disable_ipv6"), if is_enabled { "0" } else { "1" })
}

fn prepare_ipv6(interface: &str) -> Result<(), LinkError> {
    if !has_ipv6() {
        return Ok(());
    }
    // Mode 1 generates no link-local address, so the kernel does not announce itself on this link.
    enable_ipv6(interface)?.set("addr_gen_mode", "1")
}

fn enable_ipv6(interface: &str) -> Result<Settings, LinkError> {
    let ipv6 = Settings::open(&format!("ipv6/conf/{interface}"))?;
    ipv6.set("disable_ipv6", "0")?;
    ipv6.set("accept_ra", "0")?;
    ipv6.set("accept_dad", "0")?;
    Ok(ipv6)
}

fn interfaces() -> Result<Vec<String>, LinkError> {
    let path = PathBuf::from("/proc/sys/net/ipv6/conf");
    let failed = |source| LinkError::Sysctl { path: path.clone(), source };
    let names = fs::read_dir(&path).map_err(failed)?;
    names.map(|entry| entry.map(|entry| entry.file_name().to_string_lossy().into_owned()).map_err(failed)).collect()
}

fn path(name: &str) -> PathBuf {
    Path::new("/proc/sys/net").join(name)
}

fn read(name: &str) -> Result<String, LinkError> {
    let path = path(name);
    match fs::read_to_string(&path) {
        Ok(value) => Ok(value.trim().to_owned()),
        Err(source) => Err(LinkError::Sysctl { path, source }),
    }
}

fn set(name: &str, value: &str) -> Result<(), LinkError> {
    let (directory, name) = name.rsplit_once('/').unwrap_or(("", name));
    Settings::open(directory)?.set(name, value)
}

/// An open directory of settings. Looking up a full path takes time in proportion to the number of network namespaces.
struct Settings {
    path: PathBuf,
    directory: File,
}

impl Settings {
    fn open(name: &str) -> Result<Self, LinkError> {
        let path = path(name);
        match File::open(&path) {
            Ok(directory) => Ok(Self { path, directory }),
            Err(source) => Err(LinkError::Sysctl { path, source }),
        }
    }

    /// Writes `value` only if it differs, so that a read-only `/proc/sys` with the right settings works.
    fn set(&self, name: &str, value: &str) -> Result<(), LinkError> {
        let mut current = [0; 32];
        let length = self.file(name, OFlag::O_RDONLY).and_then(|mut file| file.read(&mut current));
        if length.is_ok_and(|length| current[..length].trim_ascii() == value.as_bytes()) {
            return Ok(());
        }

        let written = self.file(name, OFlag::O_WRONLY).and_then(|mut file| file.write_all(value.as_bytes()));
        written.map_err(|source| LinkError::Sysctl { path: self.path.join(name), source })
    }

    fn file(&self, name: &str, access: OFlag) -> io::Result<File> {
        Ok(openat(&self.directory, name, access | OFlag::O_CLOEXEC, Mode::empty())?.into())
    }
}

//! Brings up the loopback interface in a container's network namespace before the command runs.
//!
//! The overlay network adds all other interfaces, addresses and routes between `create` and `start`.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use nix::sched::{CloneFlags, setns};

/// Brings `lo` up in the network namespace of `pid`. The calling process enters that namespace during the call and
/// must be single-threaded.
pub(super) fn bring_up_loopback(pid: i32) -> io::Result<()> {
    let own = File::open("/proc/self/ns/net")?;
    setns(File::open(format!("/proc/{pid}/ns/net"))?, CloneFlags::CLONE_NEWNET)?;
    let result = set_up("lo");
    setns(own, CloneFlags::CLONE_NEWNET)?;
    result
}

#[expect(unsafe_code, reason = "an ioctl avoids a netlink dependency for setting one flag")]
fn set_up(link: &str) -> io::Result<()> {
    // SAFETY: `socket` takes no pointers, and the result is checked before it becomes an owned descriptor.
    let socket = unsafe {
        match libc::socket(libc::AF_INET, libc::SOCK_DGRAM | libc::SOCK_CLOEXEC, 0) {
            -1 => return Err(io::Error::last_os_error()),
            descriptor => OwnedFd::from_raw_fd(descriptor),
        }
    };

    // SAFETY: `ifreq` is plain data, for which all zeroes is a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().take(libc::IFNAMSIZ - 1).zip(link.bytes()) {
        *to = from as libc::c_char;
    }

    // SAFETY: The pointer refers to a valid `ifreq`. After SIOCGIFFLAGS, `ifru_flags` is the active field of the
    // union.
    unsafe {
        if libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFFLAGS, &mut request) == -1 {
            return Err(io::Error::last_os_error());
        }
        request.ifr_ifru.ifru_flags |= libc::IFF_UP as libc::c_short;
        if libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &request) == -1 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

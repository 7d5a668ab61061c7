//! Notifications from the kernel about the addresses of the host's interfaces.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use libc::{RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR};
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket};
use tokio::io::unix::AsyncFd;

use crate::thread;

/// A subscription to the address changes in the network namespace in which it was created.
#[derive(Debug)]
pub struct AddressChanges(AsyncFd<OwnedFd>);

impl AddressChanges {
    pub fn subscribe() -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkRoute)?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, (RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR) as u32))?;
        thread::watch(socket).map(Self)
    }

    /// Waits until an address has been added or removed since the last call. It may also return without a change.
    pub async fn changed(&self) {
        let Ok(mut ready) = self.0.readable().await else { return };

        // `ENOBUFS` means that some notifications were lost. Their contents do not matter.
        while matches!(recv(self.0.as_raw_fd(), &mut [0], MsgFlags::empty()), Ok(_) | Err(Errno::ENOBUFS)) {}
        ready.clear_ready();
    }
}

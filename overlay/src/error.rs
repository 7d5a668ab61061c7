//! Errors from starting the overlay.

use std::io;

use crate::link::netlink::LinkError;
use crate::link::tun::TunError;
use crate::tunnel::endpoint::{MTU_MAX, MTU_MIN, TunnelError};

/// The overlay failed to start. Its threads, sockets and interface have been released.
#[derive(Debug, thiserror::Error)]
pub enum OverlayError {
    #[error("overlay mtu {mtu} is out of range: choose {MTU_MIN} to {MTU_MAX}")]
    Mtu { mtu: u16 },
    /// The TUN could not be created.
    #[error(transparent)]
    Tun(#[from] TunError),
    /// The tunnel's socket could not be opened.
    #[error(transparent)]
    Tunnel(#[from] TunnelError),
    /// The TUN could not be configured.
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error("cannot start a thread of the overlay: the system is out of threads, memory or file descriptors")]
    Thread(#[source] io::Error),
}

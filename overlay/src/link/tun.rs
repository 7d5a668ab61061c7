//! The TUN interface, through which the overlay exchanges packets with the host's network stack.
//!
//! It is created in the caller's network namespace and disappears when its last handle is closed.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

use crate::packet::forward::DropReason;
use crate::packet::offload::Offload;

const DEVICE: &str = "/dev/net/tun";

/// The TUN could not be created.
#[derive(Debug, thiserror::Error)]
pub enum TunError {
    /// `/dev/net/tun` does not exist, or the kernel has no driver for it.
    #[error(
        "{DEVICE} is missing: load the tun module (modprobe tun) or create the device (mkdir -p /dev/net && mknod {DEVICE} c 10 200)"
    )]
    NoDevice,
    #[error("not allowed to create the network interface {name}: run as root, or grant CAP_NET_ADMIN")]
    NotAllowed { name: String },
    #[error(
        "the network interface {name} is in use: another shoal node runs in this network namespace; stop it, or choose another interface name"
    )]
    Taken { name: String },
    #[error("{name:?} is not a name for a network interface: use 1 to 15 letters, digits and dashes")]
    Name { name: String },
    #[error("cannot create the network interface {name}")]
    Io {
        name: String,
        #[source]
        source: io::Error,
    },
}

/// An open TUN. It has a single queue, so that daemons of different releases can take it over from each other.
#[derive(Debug)]
pub(crate) struct Tun(pub(crate) File);

impl Tun {
    /// Uses `inherited` if it is attached to the interface `name`, which keeps its queued packets. Otherwise opens it.
    pub(crate) fn inherit_or_open(inherited: Option<OwnedFd>, name: &str) -> Result<Self, TunError> {
        match inherited.map(File::from).filter(|file| is_attached_to(file, name)) {
            Some(file) => {
                enable_offloads(&file);
                Ok(Self(file))
            }
            None => Self::open(name),
        }
    }

    /// Creates the layer 3 interface `name` with segmentation offload.
    fn open(name: &str) -> Result<Self, TunError> {
        if !name_is_valid(name) {
            return Err(TunError::Name { name: name.to_owned() });
        }

        let file = OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(DEVICE);
        let file = file.map_err(|error| open_error(name, error))?;
        let tun = Self(file);
        tun.create_interface(name)?;
        Ok(tun)
    }

    /// Creates the interface for this handle. This also works after the handle's previous interface was deleted.
    pub(crate) fn create_interface(&self, name: &str) -> Result<(), TunError> {
        set_interface(&self.0, name).map_err(|error| attach_error(name, error))?;
        enable_offloads(&self.0);
        Ok(())
    }

    /// Reads one packet, or fails with `WouldBlock`.
    pub(crate) fn read<'a>(&self, buffer: &'a mut [u8]) -> io::Result<(Offload, &'a [u8])> {
        let length = (&self.0).read(buffer)?;
        let (header, packet) = buffer[..length].split_first_chunk().ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok((Offload::read(header), packet))
    }

    /// Delivers a packet to the host without blocking. The packet is dropped if the kernel cannot accept it.
    pub(crate) fn write(&self, offload: Offload, packet: &[u8]) -> Result<(), DropReason> {
        let written = (&self.0).write_vectored(&[IoSlice::new(&offload.header(packet)), IoSlice::new(packet)]);
        written.map(drop).map_err(|_| DropReason::InterfaceFull)
    }
}

fn name_is_valid(name: &str) -> bool {
    (1..libc::IFNAMSIZ).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

fn open_error(name: &str, error: io::Error) -> TunError {
    match error.raw_os_error() {
        Some(libc::ENOENT | libc::ENODEV | libc::ENXIO | libc::ENOTDIR) => TunError::NoDevice,
        Some(libc::EACCES | libc::EPERM) => TunError::NotAllowed { name: name.to_owned() },
        Some(_) | None => TunError::Io { name: name.to_owned(), source: error },
    }
}

fn attach_error(name: &str, error: io::Error) -> TunError {
    match error.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => TunError::NotAllowed { name: name.to_owned() },
        // EINVAL means that an interface with this name exists and is not a TUN.
        Some(libc::EBUSY | libc::EEXIST | libc::EINVAL) => TunError::Taken { name: name.to_owned() },
        Some(_) | None => TunError::Io { name: name.to_owned(), source: error },
    }
}

/// Returns the request for a layer 3 interface `name` whose packets have a virtio header.
fn request(name: &str) -> libc::ifreq {
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru {
            // The flags are below 2^15, so they fit into a short.
            ifru_flags: (libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short,
        },
    };
    for (slot, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *slot = byte as libc::c_char;
    }
    request
}

/// Creates the interface `name` and attaches the open device to it.
fn set_interface(file: &File, name: &str) -> io::Result<()> {
    let mut request = request(name);
    #[expect(unsafe_code, reason = "TUNSETIFF has no safe wrapper")]
    // SAFETY: the descriptor is open. TUNSETIFF reads and writes one `ifreq`, and `request` outlives the call.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF as _, &raw mut request) };
    nix::errno::Errno::result(result)?;
    Ok(())
}

fn is_attached_to(file: &File, name: &str) -> bool {
    let mut found = request("");
    #[expect(unsafe_code, reason = "TUNGETIFF has no safe wrapper")]
    // SAFETY: the descriptor is open. TUNGETIFF writes one `ifreq`, and `found` outlives the call.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNGETIFF as _, &raw mut found) };
    result == 0 && found.ifr_name == request(name).ifr_name
}

fn enable_offloads(file: &File) {
    let offloads = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6 | libc::TUN_F_TSO_ECN;
    #[expect(unsafe_code, reason = "TUNSETOFFLOAD has no safe wrapper")]
    // SAFETY: the descriptor is open, and the argument is an integer. On failure, the kernel does the segmentation.
    unsafe {
        libc::ioctl(file.as_raw_fd(), libc::TUNSETOFFLOAD as _, libc::c_ulong::from(offloads))
    };
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn rejects_invalid_interface_names() {
        for name in ["", "a-name-of-16-char", "a/b", "a b", "%d", "."] {
            assert_matches!(Tun::open(name), Err(TunError::Name { .. }), "{name:?}");
        }
    }

    #[test]
    fn missing_device_error_suggests_modprobe() {
        let error = open_error("shoal0", io::Error::from_raw_os_error(libc::ENOENT));
        assert!(error.to_string().contains("modprobe tun"));
    }
}

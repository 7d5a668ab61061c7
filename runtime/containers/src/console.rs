//! Receives and resizes pseudo-terminals, and passes file descriptors over Unix sockets.
//!
//! An OCI runtime creates the terminal inside the container and sends its master end to a socket. runc calls this
//! socket `--console-socket` and describes it in its documentation on terminals.

use std::fs;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::size_of;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;

use nix::cmsg_space;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, UnixAddr, recvmsg, sendmsg};

use super::WindowSize;

/// Maximum number of descriptors in one message, enough for the three standard streams.
pub(super) const DESCRIPTORS_MAX: usize = 3;

/// The socket on which an OCI runtime delivers a terminal. Dropping it removes the socket file.
pub(super) struct ConsoleSocket {
    listener: UnixListener,
    /// The path is absolute because OCI runtimes change their working directory.
    pub(super) path: PathBuf,
    name: &'static str,
}

impl ConsoleSocket {
    /// Creates the socket in the working directory. The absolute path could be too long for a socket address.
    pub(super) fn bind(name: &'static str) -> io::Result<Self> {
        let _ = fs::remove_file(name);
        let listener = UnixListener::bind(name)?;
        listener.set_nonblocking(true)?;
        Ok(Self { listener, path: std::env::current_dir()?.join(name), name })
    }

    /// Returns the terminal's master end. This does not block, so call it after the OCI runtime has succeeded.
    pub(super) fn receive(&self) -> io::Result<OwnedFd> {
        let (stream, _) = self.listener.accept()?;
        let (_, mut descriptors) = receive(&stream, &mut [0; 4096])?;
        descriptors.pop().ok_or_else(|| io::Error::other("the container's runtime sent no terminal"))
    }
}

impl Drop for ConsoleSocket {
    fn drop(&mut self) {
        let _ = fs::remove_file(self.name);
    }
}

/// Sets the size of a terminal. The kernel notifies the terminal's programs with SIGWINCH.
#[expect(unsafe_code, reason = "setting the terminal size requires an ioctl")]
pub(super) fn resize(master: BorrowedFd<'_>, size: WindowSize) -> io::Result<()> {
    let size = libc::winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: The pointer refers to a valid `winsize`, which the kernel only reads.
    match unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Sends `bytes` and attaches `descriptors` to the first byte.
pub(super) fn send(stream: &UnixStream, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let raw: Vec<RawFd> = descriptors.iter().map(|descriptor| descriptor.as_raw_fd()).collect();
    let rights = [ControlMessage::ScmRights(&raw)];
    let control = if raw.is_empty() { &[][..] } else { &rights };

    let sent = sendmsg::<UnixAddr>(stream.as_raw_fd(), &[IoSlice::new(bytes)], control, MsgFlags::MSG_NOSIGNAL, None)?;
    io::Write::write_all(&mut &*stream, &bytes[sent..])
}

/// Receives available data. Returns the number of bytes (0 at end of stream) and any attached descriptors.
#[expect(unsafe_code, reason = "received descriptors have no owner yet")]
pub(super) fn receive(stream: &UnixStream, buffer: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut space = cmsg_space!([RawFd; DESCRIPTORS_MAX]);
    debug_assert!(space.capacity() >= DESCRIPTORS_MAX * size_of::<RawFd>());
    let mut slices = [IoSliceMut::new(buffer)];
    let message = recvmsg::<UnixAddr>(stream.as_raw_fd(), &mut slices, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)?;

    let mut owned = Vec::new();
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(descriptors) = control {
            // SAFETY: The kernel has just created these descriptors for this process, so nothing else owns them.
            owned.extend(descriptors.into_iter().map(|descriptor| unsafe { OwnedFd::from_raw_fd(descriptor) }));
        }
    }
    Ok((message.bytes, owned))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn descriptors_arrive_with_their_bytes() {
        let (one, two) = UnixStream::pair().unwrap();
        let (mut reader, writer) = std::io::pipe().unwrap();
        send(&one, b"hello", &[writer.as_fd()]).unwrap();
        drop(writer);

        let mut buffer = [0; 16];
        let (length, mut descriptors) = receive(&two, &mut buffer).unwrap();
        assert_eq!((&buffer[..length], descriptors.len()), (&b"hello"[..], 1));

        std::fs::File::from(descriptors.remove(0)).write_all(b"through").unwrap();
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        assert_eq!(text, "through");
    }
}

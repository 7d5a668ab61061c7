//! The protocol between the daemon and the proxy process, over a Unix socket.
//!
//! Each message is a 32-bit length followed by JSON, and can carry listening sockets. The proxy answers every
//! [`Command`] with a [`Status`]. A daemon sends [`Command::Hello`] and [`Command::Retire`] to the proxy of any other
//! release, so those two and [`Status`] must stay compatible. It sends the other commands only to its own binary.

use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::TcpListener;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;

use crate::{Credentials, FailingTask, Scheme, Series, ServiceMetrics, Table};

const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;
const SOCKETS_MAX: usize = 2;

#[derive(Debug, Serialize, Deserialize)]
pub enum Command {
    /// Asks for the listening sockets, which are attached to the answer.
    Hello,
    /// Asks for the metrics, which the other answers omit.
    Metrics,
    Table(Table),
    Credentials(Credentials),
    /// Replaces the listening sockets with the attached sockets, which have these schemes.
    Listen(Vec<Scheme>),
    /// Makes the process stop listening, and exit when its last connection ends or after this time. If the command is
    /// repeated, the earliest time applies.
    Retire {
        within_ms: u64,
    },
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// Identifies the binary that the process runs.
    pub build: String,
    pub pid: i32,
    /// Whether the process has stopped accepting clients for good.
    pub is_retired: bool,
    /// The number of open client connections.
    pub connections: u64,
    pub services: BTreeMap<String, ServiceMetrics>,
    pub traffic: Vec<Series>,
    pub failing_tasks: Vec<FailingTask>,
    /// The reason why the logs cannot be written.
    pub log_failure: Option<String>,
    /// The problems with the command, such as certificates that cannot be used.
    pub errors: Vec<String>,
}

pub async fn send(stream: &mut UnixStream, message: &impl Serialize, sockets: &[&TcpListener]) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let length = u32::try_from(json.len()).map_err(io::Error::other)?.to_be_bytes();
    let sockets: Vec<RawFd> = sockets.iter().map(|socket| socket.as_raw_fd()).collect();

    let send_length = || {
        let rights = [ControlMessage::ScmRights(&sockets)];
        let rights = if sockets.is_empty() { &[][..] } else { &rights };
        Ok(sendmsg::<()>(stream.as_raw_fd(), &[IoSlice::new(&length)], rights, MsgFlags::MSG_NOSIGNAL, None)?)
    };
    let sent = stream.async_io(Interest::WRITABLE, send_length).await?;

    stream.write_all(&length[sent..]).await?;
    stream.write_all(&json).await
}

pub async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<(T, Vec<TcpListener>)> {
    let mut length = [0; 4];
    let receive_length = || receive_with_sockets(stream.as_raw_fd(), &mut length);
    let (received, sockets) = stream.async_io(Interest::READABLE, receive_length).await?;
    stream.read_exact(&mut length[received..]).await?;

    let length = u32::from_be_bytes(length) as usize;
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::other(format!("a message of {length} bytes is too large")));
    }

    let mut json = vec![0; length];
    stream.read_exact(&mut json).await?;
    Ok((serde_json::from_slice(&json)?, sockets))
}

#[allow(unsafe_code, reason = "nix returns received file descriptors as plain numbers")]
fn receive_with_sockets(stream: RawFd, buffer: &mut [u8]) -> io::Result<(usize, Vec<TcpListener>)> {
    let mut space = nix::cmsg_space!([RawFd; SOCKETS_MAX]);
    let mut buffers = [IoSliceMut::new(buffer)];
    let message = recvmsg::<()>(stream, &mut buffers, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)?;

    let mut sockets = Vec::new();
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(descriptors) = control {
            for descriptor in descriptors {
                // SAFETY: The kernel has just created this descriptor for this process, so nothing else owns it.
                sockets.push(unsafe { OwnedFd::from_raw_fd(descriptor) }.into());
            }
        }
    }
    Ok((message.bytes, sockets))
}

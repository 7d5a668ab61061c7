//! Handles client connections to the shim. The sockets are non-blocking, so the shim never waits for a client.

use std::io::{self, Write as _};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use serde::Serialize;

use super::super::console;
use super::super::protocol::{LINE_BYTES_MAX, Request, line};

pub(super) struct Client {
    stream: UnixStream,
    received: Vec<u8>,
    descriptors: Vec<OwnedFd>,
}

impl Client {
    /// Wraps a new connection and sends the greeting.
    pub(super) fn greet<T: Serialize>(stream: UnixStream, greeting: &T) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        let mut client = Self { stream, received: Vec::new(), descriptors: Vec::new() };
        client.stream.write_all(&line(greeting))?;
        Ok(client)
    }

    /// Reads all available data. After an error, the client must be dropped.
    pub(super) fn receive(&mut self) -> io::Result<()> {
        let mut buffer = [0; 4096];
        loop {
            match console::receive(&self.stream, &mut buffer) {
                Ok((0, _)) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok((length, descriptors)) => {
                    self.received.extend_from_slice(&buffer[..length]);
                    self.descriptors.extend(descriptors);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }

            if self.received.len() > LINE_BYTES_MAX || self.descriptors.len() > console::DESCRIPTORS_MAX {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
        }
    }

    /// Returns the next complete request that was received.
    pub(super) fn next_request(&mut self) -> Option<Result<Request, serde_json::Error>> {
        let end = self.received.iter().position(|byte| *byte == b'\n')?;
        let request: Vec<u8> = self.received.drain(..=end).collect();
        if self.received.is_empty() {
            self.received = Vec::new();
        }
        Some(serde_json::from_slice(&request))
    }

    /// Returns the descriptors that came with the current request.
    pub(super) fn take_descriptors(&mut self) -> Vec<OwnedFd> {
        std::mem::take(&mut self.descriptors)
    }

    pub(super) fn reply<T: Serialize>(&self, reply: &T, descriptor: Option<BorrowedFd<'_>>) -> io::Result<()> {
        console::send(&self.stream, &line(reply), &descriptor.into_iter().collect::<Vec<_>>())
    }

    /// Duplicates the connection, so that a reply can be sent later.
    pub(super) fn clone_stream(&self) -> io::Result<UnixStream> {
        self.stream.try_clone()
    }

    pub(super) fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

/// Sends a reply and ignores errors, because the client may have disconnected.
pub(super) fn send_reply<T: Serialize>(mut stream: &UnixStream, reply: &T) {
    let _ = stream.write_all(&line(reply));
}

//! Attaches clients to the input, terminal and output of a container's main process.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use nix::fcntl::{FcntlArg, fcntl};
use tokio::net::unix::pipe;

use super::super::protocol::{Reply, Request, line};
use super::super::{RuntimeError, WindowSize, console};
use super::exec::{ExecOutput, connect, read_reply, receiver, sender, unexpected};
use super::{Handle, Runtime, io_error};

/// The size of a tap's pipe. The container waits for a reader that falls further behind. This is the kernel's default
/// maximum pipe size.
const TAP_BYTES: i32 = 1 << 20;

impl Runtime {
    /// Opens the standard input or terminal of a container that was created with `stdin`. Output goes to the log.
    pub async fn attach(&self, id: &str) -> Result<pipe::Sender, RuntimeError> {
        let handle = self.require(id)?;
        let refused = |reason: String| RuntimeError::Shim { id: id.to_owned(), reason };
        let failed = io_error(format!("open the input of container {id}"));

        let response = tokio::task::spawn_blocking(move || {
            let stream = connect(&handle)?;
            console::send(&stream, &line(&Request::Attach), &[])?;
            read_reply(&stream)
        });

        match response.await.unwrap_or_else(|error| Err(io::Error::other(error))) {
            Ok((Reply::Attached, Some(descriptor))) => sender(descriptor).map_err(failed),
            Ok((Reply::Refused(reason), _)) => Err(refused(reason)),
            Ok(_) => Err(refused("sent an unexpected reply".to_owned())),
            Err(error) => Err(failed(error)),
        }
    }

    /// Returns live copies of a container's standard output and, unless it has a terminal, its standard error.
    ///
    /// The container waits for a slow reader, so drop a stream that is not read. A stream can still be read to its end
    /// after the container has been removed.
    pub async fn tap(&self, id: &str, terminal: bool) -> Result<(ExecOutput, Option<ExecOutput>), RuntimeError> {
        let handle = self.require(id)?;
        let failed = io_error(format!("read the output of container {id}"));

        let response = tokio::task::spawn_blocking(move || request_tap(&handle, terminal)).await;
        let (reply, out, err) = response.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(failed)?;

        match reply {
            Reply::Done => {
                let open = |end| receiver(end).map_err(io_error(format!("read the output of container {id}")));
                Ok((open(out)?, err.map(open).transpose()?))
            }
            reply => Err(unexpected(id, reply)),
        }
    }

    /// Closes a container's standard input as soon as all attached clients have closed their ends.
    pub async fn close_stdin(&self, id: &str) -> Result<(), RuntimeError> {
        self.request_done(id, Request::CloseStdin).await
    }

    /// Sets the size of a container's terminal.
    pub async fn resize(&self, id: &str, size: WindowSize) -> Result<(), RuntimeError> {
        self.request_done(id, Request::Resize(size)).await
    }
}

/// Asks the shim for a copy of the output. Returns the reply and the read ends of the pipes.
fn request_tap(handle: &Handle, terminal: bool) -> io::Result<(Reply, OwnedFd, Option<OwnedFd>)> {
    let stream = connect(handle)?;
    let (out, out_end) = io::pipe()?;
    let (err, err_end) = io::pipe()?;
    for pipe in [out.as_fd(), err.as_fd()] {
        // If this fails, the default pipe size still works.
        let _ = fcntl(pipe, FcntlArg::F_SETPIPE_SZ(TAP_BYTES));
    }

    let ends = [out_end.as_fd(), err_end.as_fd()];
    console::send(&stream, &line(&Request::Tap), if terminal { &ends[..1] } else { &ends })?;
    let (reply, _) = read_reply(&stream)?;
    Ok((reply, out.into(), (!terminal).then_some(err.into())))
}

//! Defines the protocol between the daemon and a shim: one JSON value per line on the bundle's socket.
//!
//! The shim sends a [`Greeting`] on each new connection. The client then sends [`Request`]s and receives one [`Reply`]
//! per request. When the shim closes the connection it has exited, and the bundle contains the container's exit
//! status. Shims keep running while the daemon is upgraded, so existing names and fields must not change, and new
//! fields need a default.

use std::ffi::OsString;

use serde::{Deserialize, Serialize};

use super::{ExecSpec, FailureKind, Limits, Stats, Tuning, WindowSize};

/// Maximum line length in bytes. The longest lines carry the arguments and environment of an exec.
pub(super) const LINE_BYTES_MAX: usize = 256 * 1024;

/// The first message on the socket that the daemon has passed to the spawner.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Forked {
    Process { pid: i32 },
    Failed { errno: i32 },
}

/// The daemon's answer to [`Forked::Process`]. Carries two descriptors: the bundle's listening socket and `shim.log`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Assignment {
    pub(super) bundle: OsString,
    /// The path of an external OCI runtime, if any.
    pub(super) oci_runtime: Option<OsString>,
}

/// The state of the container when a connection is accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Greeting {
    Created { pid: i32 },
    Running { pid: i32, started_at_ms: u64 },
    Failed(Failure),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Request {
    Start,
    Signal(i32),
    /// Runs a command in the container. Carries three descriptors for its standard streams, unless it has a terminal.
    Exec {
        spec: ExecSpec,
        size: Option<WindowSize>,
    },
    /// Signals a command that was started by [`Request::Exec`] on any connection.
    SignalExec {
        pid: i32,
        signal: i32,
    },
    /// Requests the write end of the container's standard input, or its terminal.
    Attach,
    /// Copies all future output to the pipes whose write ends are attached: one for standard output and one for
    /// standard error, or a single pipe if the container has a terminal. A full pipe makes the container wait.
    Tap,
    /// Closes the shim's copy of standard input. The container sees EOF once all attached clients have closed theirs.
    CloseStdin,
    Resize(WindowSize),
    Stats,
    Processes,
    /// Changes the resource settings of the container's cgroup.
    Update {
        limits: Limits,
        tuning: Box<Tuning>,
    },
    /// Freezes or thaws the container.
    SetFrozen(bool),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Reply {
    Started {
        started_at_ms: u64,
    },
    Done,
    Refused(String),
    Failed(Failure),
    /// The command is running. Carries the descriptor of its terminal, if any. [`Reply::ExecEnded`] follows on the
    /// same connection.
    Executed {
        pid: i32,
    },
    ExecEnded {
        code: i32,
        signal: Option<i32>,
    },
    /// Carries the descriptor of the container's standard input or terminal.
    Attached,
    Stats(Box<Stats>),
    Processes(Vec<i32>),
}

/// The reason why a container or an exec command could not start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Failure {
    pub(super) kind: FailureKind,
    pub(super) message: String,
}

impl Failure {
    pub(super) fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    pub(super) fn host(message: impl Into<String>) -> Self {
        Self::new(FailureKind::Host, message)
    }

    /// Returns a closure for `map_err` that creates the message "cannot {doing}: {error}".
    pub(super) fn doing<E: std::fmt::Display>(kind: FailureKind, doing: &str) -> impl Fn(E) -> Self {
        move |error| Self::new(kind, format!("cannot {doing}: {error}"))
    }
}

/// Encodes a message as one line.
pub(super) fn line<T: Serialize>(message: &T) -> Vec<u8> {
    let mut bytes = serde_json::to_vec(message).expect("messages contain only enums, strings and integers");
    bytes.push(b'\n');
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newlines_in_messages_are_escaped() {
        let failure = Greeting::Failed(Failure::host("one\ntwo"));
        let bytes = line(&failure);
        assert_eq!(bytes.iter().filter(|byte| **byte == b'\n').count(), 1);
        assert_eq!(serde_json::from_slice::<Greeting>(&bytes).unwrap(), failure);
    }
}

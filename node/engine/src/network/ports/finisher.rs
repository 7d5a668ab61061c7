//! The process that keeps copying a daemon's proxied TCP connections after that daemon has exited for a restart.
//!
//! It exits when the last connection is closed. The connections do not depend on the next daemon.

use std::future::pending;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::{CommandExt, parent_id};
use std::process::{Command, ExitCode, Stdio};

use anyhow::Context;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::splice::Splice;

/// The first argument of the process.
pub const FINISHER: &str = "finish-connections";

/// Starts the process and waits until it has taken the connections.
pub(super) fn start(connections: &[Splice]) -> io::Result<()> {
    let sockets: Vec<[RawFd; 2]> =
        connections.iter().map(|one| [one.client.as_raw_fd(), one.task.as_raw_fd()]).collect();

    // Do not use the executable's path, because an upgrade may already have replaced that file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("shoal").arg(FINISHER).process_group(0);
    let mut finisher = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;

    finisher.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?.write_all(&serde_json::to_vec(&sockets)?)?;
    // The process writes one byte when it is ready.
    finisher.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?.read_exact(&mut [0])
}

/// Runs the process. Standard input lists the parent's file descriptors for each connection.
pub fn finisher_main() -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let finished = runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(finish()));
    if finished.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

async fn finish() -> anyhow::Result<()> {
    let sockets: Vec<[RawFd; 2]> = serde_json::from_reader(io::stdin().lock())?;
    let daemon = pidfd_open(Pid::from_raw(parent_id() as i32).context("no parent process")?, PidfdFlags::empty())?;
    let take = |socket| TcpStream::from_std(pidfd_getfd(&daemon, socket, PidfdGetfdFlags::empty())?.into());

    let mut connections = JoinSet::new();
    for [client, task] in sockets {
        let splice = Splice { client: take(client)?, task: take(task)? };
        // If the task's node dies, the firewall rules reset the connection.
        connections.spawn(async move { splice.run(pending()).await });
    }

    io::stdout().write_all(b"\n")?;
    while connections.join_next().await.is_some() {}
    Ok(())
}

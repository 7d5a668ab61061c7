//! Implements the spawner, the single-threaded process from which a daemon's shims are forked.
//!
//! The loader modifies about 2 MiB of the program when it relocates it, and forked shims share these pages.
//!
//! For each shim, the daemon sends one byte with a connected socket to the spawner's standard input. The new process
//! reports its PID on that socket, and only then receives its [`Assignment`]. The spawner therefore never holds data
//! or files of a container. It must not use random numbers or hash maps, because all shims would inherit their seeds.

use std::assert_matches;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};

use nix::sys::prctl;
use nix::sys::signal::{SigHandler, Signal, signal};
use nix::sys::socket::{Backlog, listen};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{ForkResult, dup2_stderr, dup2_stdin, dup2_stdout, fork, getpid, setgroups, setsid};

use super::clients::send_reply;
use super::command_line::CommandLine;
use crate::console;
use crate::protocol::{Assignment, Forked};

/// What a forked process needs to run as a shim.
pub(super) struct NewShim {
    pub(super) assignment: Assignment,
    pub(super) daemon: UnixStream,
    pub(super) listener: UnixListener,
}

/// Forks shims, and returns a value in each of them. Returns `None` in the spawner when the daemon has gone, and in a
/// forked process that the daemon no longer wants.
#[expect(unsafe_code, reason = "fork is unsafe with multiple threads, and this process has one")]
pub(super) fn fork_shims() -> io::Result<Option<NewShim>> {
    let requests = take_socket()?;
    let command_line = CommandLine::locate()?;
    command_line.set(&[OsStr::new("spawn")]);
    prctl::set_name(c"shoal-spawner")?;

    // libcontainer lets a user without supplementary groups inherit the shim's groups, which may be root's groups.
    setgroups(&[])?;
    umask(Mode::from_bits_truncate(0o022));
    // The kernel reaps the shims. They report their results in their bundles.
    set_child_signal(SigHandler::SigIgn)?;

    loop {
        let (length, mut descriptors) = console::receive(&requests, &mut [0])?;
        if length == 0 {
            return Ok(None);
        }
        // If the socket was lost, the daemon sees its end close and asks again.
        let Some(daemon) = descriptors.pop().map(UnixStream::from) else { continue };

        // SAFETY: This process is single-threaded.
        match unsafe { fork() } {
            Ok(ForkResult::Parent { .. }) => {}
            Ok(ForkResult::Child) => {
                drop(requests);
                return become_shim(daemon, &command_line);
            }
            Err(errno) => send_reply(&daemon, &Forked::Failed { errno: errno as i32 }),
        }
    }
}

/// Takes the daemon's socket from standard input, and closes all other descriptors except standard error.
#[expect(unsafe_code, reason = "descriptors inherited through exec have no owner")]
fn take_socket() -> io::Result<UnixStream> {
    // SAFETY: Nothing in this process owns a descriptor above 2 yet. On older kernels the call fails harmlessly.
    unsafe { libc::syscall(libc::SYS_close_range, 3, libc::c_int::MAX, 0) };

    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    let null = File::options().read(true).write(true).open("/dev/null")?;
    dup2_stdin(&null)?;
    dup2_stdout(&null)?;
    Ok(UnixStream::from(socket))
}

#[expect(unsafe_code, reason = "setting a signal's action is unsafe for handler functions")]
fn set_child_signal(action: SigHandler) -> io::Result<()> {
    assert_matches!(action, SigHandler::SigIgn | SigHandler::SigDfl);
    // SAFETY: The action is not a function.
    unsafe { signal(Signal::SIGCHLD, action) }?;
    Ok(())
}

/// Detaches a forked process from the spawner, and waits for its assignment.
fn become_shim(daemon: UnixStream, command_line: &CommandLine) -> io::Result<Option<NewShim>> {
    set_child_signal(SigHandler::SigDfl)?;
    prctl::set_child_subreaper(true)?;
    prctl::set_name(c"shoal-shim")?;
    // This must precede the reply, because the daemon kills a shim through its process group.
    setsid()?;
    send_reply(&daemon, &Forked::Process { pid: getpid().as_raw() });

    let mut line = vec![0];
    let descriptors = match console::receive(&daemon, &mut line) {
        Ok((0, _)) => return Ok(None),
        Ok((_, descriptors)) => descriptors,
        // The daemon closed the socket without reading the reply.
        Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
        Err(error) => return Err(error),
    };
    let Ok([listener, log]) = <[OwnedFd; 2]>::try_from(descriptors) else {
        return Err(io::Error::other("the daemon sent no socket and log"));
    };
    dup2_stderr(&log)?;

    // The daemon sends nothing else on this socket, so the buffer cannot swallow a request.
    BufReader::new(&daemon).read_until(b'\n', &mut line)?;
    let assignment: Assignment = serde_json::from_slice(&line)?;

    let mut arguments = vec![assignment.bundle.as_os_str(), OsStr::new("run")];
    arguments.extend(assignment.oci_runtime.as_deref());
    command_line.set(&arguments);

    // Calling `listen` again puts this process into the socket's credentials, which the daemon uses to kill the shim.
    let listener = UnixListener::from(listener);
    listen(&listener, Backlog::MAXCONN)?;
    Ok(Some(NewShim { assignment, daemon, listener }))
}

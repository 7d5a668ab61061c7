//! Implements Docker's `--init` without a separate init binary.
//!
//! The container's first process forks just before it executes the command. The child executes the command. The
//! parent keeps only the standard descriptors open, forwards signals, reaps orphans, and exits with the command's
//! status.

use std::io;

use nix::errno::Errno;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, kill, sigprocmask};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, fork, setpgid};

use super::report;

/// Forks the process and returns only in the child.
#[expect(unsafe_code, reason = "fork is unsafe with multiple threads, and this process has one")]
pub(super) fn fork_command() -> io::Result<()> {
    // Block signals before the fork, so that none is lost before the parent starts to wait.
    SigSet::all().thread_block()?;
    // In a shared PID namespace, this process is not PID 1 and must ask for the orphans.
    let _ = nix::sys::prctl::set_child_subreaper(true);

    // SAFETY: This process is single-threaded, and the parent branch never returns.
    match unsafe { fork() }? {
        ForkResult::Child => {
            // The command gets its own foreground process group, so that Ctrl-C reaches only the command.
            let _ = setpgid(Pid::from_raw(0), Pid::from_raw(0));
            take_foreground();
            sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None)?;
            Ok(())
        }
        ForkResult::Parent { child } => {
            report::close_inherited();
            reap(child)
        }
    }
}

#[expect(unsafe_code, reason = "nix needs a borrowed descriptor, but standard input may be closed")]
fn take_foreground() {
    // SAFETY: The call takes only integers and fails harmlessly without a terminal. The caller has blocked SIGTTOU.
    unsafe { libc::tcsetpgrp(0, libc::getpgrp()) };
}

/// Waits for signals. Reaps children after SIGCHLD, and forwards all other signals to the command.
#[expect(unsafe_code, reason = "close_range, sigwaitinfo and real-time signals have no safe wrappers")]
fn reap(command: Pid) -> ! {
    // SAFETY: This function never returns, and nothing in it uses a descriptor above 2.
    unsafe { libc::syscall(libc::SYS_close_range, 3, libc::c_int::MAX, 0) };

    let all = SigSet::all();
    loop {
        // SAFETY: The signal set is valid, and the info pointer may be null.
        let signal = unsafe { libc::sigwaitinfo(all.as_ref(), std::ptr::null_mut()) };
        if signal == libc::SIGCHLD {
            reap_children(command);
        } else if signal > 0 {
            // SAFETY: The call takes only integers.
            unsafe { libc::kill(command.as_raw(), signal) };
        }
    }
}

/// Reaps all exited children. If the command has exited, this process exits with the same status.
fn reap_children(command: Pid) {
    loop {
        match waitpid(None, Some(nix::sys::wait::WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, code)) if pid == command => std::process::exit(code),
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == command => exit_with_signal(signal),
            Ok(WaitStatus::StillAlive) | Err(Errno::ECHILD) => return,
            Ok(_) | Err(_) => {}
        }
    }
}

/// Tries to die from the signal that killed the command, and otherwise exits with 128 + its number. The kernel does
/// not deliver a signal to PID 1 unless the process has a handler for it.
fn exit_with_signal(signal: Signal) -> ! {
    let _ = kill(Pid::this(), signal);
    std::process::exit(128 + signal as i32)
}

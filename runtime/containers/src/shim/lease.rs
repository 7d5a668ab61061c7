//! Stops a container when its daemon has not renewed the container's lease in time.
//!
//! The shim can block for any time, on its log or on a mount of the container. The lease is therefore watched by a
//! child process, which only reads the modification time of the lease file and sends signals. Time is measured with
//! `CLOCK_BOOTTIME`, which includes suspend and cannot be set.

use std::time::{Duration, SystemTime};
use std::{fs, io, process, ptr};

use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{ForkResult, Pid, fork, getpid, getppid};

use super::super::Lease;
use super::super::cgroup::Cgroup;
use super::send;

/// The signal with which the watchdog tells the shim that the lease has expired.
pub(super) const EXPIRED: Signal = Signal::SIGUSR1;

/// The interval between checks of the lease file.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the watchdog, and the lease timeout with it. The caller must have blocked [`EXPIRED`], and must kill the
/// watchdog as soon as it has reaped `container`, whose PID can then be reused.
#[expect(unsafe_code, reason = "fork is unsafe with multiple threads, and this process has one")]
pub(super) fn start_watchdog(lease: &Lease, container: Pid, cgroup: &Cgroup) -> io::Result<Pid> {
    let shim = getpid();
    // SAFETY: This process is single-threaded.
    if let ForkResult::Parent { child } = unsafe { fork() }? {
        return Ok(child);
    }

    let _ = prctl::set_name(c"shoal-lease");
    // The watchdog has copies of the shim's sockets, so it must not outlive the shim.
    if prctl::set_pdeathsig(Signal::SIGKILL).is_ok() && getppid() == shim {
        // The grace period starts at the expiry. After a long freeze, another node may already run the replacement,
        // and a stop signal would make the container flush outdated data.
        let kill_at = wait_for_expiry(lease) + Duration::from_millis(lease.grace_ms);
        let _ = kill(shim, EXPIRED);
        if since_boot() < kill_at {
            let _ = send(container, lease.signal);
            sleep_until(kill_at);
        }

        let _ = send(container, libc::SIGKILL);
        cgroup.kill();
    }
    process::exit(0)
}

/// Returns the time at which the lease has expired.
fn wait_for_expiry(lease: &Lease) -> Duration {
    let timeout = Duration::from_millis(lease.timeout_ms);
    let mut last_touched = touched(lease);
    let mut expires_at = since_boot() + timeout;
    loop {
        sleep_until(expires_at.min(since_boot() + CHECK_INTERVAL));

        // Check the timeout before the file. After a long suspend, the container must stop even if the file is new.
        let now = since_boot();
        if now >= expires_at {
            return expires_at;
        }

        let touched = touched(lease);
        if touched.is_some() && touched != last_touched {
            last_touched = touched;
            expires_at = now + timeout;
        }
    }
}

fn touched(lease: &Lease) -> Option<SystemTime> {
    fs::metadata(&lease.file).and_then(|metadata| metadata.modified()).ok()
}

/// Returns the time since boot, including time spent in suspend.
#[expect(unsafe_code, reason = "the standard library has no clock that includes suspend")]
fn since_boot() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: The pointer refers to a valid `timespec` that outlives the call.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &mut time) };
    assert!(result == 0, "CLOCK_BOOTTIME exists since Linux 2.6.39: {}", io::Error::last_os_error());
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or_default())
}

/// Sleeps until a time since boot. If the machine is suspended at that time, this returns as soon as it resumes.
#[expect(unsafe_code, reason = "the standard library has no clock that includes suspend")]
fn sleep_until(deadline: Duration) {
    let time = libc::timespec { tv_sec: deadline.as_secs().cast_signed(), tv_nsec: deadline.subsec_nanos().into() };
    while since_boot() < deadline {
        // SAFETY: The pointer refers to a valid `timespec`, and an absolute sleep needs no second one.
        unsafe { libc::clock_nanosleep(libc::CLOCK_BOOTTIME, libc::TIMER_ABSTIME, &time, ptr::null_mut()) };
    }
}

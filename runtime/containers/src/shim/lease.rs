//! Stops a container when its daemon has not renewed the container's lease in time.
//!
//! The daemon renews the lease by touching a file. Time is measured with `CLOCK_BOOTTIME`, which includes suspend and
//! cannot be set. Once the stop signal has been sent, the container is stopped even if the daemon returns.

use std::fs;
use std::io;
use std::time::{Duration, SystemTime};

use super::super::Lease;

/// The interval between checks of the lease file.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The state of a container's lease.
#[derive(Debug)]
pub(super) struct LeaseWatch {
    lease: Lease,
    touched: Option<SystemTime>,
    /// The time since boot at which the file's modification time last changed.
    renewed_at: Duration,
    /// The time since boot at which the stop signal was sent.
    stop_sent_at: Option<Duration>,
    killed: bool,
}

impl LeaseWatch {
    /// Starts the lease timeout now.
    pub(super) fn new(lease: Lease) -> Self {
        let touched = touched(&lease);
        Self { lease, touched, renewed_at: since_boot(), stop_sent_at: None, killed: false }
    }

    /// Checks the lease file and returns the signal to send, if any.
    pub(super) fn check(&mut self) -> Option<i32> {
        let now = since_boot();
        if let Some(stop_sent_at) = self.stop_sent_at {
            let grace_expired = now.saturating_sub(stop_sent_at) >= Duration::from_millis(self.lease.grace_ms);
            if self.killed || !grace_expired {
                return None;
            }
            self.killed = true;
            return Some(libc::SIGKILL);
        }

        // Check the timeout before the file. After a long suspend, the container must stop even if the file is new.
        let since_renewal = now.saturating_sub(self.renewed_at);
        if since_renewal >= Duration::from_millis(self.lease.timeout_ms) {
            self.stop_sent_at = Some(now);
            return Some(self.lease.signal);
        }

        let touched = touched(&self.lease);
        if touched.is_some() && touched != self.touched {
            self.touched = touched;
            self.renewed_at = now;
        }
        None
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

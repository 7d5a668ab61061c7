//! Limits how many containers are created at the same time.
//!
//! Hundreds of concurrent creations would share the CPU and all finish late. On a busy host their shims would time
//! out, and every creation would have to start again.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::{ContainerSpec, MountSource};

/// A creation that is still running after this time releases its permit, unless the CPU is busy. The creation may be
/// stuck, for example on a mount whose server is unreachable.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(1);

static CORES: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
static PERMITS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(*CORES + 1));
/// Containers that mount a share have their own queue, so that an unreachable server delays no other container.
static SHARE_PERMITS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(*CORES + 1));

/// Waits for a permit and then runs `creation`.
pub(super) async fn throttled<T>(spec: &ContainerSpec, creation: impl Future<Output = T>) -> T {
    let is_busy = || std::fs::read_to_string("/proc/loadavg").ok().and_then(|load| runnable(&load)) > Some(*CORES);
    let has_share = spec.mounts.iter().any(|mount| matches!(mount.source, MountSource::Volume { from: Some(_), .. }));
    let permits: &Semaphore = if has_share { &SHARE_PERMITS } else { &PERMITS };
    with_permit(permits, PERMIT_TIMEOUT, is_busy, creation).await
}

async fn with_permit<T>(
    permits: &Semaphore,
    permit_timeout: Duration,
    is_busy: impl Fn() -> bool,
    work: impl Future<Output = T>,
) -> T {
    let permit = permits.acquire().await;
    let mut work = std::pin::pin!(work);
    loop {
        match timeout(permit_timeout, &mut work).await {
            Ok(done) => return done,
            Err(_) if is_busy() => {}
            Err(_) => break,
        }
    }

    drop(permit);
    work.await
}

/// Returns the number of runnable threads from the text of `/proc/loadavg`.
fn runnable(load: &str) -> Option<usize> {
    load.split([' ', '/']).nth(3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn permit_is_kept_only_while_host_is_busy() {
        let permits = Semaphore::new(1);
        let interval = Duration::from_millis(1);
        let checks = Cell::new(0);
        let is_busy = || checks.replace(checks.get() + 1) < 3;

        tokio::select! {
            biased;
            () = with_permit(&permits, interval, is_busy, std::future::pending()) => unreachable!("never finishes"),
            seen = with_permit(&permits, interval, is_busy, async { checks.get() }) => assert_eq!(seen, 4),
        }
        assert_eq!(runnable("75.37 40.01 9.50 12/981 4711\n"), Some(12));
    }
}

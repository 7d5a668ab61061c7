//! Protects the daemon, the proxy and the host from containers that use too much memory.

use std::time::Duration;

use shoal_containers::{memory, reserve};
use shoal_sys::supervisor;

/// The time between two checks of the limit. For this long, containers cannot use memory that the host has just freed.
const INTERVAL: Duration = Duration::from_millis(500);

/// Starts to keep `reserve_bytes` free, or the default amount.
pub(super) fn protect(reserve_bytes: Option<u64>) -> anyhow::Result<()> {
    let half = memory::total_bytes() / 2;
    anyhow::ensure!(
        reserve_bytes.is_none_or(|bytes| bytes <= half),
        "--memory-reserve must not exceed half of this host's memory, which is {} MiB",
        half >> 20
    );

    if !reserve::can_lower_oom_score() {
        tracing::warn!(
            "cannot protect the daemon and the shims from the OOM killer: give the daemon CAP_SYS_RESOURCE, or set \
             memory limits for all containers"
        );
    }

    reserve::enable(reserve_bytes);
    supervisor::spawn_thread("memory-reserve", || {
        let mut has_failed = false;
        loop {
            let result = reserve::enforce();
            if !has_failed && let Err(error) = &result {
                tracing::warn!(%error, "cannot limit the memory of all containers: set a limit for each container");
            }
            has_failed = result.is_err();
            std::thread::sleep(INTERVAL);
        }
    });
    Ok(())
}

//! Returns the heap's free pages to the kernel.
//!
//! glibc releases only the end of each arena. Records that stay for days are scattered among short-lived allocations,
//! so the free pages between them would otherwise add up.

use std::time::Duration;

const INTERVAL: Duration = Duration::from_mins(1);

pub(super) async fn trim_regularly() {
    loop {
        tokio::time::sleep(INTERVAL).await;
        // The call waits for the lock of each arena.
        let _ = tokio::task::spawn_blocking(trim).await;
    }
}

#[expect(unsafe_code, reason = "malloc_trim has no safe wrapper")]
fn trim() {
    // SAFETY: The call takes only an integer, and is thread-safe.
    unsafe {
        nix::libc::malloc_trim(0);
    }
}

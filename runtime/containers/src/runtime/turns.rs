//! Turns at making containers: few at a time.
//!
//! Input: creations, and how busy the processor is. Output: when each begins. Hundreds at once would share the
//! processor and all end late; on a busy host so late that their shims count as dead, and all begin again.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

/// After this, one that does not wait for the processor gives up its place: it may hang, as on a mount whose server is
/// gone.
const TURN: Duration = Duration::from_secs(1);

static CORES: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
static PLACES: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(*CORES + 1));

/// Makes a container once it is its turn.
pub(super) async fn in_turn<T>(creation: impl Future<Output = T>) -> T {
    let is_busy = || std::fs::read_to_string("/proc/loadavg").ok().and_then(|load| runnable(&load)) > Some(*CORES);
    take_turn(&PLACES, TURN, is_busy, creation).await
}

async fn take_turn<T>(
    places: &Semaphore,
    turn: Duration,
    is_busy: impl Fn() -> bool,
    work: impl Future<Output = T>,
) -> T {
    let (place, mut work) = (places.acquire().await, std::pin::pin!(work));
    loop {
        match timeout(turn, &mut work).await {
            Ok(done) => return done,
            Err(_) if is_busy() => {}
            Err(_) => break,
        }
    }
    drop(place);
    work.await
}

/// Returns how many threads want to run now.
fn runnable(load: &str) -> Option<usize> {
    load.split([' ', '/']).nth(3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn the_next_waits_for_one_that_is_slow_on_a_busy_host_but_not_for_one_that_hangs() {
        let (places, turn, looks) = (Semaphore::new(1), Duration::from_millis(1), Cell::new(0));
        let is_busy = || looks.replace(looks.get() + 1) < 3;
        tokio::select! {
            biased;
            () = take_turn(&places, turn, is_busy, std::future::pending()) => unreachable!("it hangs"),
            seen = take_turn(&places, turn, is_busy, async { looks.get() }) => assert_eq!(seen, 4),
        }
        assert_eq!(runnable("75.37 40.01 9.50 12/981 4711\n"), Some(12));
    }
}

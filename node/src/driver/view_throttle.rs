//! The pace of the views: in a long burst of changes, many share one computation.
//!
//! Input: what computing them takes, and who wants to read them. Output: when the driver computes them next. All that
//! follows the views works anew at each, on every node and for every report of any node: without a pace that takes the
//! processor from the tasks whose start is being reported. A few changes, and whoever [hurries](Hurry), never wait.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

/// A computation earns a pause that is so many times as long.
const PAUSE_FACTOR: u32 = 200;
/// The longest pause: well below the time for which a task is drained.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// So much of pauses may be put off.
const CREDIT: Duration = Duration::from_secs(2);
/// How long a reader waits for a driver that waits for its disk.
const REFRESH_WAIT_MAX: Duration = Duration::from_millis(500);

/// When the views are computed next.
#[derive(Debug)]
pub struct ViewThrottle {
    /// When all pauses that were earned would be over.
    rested: Instant,
    is_late: watch::Sender<bool>,
    asked: Arc<Notify>,
}

/// The way to have the views computed now, if they are late. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ViewRefresh {
    is_late: watch::Receiver<bool>,
    asked: Arc<Notify>,
}

impl Default for ViewThrottle {
    fn default() -> Self {
        Self { rested: Instant::now(), is_late: watch::Sender::new(false), asked: Arc::default() }
    }
}

impl ViewThrottle {
    /// Returns the way to cut a pause short.
    pub fn view_refresh(&self) -> ViewRefresh {
        ViewRefresh { is_late: self.is_late.subscribe(), asked: Arc::clone(&self.asked) }
    }

    /// Returns `true` if they may be computed now. If not, they are late, and will be [due](Self::due).
    pub fn allows(&mut self, now: Instant) -> bool {
        let allows = self.rested <= now + CREDIT;
        if !allows {
            self.set_late(true);
        }
        allows
    }

    /// Notes that they were computed and published, which took so long.
    pub fn computed(&mut self, now: Instant, took: Duration) {
        self.rested = self.rested.clamp(now, now + CREDIT) + (took * PAUSE_FACTOR).min(PAUSE_MAX);
        self.set_late(false);
    }

    /// Returns when views that are late have to be computed.
    pub async fn due(&self) {
        if !*self.is_late.borrow() {
            return std::future::pending().await;
        }
        tokio::select! {
            () = sleep_until(self.rested - CREDIT) => {}
            () = self.asked.notified() => {}
        }
    }

    fn set_late(&self, late: bool) {
        self.is_late.send_if_modified(|was| std::mem::replace(was, late) != late);
    }
}

impl ViewRefresh {
    /// Returns once the views show all that the node has heard until now.
    pub async fn catch_up(&self) {
        let mut is_late = self.is_late.clone();
        if *is_late.borrow_and_update() {
            self.asked.notify_one();
            let _ = timeout(REFRESH_WAIT_MAX, is_late.changed()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// Uses up the credit at one moment, and returns how many computations that took.
    fn spend(pace: &mut ViewThrottle, now: Instant, each: Duration) -> usize {
        std::iter::from_fn(|| pace.allows(now).then(|| pace.computed(now, each))).count()
    }

    #[test]
    fn a_few_changes_never_wait_and_a_burst_waits_by_what_it_costs() {
        for (each, free, pause) in [(100, 101, 20), (1_000_000, 11, 200)] {
            let (mut pace, now) = (ViewThrottle::default(), Instant::now());
            assert_eq!(spend(&mut pace, now, Duration::from_micros(each)), free);
            assert_eq!([pause - 1, pause].map(|ms| pace.allows(now + Duration::from_millis(ms))), [false, true]);
        }
    }

    #[tokio::test]
    async fn a_reader_gets_late_views_at_once() {
        let (mut pace, now) = (ViewThrottle::default(), Instant::now() + Duration::from_secs(3_600));
        let view_refresh = pace.view_refresh();
        assert_eq!(view_refresh.catch_up().now_or_never(), Some(()));
        spend(&mut pace, now, PAUSE_MAX);
        assert_eq!(pace.due().now_or_never(), None);
        let mut read = std::pin::pin!(view_refresh.catch_up());
        assert_eq!(((&mut read).now_or_never(), pace.due().now_or_never()), (None, Some(())));
        pace.computed(now, PAUSE_MAX);
        assert_eq!((read.now_or_never(), pace.due().now_or_never()), (Some(()), None));
    }
}

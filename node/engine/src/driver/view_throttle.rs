//! Limits how often the views are computed during a long burst of changes.
//!
//! Any report from any node can change the views, and every component that follows the views then runs again. Without
//! a limit, that work takes CPU time from the very tasks whose start is being reported. The throttle adds a pause in
//! proportion to the time that the last computation took. Short bursts are not delayed, and a reader can end a pause
//! with [`ViewRefresh`].

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

/// Each computation adds a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 200;
/// The longest pause for one computation. It is well below the time for which a task is drained.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// Pauses only take effect once they add up to more than this.
const CREDIT: Duration = Duration::from_secs(2);
/// How long a reader waits for fresh views, for example while the driver is blocked on the disk.
const REFRESH_WAIT_MAX: Duration = Duration::from_millis(500);

/// Decides when the views are computed next.
#[derive(Debug)]
pub struct ViewThrottle {
    /// The time at which all accumulated pauses would end.
    rested: Instant,
    /// The time at which late views are computed, even if no reader asks for them.
    scheduled: Option<Instant>,
    is_late: watch::Sender<bool>,
    asked: Arc<Notify>,
}

/// A handle that requests an immediate computation of late views. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct ViewRefresh {
    is_late: watch::Receiver<bool>,
    asked: Arc<Notify>,
}

impl Default for ViewThrottle {
    fn default() -> Self {
        Self { rested: Instant::now(), scheduled: None, is_late: watch::Sender::new(false), asked: Arc::default() }
    }
}

impl ViewThrottle {
    pub fn view_refresh(&self) -> ViewRefresh {
        ViewRefresh { is_late: self.is_late.subscribe(), asked: Arc::clone(&self.asked) }
    }

    /// Returns `true` if the views may be computed now. Otherwise marks them as late, so that [`Self::due`] completes.
    pub fn allows(&mut self, now: Instant) -> bool {
        let allows = self.rested <= now + CREDIT;
        if !allows {
            self.postpone(self.rested - CREDIT);
        }
        allows
    }

    /// Marks the views as late, and lets [`Self::due`] complete no later than `until`.
    pub fn postpone(&mut self, until: Instant) {
        self.scheduled = Some(self.scheduled.map_or(until, |earlier| earlier.min(until)));
        self.set_late(true);
    }

    /// Marks the views as late, but lets [`Self::due`] complete only if a reader asks for them.
    pub fn wait_for_reader(&self) {
        self.set_late(true);
    }

    /// Records that the views were published and that computing them took `took`.
    pub fn computed(&mut self, now: Instant, took: Duration) {
        self.rested = self.rested.clamp(now, now + CREDIT) + (took * PAUSE_FACTOR).min(PAUSE_MAX);
        self.scheduled = None;
        self.set_late(false);
    }

    /// Completes when late views must be computed.
    pub async fn due(&self) {
        if !*self.is_late.borrow() {
            return std::future::pending().await;
        }
        tokio::select! {
            () = sleep_until(self.scheduled.unwrap_or(self.rested)), if self.scheduled.is_some() => {}
            () = self.asked.notified() => {}
        }
    }

    fn set_late(&self, late: bool) {
        self.is_late.send_if_modified(|was| std::mem::replace(was, late) != late);
    }
}

impl ViewRefresh {
    /// Waits until the views include everything that the node has received so far, or until the wait times out.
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

    /// Uses up the credit at a single instant and returns the number of computations that were allowed.
    fn spend(throttle: &mut ViewThrottle, now: Instant, each: Duration) -> usize {
        let mut count = 0;
        while throttle.allows(now) {
            throttle.computed(now, each);
            count += 1;
        }
        count
    }

    #[test]
    fn burst_is_delayed_in_proportion_to_cost() {
        for (each, free, pause) in [(100, 101, 20), (1_000_000, 11, 200)] {
            let mut throttle = ViewThrottle::default();
            let now = Instant::now();

            assert_eq!(spend(&mut throttle, now, Duration::from_micros(each)), free);
            assert!(!throttle.allows(now + Duration::from_millis(pause - 1)));
            assert!(throttle.allows(now + Duration::from_millis(pause)));
        }
    }

    #[tokio::test]
    async fn idle_views_wait_for_a_reader() {
        let throttle = ViewThrottle::default();
        throttle.wait_for_reader();
        assert!(timeout(Duration::from_millis(20), throttle.due()).await.is_err());

        assert_eq!(throttle.view_refresh().catch_up().now_or_never(), None);
        assert_eq!(throttle.due().now_or_never(), Some(()));
    }

    #[tokio::test]
    async fn postponed_views_keep_the_earliest_deadline() {
        let mut throttle = ViewThrottle::default();
        for seconds in [3_600, 0, 3_600] {
            throttle.postpone(Instant::now() + Duration::from_secs(seconds));
        }
        assert!(timeout(Duration::from_mins(1), throttle.due()).await.is_ok());
    }

    #[tokio::test]
    async fn refresh_ends_the_pause() {
        let mut throttle = ViewThrottle::default();
        let now = Instant::now() + Duration::from_hours(1);
        let view_refresh = throttle.view_refresh();
        assert_eq!(view_refresh.catch_up().now_or_never(), Some(()));

        spend(&mut throttle, now, PAUSE_MAX);
        assert_eq!(throttle.due().now_or_never(), None);

        let mut read = std::pin::pin!(view_refresh.catch_up());
        assert_eq!((&mut read).now_or_never(), None);
        assert_eq!(throttle.due().now_or_never(), Some(()));

        throttle.computed(now, PAUSE_MAX);
        assert_eq!(read.now_or_never(), Some(()));
        assert_eq!(throttle.due().now_or_never(), None);
    }
}

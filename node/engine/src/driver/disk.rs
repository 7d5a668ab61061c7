//! Waits for the disk without making the node look dead.
//!
//! The core must not run until its records are durable. If that takes long, the driver answers the probes of other
//! members itself, and keeps all messages for later. It renews the lease while the others consider the node alive.

use std::time::Duration;

use shoal_mesh::transport::TransportEvent;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

use super::Driver;
use super::roll_call::RollCall;
use super::stalls::STALL_MAX;

/// A write that takes longer than this would delay the response to a probe too much.
const SLOW: Duration = Duration::from_millis(100);

/// The time between two roll calls. The lease lasts long enough for several of them to fail.
const ROLL_CALL_INTERVAL: Duration = Duration::from_secs(3);

/// The limit for the messages that are kept. Anti-entropy makes up for the others.
const BACKLOG_BYTES_MAX: usize = 4 << 20;

impl Driver {
    /// Runs a blocking operation on another thread, and returns its result.
    pub(super) async fn on_disk<T: Send + 'static>(
        &mut self,
        events: &mut mpsc::Receiver<TransportEvent>,
        operation: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let mut work = tokio::task::spawn_blocking(operation);
        let result = tokio::select! {
            biased;
            result = &mut work => result,
            () = self.answer_probes(events) => work.await,
        };

        match result {
            Ok(value) => value,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }

    /// Answers nothing while the disk has hung for too long. An idle core writes nothing, so it would never notice.
    pub(super) async fn wait_for_hung_disk(&mut self) {
        if self.must_hand_over(Duration::ZERO) {
            log_handover();
            while self.stalled_disks.is_overdue() {
                sleep(SLOW).await;
            }
        }
    }

    fn must_hand_over(&self, waited: Duration) -> bool {
        self.stalled_disks.must_hand_over(waited, self.core.membership().others_up())
    }

    async fn answer_probes(&mut self, events: &mut mpsc::Receiver<TransportEvent>) {
        let began = Instant::now();
        sleep(SLOW).await;

        let mut roll_calls = interval_at(Instant::now() + ROLL_CALL_INTERVAL, ROLL_CALL_INTERVAL);
        roll_calls.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut roll_call = RollCall::default();
        let mut kept_bytes = 0;
        while !self.must_hand_over(began.elapsed()) {
            tokio::select! {
                _ = roll_calls.tick() => {
                    let membership = self.core.membership();
                    if roll_call.rules_out_failover(membership) {
                        self.lease.renew();
                    } else if roll_call.has_begun() {
                        self.lease.doubt();
                    }

                    let ping = roll_call.begin();
                    for member in membership.others_up() {
                        self.transport.send(*member, ping.clone());
                    }
                }
                event = events.recv() => {
                    let Some(event) = event else { return };
                    if let TransportEvent::Message { from, bytes } = &event {
                        // This cannot wait: it decides which manager sends alerts, and whether to hand over.
                        if self.stalled_disks.receive(*from, bytes) {
                            continue;
                        }
                        if let Some(response) = self.core.answer_probe(from, bytes) {
                            self.transport.send(*from, response);
                        }
                        roll_call.receive(self.core.membership().own().id, *from, bytes);
                        kept_bytes += bytes.len();
                        if kept_bytes > BACKLOG_BYTES_MAX {
                            continue;
                        }
                    }
                    self.backlog.push(event);
                }
            }
        }
        log_handover();
    }
}

fn log_handover() {
    tracing::error!("the disk has not responded for {STALL_MAX:?}; other nodes will take over the tasks");
}

#[cfg(test)]
mod tests {
    use shoal_mesh::transport::testing::Node;

    use super::*;
    use crate::driver::lease::Lease;
    use crate::driver::stalls::MESSAGE;
    use crate::driver::tests::single_core;
    use crate::driver::{Clock, UnownedParts};
    use crate::store::{DataDirectory, Store};
    use crate::testing::cluster::node;

    #[tokio::test(flavor = "multi_thread")]
    async fn stall_of_another_node_is_noticed_during_a_write() {
        let folder = tempfile::tempdir().unwrap();
        let clock = Clock::start();
        let (store, _) = Store::open(&DataDirectory::open(folder.path()).unwrap(), [3; 32]).unwrap();
        let (tasks, _orders) = mpsc::unbounded_channel();
        let lease = Lease::new(folder.path().join("lease"));
        let transport = Node::founder().transport;
        let (mut driver, _views) =
            Driver::new(single_core(clock), clock, store, UnownedParts::default(), transport, tasks, lease);

        let (sender, mut events) = mpsc::channel(1);
        assert!(sender.try_send(TransportEvent::Message { from: node(2), bytes: MESSAGE.to_vec() }).is_ok());
        drop(sender);
        driver.answer_probes(&mut events).await;

        assert_eq!(driver.stalled_disks.nodes(), [node(2)].into());
        assert!(driver.backlog.is_empty(), "the message must not count again after the write");
    }
}

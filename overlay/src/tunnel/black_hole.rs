//! Makes QUIC notice that a path has stopped carrying datagrams of the size in use.
//!
//! quinn lowers its path MTU after four runs of lost packets that contain only long packets. Task traffic may never
//! produce such runs, because its long and short packets are often lost together. After a loss, the [`Watcher`]
//! therefore sends long probes between short ones. If the long probes arrive, they change nothing. See
//! `docs/internals/protocol.md#quic-datagrams`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use quinn::Connection;
use shoal_sys::supervisor;
use tokio::time::{sleep, timeout};

use crate::tunnel::datagrams;
use crate::tunnel::endpoint::{DATAGRAM_BYTES_MIN, OVERHEAD};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The number of checks after the last long packet. QUIC needs a few round trips to declare a packet lost.
const CHECKS: u8 = 20;
/// The number of runs of lost packets that quinn requires.
const LONG_PROBES: usize = 4;
/// A probe of this size fits every path, but QUIC cannot add it to the packet of a long probe.
const SHORT_PROBE_BYTES: usize = 128;
/// Lets QUIC send each probe separately, because the kernel drops a whole batch if one datagram is too long.
const PROBE_GAP: Duration = Duration::from_millis(2);
/// Limits the probes on a path that loses packets for other reasons.
const PAUSE_AFTER_PROBES: Duration = Duration::from_millis(750);

/// Watches one connection for losses while it carries long packets. An idle connection costs nothing.
pub(super) struct Watcher {
    connection: Connection,
    /// The watching task runs while this is not zero.
    checks_left: Arc<AtomicU8>,
}

impl Watcher {
    pub(super) fn new(connection: Connection) -> Self {
        Self { connection, checks_left: Arc::default() }
    }

    /// Call this before sending a packet of `length` bytes.
    pub(super) fn record_packet(&self, length: usize) {
        let is_long = length > usize::from(DATAGRAM_BYTES_MIN - OVERHEAD);
        if is_long && self.checks_left.swap(CHECKS, Ordering::Relaxed) == 0 {
            let lost_bytes = self.connection.stats().path.lost_bytes;
            let work = watch(self.connection.clone(), Arc::clone(&self.checks_left), lost_bytes);
            // The sending thread also runs the connection, so QUIC gets its turn between two probes.
            supervisor::spawn("tunnel-mtu", work);
        }
    }
}

async fn watch(connection: Connection, checks_left: Arc<AtomicU8>, mut lost_bytes: u64) {
    while timeout(CHECK_INTERVAL, connection.closed()).await.is_err() {
        let path = connection.stats().path;
        let may_have_lost_long_packet = path.lost_bytes - lost_bytes > u64::from(DATAGRAM_BYTES_MIN);
        lost_bytes = path.lost_bytes;

        // Lost probes count as losses too, so the probes are repeated until they arrive or the MTU is lowered.
        if may_have_lost_long_packet && path.current_mtu > DATAGRAM_BYTES_MIN {
            send_probes(&connection).await;
            sleep(PAUSE_AFTER_PROBES).await;
        }

        if checks_left.fetch_sub(1, Ordering::Relaxed) == 1 {
            return;
        }
    }
}

async fn send_probes(connection: &Connection) {
    send_probe(connection, SHORT_PROBE_BYTES).await;
    for _ in 0..LONG_PROBES {
        let Some(fits) = connection.max_datagram_size() else { return };
        send_probe(connection, fits).await;
        send_probe(connection, SHORT_PROBE_BYTES).await;
    }
}

async fn send_probe(connection: &Connection, length: usize) {
    // If the queue is full, QUIC would drop a task's packet to make room.
    if connection.datagram_send_buffer_space() >= length {
        // This fails only if the connection is closed, or if its MTU has just been lowered.
        let _ = connection.send_datagram(datagrams::padding(length).into());
    }
    sleep(PROBE_GAP).await;
}

//! Computes how long a suspect has to refute before it is declared down.
//!
//! The time starts at twice the timeout and shrinks to the timeout with the logarithm of the number of independent
//! accusers (Lifeguard §4.2). If no other member could accuse the suspect, it starts at the timeout, as in memberlist.
//! A lost connection or a silent host shortens it further. See `docs/internals/membership.md#suspicion`.

use alloc::collections::BTreeSet;
use core::time::Duration;

use super::health::Health;
use crate::clock::Instant;
use crate::id::NodeId;

/// The number of additional accusers that shorten the timeout, as in memberlist. Small clusters expect fewer.
const CONFIRMATIONS_MAX: usize = 3;
/// `log(c + 1) / log(k + 1)` in thousandths, for `k` expected (row) and `c` received (column) confirmations.
const SHARE: [[u64; CONFIRMATIONS_MAX + 1]; CONFIRMATIONS_MAX + 1] =
    [[1_000; CONFIRMATIONS_MAX + 1], [0, 1_000, 1_000, 1_000], [0, 631, 1_000, 1_000], [0, 500, 792, 1_000]];

/// The suspicion of one member. It ends when the member refutes or is declared down.
#[derive(Clone, Debug)]
pub(super) struct Suspicion {
    started: Instant,
    shortest: Duration,
    longest: Duration,
    accusers: BTreeSet<NodeId>,
    expected: usize,
    at_most: Option<Instant>,
    /// The deadline while the suspect's host is silent. Unlike `at_most`, it can be withdrawn.
    while_silent: Option<Instant>,
}

impl Suspicion {
    /// Starts a suspicion. `nodes` is the number of members that are up, including the suspect.
    ///
    /// A fully confirmed suspicion lasts for `timeout`, or longer in a large cluster. If this node's own health is
    /// bad, an unconfirmed suspicion lasts twice as long as usual.
    pub(super) fn new(now: Instant, accuser: NodeId, timeout: Duration, health: Health, nodes: usize) -> Self {
        let shortest = scaled(timeout, nodes);
        Self {
            started: now,
            shortest,
            longest: shortest * if health.is_well() { 2 } else { 4 },
            accusers: BTreeSet::from([accuser]),
            expected: nodes.saturating_sub(2).min(CONFIRMATIONS_MAX),
            at_most: None,
            while_silent: None,
        }
    }

    /// Adds an accuser. Returns `true` if that shortens the timeout, so other members should learn of it.
    pub(super) fn confirm(&mut self, accuser: NodeId) -> bool {
        self.accusers.len() <= self.expected && self.accusers.insert(accuser)
    }

    /// Returns one of the accusers.
    pub(super) fn accuser(&self) -> Option<NodeId> {
        self.accusers.first().copied()
    }

    /// Returns `true` if a second node accuses the suspect, or if there is no other node that could.
    pub(super) fn is_shared(&self) -> bool {
        self.accusers.len() > 1 || self.expected == 0
    }

    /// Sets or withdraws the timeout for a silent host. A deadline in the past would look like a pause of this node.
    pub(super) fn set_silent_timeout(&mut self, now: Instant, timeout: Option<Duration>) {
        self.while_silent = timeout.map(|timeout| self.while_silent.unwrap_or(now.max(self.started + timeout)));
    }

    pub(super) fn started(&self) -> Instant {
        self.started
    }

    /// Ends the suspicion no later than `deadline`.
    pub(super) fn cap(&mut self, deadline: Instant) {
        self.at_most = Some(self.at_most.map_or(deadline, |earlier| earlier.min(deadline)));
    }

    /// Extends the suspicion by the time for which this node was paused.
    pub(super) fn extend(&mut self, slept: Duration) {
        self.started = self.started + slept;
        self.at_most = self.at_most.map(|deadline| deadline + slept);
        self.while_silent = self.while_silent.map(|deadline| deadline + slept);
    }

    /// Multiplies the timeout because the suspect has turned out to be slow.
    pub(super) fn relax(&mut self, factor: u32) {
        self.shortest = self.shortest.saturating_mul(factor);
        self.longest = self.longest.saturating_mul(factor);
        self.while_silent = None;
    }

    /// Returns the time at which the member is declared down unless it refutes.
    pub(super) fn deadline(&self) -> Instant {
        let confirmations = (self.accusers.len() - 1).min(self.expected);
        let micros = u64::try_from((self.longest - self.shortest).as_micros()).unwrap_or(u64::MAX);
        let shortened = Duration::from_micros(micros.saturating_mul(SHARE[self.expected][confirmations]) / 1_000);

        let regular = self.started + (self.longest - shortened);
        [self.at_most, self.while_silent].into_iter().flatten().fold(regular, Instant::min)
    }
}

/// Multiplies `timeout` by the base-100 logarithm of the number of nodes, but at least by 1.
///
/// Updates take longer to reach all nodes of a large cluster.
pub(super) fn scaled(timeout: Duration, nodes: usize) -> Duration {
    let log100_thousandths = nodes.max(1).ilog2() * 301 / 2;
    timeout.saturating_mul(log100_thousandths.max(1_000)) / 1_000
}

#[cfg(test)]
mod tests {
    extern crate std;

    use super::*;

    fn id(number: u8) -> NodeId {
        NodeId([number; 32])
    }

    #[test]
    #[expect(clippy::disallowed_types, reason = "the reference computation makes no decisions, so it may use floats")]
    fn accusers_shorten_timeout_as_in_lifeguard() {
        for nodes in 2..40_usize {
            let timeout = Duration::from_secs(3);
            let mut suspicion = Suspicion::new(Instant::default(), id(0), timeout, Health::default(), nodes);
            let expected = (nodes - 2).min(3);
            let longest = 2.0 * scaled(timeout, nodes).as_secs_f64();

            for confirmations in 0..=5_usize {
                let share = if expected == 0 {
                    1.0
                } else {
                    ((confirmations.min(expected) + 1) as f64).ln() / ((expected + 1) as f64).ln()
                };
                let wanted = longest - longest / 2.0 * share;
                let found = suspicion.deadline().as_micros() as f64 / 1e6;
                assert!((wanted - found).abs() < 0.005, "{nodes} nodes, {confirmations}: {found}, not {wanted}");
                assert_eq!(suspicion.confirm(id(confirmations as u8 + 1)), confirmations < expected);
                assert!(!suspicion.confirm(id(0)), "a repeated accuser is not a confirmation");
            }
        }
    }

    #[test]
    fn evidence_caps_and_pause_extends_timeout() {
        let mut suspicion = Suspicion::new(Instant::default(), id(0), Duration::from_secs(3), Health::default(), 3);
        suspicion.cap(Instant::from_micros(500_000));
        suspicion.cap(Instant::from_micros(900_000));
        assert_eq!(suspicion.deadline(), Instant::from_micros(500_000));

        suspicion.extend(Duration::from_secs(10));
        assert_eq!(suspicion.deadline(), Instant::from_micros(10_500_000));
    }

    #[test]
    fn timeout_grows_logarithmically() {
        let second = Duration::from_secs(1);
        assert_eq!(scaled(second, 3), second);
        assert_eq!(scaled(second, 100), second);
        assert_eq!(scaled(second, 1_024), Duration::from_millis(1_505));
        assert!(scaled(second, 10_000) < second * 2);
    }
}

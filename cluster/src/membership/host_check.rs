//! Decides whether the host of a peer has gone silent. The overlay and the simulator send the probes.
//!
//! A check starts when the tunnel to a peer delivers nothing although it should, and ends when it delivers anything.
//! The first probes go only through the tunnel. The later ones also open a TCP connection, which the peer's kernel
//! accepts or refuses even while its daemon is busy, stopped or restarting. See
//! `docs/internals/membership.md#silent-hosts`.

use core::time::Duration;

/// The number of nodes that check the host of a suspect. The other nodes follow the first that declares it down.
/// Checks from all nodes would add to the load of a suspect that is only busy.
pub const CHECKERS: usize = 8;
/// The interval between calls to [`HostCheck::tick`], and the time between two probes on a LAN.
pub const TICK: Duration = Duration::from_millis(100);
/// The time between two probes is at least this many round trips.
const ROUND_TRIPS: u32 = 2;
/// The number of probes that go only through the tunnel.
const TUNNEL_PROBES: u32 = 2;
/// The numbers of unanswered probes that lead to [`Silence::Brief`] and to [`Silence::Lasting`].
const BRIEF_AFTER: u32 = 5;
const LASTING_AFTER: u32 = 9;
/// After this many unanswered probes, the time between two probes is multiplied by [`BACKOFF_FACTOR`].
const BACKOFF_AFTER: u32 = 50;
const BACKOFF_FACTOR: u32 = 10;
/// The ticks without probes after the host has answered. Connections queue up for a daemon that does not accept them.
const REST_TICKS: u32 = 30;

/// How long a host has been silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Silence {
    /// Long enough to send new connections elsewhere.
    Brief,
    /// Long enough to count as evidence of a failure. See [`crate::Input::SilentHosts`].
    Lasting,
}

/// The ways in which a peer is probed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostProbe {
    Tunnel,
    TunnelAndKernel,
}

/// The check of one host. It counts ticks instead of reading a clock, so a pause of this node is not held against the
/// peer.
#[derive(Clone, Debug)]
pub struct HostCheck {
    ticks_per_probe: u32,
    /// The probes since the last answer. The newest one has not had time for an answer yet.
    sent: u32,
    ticks_to_wait: u32,
}

impl HostCheck {
    /// Starts a check, given the measured round-trip time of the tunnel.
    pub fn new(round_trip: Duration) -> Self {
        let ticks = round_trip.saturating_mul(ROUND_TRIPS).as_micros().div_ceil(TICK.as_micros());
        Self { ticks_per_probe: u32::try_from(ticks).unwrap_or(u32::MAX).max(1), sent: 0, ticks_to_wait: 0 }
    }

    /// Returns the probe that is due, if any.
    pub fn tick(&mut self) -> Option<HostProbe> {
        if self.ticks_to_wait > 0 {
            self.ticks_to_wait -= 1;
            return None;
        }

        self.sent = self.sent.saturating_add(1);
        let factor = if self.sent > BACKOFF_AFTER { BACKOFF_FACTOR } else { 1 };
        self.ticks_to_wait = self.ticks_per_probe.saturating_mul(factor) - 1;

        Some(if self.sent > TUNNEL_PROBES { HostProbe::TunnelAndKernel } else { HostProbe::Tunnel })
    }

    /// Records that the peer's kernel has accepted or refused a connection.
    pub fn kernel_answered(&mut self) {
        self.sent = 0;
        self.ticks_to_wait = REST_TICKS;
    }

    /// Returns the result so far.
    pub fn silence(&self) -> Option<Silence> {
        match self.sent.saturating_sub(1) {
            0..BRIEF_AFTER => None,
            BRIEF_AFTER..LASTING_AFTER => Some(Silence::Brief),
            LASTING_AFTER.. => Some(Silence::Lasting),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the milliseconds from the first probe until the check has this result.
    fn millis_until(silence: Silence, round_trip_ms: u64) -> u128 {
        let mut check = HostCheck::new(Duration::from_millis(round_trip_ms));
        let mut ticks = 0;

        check.tick();
        while check.silence() != Some(silence) {
            check.tick();
            ticks += 1;
        }
        (TICK * ticks).as_millis()
    }

    #[test]
    fn timeouts_follow_the_round_trip_time() {
        let round_trips = [0, 50, 150, 5_000];
        assert_eq!(round_trips.map(|time| millis_until(Silence::Brief, time)), [500, 500, 1_500, 50_000]);
        assert_eq!(round_trips.map(|time| millis_until(Silence::Lasting, time)), [900, 900, 2_700, 90_000]);
    }

    #[test]
    fn host_whose_kernel_answers_is_never_silent() {
        let mut check = HostCheck::new(Duration::ZERO);
        let mut connections = 0;

        for _ in 0..100 {
            if check.tick() == Some(HostProbe::TunnelAndKernel) {
                connections += 1;
                check.kernel_answered();
            }
            assert_eq!(check.silence(), None);
        }
        assert_eq!(connections, 3);
    }

    #[test]
    fn long_silence_is_probed_once_per_second() {
        let mut check = HostCheck::new(Duration::ZERO);
        assert_eq!((0..50).filter_map(|_| check.tick()).count(), 50);
        assert_eq!((0..100).filter_map(|_| check.tick()).count(), 10);
        assert_eq!(check.silence(), Some(Silence::Lasting));

        check.kernel_answered();
        assert_eq!(check.silence(), None);
    }
}

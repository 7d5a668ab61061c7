//! Path probing, which finds out whether the data channel reaches the peer and whether full-size datagrams do.
//!
//! An idle channel sends no probes.

/// Probing continues for this many ticks after the last packet, in case traffic stopped because our address changed.
pub(crate) const BUSY_TICKS: u8 = 20;
/// Probes are sent on every tick for this many ticks after the last packet, and then once per this many ticks.
const CALM_TICKS: u8 = 4;
/// The channel falls back to small datagrams when more than this many full-size probes are unanswered.
const UNANSWERED_MAX: u8 = 2;

#[derive(Debug)]
pub(super) struct Path {
    /// Whether the peer has ever answered.
    pub(super) is_open: bool,
    /// The number of authentic datagrams from the peer.
    pub(super) received: u64,
    was_probed: bool,
    unanswered: u8,
    wants_long: bool,
    busy: u8,
    has_traffic: bool,
}

impl Default for Path {
    fn default() -> Self {
        Self {
            is_open: false,
            received: 0,
            was_probed: false,
            unanswered: UNANSWERED_MAX + 1,
            wants_long: true,
            busy: BUSY_TICKS,
            has_traffic: false,
        }
    }
}

impl Path {
    /// Returns `true` if datagrams with a full-size packet reach the peer.
    pub(super) fn fits_full_mtu(&self) -> bool {
        self.unanswered <= UNANSWERED_MAX
    }

    /// Records traffic. `is_long` marks an outgoing packet that is too large for some paths.
    pub(super) fn record_traffic(&mut self, is_long: bool) {
        self.busy = BUSY_TICKS;
        self.has_traffic = true;
        self.wants_long |= is_long;
    }

    /// Records a probe from the peer. Returns `true` if our probes should be repeated now, because the first probes
    /// may have arrived before the peer had set up its end of the channel.
    pub(super) fn probed(&mut self) -> bool {
        !std::mem::replace(&mut self.was_probed, true) && !self.is_open
    }

    pub(super) fn answered(&mut self, is_long: bool) {
        self.is_open = true;
        if is_long {
            self.unanswered = 0;
        }

        // Every node opens a channel to every other node, and many of these channels never carry a packet.
        if !self.has_traffic {
            self.busy = 0;
        }
    }

    /// Returns `true` if no probe will be due before the next packet.
    pub(super) fn is_idle(&self) -> bool {
        self.is_open && self.busy == 0 && !self.wants_long && !self.is_in_doubt()
    }

    fn is_in_doubt(&self) -> bool {
        self.unanswered > 0 && self.fits_full_mtu()
    }

    /// Returns whether a small probe is due and whether a full-size probe is due.
    pub(super) fn tick(&mut self) -> [bool; 2] {
        let is_due = self.busy > BUSY_TICKS - CALM_TICKS || (self.busy > 0 && self.busy.is_multiple_of(CALM_TICKS));
        let due = [is_due, std::mem::take(&mut self.wants_long) || self.is_in_doubt()];

        self.busy = self.busy.saturating_sub(1);
        self.unanswered = self.unanswered.saturating_add(due[1].into());
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_probe_triggers_probes() {
        let mut path = Path::default();
        assert_eq!([(); 2].map(|()| path.probed()), [true, false]);
    }

    #[test]
    fn unused_channel_is_probed_only_until_it_opens() {
        let mut path = Path::default();
        assert_eq!([(); 2].map(|()| path.tick()[0]), [true; 2]);

        path.answered(true);
        assert!(path.is_idle());
        assert!((0..100).all(|_| path.tick() == [false; 2]));

        path.record_traffic(false);
        assert!(!path.is_idle());
        path.answered(false);
        assert_eq!(path.tick(), [true, false]);
    }

    #[test]
    fn detects_mtu_changes_and_goes_idle() {
        let mut path = Path::default();
        path.record_traffic(false);
        path.answered(true);
        assert_eq!([(); 3].map(|()| path.tick()[1] && path.fits_full_mtu()), [true, true, false]);
        assert_eq!((0..100).filter(|_| path.tick() != [false; 2]).count(), 5);

        path.record_traffic(true);
        assert_eq!(path.tick(), [true; 2]);
        path.answered(false);
        assert!(!path.fits_full_mtu());
        path.answered(true);
        assert!(path.fits_full_mtu());
    }
}

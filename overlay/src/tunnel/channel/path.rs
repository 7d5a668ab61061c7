//! The path to a peer: whether the lane gets through, whether long datagrams do, and when to find out.
//!
//! Input: what was sent and heard, and ticks. Output: which probes are due. An idle lane sends nothing.

/// For so many ticks after its last packet a lane tells the peer where it is: its address may be why none comes.
const BUSY_TICKS: u8 = 20;
/// So many ticks after that packet it begins to do so only once in as many.
const CALM_TICKS: u8 = 4;
/// After so many long probes without an answer, datagrams are short.
const UNANSWERED_MAX: u8 = 2;

/// What is known of a path.
#[derive(Debug)]
pub(super) struct Path {
    /// Whether the peer has ever answered.
    pub(super) is_open: bool,
    unanswered: u8,
    wants_long: bool,
    busy: u8,
}

impl Default for Path {
    fn default() -> Self {
        Self { is_open: false, unanswered: UNANSWERED_MAX + 1, wants_long: true, busy: BUSY_TICKS }
    }
}

impl Path {
    /// Returns `true` if datagrams with a packet of the full length arrive.
    pub(super) fn is_wide(&self) -> bool {
        self.unanswered <= UNANSWERED_MAX
    }

    /// Notes a packet; `is_long` if it is to be sent, and not every path takes it whole.
    pub(super) fn carries(&mut self, is_long: bool) {
        self.busy = BUSY_TICKS;
        self.wants_long |= is_long;
    }

    pub(super) fn answered(&mut self, is_long: bool) {
        self.is_open = true;
        if is_long {
            self.unanswered = 0;
        }
    }

    /// Returns whether a short probe is due, and whether a long one.
    pub(super) fn tick(&mut self) -> [bool; 2] {
        let is_in_doubt = self.unanswered > 0 && self.is_wide();
        let is_due = self.busy > BUSY_TICKS - CALM_TICKS || (self.busy > 0 && self.busy.is_multiple_of(CALM_TICKS));
        let due = [is_due, std::mem::take(&mut self.wants_long) || is_in_doubt];
        self.busy = self.busy.saturating_sub(1);
        self.unanswered = self.unanswered.saturating_add(due[1].into());
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_long_packet_is_enough_to_find_a_path_narrow_or_wide_again_and_an_idle_lane_is_silent() {
        let mut path = Path::default();
        path.answered(true);
        assert_eq!([(); 3].map(|()| path.tick()[1] && path.is_wide()), [true, true, false]);
        assert_eq!((0..100).filter(|_| path.tick() != [false; 2]).count(), 5);
        path.carries(true);
        assert_eq!(path.tick(), [true; 2]);
        path.answered(false);
        assert!(!path.is_wide());
        path.answered(true);
        assert!(path.is_wide());
    }
}

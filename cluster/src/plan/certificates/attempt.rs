//! The changes that the steps of an attempt make to the record of an order.
//!
//! The manager writes each change before it takes the step. An attempt that never ends therefore counts as a failure.

use alloc::string::String;

use super::{DAY_MS, HOUR_MS, MINUTE_MS, SECOND_MS, Schedule, WEEK_MS};
use crate::clock::is_in_future;
use crate::intent::model::certificates::{Challenge, History, OpenOrder, Order};

/// The delay after each consecutive failure. The last delay repeats. The second attempt tries the other challenge.
const BACK_OFF_MS: [u64; 9] =
    [3 * SECOND_MS, MINUTE_MS, 5 * MINUTE_MS, 15 * MINUTE_MS, HOUR_MS, 3 * HOUR_MS, 6 * HOUR_MS, 12 * HOUR_MS, DAY_MS];
/// After this many attempts in a row, only the back-off or a user starts the next one. A name whose DNS keeps changing
/// would otherwise reach the 1,152 failures after which Let's Encrypt pauses it.
const EARLY_ATTEMPTS_MAX: u32 = 50;
/// The pause of an attempt whose TXT record has not reached all name servers.
const PROPAGATION_PAUSE_MS: u64 = 10 * SECOND_MS;

/// The reason why an attempt failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub kind: FailureKind,
    pub message: String,
    /// The time from the CA's `Retry-After` header, in milliseconds since the Unix epoch.
    pub retry_after_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The CA or the DNS provider was unreachable, slow or busy. The order stays open.
    Temporary,
    /// The CA rejected the account or the order.
    Refused,
    /// The CA could not validate the challenge.
    Validation,
}

impl Schedule<'_> {
    /// Starts an attempt with the account that has this thumbprint.
    pub fn begin(&self, order: &mut Order, thumbprint: &str) {
        let now_ms = self.now_ms;
        order.open.take_if(|open| open.thumbprint != thumbprint);

        let history = &mut order.history;
        history.ordered_ms.retain(|at_ms| at_ms.saturating_add(3 * HOUR_MS) > now_ms);
        history.failed_ms.retain(|at_ms| at_ms.saturating_add(HOUR_MS) > now_ms);
        history.issued_ms.retain(|at_ms| at_ms.saturating_add(WEEK_MS) > now_ms);
        if order.open.is_none() {
            history.ordered_ms.push(now_ms);
            history.ordered_ms.drain(..history.ordered_ms.len().saturating_sub(super::rate_limits::ORDERS_MAX));
        }

        order.replaces = self.current(&order.host).map(|certificate| certificate.contents);
        order.is_running = true;
        order.is_requested = false;
        order.pauses_all = false;
        if !core::mem::take(&mut order.is_waiting) {
            order.attempts = order.attempts.saturating_add(1);
        }
        order.next_ms = now_ms.saturating_add(self.back_off_ms(order));
    }

    /// Pauses an attempt while its TXT record spreads, so that other hosts get their turn. This is not a failure.
    pub fn wait(&self, order: &mut Order) {
        order.is_running = false;
        order.is_waiting = true;
        order.next_ms = self.now_ms.saturating_add(PROPAGATION_PAUSE_MS);
    }

    /// Ends an attempt that has failed.
    pub fn fail(&self, order: &mut Order, failure: Failure) {
        match failure.kind {
            FailureKind::Temporary => order.turn = order.turn.wrapping_add(1),
            FailureKind::Refused => order.open = None,
            FailureKind::Validation => {
                order.open = None;
                order.challenge = order.challenge.other();
            }
        }

        order.is_running = false;
        order.next_ms = self.now_ms.saturating_add(self.back_off_ms(order));
        order.retry_after_ms = failure.retry_after_ms.unwrap_or(0).min(self.now_ms.saturating_add(WEEK_MS));
        order.error = Some(failure.message);
        order.diagnosis = None;
    }

    /// A certificate with a short lifetime gets several attempts before it expires.
    fn back_off_ms(&self, order: &Order) -> u64 {
        let index = (order.attempts.saturating_sub(1) as usize).min(BACK_OFF_MS.len() - 1);
        let valid = self.current(&order.host).filter(|certificate| certificate.until_ms > self.now_ms);
        let longest_ms = valid.map_or(DAY_MS, |certificate| certificate.lifetime_ms() / 30);
        BACK_OFF_MS[index].min(longest_ms).max(BACK_OFF_MS[0])
    }

    /// Counts the certificate before the order is finalized.
    pub fn finalize(&self, order: &mut Order) {
        let Some(open) = order.open.as_mut().filter(|open| !open.is_counted) else { return };
        open.is_counted = true;
        open.alpn_digest = None;

        let history = &mut order.history;
        history.failed_ms.pop();
        history.issued_ms.push(self.now_ms);
        // The limit looks only at the latest entries, and a CA with short lifetimes adds many.
        history.issued_ms.drain(..history.issued_ms.len().saturating_sub(super::rate_limits::ISSUED_MAX));
        if self.current(&order.host).is_none() {
            history.first_issued_ms = Some(self.now_ms);
        }
    }
}

impl Order {
    /// Records the CA's order, and counts its validation as failed until it has succeeded.
    pub fn opened(&mut self, open: OpenOrder, now_ms: u64) {
        self.open = Some(open);
        self.history.failed_ms.push(now_ms);
    }

    /// Moves the times that a wrong clock has written to the present, and limits each delay to its longest value.
    ///
    /// The delays keep their length, or two managers whose clocks differ would retry in turn without a pause.
    pub(super) fn redate(&mut self, now_ms: u64) {
        let error_ms = if is_in_future(self.write.at_ms, now_ms) { self.write.at_ms - now_ms } else { 0 };
        for (end_ms, longest_ms) in [(&mut self.next_ms, DAY_MS), (&mut self.retry_after_ms, WEEK_MS)] {
            let latest_ms = now_ms.saturating_add(longest_ms);
            *end_ms = end_ms.saturating_sub(error_ms);
            if is_in_future(*end_ms, latest_ms) {
                *end_ms = latest_ms;
            }
        }

        let History { ordered_ms, failed_ms, issued_ms, first_issued_ms } = &mut self.history;
        for at_ms in ordered_ms.iter_mut().chain(failed_ms).chain(issued_ms).chain(first_issued_ms) {
            if is_in_future(*at_ms, now_ms) {
                *at_ms = now_ms;
            }
        }
    }

    /// Ends an attempt whose certificate has been stored.
    pub fn succeeded(&mut self) {
        let fresh = Self::new(&self.directory, &self.host, self.challenge);
        *self = Self { write: self.write, turn: self.turn, history: core::mem::take(&mut self.history), ..fresh };
    }

    /// Ends the attempts because a certificate has arrived that this record may not have counted.
    pub(super) fn succeeded_elsewhere(&mut self, received_ms: u64) {
        if !self.open.as_ref().is_some_and(|open| open.is_counted) {
            self.history.issued_ms.push(received_ms);
        }
        self.succeeded();
    }

    /// Starts again after the host's zone was added or removed. Earlier failures say nothing about the new challenge.
    pub(super) fn switch_to(&mut self, challenge: Challenge) {
        self.challenge = challenge;
        self.is_requested |= self.attempts > 0;
        self.attempts = 0;
        self.is_waiting = false;
        self.open = None;
        self.diagnosis = None;
    }

    /// Stops counting the order of an attempt that has failed before it could ask the CA for one.
    pub fn not_ordered(&mut self) {
        self.pauses_all = true;
        if self.open.is_none() {
            self.history.ordered_ms.pop();
        }
    }

    /// Records the result of a check of DNS and port 80. Once a problem is gone, the next attempt starts early.
    pub fn diagnosed(&mut self, diagnosis: Option<String>) {
        if self.diagnosis.is_some() && diagnosis.is_none() && self.attempts <= EARLY_ATTEMPTS_MAX {
            self.is_requested = true;
            // The check uses port 80, so this challenge is now known to work.
            self.challenge = Challenge::Http;
        }
        self.diagnosis = diagnosis;
    }
}

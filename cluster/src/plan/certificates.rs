//! Decides which certificate serves a host, when the next one is ordered, and which manager orders it.
//!
//! Every manager evaluates these rules on the same records. See `docs/internals/https.md#certificates`.

mod attempt;
mod method;
mod rate_limits;
#[cfg(test)]
mod tests;

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

pub use self::attempt::{Failure, FailureKind};
pub use self::method::{Method, NoMethod, is_rejected_wildcard, private_domain};
pub use self::rate_limits::Limit;
use super::https::Https;
use crate::clock::is_in_future;
use crate::id::NodeId;
use crate::intent::key::Key;
use crate::intent::model::certificates::zones::INTERNAL_DIRECTORY;
use crate::intent::model::certificates::{
    AcmeSettings, Certificate, Certificates, Challenge, Order, Source, SuggestedRenewal, is_certificate,
};
use crate::intent::model::object::{DataSpec, Objects};
use crate::intent::model::table::Row;

const SECOND_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
const WEEK_MS: u64 = 7 * DAY_MS;

/// The lifetime of a certificate from the internal CA, unless it is [provisional](Schedule::provisional_until_ms).
pub const INTERNAL_LIFETIME_MS: u64 = 90 * DAY_MS;
/// The longest time that one attempt may take.
pub const ATTEMPT_MS_MAX: u64 = 3 * MINUTE_MS;
/// An attempt without a write for this long is taken over, even if its manager is up.
const ABANDONED_MS: u64 = 2 * ATTEMPT_MS_MAX;

/// The next attempt for a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextAttempt {
    /// The earliest time, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The rate limit that delays the attempt, if any.
    pub limit: Option<Limit>,
}

/// The state from which orders are scheduled.
#[derive(Clone, Copy, Debug)]
pub struct Schedule<'a> {
    pub records: &'a Certificates,
    pub settings: &'a AcmeSettings,
    pub https: &'a Https,
    pub now_ms: u64,
    /// Whether this node may take [timed steps](crate::knowledge::Step::Timed).
    pub trusts_clock: bool,
}

impl<'a> Schedule<'a> {
    /// Returns the certificate for a host. A user's own certificate takes precedence, even if it has expired.
    pub fn serving(&self, host: &str) -> Option<&'a Certificate> {
        self.own_for(host).or_else(|| self.issued_for(host))
    }

    /// While a wildcard route is being added or removed, the previous certificate is served until the next is issued.
    fn issued_for(&self, host: &str) -> Option<&'a Certificate> {
        let exact = self.records.issued(host);
        let wildcard = host.split_once('.').and_then(|(_, parent)| self.records.issued(&format!("*.{parent}")));

        let preferred_last = if self.ordered_name(host) == host { [wildcard, exact] } else { [exact, wildcard] };
        preferred_last.into_iter().flatten().max_by_key(|certificate| certificate.is_valid_at(self.now_ms))
    }

    /// Prefers a valid certificate, then an exact name, then the latest expiry.
    fn own_for(&self, host: &str) -> Option<&'a Certificate> {
        let rank = |certificate: &&Certificate| {
            let is_exact = certificate.names.iter().any(|name| name == host);
            (certificate.is_valid_at(self.now_ms), is_exact, certificate.until_ms)
        };
        self.records.own().filter(|certificate| certificate.covers(host)).max_by_key(rank)
    }

    /// Returns the record of a host, or a new record if nothing has been ordered recently.
    pub fn order(&self, host: &str) -> Order {
        let directory = &self.directory(host);
        let challenge = match self.records.issued(host).map(|certificate| &certificate.source) {
            Some(Source::Acme { challenge, .. }) => *challenge,
            _ => Challenge::default(),
        };
        let mut order =
            self.records.order(directory, host).cloned().unwrap_or_else(|| Order::new(directory, host, challenge));

        // After a partition, the record of the side that kept failing wins, although the other side has a certificate.
        if let Some(Certificate { contents, source: Source::Acme { received_ms, .. }, .. }) = self.current(host)
            && order.attempts > 0
            && order.replaces != Some(*contents)
        {
            order.succeeded_elsewhere(*received_ms);
        }

        order.redate(self.now_ms);

        let uses_dns = self.method(host) == Ok(Method::Dns);
        if self.settings.is_enabled && uses_dns != (order.challenge == Challenge::Dns) {
            order.switch_to(if uses_dns { Challenge::Dns } else { Challenge::Http });
        }
        order
    }

    /// Returns `true` if the stored record of an order has times from a wrong clock. [`Self::order`] corrects them,
    /// but its delays only start to run when that record is written.
    pub fn is_misdated(&self, order: &Order) -> bool {
        let Some(stored) = self.records.order(&order.directory, &order.host) else { return false };
        let mut corrected = stored.clone();
        corrected.redate(self.now_ms);
        is_in_future(stored.write.at_ms, self.now_ms) || corrected != *stored
    }

    /// Returns the end of the host's certificate if that certificate is not valid yet.
    ///
    /// Either the certificate or this node's clock is wrong, and a lone node cannot tell which. The internal CA
    /// therefore replaces it with a *provisional* certificate, which lasts as long and so is valid in both cases.
    pub fn provisional_until_ms(&self, host: &str) -> Option<u64> {
        let certificate = self.current(host)?;
        is_in_future(certificate.from_ms, self.now_ms).then_some(certificate.until_ms)
    }

    /// Returns `true` if a host's certificate should have been renewed a while ago, which is 3 days out of 90.
    pub fn is_overdue(&self, host: &str) -> bool {
        let Some(certificate) = self.records.issued(host) else { return false };
        self.now_ms > self.renewal_ms(certificate).saturating_add(certificate.lifetime_ms() / 30)
    }

    /// Returns the next attempt for a host that a service claims, or `None` if nothing is ordered for the host.
    pub fn next_attempt(&self, order: &Order) -> Option<NextAttempt> {
        let host = order.host.as_str();
        if self.method(host).is_err() || self.own_for(host).is_some() || self.ordered_name(host) != host {
            return None;
        }

        let current = self.current(&order.host);
        let wanted_ms = if order.is_requested || order.is_running && order.open.is_some() {
            0
        } else if order.attempts > 0 {
            order.next_ms
        } else {
            current.map_or(0, |certificate| self.renewal_ms(certificate))
        };

        let wanted = NextAttempt { at_ms: wanted_ms, limit: None };
        let limit = rate_limits::latest(self.records, order, current, self.now_ms);
        let limit = limit.filter(|(end_ms, _)| *end_ms > wanted_ms.max(self.now_ms));
        Some(limit.map_or(wanted, |(at_ms, limit)| NextAttempt { at_ms, limit: Some(limit) }))
    }

    /// Returns the manager that must run an attempt now. `managers` are the managers that are up.
    pub fn due_on(&self, order: &Order, managers: &BTreeSet<NodeId>) -> Option<NodeId> {
        let is_due = self.next_attempt(order)?.at_ms <= self.now_ms;
        // A wrong clock must not replace a certificate that works, but a host without one has nothing to lose.
        let may_start = self.trusts_clock || self.serving(&order.host).is_none();
        if is_due && may_start { self.manager(order, managers) } else { None }
    }

    /// Returns the manager that is responsible for a host.
    ///
    /// One manager normally handles all hosts, so that it counts the limits that hosts share exactly. The next manager
    /// takes over a host if the CA was unreachable, because the cause may be one manager's network.
    pub fn manager(&self, order: &Order, managers: &BTreeSet<NodeId>) -> Option<NodeId> {
        if self.is_running(order, managers) {
            return Some(order.write.author);
        }
        managers.iter().nth((order.turn as usize).checked_rem(managers.len())?).copied()
    }

    /// Returns `true` if a manager that is up is in the middle of an attempt.
    pub fn is_running(&self, order: &Order, managers: &BTreeSet<NodeId>) -> bool {
        let is_recent = self.now_ms.abs_diff(order.write.at_ms) < ABANDONED_MS;
        order.is_running && is_recent && managers.contains(&order.write.author)
    }

    /// Returns the host's certificate from the configured CA.
    pub fn current(&self, host: &str) -> Option<&'a Certificate> {
        let is_configured = |certificate: &&Certificate| match &certificate.source {
            Source::Acme { directory, .. } => *directory == self.directory(host),
            Source::Secret { .. } => false,
        };
        self.records.issued(host).filter(is_configured)
    }

    /// A certificate is renewed when its CA suggests, or else after two thirds of its lifetime.
    ///
    /// It is also kept for a part of its lifetime after it was received. Otherwise a manager whose clock is far ahead,
    /// or a CA that always suggests the past or issues for the future, would cause one order after another.
    fn renewal_ms(&self, certificate: &Certificate) -> u64 {
        let lifetime_ms = certificate.lifetime_ms();
        let usual_ms = certificate.until_ms - lifetime_ms / 3;
        let Source::Acme { host, directory, received_ms, .. } = &certificate.source else { return usual_ms };
        let received_ms = if is_in_future(*received_ms, self.now_ms) { 0 } else { *received_ms };

        let is_provisional = directory.starts_with(INTERNAL_DIRECTORY) && lifetime_ms > INTERNAL_LIFETIME_MS;
        if is_provisional || is_in_future(certificate.from_ms, self.now_ms) {
            return received_ms.saturating_add(DAY_MS);
        }

        let latest_ms = certificate.until_ms - lifetime_ms / 10;
        let kept_ms = received_ms.saturating_add(lifetime_ms / 3);
        let wanted_ms = match self.records.renewals.get(host) {
            _ if received_ms >= usual_ms => kept_ms,
            Some(renewal) if renewal.contents == certificate.contents => {
                time_within(renewal).min(latest_ms).max(received_ms + lifetime_ms / 1_000)
            }
            Some(_) | None => usual_ms.max(kept_ms).min(latest_ms),
        };
        wanted_ms.max(received_ms.saturating_add(SECOND_MS))
    }
}

/// Chooses a time in the CA's window. The id of the contents is random, and the same on all managers.
fn time_within(renewal: &SuggestedRenewal) -> u64 {
    let random = u128::from_le_bytes(renewal.contents.0) as u64;
    renewal.from_ms + random.checked_rem(renewal.until_ms.saturating_sub(renewal.from_ms)).unwrap_or(0)
}

/// The keys of the records that can be removed.
///
/// A certificate is kept until it expires, and an order until no rate limit counts it. Creating a service again
/// therefore orders nothing.
#[derive(Debug, PartialEq, Eq)]
pub struct Unneeded(pub Vec<Key>);

impl Unneeded {
    pub fn find(records: &Certificates, https: &Https, secrets: &Objects<DataSpec>, now_ms: u64) -> Self {
        let hosts: BTreeSet<&str> = https.hosts().collect();

        let certificates = records.stored.iter().filter(|certificate| match &certificate.source {
            Source::Acme { host, .. } => certificate.until_ms < now_ms && !hosts.contains(host.as_str()),
            Source::Secret { name, .. } => {
                !secrets.get(name).is_some_and(|secret| secret.id == certificate.contents && is_certificate(secret))
            }
        });
        let orders = records
            .orders
            .iter()
            .filter(|order| order.write.at_ms.saturating_add(WEEK_MS) < now_ms && !hosts.contains(order.host.as_str()));
        let renewals = records.renewals.iter().filter(|renewal| !hosts.contains(renewal.host.as_str()));
        Self(certificates.map(Row::key).chain(orders.map(Row::key)).chain(renewals.map(Row::key)).collect())
    }
}

//! Keeps the cluster below the rate limits of Let's Encrypt.
//!
//! Other CAs announce their limits with `Retry-After`. Only the limit on failed validations applies to them too.

use alloc::vec::Vec;
use core::fmt;

use super::method::server_of;
use super::{DAY_MS, HOUR_MS, WEEK_MS};
use crate::clock::is_in_future;
use crate::intent::model::certificates::{Certificate, Certificates, LETS_ENCRYPT, Order};

/// Failed validations of one host in an hour. Let's Encrypt allows 5.
const FAILED_MAX: usize = 4;
/// The share of [`FAILED_MAX`] for unrequested attempts. The rest is left for a user who has fixed the cause, or for
/// the other side of a partition.
const FAILED_UNREQUESTED_MAX: usize = 2;
/// Certificates for one host in a week. Let's Encrypt allows 5.
pub(super) const ISSUED_MAX: usize = 4;
/// [`ISSUED_MAX`] does not apply to certificates with a shorter lifetime, which need more frequent renewals.
const SHORT_LIFETIME_MS: u64 = 6 * DAY_MS;
/// New hosts of one registered domain in a week. Let's Encrypt allows 50.
const DOMAIN_HOSTS_MAX: usize = 45;
/// Orders of the account in three hours. Let's Encrypt allows 300.
pub(super) const ORDERS_MAX: usize = 250;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Limit {
    RetryAfter,
    FailedValidations,
    CertificatesOfHost,
    HostsOfDomain,
    Orders,
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RetryAfter => f.write_str("the CA has asked for a pause"),
            Self::FailedValidations => f.write_str("the CA limits the failed validations of a name in one hour"),
            Self::CertificatesOfHost => write!(f, "this name received {ISSUED_MAX} certificates in the last week"),
            Self::HostsOfDomain => write!(f, "this domain got {DOMAIN_HOSTS_MAX} new certificates in the last week"),
            Self::Orders => write!(f, "the cluster has made {ORDERS_MAX} orders in three hours"),
        }
    }
}

/// Returns the limit that ends last, with its end.
///
/// Future times in the records of other hosts are ignored, because shoal never corrects the record of an unused host.
pub(super) fn latest(
    records: &Certificates,
    order: &Order,
    current: Option<&Certificate>,
    now_ms: u64,
) -> Option<(u64, Limit)> {
    let mut ends = Vec::from([(order.retry_after_ms, Limit::RetryAfter)]);
    let history = &order.history;
    let of_ca = records.orders.iter().filter(|other| other.directory == order.directory);
    let of_ca = of_ca.filter(|other| !is_in_future(other.write.at_ms, now_ms));

    let pausing = of_ca.clone().filter(|other| other.pauses_all);
    let pausing = pausing.filter(|other| !is_in_future(other.retry_after_ms, now_ms.saturating_add(WEEK_MS)));
    ends.extend(pausing.map(|other| (other.retry_after_ms, Limit::RetryAfter)));

    // An open order has already been counted.
    if order.open.is_none() {
        let failed_max = if order.is_requested { FAILED_MAX } else { FAILED_UNREQUESTED_MAX };
        ends.push((end_ms(history.failed_ms.iter().copied(), failed_max, HOUR_MS), Limit::FailedValidations));
    }

    if order.open.is_none() && server_of(&order.directory) == server_of(LETS_ENCRYPT) {
        let ordered = of_ca.clone().flat_map(|other| other.history.ordered_ms.iter().copied());
        ends.push((end_ms(ordered, ORDERS_MAX, 3 * HOUR_MS), Limit::Orders));

        if current.is_none_or(|certificate| certificate.lifetime_ms() >= SHORT_LIFETIME_MS) {
            ends.push((end_ms(history.issued_ms.iter().copied(), ISSUED_MAX, WEEK_MS), Limit::CertificatesOfHost));
        }

        if current.is_none() {
            let domain = registered_domain(&order.host);
            let others = of_ca.filter(|other| other.host != order.host && registered_domain(&other.host) == domain);
            // A running attempt may be about to get a certificate.
            let firsts = others.filter_map(|other| {
                other.history.first_issued_ms.or_else(|| other.is_running.then_some(other.write.at_ms))
            });
            ends.push((end_ms(firsts, DOMAIN_HOSTS_MAX, WEEK_MS), Limit::HostsOfDomain));
        }
    }

    ends.into_iter().max()
}

/// Returns the time from which the last `window_ms` contain fewer than `max` events.
fn end_ms(events_ms: impl Iterator<Item = u64>, max: usize, window_ms: u64) -> u64 {
    let mut events_ms: Vec<u64> = events_ms.collect();
    let Some(index) = events_ms.len().checked_sub(max) else { return 0 };
    events_ms.select_nth_unstable(index).1.saturating_add(window_ms)
}

/// Approximates the registered domain without the Public Suffix List: two labels, or three as in `example.co.uk`.
pub(super) fn registered_domain(host: &str) -> &str {
    let mut labels = host.rsplit('.');
    let is_country = labels.next().is_some_and(|top| top.len() == 2);
    let is_category =
        labels.next().is_some_and(|label| ["ac", "co", "com", "edu", "gov", "net", "org"].contains(&label));

    let dots = if is_country && is_category { 2 } else { 1 };
    host.rmatch_indices('.').nth(dots).map_or(host, |(at, _)| &host[at + 1..])
}

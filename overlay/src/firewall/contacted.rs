//! Tells which virtual addresses can have conntrack entries on this host.
//!
//! The rules add the destination of each new connection to the set `contacted`. Its elements never expire, so a flow
//! is covered however long it lasts, and later packets cost nothing. Flows that are older than the tables are found by
//! a pass of the [cleanup](super::cleanup). See `docs/internals/network.md#conntrack-cleanup`.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Instant;

use parking_lot::Mutex;

use super::batch::has_element;
use super::changes::{Family, Field};
use super::cleanup::SECOND_PASS;
use super::load_balancer::Layout;
use super::netlink::Netfilter;
use crate::packet::{TCP, UDP};

/// The destinations of this host's flows. A value is valid until the tables are created again.
#[derive(Debug)]
pub(super) struct Contacted {
    tables_created: Instant,
    /// The destinations of the flows that the rules may not have seen, or `None` if they are unknown.
    inherited: Mutex<Option<BTreeSet<IpAddr>>>,
}

impl Contacted {
    pub(super) fn new(tables_created: Instant) -> Self {
        Self { tables_created, inherited: Mutex::default() }
    }

    /// Records the destinations that a complete pass has found.
    pub(super) fn record_pass(&self, started: Instant, destinations: BTreeSet<IpAddr>) {
        // An earlier pass can miss a packet that was in flight while the tables were created.
        if started >= self.tables_created + SECOND_PASS {
            self.inherited.lock().get_or_insert(destinations);
        }
    }

    /// Makes the next change repeat a pass that has failed, whichever address it concerns.
    pub(super) fn record_failure(&self) {
        *self.inherited.lock() = None;
    }

    /// Returns `true` only if no UDP flow and no unanswered TCP connection has this destination.
    ///
    /// Call this after the tables have changed. The rules note a connection before they translate it, so a connection
    /// that is noted later gets the new rules.
    pub(super) fn is_unused(&self, netfilter: &mut Netfilter, layout: &Layout, address: IpAddr) -> io::Result<bool> {
        let may_be_inherited = self.inherited.lock().as_ref().is_none_or(|inherited| inherited.contains(&address));
        if may_be_inherited || !layout.is_virtual(address) {
            return Ok(false);
        }

        let family = Family::of(address);
        let mut contains = |set, key| has_element(netfilter, family, set, key);
        // A missing table looks like a missing element, so the elements that must exist are read last.
        Ok(!contains("contacted", Field::Address(address))?
            && contains("complete", Field::Protocol(TCP))?
            && contains("complete", Field::Protocol(UDP))?)
    }
}

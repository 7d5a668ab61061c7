//! How far a node can trust its own state while it lacks a majority of the members.
//!
//! The plan does not depend on this. See `docs/internals/membership.md#nodes-without-a-majority`.

use alloc::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Reports;
use super::item::{Item, ItemKey};
use crate::id::{NodeId, ServiceId};
use crate::wire::extension::{self, Extensible, Field, extension_field};

/// The maximum number of waiting services that a node lists.
const WAITING_MAX: usize = 200;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// The node reaches a majority, and has caught up with it.
    #[default]
    Majority,
    /// An operator has confirmed on this node that the missing members are off.
    TakenOver,
    /// The node has seen the majority fail, and is a manager or reaches one.
    Minority,
    /// The node is a worker that reaches neither a majority nor a manager.
    NoManager,
    /// The node has not caught up with a majority since it started, or since its link came up.
    Unsynced,
    /// The node's own network link is down.
    LinkDown,
}

impl Standing {
    /// Returns `true` if other nodes may be running the cluster without this node.
    pub fn is_isolated(self) -> bool {
        !matches!(self, Self::Majority | Self::TakenOver)
    }
}

/// A node's standing and its effect. The default value is not reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    pub standing: Standing,
    /// The services with slots that the node does not start yet, because of its standing or the failover delay.
    pub waiting: BTreeSet<ServiceId>,
    /// Whether the node's clock disagrees with the other nodes. Another manager then does the work that depends on it.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub has_wrong_clock: bool,
    /// The members that this node keeps seeing go down and return. It waits longer before it replaces their tasks.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub flapping: BTreeSet<NodeId>,
}

impl Extensible for Failover {
    const EXTENSIONS: &'static [Field<Self>] =
        &[extension_field!(1, since 17, has_wrong_clock), extension_field!(2, since 18, flapping)];
}

impl Reports {
    /// Returns the standing that a node has last reported.
    pub fn standing(&self, node: &NodeId) -> Standing {
        self.of(node).and_then(|report| report.failover.as_ref()).map_or(Standing::Majority, |it| it.standing)
    }

    pub(crate) fn has_wrong_clock(&self, node: &NodeId) -> bool {
        self.of(node).and_then(|report| report.failover.as_ref()).is_some_and(|failover| failover.has_wrong_clock)
    }

    pub(crate) fn report_clock(&mut self, has_wrong_clock: bool) {
        if has_wrong_clock != self.has_wrong_clock(&self.own) {
            self.report_failover(|reported| Failover { has_wrong_clock, ..reported });
        }
    }

    pub(crate) fn flapping(&self, observer: &NodeId) -> impl Iterator<Item = &NodeId> {
        self.of(observer).and_then(|report| report.failover.as_ref()).into_iter().flat_map(|it| &it.flapping)
    }

    pub(crate) fn report_flapping(&mut self, flapping: BTreeSet<NodeId>) {
        self.report_failover(|reported| Failover { flapping, ..reported });
    }

    pub(crate) fn report_standing(&mut self, standing: Standing) {
        self.report_failover(|reported| Failover { standing, ..reported });
    }

    pub(super) fn report_waiting(&mut self, services: &BTreeSet<ServiceId>) {
        let waiting = services.iter().take(WAITING_MAX).copied().collect();
        self.report_failover(|reported| Failover { waiting, ..reported });
    }

    fn report_failover(&mut self, change: impl FnOnce(Failover) -> Failover) {
        let own = self.own();
        let failover = change(own.failover.clone().unwrap_or_default());
        let effect = if failover == Failover::default() {
            own.withdraw(&ItemKey::Failover)
        } else if own.failover.as_ref() == Some(&failover) {
            None
        } else {
            Some(own.put(&Item::make(0, &ItemKey::Failover, Some(extension::encode(&failover)))))
        };

        if let Some(effect) = effect {
            self.count_change(self.own, effect);
        }
    }
}

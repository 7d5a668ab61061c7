//! Records which write last changed each setting of a service.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::cmp::Reverse;

use serde::{Deserialize, Serialize};

use super::ServiceSpec;
use super::settings::{self, Setting};
use crate::clock::Stamp;
use crate::crdt::{Actor, Context, Dot};
use crate::id::NodeId;

/// The maximum number of recorded writes, and of the settings in all of them. The oldest are dropped first.
const WRITES_MAX: usize = 32;
const SETTINGS_MAX: usize = 1_024;

/// The last update of a service, and the earlier updates whose settings still apply, newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes(Vec<Change>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Change {
    stamp: Stamp,
    pub(crate) dot: Dot,
    settings: BTreeSet<Setting>,
}

/// One update of a service.
pub struct Update<'a> {
    pub dot: Dot,
    pub wall_ms: u64,
    /// The spec that the client has read.
    pub from: &'a ServiceSpec,
    pub to: &'a ServiceSpec,
    pub starts_rollout: bool,
}

impl Change {
    /// Orders all changes. A change ranks after every change that its author had seen, whatever the clocks show.
    pub(crate) fn rank(&self) -> (Stamp, Actor, u64) {
        (self.stamp, self.dot.actor, self.dot.counter)
    }
}

impl Changes {
    /// Returns the changes after one more update.
    pub fn after(&self, update: &Update<'_>) -> Self {
        let mut settings = settings::differences(update.from, update.to);
        if update.starts_rollout {
            settings.insert(Setting::ROLLOUT);
        }
        if update.from.task.revision() == update.to.task.revision() {
            let keys = update.from.labels.keys().chain(update.to.labels.keys());
            let changed = keys.filter(|key| update.from.labels.get(*key) != update.to.labels.get(*key));
            settings.extend(changed.map(|key| Setting::label_alone(key)));
        }

        self.with(update.dot, update.wall_ms, settings)
    }

    /// Returns the changes after a write that changes these settings.
    pub(crate) fn with(&self, dot: Dot, wall_ms: u64, settings: BTreeSet<Setting>) -> Self {
        let stamp = self.0.first().map_or(Stamp { wall_ms, logical: 0 }, |last| last.stamp.next(wall_ms));
        self.merged(&Self(alloc::vec![Change { stamp, dot, settings }]))
    }

    /// Returns the latest change of each setting in both lists.
    pub(crate) fn merged(&self, other: &Self) -> Self {
        let mut all: Vec<&Change> = self.0.iter().chain(&other.0).collect();
        all.sort_by_key(|change| Reverse(change.rank()));

        let mut seen = BTreeSet::new();
        let mut kept = Vec::new();
        for change in all {
            let room = SETTINGS_MAX - seen.len();
            let settings: BTreeSet<Setting> = change.settings.difference(&seen).take(room).copied().collect();
            seen.extend(&settings);
            if kept.is_empty() || !settings.is_empty() {
                kept.push(Change { settings, ..*change });
            }
        }
        kept.truncate(WRITES_MAX);
        Self(kept)
    }

    pub(crate) fn last_of(&self, setting: Setting) -> Option<&Change> {
        self.0.iter().take(WRITES_MAX).find(|change| change.settings.contains(&setting))
    }

    /// Returns the node on which the last rollout was started, if that is known.
    pub(crate) fn rollout_author(&self) -> Option<NodeId> {
        self.last_of(Setting::ROLLOUT).map(|change| change.dot.actor.node)
    }

    /// Returns `true` if the last change of a label was not part of an update of the tasks.
    pub(crate) fn is_label_set_alone(&self, key: &str) -> bool {
        let Some(change) = self.last_of(Setting::label(key)) else { return false };

        // Releases before format 17 do not mark such a change.
        let follows_rollout = self.last_of(Setting::ROLLOUT).is_some_and(|rollout| change.rank() > rollout.rank());
        follows_rollout || change.settings.contains(&Setting::label_alone(key))
    }

    /// Returns `true` if a context includes every write that has changed a setting.
    pub(crate) fn are_covered_by(&self, context: &Context) -> bool {
        self.0.iter().all(|change| change.settings.is_empty() || context.covers(&change.dot))
    }

    /// Returns `true` if the service was never updated, or was last updated in an earlier format.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn drop_oldest(&mut self) {
        self.0.pop();
    }
}

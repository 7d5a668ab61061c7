//! Nodes as operators want them: availability and labels, one register for each node.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::intent::key::Key;
use crate::intent::{Entry, Intent};
use crate::limits::{LABEL_BYTES_MAX, LABELS_MAX};
use crate::wire::extension::{self, Extensible};

/// What operators wrote on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIntent {
    /// The node.
    pub node: NodeId,
    /// Grows by one with each accepted write.
    pub version: u64,
    /// What an update must name that was made from this (Docker's `Version.Index`): it tells the writes that are known
    /// here from all others. Not stored; a node gives it to what it reads.
    #[serde(skip)]
    pub index: u64,
    /// Whether it was removed: see [`Intent::out`].
    pub removed: bool,
    /// What they want of it.
    pub spec: NodeSpec,
}

impl Extensible for NodeIntent {}

/// When a node came and was last changed, in milliseconds since the Unix epoch; 0 if that is not known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeTimes {
    /// When it claimed its block of addresses, which is the first thing that a node writes.
    pub created_ms: u64,
    /// When an operator last wrote its spec.
    pub updated_ms: u64,
}

/// What operators want of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSpec {
    /// Whether it takes tasks.
    pub availability: Availability,
    /// Labels, by which constraints and preferences choose.
    pub labels: BTreeMap<String, String>,
}

/// Whether a node takes tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Availability {
    /// It takes tasks.
    #[default]
    Active,
    /// It takes no new ones; what runs there runs on.
    Pause,
    /// It takes none, and what runs there moves away.
    Drain,
}

impl NodeSpec {
    /// Checks what types cannot: numbers and sizes of labels.
    pub fn check(&self) -> Result<(), NodeSpecError> {
        if self.labels.len() > LABELS_MAX {
            return Err(NodeSpecError::TooManyLabels { labels: self.labels.len() });
        }
        match self.labels.iter().find(|(key, value)| key.is_empty() || key.len() + value.len() > LABEL_BYTES_MAX) {
            Some((key, _)) => Err(NodeSpecError::Label { key: key.chars().take(64).collect() }),
            None => Ok(()),
        }
    }
}

/// What operators want of a node cannot be accepted. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeSpecError {
    /// More labels than a node may have.
    #[error("{labels} labels are too many: a node may have at most {LABELS_MAX}")]
    TooManyLabels {
        /// What was asked for.
        labels: usize,
    },
    /// A label without a name, or too long.
    #[error("the label \"{key}\" has no name or more than {LABEL_BYTES_MAX} bytes: shorten it")]
    Label {
        /// Its name, or the beginning of it.
        key: String,
    },
}

impl Intent {
    /// Returns when each node came and was last changed.
    pub fn node_times(&self) -> &Arc<BTreeMap<NodeId, NodeTimes>> {
        &self.served.node_times
    }

    /// Writes what operators want of a node.
    pub fn write_node(&mut self, wall_ms: u64, intent: &NodeIntent) -> Entry {
        self.write(wall_ms, Key::node(&intent.node), Some(extension::encode(intent)))
    }
}

//! The availability and labels that operators set on nodes. Each node has its own register.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;

use serde::{Deserialize, Serialize};

use super::edits::{Editable, changes_field};
use super::service::settings::Combiner;
use crate::id::NodeId;
use crate::intent::key::Key;
use crate::intent::{Entry, Intent};
use crate::limits::{LABEL_BYTES_MAX, LABELS_MAX};
use crate::wire::extension::{self, Extensible, Field};

/// The desired state of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIntent {
    pub node: NodeId,
    /// Increases by one with each accepted write.
    pub version: u64,
    /// Docker's `Version.Index`, which an update must name. It is not stored but computed when the register is read.
    #[serde(skip)]
    pub index: u64,
    /// Whether the node was removed. See [`Intent::out`].
    pub removed: bool,
    pub spec: NodeSpec,
}

impl Extensible for NodeIntent {
    const EXTENSIONS: &'static [Field<Self>] = &[changes_field()];
}

impl Editable for NodeIntent {
    fn combine(&mut self, other: &Self, combiner: &mut Combiner<'_>) {
        let Self { node: _, version, index: _, removed, spec: NodeSpec { availability, labels } } = self;

        *version = (*version).max(other.version);
        combiner.value("removed", removed, &other.removed);
        combiner.value("availability", availability, &other.spec.availability);
        combiner.map("labels", labels, &other.spec.labels);
    }

    fn is_valid(&self) -> bool {
        self.spec.check().is_ok()
    }
}

/// The times when a node joined and was last changed, in milliseconds since the Unix epoch, or 0 if unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeTimes {
    /// The time when the node claimed its address block, which is its first write.
    pub created_ms: u64,
    /// The time when an operator last wrote the node's spec.
    pub updated_ms: u64,
}

/// The settings of a node that operators can change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSpec {
    pub availability: Availability,
    /// The labels that placement constraints and preferences refer to as `node.labels`.
    pub labels: BTreeMap<String, String>,
}

/// Whether a node accepts tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Availability {
    /// The node accepts new tasks.
    #[default]
    Active,
    /// The node keeps its running tasks but accepts no new tasks.
    Pause,
    /// The node accepts no tasks, and its running tasks move to other nodes.
    Drain,
}

impl NodeSpec {
    /// Checks the number and the size of the labels.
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

/// A node spec is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeSpecError {
    #[error("too many labels ({labels}): a node may have at most {LABELS_MAX}")]
    TooManyLabels { labels: usize },
    #[error("invalid label \"{key}\": a label needs a name and may have at most {LABEL_BYTES_MAX} bytes")]
    Label {
        /// The name of the label, truncated if it is long.
        key: String,
    },
}

impl Intent {
    /// Returns the times when each node joined and was last changed.
    pub fn node_times(&self) -> &Arc<BTreeMap<NodeId, NodeTimes>> {
        &self.served.node_times
    }

    /// Replaces the spec of a node.
    pub(crate) fn update_node(&mut self, wall_ms: u64, node: NodeId, spec: NodeSpec) -> Entry {
        let unchanged = NodeIntent { node, version: 0, index: 0, removed: false, spec: NodeSpec::default() };
        let before = self.nodes().get(&node).cloned().unwrap_or(unchanged);

        let updated = NodeIntent { node, version: before.version.saturating_add(1), index: 0, removed: false, spec };
        self.edit(wall_ms, Key::node(&node), Some(&before), &updated)
    }

    /// Writes the record of a node as a whole.
    pub fn write_node(&mut self, wall_ms: u64, intent: &NodeIntent) -> Entry {
        self.write(wall_ms, Key::node(&intent.node), Some(extension::encode(intent)))
    }
}

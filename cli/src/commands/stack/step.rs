//! The steps of a deployment plan and their printed form.

use std::fmt;

use bollard::models::ServiceSpec;
use shoal_api::plan_table;
use shoal_compose::{Network, SecretOrConfig};

use crate::commands::objects::ObjectKind;

/// The planned change to one object.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Step {
    pub(super) kind: ObjectKind,
    pub(super) name: String,
    pub(super) change: Change,
    /// An explanation for the user, or an empty string.
    pub(super) note: String,
}

/// The action for one object. It can hold the contents of a secret, which its `Debug` output omits.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Change {
    Unchanged {
        id: String,
    },
    /// The object belongs to the stack, but the files no longer declare it and `--prune` is not set.
    NotPruned,
    CreateNetwork(Network),
    /// Create a secret or config.
    CreateData(SecretOrConfig),
    /// The labels of a secret or config are unchanged, but its contents could not be compared in advance. The node
    /// rejects the update if they differ.
    CompareData {
        id: String,
        version: u64,
        blob: SecretOrConfig,
    },
    /// Update the labels of a secret or config. The node rejects the update if the contents differ.
    LabelData {
        id: String,
        version: u64,
        blob: SecretOrConfig,
    },
    /// Replace the contents of a secret or config, and its labels if they differ.
    ReplaceData {
        id: String,
        version: u64,
        blob: SecretOrConfig,
        same_labels: bool,
    },
    /// The spec of a service is unchanged, but the node replaces its tasks because a secret or config changes.
    Restart {
        id: String,
    },
    CreateService(Box<ServiceSpec>),
    UpdateService {
        id: String,
        version: u64,
        spec: Box<ServiceSpec>,
    },
    Remove {
        id: String,
    },
}

impl Change {
    /// Returns the verb that the printed plan uses for this change.
    pub(super) fn word(&self) -> &'static str {
        match self {
            Self::Unchanged { .. } | Self::NotPruned | Self::CompareData { .. } => "leave",
            Self::CreateNetwork(_) | Self::CreateData(_) | Self::CreateService(_) => "create",
            Self::LabelData { .. } | Self::ReplaceData { .. } | Self::Restart { .. } | Self::UpdateService { .. } => {
                "update"
            }
            Self::Remove { .. } => "remove",
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&plan_table::line(self.change.word(), self.kind.word(), &self.name, &self.note))
    }
}

/// Returns a line with the number of steps of each kind.
pub(super) fn summary(steps: &[Step]) -> String {
    let actions: Vec<&str> = steps.iter().map(|step| step.change.word()).collect();
    plan_table::summary(&["create", "update", "leave", "remove"], &actions)
}

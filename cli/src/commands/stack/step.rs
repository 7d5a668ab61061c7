//! The steps of a deployment plan and their printed form.

use bollard::models::ServiceSpec;
use shoal_api::plan_table;
use shoal_compose::{Network, SecretOrConfig};

use crate::commands::objects::ObjectKind;

/// The Compose key for each field of the API's service spec, by the names in the field's path.
const COMPOSE_KEYS: &[(&str, &str)] = &[
    ("Args", "command"),
    ("CapabilityAdd", "cap_add"),
    ("CapabilityDrop", "cap_drop"),
    ("Command", "entrypoint"),
    ("Configs", "configs"),
    ("Dir", "working_dir"),
    ("Env", "environment"),
    ("Healthcheck", "healthcheck"),
    ("Hosts", "extra_hosts"),
    ("Image", "image"),
    ("Labels", "labels"),
    ("LogDriver", "logging"),
    ("Mounts", "volumes"),
    ("Networks", "networks"),
    ("Placement", "deploy.placement"),
    ("Ports", "ports"),
    ("Replicas", "deploy.replicas"),
    ("Resources", "deploy.resources"),
    ("RestartPolicy", "deploy.restart_policy"),
    ("RollbackConfig", "deploy.rollback_config"),
    ("Secrets", "secrets"),
    ("UpdateConfig", "deploy.update_config"),
    ("User", "user"),
];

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
    /// The labels are unchanged, but the contents could not be compared in advance, for example because the node has
    /// not received a config yet. The node rejects the update if they differ.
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
            Self::Unchanged { .. } | Self::NotPruned | Self::CompareData { .. } => "keep",
            Self::CreateNetwork(_) | Self::CreateData(_) | Self::CreateService(_) => "create",
            Self::LabelData { .. } | Self::ReplaceData { .. } | Self::Restart { .. } | Self::UpdateService { .. } => {
                "update"
            }
            Self::Remove { .. } => "remove",
        }
    }
}

impl Step {
    pub(super) fn line(&self) -> String {
        let note = match self.change {
            Change::UpdateService { .. } => with_compose_keys(&self.note),
            _ => self.note.clone(),
        };
        plan_table::line(self.change.word(), self.kind.word(), &self.name, &note)
    }
}

/// Names the fields in a note as a Compose file does. Fields without a key, and other words, stay as they are.
fn with_compose_keys(note: &str) -> String {
    let (fields, order) = note.split_at(note.find(';').unwrap_or(note.len()));
    let mut keys: Vec<String> = Vec::new();
    for field in fields.split(", ") {
        let (path, details) = field.split_at(field.find(' ').unwrap_or(field.len()));
        let known = path.split('.').find_map(|name| COMPOSE_KEYS.iter().find(|(known, _)| *known == name));
        keys.push(format!("{}{details}", known.map_or(path, |(_, key)| key)));
    }

    keys.dedup();
    keys.join(", ") + order
}

/// Returns a line with the number of steps of each kind.
pub(super) fn summary<'a>(steps: impl Iterator<Item = &'a Step>) -> String {
    let actions: Vec<&str> = steps.map(|step| step.change.word()).collect();
    plan_table::summary(&["create", "update", "keep", "remove"], &actions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_named_by_their_compose_keys() {
        let note = "TaskTemplate.ContainerSpec.Env, TaskTemplate.ContainerSpec.TTY, UpdateConfig.Delay, \
                    UpdateConfig.Order; after shop_db";
        let change = Change::UpdateService { id: String::new(), version: 0, spec: Box::default() };
        let step = Step { kind: ObjectKind::Service, name: "web".to_owned(), change, note: note.to_owned() };

        let plain = "(environment, TaskTemplate.ContainerSpec.TTY, deploy.update_config; after shop_db)";
        assert_eq!(step.line(), format!("update  service  web  {plain}"));
    }
}

//! Turns an action into a request to the API, which is first previewed and then sent.

use axum::BoxError;
use bollard::models::{NodeSpec, NodeSpecAvailabilityEnum as Availability, ObjectVersion, ServiceSpec};
use shoal_api::preview::Preview;
use shoal_api::status::Stored;
use shoal_client::{Client, ClientError};
use shoal_cluster::limits::REPLICAS_MAX;
use shoal_cluster::{ObjectId, hash};

use super::Action;
use crate::address::Address;

/// The request that carries out an action on the current version of its object.
pub(super) struct Command {
    id: String,
    pub(super) version: u64,
    write: Write,
}

enum Write {
    Update(ServiceSpec),
    Rollback(ServiceSpec),
    Promote,
    Node(NodeSpec),
}

/// The result of a submitted confirmation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// The change was made. It has the warnings that the preview could not foresee.
    Done(Vec<String>),
    /// The object has another version than the user has confirmed.
    Outdated,
    /// The preview is a refusal, or says something that the user has not seen.
    Unconfirmed,
    Failed(String),
}

impl Command {
    /// Reads the object, and applies the action to it. Without `replicas` in the form, their number stays.
    pub(super) async fn new(api: &Client, action: Action, id: &str, form: &Address) -> Result<Self, BoxError> {
        if action.applies_to_node() {
            let node = api.node(id).await?;
            let availability = Some(if action == Action::Drain { Availability::DRAIN } else { Availability::ACTIVE });
            let write = Write::Node(NodeSpec { availability, ..node.spec.unwrap_or_default() });
            return Ok(Self { id: id.to_owned(), version: index(node.version)?, write });
        }

        let service = api.service(id).await?;
        let mut spec = service.spec.unwrap_or_default();
        let write = match action {
            Action::Scale => {
                if let Some(text) = form.all("replicas").next() {
                    let replicas = text.trim().parse::<u32>().ok().filter(|replicas| *replicas <= REPLICAS_MAX);
                    let replicas =
                        replicas.ok_or(format!("the number of replicas must be between 0 and {REPLICAS_MAX}"))?;
                    spec.mode.get_or_insert_default().replicated.get_or_insert_default().replicas =
                        Some(replicas.into());
                }
                Write::Update(spec)
            }
            Action::Restart => {
                let task = spec.task_template.get_or_insert_default();
                task.force_update = Some(task.force_update.unwrap_or_default().wrapping_add(1));
                Write::Update(spec)
            }
            Action::Promote => Write::Promote,
            Action::Rollback => Write::Rollback(spec),
            Action::Drain | Action::Activate => unreachable!("these actions apply to nodes"),
        };
        Ok(Self { id: id.to_owned(), version: index(service.version)?, write })
    }

    pub(super) async fn preview(&self, api: &Client) -> Result<Preview, ClientError> {
        let Self { id, version, write } = self;
        match write {
            Write::Update(spec) => api.preview_update_service(id, *version, spec).await,
            Write::Rollback(spec) => api.preview_roll_back_service(id, *version, spec, None).await,
            Write::Promote => api.preview_promote_canary(id).await,
            Write::Node(spec) => api.preview_update_node(id, *version, spec).await,
        }
    }

    async fn send(&self, api: &Client) -> Result<Stored, ClientError> {
        let Self { id, version, write } = self;
        match write {
            Write::Update(spec) => api.update_service(id, *version, spec).await,
            Write::Rollback(spec) => api.roll_back_service(id, *version, spec, None).await,
            Write::Promote => api.promote_canary(id).await,
            Write::Node(spec) => api.update_node(id, *version, spec).await,
        }
    }
}

fn index(version: Option<ObjectVersion>) -> Result<u64, &'static str> {
    version.and_then(|version| version.index).ok_or("the object has no version")
}

/// Identifies the parts of a preview that can change while the object keeps its version. Empty if there are none.
pub(super) fn fingerprint(preview: &Preview) -> String {
    let mut parts = preview.warnings.clone();
    // The end of an update changes the target of a rollback.
    if let Some(change) = &preview.service
        && let Some(version) = change.restored_version
    {
        parts.push(version.to_string());
        parts.extend_from_slice(&change.changes);
    }
    if parts.is_empty() {
        return String::new();
    }

    let parts: Vec<&[u8]> = parts.iter().map(String::as_bytes).collect();
    ObjectId(hash::id128("dashboard-preview", &parts)).to_string()
}

/// Makes the change that a form confirms, if it is still the change that its dialog has described.
pub(super) async fn carry_out(api: Client, action: Action, id: String, form: Address) -> Ending {
    let Ok(command) = Command::new(&api, action, &id, &form).await else { return Ending::Unconfirmed };
    if form.get("version").parse() != Ok(command.version) {
        return Ending::Outdated;
    }

    // The user may have typed another number, or a job may have started on the node.
    let Ok(preview) = command.preview(&api).await else { return Ending::Unconfirmed };
    let current = fingerprint(&preview);
    if !current.is_empty() && form.get("preview") != current {
        return Ending::Unconfirmed;
    }

    match command.send(&api).await {
        Ok(Stored { warnings, .. }) => {
            Ending::Done(warnings.into_iter().flatten().filter(|text| !preview.warnings.contains(text)).collect())
        }
        Err(error) => Ending::Failed(error.to_string()),
    }
}

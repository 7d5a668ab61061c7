//! Lists and destroys the versions of secrets and configs, and warns when a service gets an unexpected version.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use axum::Json;
use axum::extract::State;
use shoal_api::status::Stored;
use shoal_api::timestamp::rfc3339;
use shoal_api::versions::{DataState, DataUser, DataVersion, Destroyed};
use shoal_cluster::intent::model::contents::{ContentRef, ContentVersion};
use shoal_cluster::intent::model::history::Kept;
use shoal_cluster::intent::model::object::DataKind;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::{Command, NodeId, ServiceId, Views};
use shoal_engine::diagnostics::conditions::kind::{Condition, ConditionKind};
use shoal_operations::cluster::ClusterAccess;

use super::data::find;
use crate::http::error::{ApiError, abbreviate};
use crate::http::params::{Params, Segment};

/// `GET /shoal/{secrets or configs}/{id or name}/history`: lists the versions, newest first.
pub(crate) async fn history(
    kind: DataKind,
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
) -> Result<Json<Vec<DataVersion>>, ApiError> {
    let views = cluster.views();
    Ok(Json(versions(kind, &views, &id)?.iter().map(|version| show(&views, version)).collect()))
}

/// `POST /shoal/{secrets or configs}/{id or name}/destroy?version=N`: deletes one earlier version, or all of them.
pub(crate) async fn destroy(
    kind: DataKind,
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<Json<Destroyed>, ApiError> {
    cluster.check_manager()?;
    let views = cluster.views();
    let mut chosen = versions(kind, &views, &id)?;
    let word = kind.word();
    let name = abbreviate(&id);

    if params.text("version").is_some() {
        let number = params.number("version")?;
        chosen.retain(|version| version.content.number == number);
    }
    if chosen.is_empty() {
        let message = format!("{word} {name} has no such version: run `shoal {word} history {name}` to list them");
        return Err(ApiError::NotFound(message));
    }

    chosen.retain(|version| state(&views, version) != DataState::Current);
    if chosen.is_empty() {
        return Err(ApiError::Conflict(format!(
            "only earlier versions of {word} {name} can be destroyed: to destroy the current contents, replace them \
             first with `shoal {word} update {name} FILE`"
        )));
    }

    let parts = chosen.iter().map(|version| version.content.parts).collect();
    let applied = cluster.apply(Command::DestroyContents(parts)).await?;
    if applied.keeps_destroyed {
        return Err(ApiError::Conflict(format!(
            "the earlier contents of {word} {name} can no longer be used, but are still on this node's disk, because \
             its state file cannot be rewritten: free some space, and run this command again"
        )));
    }

    let stored = Stored::from(applied).and(absent_nodes(&views)).and(full_nodes(&views, cluster.about.id));
    let versions = chosen.iter().map(|version| DataVersion { state: DataState::Destroyed, ..show(&views, version) });
    Ok(Json(Destroyed { versions: versions.collect(), stored }))
}

fn absent_nodes(views: &Views) -> Option<String> {
    let absent = views.members.iter().filter(|member| !member.state.is_up());
    let names: Vec<String> = absent.map(|member| member.meta.name.to_string()).collect();
    (!names.is_empty()).then(|| format!("these nodes keep their copies until they are up again: {}", names.join(", ")))
}

/// Returns a warning if other nodes may lack the space to rewrite their state files.
fn full_nodes(views: &Views, own: NodeId) -> Option<String> {
    let mut names = Vec::new();
    for member in views.members.iter().filter(|member| member.id != own && member.state.is_up()) {
        let mut conditions = views.conditions.get(&member.id).into_iter().flatten();
        if conditions.any(|condition| Condition::decode(condition).kind == ConditionKind::DiskFull) {
            names.push(member.meta.name.to_string());
        }
    }

    (!names.is_empty())
        .then(|| format!("these nodes may keep their copies until their disks have room: {}", names.join(", ")))
}

/// Returns the versions of all objects that have had a name, including objects that a deployment has removed.
fn versions(kind: DataKind, views: &Views, text: &str) -> Result<Vec<ContentVersion>, ApiError> {
    let encrypted = &views.encrypted;
    let of_kind = encrypted.versions.iter().filter(|version| version.kind == kind);
    let is_recorded = of_kind.clone().any(|version| version.name.as_str() == text);
    let name = if is_recorded { text } else { find(kind, views, text)?.name.as_str() };

    let mut versions: Vec<ContentVersion> = of_kind.filter(|version| version.name.as_str() == name).cloned().collect();
    if let Some(data) = views.data(kind).values().find(|data| data.name.as_str() == name)
        && let Some(current) = encrypted.current(&data.id)
        && encrypted.record(&current.parts).is_none()
    {
        versions.push(encrypted.describe(kind, data, current));
    }

    versions.sort_by_key(|version| Reverse((version.content.number, version.written_ms)));
    Ok(versions)
}

fn state(views: &Views, version: &ContentVersion) -> DataState {
    let listed = views.data(version.kind).get(&version.name);
    if views.encrypted.is_destroyed(&version.content) {
        DataState::Destroyed
    } else if listed.and_then(|data| views.encrypted.current(&data.id)) == Some(version.content) {
        DataState::Current
    } else {
        DataState::Kept
    }
}

fn show(views: &Views, version: &ContentVersion) -> DataVersion {
    let mut stacks = BTreeSet::new();
    for undo in views.deployments.iter() {
        if undo.change.contents(&views.encrypted).contains(&version.content) {
            stacks.insert(undo.stack.to_string());
        }
    }

    DataVersion {
        version: version.content.number,
        written_at: rfc3339(version.written_ms),
        state: state(views, version),
        services: views.services.iter().filter_map(|service| user(views, service, &version.content)).collect(),
        stacks: stacks.into_iter().collect(),
    }
}

fn user(views: &Views, service: &Service, content: &ContentRef) -> Option<DataUser> {
    let mounting = service.versions().filter(|(_, spec)| views.encrypted.mounts(&spec.task, content));
    let versions: Vec<u64> = mounting.map(|(version, _)| version).collect();
    let in_use = views.in_use(service).any(|spec| views.encrypted.mounts(&spec.task, content));
    (!versions.is_empty()).then(|| DataUser { name: service.spec.name.to_string(), versions, in_use })
}

/// Returns a warning if a service does not have the current version of each of its secrets and configs.
pub(super) fn outdated_warning(views: &Views, id: &ServiceId) -> Option<String> {
    let service = views.service(id)?;
    let outdated = views.encrypted.outdated(&service.spec.task);
    let word = outdated.first()?.kind.word();

    let names: Vec<String> = outdated.iter().map(|file| format!("{} {}", file.kind.word(), file.name)).collect();
    Some(format!(
        "service {} keeps an earlier version of {} until the next `shoal {word} update` or `shoal stack deploy`",
        service.spec.name,
        names.join(", ")
    ))
}

/// Returns a warning if a rollback is about to keep a secret that was replaced after its target.
pub(super) fn kept_secrets_warning(views: &Views, id: &ServiceId, to: Option<u64>) -> Option<String> {
    let service = views.service(id)?;
    let Kept { version, spec, .. } = views.rollback_target(service, to)?;
    let kept = views.encrypted.secrets_to_keep(&service.spec.task, &spec.task);

    let files = spec.task.container.files.iter().filter(|file| kept.contains(&file.id));
    let names = Vec::from_iter(files.map(|file| file.name.as_str())).join(", ");
    (!kept.is_empty())
        .then(|| format!("secret {names} was replaced after version {version}, and keeps its new contents"))
}

/// Returns a warning if the contents that a version of a service has had were overwritten before format 16.
pub(super) fn overwritten_warning(views: &Views, id: &ServiceId, to: Option<u64>) -> Option<String> {
    let service = views.service(id)?;
    let target = views.rollback_target(service, to)?;
    let task = &target.spec.task;

    let mut names = Vec::new();
    for file in task.container.files.iter().filter(|file| task.pinned(&file.id).is_none()) {
        if let Some(data) = views.data(file.kind).get(&file.name)
            && let Some(original) = views.encrypted.original(&file.id)
            && original.number > 1
            && views.encrypted.describe(file.kind, data, original).written_ms > target.written_ms
        {
            names.push(format!("{} {}", file.kind.word(), file.name));
        }
    }

    (!names.is_empty()).then(|| {
        format!(
            "the rollback does not restore the contents of {}, because they were replaced before the cluster was \
             upgraded to format 16: update them from the earlier files",
            names.join(", ")
        )
    })
}

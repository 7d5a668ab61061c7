//! Rejects new contents that running tasks could not reload. Such a change has no rolling update that could fail.
//!
//! The error of a template can reveal the secrets that it reads, so the caller's permissions are checked first.

use shoal_cluster::intent::model::object::DataKind;
use shoal_cluster::intent::model::service::file::RELOAD_LABEL;
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, ObjectId, ServiceId};
use shoal_engine::executor::{render, template};
use shoal_operations::access::Permissions;
use shoal_operations::cluster::ClusterAccess;

use crate::http::error::ApiError;
use crate::http::trace;

/// Checks all services that mount a secret or config which is about to get these bytes.
pub(super) async fn check_contents(
    cluster: &ClusterAccess,
    kind: DataKind,
    id: ObjectId,
    bytes: &[u8],
) -> Result<(), ApiError> {
    let views = cluster.views();
    Permissions::current().check_command(&views, &Command::UpdateData { kind, id, plain: Plain(Vec::new()) })?;

    let encrypted = &views.encrypted;
    for service in views.services.iter() {
        let task = &service.spec.task;
        if task.container.files.iter().all(|file| file.id != id) {
            continue;
        }

        check(cluster, service, |file| {
            if *file == id {
                return Some(bytes.to_vec());
            }
            Some(encrypted.open_version(&encrypted.mounted(task, file)?, &cluster.about.id, &*cluster.about.vault)?.0)
        })
        .await?;
    }
    Ok(())
}

/// Checks a service that is about to get this spec with the current version of each file.
pub(super) async fn check_deployment(
    cluster: &ClusterAccess,
    id: ServiceId,
    spec: &ServiceSpec,
) -> Result<(), ApiError> {
    let views = cluster.views();
    let Some(current) = views.service(&id) else { return Ok(()) };
    let command = Command::DeployService { id, version: current.index, spec: spec.clone() };
    Permissions::current().check_command(&views, &command)?;

    let service = Service { spec: spec.clone(), ..Service::clone(current) };
    check(cluster, &service, |file| Some(views.encrypted.open(file, &cluster.about.id, &*cluster.about.vault)?.0)).await
}

/// Expands the templates of a service for one of its tasks. Skips the check if this node lacks a file.
async fn check(
    cluster: &ClusterAccess,
    service: &Service,
    open: impl Fn(&ObjectId) -> Option<Vec<u8>>,
) -> Result<(), ApiError> {
    let spec = &service.spec.task;
    if !spec.labels.contains_key(RELOAD_LABEL) || spec.container.templated_files.is_empty() {
        return Ok(());
    }

    let views = cluster.views();
    let fields = views.tasks_of(&service.id).iter().find_map(|task| template::reported_fields(&views, service, task));
    let files: Option<Vec<_>> = spec.container.files.iter().map(|file| Some((file.clone(), open(&file.id)?))).collect();
    let (Some(fields), Some(mut files)) = (fields, files) else { return Ok(()) };

    for secret in spec.container.files.iter().filter(|file| file.kind == DataKind::Secret) {
        cluster.note_secret_test(&secret.name);
    }

    let spec = spec.clone();
    let expanded = trace::spawn_blocking(move || render::expand(&spec, &fields, &mut files)).await;
    expanded.unwrap_or_else(|error| Err(error.to_string())).map_err(|reason| {
        ApiError::BadRequest(format!("service {} cannot reload its files: {reason}", service.spec.name))
    })
}

//! Handles `/services`.

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use axum::{Extension, Json};
use bollard::models::{
    ObjectVersion, Service as DockerService, ServiceEndpoint, ServiceServiceStatus, ServiceSpec as DockerSpec,
};
use serde::Serialize;
use serde_json::Value;
use shoal_api::SOCKET;
use shoal_api::access::{API_LABEL, DEPLOY_KEYS_LABEL};
use shoal_api::schedules::ScheduleStatus;
use shoal_api::status::{Conflict, Created, Stored};
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_api::versions::DEPLOYMENT_HEADER;
use shoal_cluster::intent::model::service::container::{Mount, MountSource};
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::intent::model::update::Verdict;
use shoal_cluster::{Command, Receipt, ServiceId, Views};
use shoal_engine::container::docker_paths::is_docker_socket;
use shoal_operations::access::{Permissions, check_api_label};
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::rollouts::{canary_warning, still_paused, unproven_target_warning};
use shoal_operations::describe::{self, jobs};
use shoal_operations::status::rollouts::update_status;
use shoal_operations::status::{Cause, ServiceStatus};
use shoal_operations::volumes::VolumeAccess;
use shoal_sys::random::random;

use super::spec::{
    KnownObjects, accept, answer, answer_each, check_effects, check_placeholders, hide_defaults, label_warnings,
    mode_word, show, with_network_ids, without_effect,
};
use super::{conflicts, data_versions, local_volumes, ports, protection, schedules, volume_owners};
use crate::http::audit;
use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::http::filters::Filters;
use crate::http::params::{Params, Segment};
use crate::images::distribution::{is_unbuilt, pin};
use crate::images::{ImageAccess, login};
use crate::lookup::{self, TypedId};
use crate::networks::virtual_addresses::VirtualAddresses;
use crate::networks::{NetworkAccess, service_scope};

const FILTERS: &[&str] = &["id", "name", "label", "mode", "runtime"];

/// `GET /services`
pub(crate) async fn list(State(cluster): State<ClusterAccess>, params: Params) -> Result<Response, ApiError> {
    let filters = Filters::read(&params, FILTERS)?;
    let views = cluster.views();
    let selected = select(&views, &filters);
    let addresses = VirtualAddresses::of(&views, &selected);

    let chosen = selected.into_iter().map(|service| Inspected {
        service: DockerService {
            service_status: params.switch("status").then(|| status(&views, service)),
            ..shown(&views, &addresses, service, false)
        },
        previous: previous(&views, service),
        conflict: None,
        schedule: describe::schedules::status(service, now_ms()),
    });

    answer_each(&cluster, |emit| {
        for service in chosen {
            emit(service);
        }
    })
}

/// Returns the spec before the last write. A write that changed nothing has no history entry, so its spec is reused.
fn previous(views: &Views, service: &Service) -> Option<DockerSpec> {
    let has_entry =
        service.earlier_versions().first().is_some_and(|kept| kept.version.saturating_add(1) == service.version);
    let last = if has_entry { service.rollback_target(None, Verdict::Completed.into(), None) } else { None };
    let stored = last.as_ref().map(|kept| &kept.spec).or((service.version > 1).then_some(&service.spec))?;
    let written = show(stored);
    let mut spec = written.clone();
    hide_defaults(&mut spec, &written, &stored.verbatim);
    with_network_ids(views, spec.task_template.as_mut()?);
    Some(spec)
}

fn select<'a>(views: &'a Views, filters: &Filters) -> Vec<&'a Service> {
    let ids: Vec<TypedId> = filters.values("id").map(TypedId::new).collect();
    let names: Vec<String> = filters.values("name").map(str::to_ascii_lowercase).collect();

    let matches = |service: &&Service| {
        let spec = &service.spec;
        lookup::passes_id_filter(&ids, service.id.0)
            && (names.is_empty() || names.iter().any(|name| spec.name.folded().starts_with(name.as_str())))
            && filters.labels("label", |key| spec.labels.get(key).map(String::as_str))
            && filters.any("mode", |mode| mode == mode_word(spec.mode))
            && filters.any("runtime", |runtime| runtime == "container")
    };
    views.services.iter().filter(matches).collect()
}

/// `GET /services/{id or name}`: returns Docker's response, plus `Conflict` if there are concurrent writes.
pub(crate) async fn inspect(
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<Json<Value>, ApiError> {
    let views = cluster.views();
    let service = lookup::service(&views, &id)?;

    let inspected = Inspected {
        service: DockerService {
            // The client of 0.5.0 reads this field when it waits for a job.
            service_status: service.spec.mode.is_job().then(|| status(&views, service)),
            ..shown(&views, &VirtualAddresses::of(&views, &[service]), service, params.switch("insertDefaults"))
        },
        previous: previous(&views, service),
        conflict: conflicts::of_service(&views, &service.spec.name),
        schedule: describe::schedules::status(service, now_ms()),
    };

    answer(&cluster, &inspected)
}

/// A service with its previous spec, its concurrent writes and its schedule.
#[derive(Debug, Serialize)]
struct Inspected {
    #[serde(flatten)]
    service: DockerService,
    #[serde(rename = "PreviousSpec", skip_serializing_if = "Option::is_none")]
    previous: Option<DockerSpec>,
    #[serde(rename = "Conflict", skip_serializing_if = "Option::is_none")]
    conflict: Option<Conflict>,
    #[serde(rename = "Schedule", skip_serializing_if = "Option::is_none")]
    schedule: Option<ScheduleStatus>,
}

/// `POST /services/create`
pub(crate) async fn create(
    State(volumes): State<VolumeAccess>,
    State(images): State<ImageAccess>,
    State(networks): State<NetworkAccess>,
    headers: HeaderMap,
    Parsed(mut spec): Parsed<DockerSpec>,
) -> Result<(StatusCode, Extension<audit::Created>, Json<Created>), ApiError> {
    let cluster = &volumes.cluster;
    if spec.name.as_deref().unwrap_or_default().is_empty() {
        spec.name = Some(generate_name(&spec));
    }

    let Checked { spec, warnings } = check(&volumes, &images, &networks, &headers, None, spec).await?;
    let name = spec.name.clone();

    let applied = cluster.apply(Command::CreateService(spec)).await?;
    match applied.receipt {
        Receipt::Service { id, .. } => {
            let stored = warnings.into_iter().fold(Stored::from(applied), Stored::and);
            let created = Created { id: id.to_string(), stored };
            Ok((StatusCode::CREATED, Extension(audit::Created(name.to_string())), Json(created)))
        }
        Receipt::Done => Err(ApiError::Internal(format!("service {name} was created, but its ID is unknown"))),
    }
}

/// The service that an update replaces.
struct Current {
    id: ServiceId,
    spec: ServiceSpec,
}

/// A spec that is ready for the core, and the warnings for the client.
struct Checked {
    spec: ServiceSpec,
    warnings: Vec<Option<String>>,
}

/// Converts and checks the spec of a new or an updated service, pins its image, and claims its local volumes.
async fn check(
    volumes: &VolumeAccess,
    images: &ImageAccess,
    networks: &NetworkAccess,
    headers: &HeaderMap,
    current: Option<&Current>,
    spec: DockerSpec,
) -> Result<Checked, ApiError> {
    let cluster = &volumes.cluster;
    let previous = current.map(|current| &current.spec);

    service_scope::check(networks, &spec)?;
    let ignored = without_effect(&spec);
    let labels = label_warnings(&spec);

    let given = spec;
    let mut spec = accept(&KnownObjects::of(&cluster.views()), given.clone())?;
    check_effects(&given, &spec, previous)?;
    let kept_addresses =
        current.and_then(|current| protection::keep_addresses(&cluster.views(), headers, &current.id, &mut spec));
    protection::check_update(&cluster.views(), &spec)?;
    check_placeholders(&cluster.views(), current.map(|current| &current.id), &spec)?;
    schedules::check(previous, &spec)?;
    check_access_labels(previous, &spec)?;
    super::writers::check_overlap(&spec, previous)?;
    let kept_image =
        current.and_then(|current| Permissions::current().keep_locked(&cluster.views(), &current.id, &mut spec));
    ports::check(networks, &spec).await?;
    volume_owners::check(volumes, previous, &spec).await?;

    // The image comes last, so that a spec which is rejected above does not wait for a registry.
    let previous_image = previous.map(|previous| &previous.task.image);
    let (image, image_warning) = pin(images, spec.task.image, previous_image, headers).await?;
    spec.task.image = image;
    let foreign = if is_unbuilt(cluster, &spec.task.image) {
        None
    } else {
        super::architecture::record(images, &mut spec, login(headers)?).await
    };

    let socket = if previous.is_some_and(mounts_docker_socket) { None } else { docker_socket_warning(&spec) };
    let mut warnings = vec![
        kept_addresses,
        kept_image,
        image_warning,
        foreign,
        ignored,
        socket,
        previous.and_then(|previous| super::writers::missing_lease(&spec, previous, cluster.views().claims())),
        super::fit::warning(&cluster.views(), previous, &spec),
    ];
    warnings.extend(labels.into_iter().map(Some));

    // This follows all other checks, because it changes the cluster.
    warnings.extend(local_volumes::hand_over(volumes, previous, &spec).await?.into_iter().map(Some));

    Ok(Checked { spec, warnings })
}

fn check_access_labels(previous: Option<&ServiceSpec>, spec: &ServiceSpec) -> Result<(), ApiError> {
    if spec.labels.get(DEPLOY_KEYS_LABEL).is_some_and(|value| value != "trusted") {
        return Err(ApiError::BadRequest(format!("invalid label {DEPLOY_KEYS_LABEL}: the only value is trusted")));
    }
    check_api_label(previous, spec).map_err(|error| ApiError::BadRequest(error.to_string()))
}

fn mounts_docker_socket(spec: &ServiceSpec) -> bool {
    spec.task.container.mounts.iter().any(|Mount { source, .. }| {
        matches!(source, MountSource::Bind(path) | MountSource::BindSlave(path) if is_docker_socket(path.as_ref()))
    })
}

/// Returns a warning if the service mounts Docker's socket.
fn docker_socket_warning(spec: &ServiceSpec) -> Option<String> {
    (mounts_docker_socket(spec) && !spec.task.labels.contains_key(API_LABEL)).then(|| {
        format!(
            "tasks get their node's shoal socket in place of docker.sock, unless the host has a Docker socket: \
             mount {SOCKET} to get shoal's socket on every host"
        )
    })
}

/// `POST /services/{id or name}/update?version=N`
pub(crate) async fn update(
    State(volumes): State<VolumeAccess>,
    State(images): State<ImageAccess>,
    State(networks): State<NetworkAccess>,
    Segment(id): Segment,
    params: Params,
    headers: HeaderMap,
    Parsed(spec): Parsed<DockerSpec>,
) -> Result<Json<Stored>, ApiError> {
    let cluster = &volumes.cluster;
    let version = params.number("version")?;
    let views = cluster.views();
    let service = lookup::service(&views, &id)?;
    let id = service.id;
    let name = service.spec.name.clone();
    let current = Current { id, spec: service.spec.clone() };

    // Do not keep the snapshot alive while waiting for the registry.
    drop(views);

    if let Some(Rollback { to }) = Rollback::requested(&params)? {
        let replaced = conflicts::replaced(&cluster.views(), &name);
        let overwritten = data_versions::overwritten_warning(&cluster.views(), &id, to);
        let kept = data_versions::kept_secrets_warning(&cluster.views(), &id, to);
        let unproven = unproven_target_warning(&cluster.views(), &id, to);
        protection::check_rollback(&cluster.views(), &id, to)?;
        let restricted = protection::kept_by_rollback(&cluster.views(), &id, to);
        let applied = cluster.apply(Command::RollbackService { id, version, to }).await?;
        return Ok(Json(Stored::from(applied).and(replaced).and(overwritten).and(kept).and(unproven).and(restricted)));
    }

    let Checked { spec, mut warnings } = check(&volumes, &images, &networks, &headers, Some(&current), spec).await?;
    let canary = canary_warning(&spec);
    let replaced = conflicts::replaced(&cluster.views(), &name);
    let command = if params.flag("currentContents") {
        super::reloads::check_deployment(cluster, id, &spec).await?;
        Command::DeployService { id, version, spec }
    } else {
        Command::UpdateService { id, version, spec }
    };
    let applied = cluster.apply(command).await?;
    let is_deployment = headers.contains_key(DEPLOYMENT_HEADER);
    let outdated = if is_deployment { None } else { data_versions::outdated_warning(&cluster.views(), &id) };
    let paused = still_paused(&cluster.views(), &id);

    warnings.extend([replaced, paused, canary, outdated]);
    Ok(Json(warnings.into_iter().fold(Stored::from(applied), Stored::and)))
}

/// The `rollback` parameter of an update. Docker defines `previous`, and shoal also accepts a version number.
pub(crate) struct Rollback {
    pub(crate) to: Option<u64>,
}

impl Rollback {
    pub(crate) fn requested(params: &Params) -> Result<Option<Self>, ApiError> {
        match params.text("rollback") {
            None | Some("" | "none") => Ok(None),
            Some("previous") => Ok(Some(Self { to: None })),
            Some(text) => match text.parse() {
                Ok(version) => Ok(Some(Self { to: Some(version) })),
                Err(_) => Err(ApiError::BadRequest(format!(
                    "unrecognized rollback option {}, expected none, previous or a version number",
                    crate::http::error::abbreviate(text)
                ))),
            },
        }
    }
}

/// `DELETE /services/{id or name}`
pub(crate) async fn remove(
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
) -> Result<Json<Stored>, ApiError> {
    let id = lookup::service(&cluster.views(), &id)?.id;
    Ok(Json(cluster.apply(Command::RemoveService(id)).await?.into()))
}

fn shown(views: &Views, addresses: &VirtualAddresses, service: &Service, with_defaults: bool) -> DockerService {
    let written = show(&service.spec);
    let mut spec = written.clone();
    if let Some(template) = &mut spec.task_template {
        with_network_ids(views, template);
    }
    if !with_defaults {
        hide_defaults(&mut spec, &written, &service.spec.verbatim);
    }

    DockerService {
        id: Some(service.id.to_string()),
        version: Some(ObjectVersion { index: Some(service.index) }),
        created_at: Some(rfc3339(service.created_ms)),
        updated_at: Some(rfc3339(service.updated_ms)),
        endpoint: Some(ServiceEndpoint {
            spec: spec.endpoint_spec.clone(),
            ports: Some(ports::held(views, service)).filter(|ports| !ports.is_empty()),
            virtual_ips: addresses.show(views, service),
        }),
        update_status: describe::schedules::update_status(service).or_else(|| update_status(views, service)),
        job_status: jobs::status(service),
        spec: Some(spec),
        ..DockerService::default()
    }
}

fn status(views: &Views, service: &Service) -> ServiceServiceStatus {
    let status = ServiceStatus::of(views, service, now_ms());
    // Docker defines the desired tasks by the spec, so they include the slots that have finished.
    let desired = if service.spec.mode.is_global() {
        status.wanted() + status.finished()
    } else {
        u64::from(service.spec.runners())
    };
    // Scripts compare the counts right after a deployment, whose tasks may have exited until their database was up.
    let unproven = status.missing().filter(|slot| matches!(slot.cause(), Some(Cause::CrashLoop(_)))).count();
    ServiceServiceStatus {
        running_tasks: Some(status.working() + unproven as u64),
        desired_tasks: Some(desired),
        completed_tasks: Some(status.finished()),
    }
}

/// Generates a name for an unnamed service from its image name and six random characters.
fn generate_name(spec: &DockerSpec) -> String {
    const RANDOM_CHARS: usize = 6;
    const STEM_CHARS_MAX: usize = 40;
    let image = spec.task_template.as_ref().and_then(|task| task.container_spec.as_ref()?.image.as_deref());
    let path = image.unwrap_or_default().split('@').next().unwrap_or_default();
    let last = path.rsplit('/').next().unwrap_or_default().split(':').next().unwrap_or_default();
    let stem: String = last.chars().filter(char::is_ascii_alphanumeric).take(STEM_CHARS_MAX).collect();
    let id = ServiceId(random()).to_string();
    let random: String = id.chars().rev().take(RANDOM_CHARS).collect();
    format!("{}-{random}", if stem.is_empty() { "service" } else { &stem })
}

#[cfg(test)]
mod tests {
    use bollard::models::{TaskSpec, TaskSpecContainerSpec};
    use shoal_cluster::name::Name;

    use super::*;

    #[test]
    fn generated_names_are_valid_and_unique() {
        for image in ["example.org:5000/a/we_b.c:1@sha256:00", "", "-", &"x".repeat(300)] {
            let container = TaskSpecContainerSpec { image: Some(image.to_owned()), ..Default::default() };
            let task = TaskSpec { container_spec: Some(container), ..Default::default() };
            let spec = DockerSpec { task_template: Some(task), ..Default::default() };
            let one = generate_name(&spec);
            let other = generate_name(&spec);
            assert!(Name::new(&one).is_ok(), "{one}");
            assert_ne!(one, other);
        }
    }
}

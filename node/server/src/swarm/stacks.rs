//! Handles `/shoal/stacks`, and assigns requests to the deployments that they belong to.

mod groups;
pub(crate) mod history;
mod storage;
pub(crate) mod volumes;

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::{Request, State};
use axum::http::HeaderValue;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use shoal_api::status::Stored;
use shoal_api::timestamp::rfc3339;
use shoal_api::versions::{DEPLOYMENT_HEADER, OutdatedFile, RollbackAction, RollbackPlan, RollbackStep};
use shoal_cluster::intent::model::contents::ContentRef;
use shoal_cluster::intent::model::deployment::rollback::StackRollback;
use shoal_cluster::intent::model::deployment::{Deployed, Deployment, Reversal, Undo, is_replaced_since, reversible};
use shoal_cluster::intent::model::object::{Data, DataKind, ObjectName};
use shoal_cluster::io::VersionError;
use shoal_cluster::name::Name;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{Command, Views};
use shoal_operations::cluster::{ClusterAccess, in_deployment};

use super::changes;
use crate::http::body::drain;
use crate::http::error::ApiError;
use crate::http::params::{Params, Segment};

/// The note on an object that a rollback leaves alone because of a later command.
const OBSOLETE: &str = "removed or created again since the deployment";

/// Runs a request as a part of the deployment that its header names.
pub(crate) async fn assign(request: Request, next: Next) -> Response {
    match request.headers().get(DEPLOYMENT_HEADER).map(parse_header) {
        None => next.run(request).await,
        Some(Some(deployment)) => in_deployment(deployment, next.run(request)).await,
        Some(None) => {
            drain(request.into_body()).await;
            ApiError::BadRequest(format!("invalid header {DEPLOYMENT_HEADER}: expected STACK/NUMBER")).into_response()
        }
    }
}

fn parse_header(value: &HeaderValue) -> Option<Deployment> {
    let (stack, id) = value.to_str().ok()?.split_once('/')?;
    Some(Deployment { stack: ObjectName::new(stack).ok()?, id: id.parse().ok()? })
}

pub(crate) fn stack_name(text: &str) -> Result<ObjectName, ApiError> {
    ObjectName::new(text).map_err(|error| ApiError::BadRequest(format!("invalid stack name: {error}")))
}

/// `GET /shoal/stacks/{name}/outdated`: lists the secrets and configs whose current version a service lacks.
pub(crate) async fn outdated(
    State(cluster): State<ClusterAccess>,
    Segment(name): Segment,
) -> Result<Json<Vec<OutdatedFile>>, ApiError> {
    let stack = stack_name(&name)?;
    let views = cluster.views();

    let mut files = Vec::new();
    for service in views.services.iter().filter(|service| service.spec.is_in_stack(&stack)) {
        let task = &service.spec.task;
        for file in views.encrypted.outdated(task) {
            let name = file.name.to_string();
            files.push(OutdatedFile { service_id: service.id.to_string(), kind: file.kind, name });
        }
    }
    Ok(Json(files))
}

/// `GET /shoal/stacks/{name}/rollback`: returns the steps of a rollback, and changes nothing.
pub(crate) async fn plan_rollback(
    State(cluster): State<ClusterAccess>,
    Segment(name): Segment,
) -> Result<Json<RollbackPlan>, ApiError> {
    cluster.check_manager()?;
    plan(&cluster.views(), &stack_name(&name)?).map(Json)
}

/// `POST /shoal/stacks/{name}/rollback?deployment=ID`: undoes a deployment. Repeating the request undoes no other.
pub(crate) async fn roll_back(
    State(cluster): State<ClusterAccess>,
    Segment(name): Segment,
    params: Params,
) -> Result<Json<Stored>, ApiError> {
    let deployment = Deployment { stack: stack_name(&name)?, id: params.number("deployment")? };
    Ok(Json(cluster.apply(Command::RollbackStack(deployment)).await?.into()))
}

fn plan(views: &Views, stack: &ObjectName) -> Result<RollbackPlan, ApiError> {
    let services = views.services.iter().filter(|service| service.spec.is_in_stack(stack)).count();
    let position = views.deployments.positions(stack).pop_last().ok_or_else(|| unrecorded(stack, services))?;
    let deployment = Deployment { stack: stack.clone(), id: position.id };
    let changes = views.deployments.with_continued(&deployment, &views.releases);
    let reversible = reversible(&changes, &views.encrypted, |name| views.services.named(name.as_str()));
    let in_force = views.services.iter().map(|service| &service.spec);
    let rollback = StackRollback::new(reversible, in_force, &views.secrets, &views.networks);

    let mut warnings = replaced_since(views, &changes);
    warnings.extend(rollback.restrictions.iter().map(ToString::to_string));
    for name in &rollback.passwords {
        warnings.push(format!(
            "secret {name} has the passwords of a route, and keeps its contents: to admit the earlier users, run `shoal \
             secret update {name} FILE`"
        ));
    }

    let mut steps = rollback.changes.iter().map(|undo| step(views, undo)).collect::<Result<Vec<_>, _>>()?;
    steps.sort_unstable();

    let removed = steps.iter().filter(|step| step.action == RollbackAction::Remove).count();
    if removed == services && !steps.iter().any(|step| step.action == RollbackAction::Create) {
        return Err(ApiError::Conflict(format!(
            "stack {stack} has no earlier deployment to return to: run `shoal stack rm {stack}` to remove it"
        )));
    }

    let continued: BTreeSet<u64> =
        changes.iter().map(|undo| undo.position.id).filter(|id| *id != position.id).collect();
    Ok(RollbackPlan {
        deployment: position.id.to_string(),
        deployed_at: rfc3339(position.started_ms),
        continued: continued.len(),
        steps,
        warnings,
    })
}

fn unrecorded(stack: &ObjectName, services: usize) -> ApiError {
    if services == 0 {
        return ApiError::NotFound(format!("stack {stack} not found: run `shoal stack ls` to list the stacks"));
    }

    ApiError::Conflict(format!(
        "stack {stack} has no deployment to undo: all recorded deployments are undone, or it was deployed with Docker \
         or an earlier release; use `shoal service rollback`, or deploy the earlier files"
    ))
}

/// Returns a warning for each secret or config whose contents are newer than the deployment.
fn replaced_since(views: &Views, changes: &[&Undo]) -> Vec<String> {
    let mut warnings = Vec::new();
    for undo in changes {
        if let Deployed::Data { kind, data, content } = &undo.change
            && is_replaced_since(&views.encrypted, content, changes)
        {
            let name = &data.name;
            warnings.push(match kind {
                DataKind::Secret => {
                    format!("secret {name} was replaced after this deployment, and keeps its new contents")
                }
                DataKind::Config => format!(
                    "config {name} was replaced after this deployment, and the rollback undoes that too: to keep the \
                     newer contents, repeat `shoal config update {name} FILE` afterwards"
                ),
            });
        }
    }
    warnings
}

fn step(views: &Views, undo: &Undo) -> Result<RollbackStep, ApiError> {
    match &undo.change {
        Deployed::CreatedService(name) => service_step(views, undo, name),
        Deployed::UpdatedService(before) | Deployed::RemovedService(before) => {
            service_step(views, undo, &before.spec.name)
        }
        Deployed::Data { kind, data, content } => Ok(data_step(views, *kind, data, content)),
        Deployed::RemovedNetwork(network) => {
            let exists = views.networks.contains_key(&network.name);
            let action = if exists { RollbackAction::Leave } else { RollbackAction::Create };
            let name = network.name.to_string();
            Ok(RollbackStep { kind: "network".to_owned(), name, action, notes: Vec::new(), runs_tasks: false })
        }
    }
}

fn service_step(views: &Views, undo: &Undo, name: &Name) -> Result<RollbackStep, ApiError> {
    let service = views.services.named(name.as_str());
    let current = service.map(|service| &service.spec);
    let tasks = service.map_or_default(|service| views.tasks_of(&service.id));
    let states: Vec<TaskState> = tasks.iter().map(|task| task.report.outcome()).collect();
    let reversal = undo.reversal(current, TaskState::have_completed(&states));
    if let (Reversal::Update(earlier), Some(current)) = (&reversal, current) {
        super::protection::check_return(views, earlier, current)?;
    }
    let runs_tasks = matches!(&reversal, Reversal::Create(spec) | Reversal::Update(spec) if !spec.mode.is_job());

    let (action, notes) = match reversal {
        Reversal::Remove => (RollbackAction::Remove, Vec::new()),
        Reversal::Create(_) => (RollbackAction::Create, Vec::new()),
        Reversal::Update(spec) => {
            let changes = current.map(|current| changes::between(current, &spec, &views.encrypted, true));
            (RollbackAction::Update, changes.unwrap_or_default())
        }
        Reversal::SkipJob => (RollbackAction::Leave, vec!["jobs do not run again".to_owned()]),
        Reversal::Obsolete => (RollbackAction::Leave, vec![OBSOLETE.to_owned()]),
        Reversal::ChangedSince => {
            let error = VersionError::ChangedSince { stack: undo.stack.clone(), service: name.clone() };
            return Err(ApiError::Conflict(error.to_string()));
        }
    };
    Ok(RollbackStep { kind: "service".to_owned(), name: name.to_string(), action, notes, runs_tasks })
}

fn data_step(views: &Views, kind: DataKind, before: &Data, content: &ContentRef) -> RollbackStep {
    let mut notes = Vec::new();
    let action = match (views.data(kind).get(&before.name), views.encrypted.current(&before.id)) {
        (None, Some(_)) => RollbackAction::Create,
        (Some(data), Some(current)) if data.id == before.id => {
            if current.parts != content.parts {
                notes.push(format!("version {} -> {}", current.number, content.number));
            }
            if data.labels != before.labels {
                notes.push("labels".to_owned());
            }
            RollbackAction::Update
        }
        _ => {
            notes.push(OBSOLETE.to_owned());
            RollbackAction::Leave
        }
    };
    RollbackStep { kind: kind.word().to_owned(), name: before.name.to_string(), action, notes, runs_tasks: false }
}

//! `shoal secret update` and `shoal config update` replace the contents, and wait for the updates that this starts.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use bollard::models::{SecretSpec, Service, ServiceUpdateStatusStateEnum as UpdateState, Task, TaskSpec, TaskState};
use shoal_api::canary::CanaryState;
use shoal_client::Client;
use shoal_client::options::Filters;
use shoal_cluster::intent::model::canary::{CANARY_LABEL, HOLD_LABEL};

use crate::commands::objects::ObjectKind;
use crate::commands::output::Output;
use crate::commands::service::{INTERRUPTED, Progress, Reloading, WaitArgs, converge_all, is_job, overwritten};

/// How often the command checks whether an update is stuck. For a canary, the node then asks all proxies.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the command waits for tasks that no node starts.
const PENDING_TIME: Duration = Duration::from_secs(10);

pub(super) async fn run(
    kind: ObjectKind,
    name: &str,
    spec: &SecretSpec,
    wait: WaitArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let mut before = Vec::new();
    let mut reloading = Vec::new();
    if !wait.detach {
        let id = client.data(kind.data(), name).await?.id.unwrap_or_default();
        before = client.services(&Filters::default()).await?;
        before.retain(|service| mounts(service, &id));
        for service in &before {
            reloading.extend(Reloading::of(service, client).await?);
        }
    }

    let stored = client.replace_data(kind.data(), name, spec).await?;
    output.line(name)?;
    output.stored(&stored);
    if before.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }

    let started = Instant::now();
    let object = format!("{} {name}", kind.word());
    let mut overall = ExitCode::SUCCESS;
    for service in &client.services(&Filters::default()).await? {
        let Some(earlier) = before.iter().find(|earlier| earlier.id == service.id) else { continue };
        let mut code = ExitCode::SUCCESS;
        let mut is_updating = started_at(earlier) != started_at(service);

        if let Some(reloading) = reloading.iter().find(|one| service.id.as_ref() == Some(&one.id))
            && earlier.version != service.version
        {
            code = reloading.watch(&object, started, wait.timeout, client, output).await?;
            // Tasks that an earlier update has not reached get the contents together with that update.
            is_updating = code == ExitCode::SUCCESS && is_unfinished(service);
        }
        if is_updating {
            let timeout = wait.timeout.map(|total| total.saturating_sub(started.elapsed()));
            code = follow(service, &object, WaitArgs { timeout, ..wait }, client, output).await?;
        }

        match code {
            ExitCode::SUCCESS => {}
            code if code == INTERRUPTED.into() => return Ok(code),
            code => overall = code,
        }
    }
    Ok(overall)
}

/// Waits until the update of a service has ended, or cannot continue without an operator. Succeeds only if all its
/// tasks have the new contents.
async fn follow(
    service: &Service,
    object: &str,
    wait: WaitArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let ids = [service.id.clone().unwrap_or_default()];
    let name = service.spec.as_ref().and_then(|spec| spec.name.as_deref()).unwrap_or(&ids[0]);
    let failure = tokio::select! {
        code = converge_all(wait, &ids, client, output) => {
            let code = code?;
            if code != ExitCode::SUCCESS {
                return Ok(code);
            }

            overwritten::check_forced(service, &client.service(&ids[0]).await?)?;
            if !has_outdated_task(service, &client.tasks(&Filters::by("service", &ids[0])).await?) {
                return Ok(code);
            }
            format!(
                "some tasks of service {name} still have the previous contents of {object}, because their successors \
                 did not start: run `shoal service ps {name}` to see why"
            )
        }
        held = until_canary_needs_operator(service, &ids[0], client) => {
            held?;
            format!(
                "only the canary of service {name} has the new contents of {object}: run \
                 `shoal service promote {name}` to update the other tasks"
            )
        }
        summary = until_only_pending_tasks_remain(&ids[0], client) => {
            format!(
                "service {name} has tasks that cannot start with the new contents of {object}: {}\n\
                 The contents are stored, and the update continues once they can start. Run `shoal why {name}` to \
                 see what they need.",
                summary?
            )
        }
    };

    output.clear_progress();
    output.note(&failure);
    Ok(ExitCode::FAILURE)
}

/// Returns `true` if a task from before the write still runs. An update that tolerates failures can end like that.
fn has_outdated_task(written: &Service, tasks: &[Task]) -> bool {
    // New contents raise `ForceUpdate`, and a later change of the service does not lower it.
    let forced = |spec: Option<&TaskSpec>| spec.and_then(|spec| spec.force_update).unwrap_or_default();
    let wanted = forced(written.spec.as_ref().and_then(|spec| spec.task_template.as_ref()));
    tasks.iter().any(|task| task.desired_state == Some(TaskState::RUNNING) && forced(task.spec.as_ref()) < wanted)
}

/// Returns a summary of the tasks once the update has waited for [`PENDING_TIME`] for nothing but pending tasks.
async fn until_only_pending_tasks_remain(id: &str, client: &Client) -> anyhow::Result<String> {
    let mut since = Instant::now();
    loop {
        let service = client.service(id).await?;
        let progress = Progress::of(&service, &client.tasks(&Filters::by("service", id)).await?);
        if !progress.waits_only_for_pending_tasks() {
            since = Instant::now();
        } else if since.elapsed() >= PENDING_TIME {
            return Ok(progress.summary());
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Never returns for a service without a canary, or if the canary is promoted automatically.
async fn until_canary_needs_operator(service: &Service, id: &str, client: &Client) -> anyhow::Result<()> {
    let labels = service.spec.as_ref().and_then(|spec| spec.labels.clone()).unwrap_or_default();
    if !labels.contains_key(CANARY_LABEL) {
        return std::future::pending().await;
    }

    loop {
        match client.canary(id).await?.map(|canary| canary.state) {
            Some(CanaryState::Holding) if !labels.contains_key(HOLD_LABEL) => return Ok(()),
            Some(CanaryState::Inconclusive | CanaryState::Unknown) => return Ok(()),
            Some(CanaryState::Starting | CanaryState::Holding) | None => tokio::time::sleep(CHECK_INTERVAL).await,
        }
    }
}

/// Returns `true` if a service other than a job mounts a secret or config. A job gets the contents in its next run.
fn mounts(service: &Service, id: &str) -> bool {
    let Some(spec) = service.spec.as_ref().filter(|spec| !is_job(spec)) else { return false };
    let Some(container) = spec.task_template.as_ref().and_then(|task| task.container_spec.as_ref()) else {
        return false;
    };

    let secrets = container.secrets.iter().flatten().map(|secret| secret.secret_id.as_deref());
    let configs = container.configs.iter().flatten().map(|config| config.config_id.as_deref());
    secrets.chain(configs).any(|mounted| mounted == Some(id))
}

fn started_at(service: &Service) -> Option<&str> {
    service.update_status.as_ref()?.started_at.as_deref()
}

/// Returns `true` if some tasks may still run an earlier version of the service.
fn is_unfinished(service: &Service) -> bool {
    let state = service.update_status.as_ref().and_then(|status| status.state);
    !matches!(state, None | Some(UpdateState::COMPLETED | UpdateState::ROLLBACK_COMPLETED))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_live_task_from_before_the_write_is_outdated() {
        let written = serde_json::from_value(json!({ "Spec": { "TaskTemplate": { "ForceUpdate": 2 } } })).unwrap();
        for (desired, forced, expected) in
            [("running", 1, true), ("running", 2, false), ("running", 3, false), ("shutdown", 1, false)]
        {
            let task = json!({ "DesiredState": desired, "Spec": { "ForceUpdate": forced } });
            let tasks = [serde_json::from_value(task).unwrap()];
            assert_eq!(has_outdated_task(&written, &tasks), expected, "{desired} {forced}");
        }
    }
}

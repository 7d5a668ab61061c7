//! `shoal secret update` and `shoal config update` replace the contents, and wait for the updates that this starts.

use std::process::ExitCode;
use std::time::Instant;

use bollard::models::{SecretSpec, Service, ServiceUpdateStatusStateEnum as UpdateState};
use shoal_api::progress::Write;
use shoal_client::Client;
use shoal_client::options::Filters;

use crate::commands::objects::ObjectKind;
use crate::commands::output::Output;
use crate::commands::service::{Goal, Reloading, WaitArgs, Waiter, is_job, version_of};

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

    let ids: Vec<String> = before.iter().filter_map(|service| service.id.clone()).collect();
    let wait = WaitArgs { detach: ids.is_empty(), ..wait };
    let mut waiter = Waiter::before_writing(wait, &ids, client).await?;

    let stored = client.replace_data(kind.data(), name, spec).await?;
    output.line(name)?;
    output.stored(&stored);
    if wait.detach {
        return Ok(ExitCode::SUCCESS);
    }

    let replaced_at = Instant::now();
    let object = format!("{} {name}", kind.word());
    let mut reloads = ExitCode::SUCCESS;
    for service in &client.services(&Filters::default()).await? {
        if !before.iter().any(|earlier| earlier.id == service.id && earlier.version != service.version) {
            continue;
        }

        if let Some(reloading) = reloading.iter().find(|one| service.id.as_ref() == Some(&one.id)) {
            if reloading.watch(&object, replaced_at, wait.timeout, client, output).await? != ExitCode::SUCCESS {
                reloads = ExitCode::FAILURE;
                continue;
            }
            // Tasks that an earlier update has not reached get the contents together with that update.
            if !is_unfinished(service) {
                continue;
            }
        }
        waiter.follow_service(service, Write::version(version_of(service)), Goal::Contents(object.clone()));
    }

    let updates = waiter.finish(output).await?;
    Ok(if updates == ExitCode::SUCCESS { reloads } else { updates })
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

/// Returns `true` if some tasks may still run an earlier version of the service.
fn is_unfinished(service: &Service) -> bool {
    let state = service.update_status.as_ref().and_then(|status| status.state);
    !matches!(state, None | Some(UpdateState::COMPLETED | UpdateState::ROLLBACK_COMPLETED))
}

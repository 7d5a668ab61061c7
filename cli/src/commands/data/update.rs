//! `shoal secret update` and `shoal config update` replace the contents, and wait for the updates that this starts.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use bollard::models::{SecretSpec, Service};
use shoal_api::canary::CanaryState;
use shoal_client::Client;
use shoal_client::options::Filters;
use shoal_cluster::intent::model::canary::{CANARY_LABEL, HOLD_LABEL};

use crate::commands::objects::ObjectKind;
use crate::commands::output::Output;
use crate::commands::service::{INTERRUPTED, WaitArgs, converge_all, is_job};

/// How often a canary is checked. Each time, the node asks all proxies.
const CANARY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(
    kind: ObjectKind,
    name: &str,
    spec: &SecretSpec,
    wait: WaitArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let before = if wait.detach { Vec::new() } else { client.services(&Filters::default()).await? };
    let stored = client.replace_data(kind.data(), name, spec).await?;
    output.line(name)?;
    output.stored(&stored);
    if wait.detach {
        return Ok(ExitCode::SUCCESS);
    }

    let id = client.data(kind.data(), name).await?.id.unwrap_or_default();
    let mut services = client.services(&Filters::default()).await?;
    services.retain(|service| mounts(service, &id) && has_new_update(service, &before));

    let started = Instant::now();
    let mut overall = ExitCode::SUCCESS;
    for service in &services {
        let wait = WaitArgs { timeout: wait.timeout.map(|total| total.saturating_sub(started.elapsed())), ..wait };
        match follow(service, &format!("{} {name}", kind.word()), wait, client, output).await? {
            ExitCode::SUCCESS => {}
            code if code == INTERRUPTED.into() => return Ok(code),
            code => overall = code,
        }
    }
    Ok(overall)
}

/// Waits until the update of a service has ended, or cannot continue without an operator.
async fn follow(
    service: &Service,
    object: &str,
    wait: WaitArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let ids = [service.id.clone().unwrap_or_default()];
    tokio::select! {
        code = converge_all(wait, &ids, client, output) => return code,
        held = until_canary_needs_operator(service, &ids[0], client) => held?,
    }

    let name = service.spec.as_ref().and_then(|spec| spec.name.as_deref()).unwrap_or(&ids[0]);
    output.clear_progress();
    output.warning(format!(
        "only the canary of service {name} has the new contents of {object}: run `shoal service promote {name}` to \
         update the other tasks"
    ));
    Ok(ExitCode::SUCCESS)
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
            Some(CanaryState::Starting | CanaryState::Holding) | None => tokio::time::sleep(CANARY_INTERVAL).await,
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

/// Returns `false` for a service whose tasks reload their files, or already have the contents.
fn has_new_update(service: &Service, before: &[Service]) -> bool {
    let started_at = |service: &Service| service.update_status.as_ref().and_then(|status| status.started_at.clone());
    before.iter().any(|earlier| earlier.id == service.id && started_at(earlier) != started_at(service))
}

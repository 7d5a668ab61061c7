//! Canaries: their flags, their progress, and `shoal service promote`.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::ensure;
use bollard::models::{Service, ServiceSpec, ServiceUpdateStatusStateEnum as UpdateState};
use clap::Args;
use shoal_api::canary::CanaryStatus;
use shoal_client::Client;
use shoal_cluster::intent::model::canary::{CANARY_LABEL, ERROR_RATE_LABEL, HOLD_LABEL, LABELS, REQUESTS_LABEL};

use super::{WaitArgs, converge_all};
use crate::commands::output::Output;

/// How often the error rates are fetched. Each time, the node asks all proxies.
const INTERVAL: Duration = Duration::from_secs(1);

// Docker's API has no fields for a canary, so it is stored in service labels.
#[derive(Debug, Args)]
pub(super) struct CanaryArgs {
    /// Update this many tasks first, and the others after a promotion. Applies to later updates too; 0 turns it off.
    #[arg(long, value_name = "TASKS")]
    canary: Option<u32>,
    /// Promote the canary after this time, such as 5m [default: wait for `shoal service promote`].
    #[arg(long, value_name = "DURATION")]
    canary_for: Option<String>,
    /// Roll back if the canary's HTTPS error rate exceeds the old version's rate by this much, such as 2%.
    #[arg(long, value_name = "PERCENT")]
    max_error_rate: Option<String>,
    /// Successful requests that an automatic promotion needs with --max-error-rate [default: 100].
    #[arg(long, value_name = "COUNT")]
    canary_min_requests: Option<String>,
}

impl CanaryArgs {
    /// Writes the flags that were given to the service's labels. The node validates them.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        let labels = spec.labels.get_or_insert_default();
        match self.canary {
            Some(0) => labels.retain(|key, _| !LABELS.contains(&key.as_str())),
            Some(tasks) => drop(labels.insert(CANARY_LABEL.to_owned(), tasks.to_string())),
            None => {}
        }

        for (flag, label, value) in [
            ("--canary-for", HOLD_LABEL, &self.canary_for),
            ("--max-error-rate", ERROR_RATE_LABEL, &self.max_error_rate),
            ("--canary-min-requests", REQUESTS_LABEL, &self.canary_min_requests),
        ] {
            let Some(value) = value else { continue };
            ensure!(labels.contains_key(CANARY_LABEL), "{flag} needs a canary: add --canary 1");
            labels.insert(label.to_owned(), value.clone());
        }
        Ok(())
    }
}

#[derive(Debug, Args)]
pub struct PromoteArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Service name or ID.
    #[arg(value_name = "SERVICE")]
    service: String,
}

pub(super) async fn promote(args: PromoteArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let stored = client.promote_canary(&args.service).await?;
    output.line(&args.service)?;
    output.stored(&stored);
    converge_all(args.wait, &[args.service], client, output).await
}

fn has_canary(spec: &ServiceSpec) -> bool {
    spec.labels.as_ref().is_some_and(|labels| labels.contains_key(CANARY_LABEL))
}

/// Follows the canary of one update.
#[derive(Debug, Default)]
pub(in crate::commands) struct CanaryWatch {
    /// The start time of the update, which identifies it.
    started_at: Option<String>,
    fetched: Option<Instant>,
    /// The canary, while it holds back the update.
    pub(in crate::commands) status: Option<CanaryStatus>,
    /// Whether another update has taken the place of this update. Its success says nothing about this update.
    pub(super) is_replaced: bool,
}

impl CanaryWatch {
    /// Records the current state of the service, and prints the reason for a rollback.
    pub(in crate::commands) async fn observe(
        &mut self,
        service: &Service,
        client: &Client,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let Some(spec) = &service.spec else { return Ok(()) };
        let name = spec.name.as_deref().unwrap_or_default();
        let update = service.update_status.clone().unwrap_or_default();

        if matches!(update.state, Some(UpdateState::ROLLBACK_STARTED | UpdateState::ROLLBACK_COMPLETED)) {
            if self.fetched.take().is_some() {
                output.note(&format!("service {name}: {}", update.message.unwrap_or_default()));
            }
        } else if let (Some(own), Some(current)) = (&self.started_at, &update.started_at) {
            self.is_replaced |= own != current;
        }

        if update.state != Some(UpdateState::UPDATING) || !has_canary(spec) {
            self.status = None;
        } else if self.fetched.is_none_or(|fetched| fetched.elapsed() >= INTERVAL) {
            self.started_at = update.started_at;
            self.status = client.canary(name).await?;
            self.fetched = Some(Instant::now());
        }
        Ok(())
    }
}

/// Returns the message for an update that was replaced.
pub(super) fn replaced_message(name: &str) -> String {
    format!("service {name}: another update replaced this update. Run `shoal service history {name}` to see it.")
}

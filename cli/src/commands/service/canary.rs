//! Canaries: their flags, and `shoal service promote`.

use std::process::ExitCode;

use anyhow::ensure;
use bollard::models::ServiceSpec;
use clap::Args;
use shoal_api::progress::Write;
use shoal_client::Client;
use shoal_cluster::intent::model::canary::{CANARY_LABEL, ERROR_RATE_LABEL, HOLD_LABEL, LABELS, REQUESTS_LABEL};

use super::{Goal, WaitArgs, Waiter, version_of};
use crate::commands::output::Output;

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
    let service = client.service(&args.service).await?;
    let mut waiter = Waiter::before_writing(args.wait, std::slice::from_ref(&args.service), client).await?;

    let stored = client.promote_canary(&args.service).await?;
    output.line(&args.service)?;
    output.stored(&stored);

    waiter.follow_service(&service, Write::version(version_of(&service)), Goal::Change);
    waiter.finish(output).await
}

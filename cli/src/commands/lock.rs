//! `shoal update`, `shoal unlock-key` and `shoal unlock` work like the `docker swarm` commands of the same names.

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use bollard::models::UnlockKeyResponse;
use clap::Args;
use serde_json::{Value, json};
use shoal_api::status::Stored;
use shoal_api::units::parse_duration;

use super::input;
use super::output::Output;
use crate::client::Client;

#[derive(Debug, Args)]
#[group(required = true)]
pub struct UpdateArgs {
    /// Encrypt the keys on the managers' disks. A locked manager starts only after `shoal unlock`, or while another
    /// manager is running.
    #[arg(long, value_name = "true|false", num_args = 0..=1, default_missing_value = "true", hide_possible_values = true)]
    autolock: Option<bool>,
    /// Validity period of node certificates, such as 2160h. Certificates are renewed in the last third of the period.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    cert_expiry: Option<Duration>,
    /// Replace the tasks of a node only after it has been down for three of these periods. See `shoal failover delay`.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    dispatcher_heartbeat: Option<Duration>,
}

#[derive(Debug, Default, Args)]
pub struct UnlockKeyArgs {
    /// Replace the unlock key. A manager that is down keeps the old key until it returns.
    #[arg(long)]
    rotate: bool,
    /// Print only the key.
    #[arg(short, long)]
    quiet: bool,
}

pub(super) async fn update(args: &UpdateArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let stored = write(client, "", |spec| {
        spec["EncryptionConfig"] = json!({ "AutoLockManagers": args.autolock });
        spec["CAConfig"] = json!({ "NodeCertExpiry": args.cert_expiry.map(|valid| valid.as_nanos().max(1) as u64) });
        if let Some(period) = args.dispatcher_heartbeat {
            spec["Dispatcher"] = json!({ "HeartbeatPeriod": i64::try_from(period.as_nanos()).unwrap_or(i64::MAX) });
        }
    })
    .await?;

    if args.dispatcher_heartbeat.is_some() {
        for warning in stored.warnings.unwrap_or_default() {
            output.warning(warning);
        }
    }
    output.line("Cluster updated.")?;
    if args.autolock == Some(true) {
        key(&UnlockKeyArgs::default(), client, output).await
    } else {
        Ok(ExitCode::SUCCESS)
    }
}

pub(super) async fn key(args: &UnlockKeyArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    if args.rotate {
        write(client, "&rotateManagerUnlockKey=true", |_| {}).await?;
    }

    let key = client.get_json::<UnlockKeyResponse>("/swarm/unlockkey").await?.unlock_key.unwrap_or_default();
    ensure!(!key.is_empty(), "managers are not locked: run `shoal update --autolock` to enable autolock");

    let instructions = format!(
        "To unlock a manager that starts while no other manager is running, run `shoal unlock` and enter this key:\n\n    \
         {key}\n\n\
         Store the key outside the cluster. If you lose it and all managers restart, you can never change the cluster again."
    );
    output.text(if args.quiet { &key } else { &instructions })?;
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn unlock(client: &Client) -> anyhow::Result<ExitCode> {
    let key = input::hidden("unlock key", io::stdin().is_terminal())?;
    client.post_without_response("/swarm/unlock", &UnlockKeyResponse { unlock_key: Some(key) }).await?;
    Ok(ExitCode::SUCCESS)
}

/// Reads the cluster's spec, applies `change` and writes the spec back.
async fn write(client: &Client, query: &str, change: impl FnOnce(&mut Value)) -> anyhow::Result<Stored> {
    let mut swarm: Value = client.get_json("/swarm").await?;
    change(&mut swarm["Spec"]);
    Ok(client.post(&format!("/swarm/update?version={}{query}", swarm["Version"]["Index"]), &swarm["Spec"]).await?)
}

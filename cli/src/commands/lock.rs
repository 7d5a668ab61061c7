//! `shoal update`, `shoal unlock-key` and `shoal unlock`: as Docker's commands of these names below `docker swarm`.

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use bollard::models::UnlockKeyResponse;
use clap::Args;
use serde_json::{Value, json};
use shoal_api::units::parse_duration;

use super::input;
use super::output::Output;
use crate::client::Client;

/// What to change of the shoal.
#[derive(Debug, Args)]
#[group(required = true)]
pub struct UpdateArgs {
    /// Lock the keys of managers on their disks, or not. A locked manager starts only with `shoal unlock`, or beside
    /// another that runs.
    #[arg(long, value_name = "true|false", num_args = 0..=1, default_missing_value = "true", hide_possible_values = true)]
    autolock: Option<bool>,
    /// How long certificates of nodes are valid, such as 2160h. They are renewed in their last third.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    cert_expiry: Option<Duration>,
}

/// How to print the key.
#[derive(Debug, Default, Args)]
pub struct UnlockKeyArgs {
    /// Replace the key. A manager that is down keeps the old one until it is back.
    #[arg(long)]
    rotate: bool,
    /// Print only the key.
    #[arg(short, long)]
    quiet: bool,
}

pub(super) async fn update(args: &UpdateArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    write(client, "", |spec| {
        spec["EncryptionConfig"] = json!({ "AutoLockManagers": args.autolock });
        spec["CAConfig"] = json!({ "NodeCertExpiry": args.cert_expiry.map(|valid| valid.as_nanos().max(1) as u64) });
    })
    .await?;
    output.line("Shoal updated.")?;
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
    let key = client.ask::<UnlockKeyResponse>("/swarm/unlockkey").await?.unlock_key.unwrap_or_default();
    ensure!(!key.is_empty(), "managers are not locked: `shoal update --autolock` locks them");
    let told = format!(
        "A manager that starts while no other runs needs `shoal unlock` and this key:\n\n    {key}\n\n\
         Keep it elsewhere: if it is lost and all managers restart, nothing can be changed in this shoal again."
    );
    output.line(if args.quiet { &key } else { &told })?;
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn unlock(client: &Client) -> anyhow::Result<ExitCode> {
    let key = input::hidden("unlock key", io::stdin().is_terminal())?;
    client.tell("/swarm/unlock", &UnlockKeyResponse { unlock_key: Some(key) }).await?;
    Ok(ExitCode::SUCCESS)
}

/// Reads the shoal's spec, changes it, and writes it.
async fn write(client: &Client, query: &str, change: impl FnOnce(&mut Value)) -> anyhow::Result<()> {
    let mut swarm: Value = client.ask("/swarm").await?;
    change(&mut swarm["Spec"]);
    Ok(client.tell(&format!("/swarm/update?version={}{query}", swarm["Version"]["Index"]), &swarm["Spec"]).await?)
}

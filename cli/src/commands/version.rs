//! `shoal version` prints the version of the client, and of the node if it is running.

use std::process::ExitCode;

use serde_json::{Value, json};
use shoal_api::release;
use shoal_client::{Client, ClientError};
use shoal_cluster::wire::extension::{FORMAT, FORMAT_OLDEST};

use super::output::Output;

pub(super) async fn run(
    format: Option<&str>,
    client: anyhow::Result<Client>,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    if let Some(template) = format {
        let server: Option<Value> = match client {
            Ok(client) => Some(client.version_json().await?),
            Err(error) if matches!(error.downcast_ref(), Some(ClientError::NotRunning(_))) => None,
            Err(error) => {
                output.warning(format!("{error:#}"));
                None
            }
        };
        // `shoal upgrade --to` of other releases reads the last two fields, so their names must not change.
        let own = json!({
            "Version": env!("CARGO_PKG_VERSION"),
            "GitCommit": release::commit(),
            "Format": FORMAT,
            "PreviousFormat": FORMAT_OLDEST,
            "PreviousVersion": release::PREVIOUS_VERSION,
        });
        let both = json!({ "Client": own, "Server": server });
        return super::format::each(template, &[both], output).map(|()| ExitCode::SUCCESS);
    }

    output.line(&format!("Client:  shoal {}", env!("CARGO_PKG_VERSION")))?;
    output.line(&build_line(release::commit(), &FORMAT.to_string()))?;
    let client = match client {
        Ok(client) => client,
        Err(error) => {
            let Some(ClientError::NotRunning(socket)) = error.downcast_ref() else { return Err(error) };
            output.line(&format!("Node:    not running at {}", socket.display()))?;
            return Ok(ExitCode::SUCCESS);
        }
    };

    let version = client.version().await?;
    let text = |text: Option<String>| text.unwrap_or_default();
    output.line(&format!("Node:    shoal {} ({}/{})", text(version.version), text(version.os), text(version.arch)))?;

    let mut details = version.components.iter().flatten().filter_map(|component| component.details.as_ref());
    let format = details.find_map(|details| details.get("Format")).map_or("unknown", String::as_str);
    output.line(&build_line(&text(version.git_commit), format))?;
    output.line(&format!(
        "API:     {} (minimum {}), Docker Engine API",
        text(version.api_version),
        text(version.min_api_version)
    ))?;
    Ok(ExitCode::SUCCESS)
}

fn build_line(commit: &str, format: &str) -> String {
    format!("         commit {commit}, format {format}")
}

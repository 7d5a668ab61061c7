//! The `history` and `destroy` commands of secrets and configs.

use std::process::ExitCode;

use shoal_api::versions::{DataState, DataUser, DataVersion};
use shoal_client::Client;
use shoal_cluster::intent::model::object::DataKind;

use crate::commands::format::FormatArgs;
use crate::commands::output::Output;
use crate::commands::words::ago;

pub(super) async fn history(
    kind: DataKind,
    name: &str,
    format: &FormatArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let rows: Vec<_> = client.data_history(kind, name).await?.iter().map(row).collect();
    let columns = [
        ("VERSION", "Version"),
        ("STATE", "State"),
        ("WRITTEN", "WrittenAt"),
        ("IN USE BY", "InUseBy"),
        ("SERVICE VERSIONS", "ServiceVersions"),
    ];
    format.table(columns, &rows, output)?;
    Ok(ExitCode::SUCCESS)
}

fn row(version: &DataVersion) -> [String; 5] {
    let state = match version.state {
        DataState::Current => "current",
        DataState::Kept => "kept",
        DataState::Destroyed => "destroyed",
    };
    let running: Vec<&str> =
        version.services.iter().filter(|user| user.in_use).map(|user| user.name.as_str()).collect();
    let all: Vec<String> = version.services.iter().map(|user| format!("{} ({})", user.name, numbers(user))).collect();
    [version.version.to_string(), state.to_owned(), ago(Some(&version.written_at)), running.join(", "), all.join(", ")]
}

fn numbers(user: &DataUser) -> String {
    user.versions.iter().rev().map(u64::to_string).collect::<Vec<_>>().join(", ")
}

pub(super) async fn destroy(
    kind: DataKind,
    name: &str,
    version: Option<u64>,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let destroyed = client.destroy_data(kind, name, version).await?;
    for version in &destroyed.versions {
        output.line(&format!("Destroyed version {} of {} {name}", version.version, kind.word()))?;
        for user in &version.services {
            let noun = if user.versions.len() == 1 { "version" } else { "versions" };
            output.line(&format!(
                "  service {} can no longer be rolled back to {noun} {}",
                user.name,
                numbers(user)
            ))?;
        }
        for stack in &version.stacks {
            output.line(&format!("  stack {stack} can no longer be rolled back to these contents"))?;
        }
    }

    output.stored(&destroyed.stored);
    Ok(ExitCode::SUCCESS)
}

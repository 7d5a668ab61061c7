//! `shoal stack history` lists the deployments of a stack, and `shoal stack services` the release of each service.

use std::collections::BTreeMap;
use std::process::ExitCode;

use clap::Args;
use shoal_api::releases::{DeploymentResult, ShownDeployment, StackHistory};
use shoal_client::{Client, ClientError};
use shoal_compose::NAMESPACE_LABEL;

use super::name::StackName;
use super::{project, query, report_empty};
use crate::commands::format::FormatArgs;
use crate::commands::objects::ListArgs;
use crate::commands::output::Output;
use crate::commands::service;
use crate::commands::words::ago;

/// The number of changes that a row shows by default.
const CHANGES_MAX: usize = 3;

#[derive(Debug, Args)]
pub struct HistoryArgs {
    /// Show all changes of each deployment.
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    format: FormatArgs,
    /// Stack name [default: the name of the project in this directory].
    stack: Option<StackName>,
}

pub(super) async fn run(args: &HistoryArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let stack = project::stack_name(args.stack.as_ref())?;
    let history = client.stack_history(stack.as_str()).await?;
    if history.deployments.is_empty() {
        anyhow::ensure!(
            !query::services(&stack, client).await?.is_empty(),
            "stack {stack} not found: run `shoal stack ls` to list the stacks"
        );
        output.note(&format!("Stack {stack} was deployed with Docker, or before the cluster's upgrade had finished."));
    }

    let is_whole = args.no_trunc || !args.format.is_plain();
    let rows: Vec<_> = history.deployments.iter().map(|deployment| row(deployment, is_whole)).collect();
    let columns = [
        ("RELEASE", "Release"),
        ("DEPLOYED", "Deployed"),
        ("AUTHOR", "Author"),
        ("COMMIT", "Commit"),
        ("RESULT", "Result"),
        ("CHANGES", "Changes"),
    ];
    args.format.table(columns, &rows, output)?;
    Ok(ExitCode::SUCCESS)
}

fn row(deployment: &ShownDeployment, is_whole: bool) -> [String; 6] {
    let ShownDeployment { number, started_at, author, commit, changes, result } = deployment;
    let mut changes = changes.clone();
    if !is_whole && changes.len() > CHANGES_MAX {
        let more = changes.split_off(CHANGES_MAX).len();
        changes.push(format!("and {more} more"));
    }

    let time = if is_whole { started_at.clone() } else { ago(Some(started_at)) };
    [number.to_string(), time, author.clone(), commit.clone(), result.text().to_owned(), changes.join("; ")]
}

pub(super) async fn services(
    stack: &StackName,
    mut list: ListArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    if query::services(stack, client).await?.is_empty() {
        return Ok(report_empty(stack, output));
    }
    let history = match client.stack_history(stack.as_str()).await {
        Err(ClientError::NeedsNewerNode) => StackHistory::default(),
        history => history?,
    };

    let mut releases = BTreeMap::new();
    for (name, release) in history.services {
        let suffix = if release.is_partial { " (some tasks)" } else { "" };
        releases.insert(name, format!("{}{suffix}", release.number));
    }
    list.filter.add("label", &format!("{NAMESPACE_LABEL}={stack}"));
    let code = service::services_with_releases(&list, Some(&releases), client, output).await?;

    match history.deployments.first().map(|last| (last.number, last.result)) {
        Some((number, DeploymentResult::InProgress)) => output.note(&format!("Release {number} is still deploying.")),
        Some((number, DeploymentResult::Interrupted)) => {
            output.warning(format!("the deployment of release {number} was interrupted: deploy the stack again"))
        }
        _ => {}
    }
    Ok(code)
}

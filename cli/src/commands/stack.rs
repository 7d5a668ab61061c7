//! `shoal stack` validates, deploys, lists and removes the stacks that Compose files declare.
//!
//! As in Docker, a stack is not an object of its own. It is the set of objects with the same value of the label
//! `com.docker.stack.namespace`, so either CLI can manage a stack that the other has deployed. See
//! `docs/guides/stacks.md`.

mod apply;
mod board;
mod builds;
mod claims;
mod deploy;
pub(super) mod diff;
mod existing;
mod files;
mod guard;
mod history;
mod name;
mod order;
mod paths;
mod plan;
mod project;
mod query;
mod remove;
mod renamed;
mod rollback;
mod rollout;
mod short_names;
mod shortfalls;
mod sources;
mod specs;
mod step;
mod variables;
mod volumes;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand, ValueEnum};
use shoal_client::Client;
use shoal_client::options::Filters;
use shoal_compose::NAMESPACE_LABEL;

use super::examples;
use super::format::FormatArgs;
use super::logs::{self, TaskLogsArgs};
use super::objects::ListArgs;
use super::output::Output;
use super::service::{self, TaskListArgs, WaitArgs};
use crate::remote::target::TargetArgs;
use name::StackName;
pub(super) use short_names::in_project;
#[cfg(feature = "node")]
pub(super) use {files::read_with, sources::SourceArgs};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum StackCommand {
    /// Validate Compose files and print the result as Docker API objects.
    ///
    /// This command does not need a running node.
    #[command(after_help = examples::STACK_CONFIG)]
    Config(files::ConfigArgs),
    #[command(flatten)]
    Client(StackClientCommand),
}

/// The stack commands that call the API of a running node.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum StackClientCommand {
    /// Deploy or update a stack, and wait until its services are running.
    ///
    /// Services are deployed in the order of their depends_on keys. With --detach, all services are deployed at once,
    /// which is an error if one must wait until another is healthy or has completed.
    #[command(visible_alias = "up", after_help = examples::STACK_DEPLOY)]
    Deploy(DeployArgs),
    /// Undo the last deployment of a stack, and wait until its services are running.
    ///
    /// Services, secrets and configs return to their state before the deployment. Added services are removed, and
    /// pruned services are created again. Jobs do not run again. Each further rollback undoes one more deployment.
    #[command(after_help = examples::STACK_ROLLBACK)]
    Rollback(rollback::RollbackArgs),
    /// List the last deployments of a stack, with their author, Git commit, changes and result.
    #[command(after_help = examples::STACK_HISTORY)]
    History(history::HistoryArgs),
    /// Fetch the logs of a stack's services from all nodes, in chronological order.
    #[command(after_help = examples::STACK_LOGS)]
    Logs {
        #[command(flatten)]
        how: TaskLogsArgs,
        /// Stack name. It is optional in the directory of a project.
        stack: Option<StackName>,
        /// Service names, with or without the stack's prefix [default: all services].
        #[arg(value_name = "SERVICE")]
        services: Vec<String>,
    },
    /// List stacks.
    #[command(visible_alias = "list")]
    Ls(FormatArgs),
    /// List the tasks of a stack.
    Ps {
        #[command(flatten)]
        how: TaskListArgs,
        /// Stack name [default: the name of the project in this directory].
        stack: Option<StackName>,
    },
    /// List the services of a stack, with the release that each of them runs.
    Services {
        #[command(flatten)]
        list: ListArgs,
        /// Stack name [default: the name of the project in this directory].
        stack: Option<StackName>,
    },
    /// Remove stacks, including their services, secrets, configs and networks.
    #[command(visible_aliases = ["remove", "down"])]
    Rm(remove::RemoveArgs),
}

#[derive(Debug, Args)]
pub struct DeployArgs {
    #[command(flatten)]
    sources: sources::SourceArgs,
    /// Build the images of the services that have a `build` key before deploying. Without this option, such a
    /// service keeps its image, and only the missing image of a new service is built.
    #[arg(long)]
    build: bool,
    /// Remove services, networks, secrets and configs that the files no longer declare.
    #[arg(long)]
    prune: bool,
    /// Print the changes, and have the node check them without applying them.
    #[arg(long)]
    dry_run: bool,
    /// Policy for resolving image tags to digests [default: `changed` for images with a `build` key, otherwise
    /// `always`].
    #[arg(long, value_enum, value_name = "WHEN")]
    resolve_image: Option<ResolveImage>,
    /// Ignored, for compatibility with Docker. Registry credentials are always sent to the node that runs the command.
    #[arg(long)]
    with_registry_auth: bool,
    #[command(flatten)]
    wait: WaitArgs,
    /// Stack name, which is used as a prefix for the names of the stack's objects [default: $COMPOSE_PROJECT_NAME, the
    /// `name` in the files, or the name of their directory].
    stack: Option<StackName>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ResolveImage {
    /// Resolve an image only if its name in the file has changed.
    Changed,
    /// Resolve images on every deployment, so that services follow tags that have moved.
    Always,
    /// Like `changed`, but ask the registry only if the cluster has no image with that name.
    Never,
}

/// Runs a stack command.
///
/// # Errors
/// Fails if the node rejects a request or a Compose file is invalid. Errors in a file include the path of the key.
pub fn run(command: StackCommand, target: &TargetArgs) -> anyhow::Result<ExitCode> {
    match command {
        StackCommand::Config(args) => files::config(&args),
        StackCommand::Client(command) => {
            super::with_node(target, async |client, output| run_on_node(command, client, output).await)
        }
    }
}

async fn run_on_node(command: StackClientCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        StackClientCommand::Deploy(args) => deploy::run(&args, client, output).await,
        StackClientCommand::Rollback(args) => rollback::run(&args, client, output).await,
        StackClientCommand::History(args) => history::run(&args, client, output).await,
        StackClientCommand::Logs { how, stack, mut services } => {
            output.end_with_reader();
            let stack = stack_of_logs(stack, &mut services, client).await?;
            let ids = service_ids(&stack, &services, client).await?;
            logs::merge::services(&ids, &how, client, output).await
        }
        StackClientCommand::Ls(format) => list(&format, client, output).await,
        StackClientCommand::Ps { how, stack } => {
            let stack = project::stack_name(stack.as_ref())?;
            match query::services(&stack, client).await? {
                services if services.is_empty() => Ok(report_empty(&stack, output)),
                services => service::tasks_of(services, &how, client, output).await,
            }
        }
        StackClientCommand::Services { list, stack } => {
            history::services(&project::stack_name(stack.as_ref())?, list, client, output).await
        }
        StackClientCommand::Rm(args) => remove::run(&args, client, output).await,
    }
}

/// Returns the stack of `stack logs`. In a project's directory, a first argument that names no stack is a service.
async fn stack_of_logs(
    first: Option<StackName>,
    services: &mut Vec<String>,
    client: &Client,
) -> anyhow::Result<StackName> {
    let Some(first) = first else { return project::stack_name(None) };
    if query::services(&first, client).await?.is_empty()
        && let Ok(project) = project::stack_name(None)
        && project != first
    {
        services.insert(0, first.to_string());
        return Ok(project);
    }
    Ok(first)
}

/// Returns the IDs of the named services of a stack, or of all its services if `names` is empty.
async fn service_ids(stack: &StackName, names: &[String], client: &Client) -> anyhow::Result<Vec<String>> {
    let services = query::services(stack, client).await?;
    ensure!(!services.is_empty(), "the stack {stack} has no services: run `shoal stack ls` to list the stacks");

    let id_of = |name: &str| services.iter().find(|(_, own)| own.eq_ignore_ascii_case(name)).map(|(id, _)| id.clone());
    let mut ids = if names.is_empty() { services.keys().cloned().collect() } else { BTreeSet::new() };
    for name in names {
        let id = id_of(&format!("{stack}_{name}")).or_else(|| id_of(name));
        ids.insert(id.with_context(|| {
            format!("the stack {stack} has no service {name}: run `shoal stack services {stack}` to list them")
        })?);
    }
    Ok(ids.into_iter().collect())
}

fn report_empty(stack: &StackName, output: &mut Output) -> ExitCode {
    output.note(&format!("Nothing found in stack: {stack}"));
    ExitCode::SUCCESS
}

async fn list(format: &FormatArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let services = client.services(&Filters::none()).await?;
    let mut stacks: BTreeMap<String, usize> = BTreeMap::new();
    for labels in services.iter().filter_map(|service| service.spec.as_ref()?.labels.as_ref()) {
        if let Some(stack) = labels.get(NAMESPACE_LABEL) {
            *stacks.entry(stack.clone()).or_default() += 1;
        }
    }

    let rows: Vec<_> = stacks.into_iter().map(|(stack, services)| [stack, services.to_string()]).collect();
    format.table([("NAME", "Name"), ("SERVICES", "Services")], &rows, output)?;
    Ok(ExitCode::SUCCESS)
}

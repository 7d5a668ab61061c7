//! `shoal stack`: what Compose files declare, checked, deployed, listed and removed.
//!
//! A stack is no object of its own: it is the objects with the label `com.docker.stack.namespace`, as for Docker's
//! client, so either can continue what the other has deployed. See `docs/stacks.md`.

mod apply;
mod ask;
mod files;
mod name;
mod plan;
mod present;
mod same;
mod step;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::ensure;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::Value;
use shoal_cluster::CommandError;

use super::format::FormatArgs;
use super::objects::{Failures, ListArgs, ObjectKind};
use super::output::Output;
use super::service::{self, HowArgs, WaitArgs};
use crate::client::Client;
use crate::compose::NAMESPACE_LABEL;
pub(super) use files::read_with;
use name::StackName;
use plan::Choices;

/// What to do with stacks.
#[derive(Debug, Subcommand)]
pub enum StackCommand {
    /// Check Compose files and print what they declare, as the Docker API has it; asks no node.
    Config(files::ConfigArgs),
    /// Ask a running node.
    #[command(flatten)]
    Client(StackClientCommand),
}

/// What a running node is asked.
#[derive(Debug, Subcommand)]
pub enum StackClientCommand {
    /// Deploy or update a stack from Compose files, and wait until its services run.
    #[command(visible_alias = "up")]
    Deploy(DeployArgs),
    /// List the stacks.
    #[command(visible_alias = "list")]
    Ls(FormatArgs),
    /// List the tasks of a stack.
    Ps {
        #[command(flatten)]
        how: HowArgs,
        /// The stack's name.
        stack: StackName,
    },
    /// List the services of a stack.
    Services {
        #[command(flatten)]
        list: ListArgs,
        /// The stack's name.
        stack: StackName,
    },
    /// Remove stacks: their services, secrets, configs and networks.
    #[command(visible_aliases = ["remove", "down"])]
    Rm {
        /// Names of stacks.
        #[arg(required = true, value_name = "STACK")]
        stacks: Vec<StackName>,
    },
}

/// What to deploy.
#[derive(Debug, Args)]
pub struct DeployArgs {
    /// Compose file, `-` for standard input; later files override earlier ones (repeat for several).
    #[arg(short = 'c', long = "compose-file", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Remove services, networks, secrets and configs that the files no longer declare.
    #[arg(long)]
    prune: bool,
    /// Print the changes without making them.
    #[arg(long)]
    dry_run: bool,
    /// When to ask which image a name means.
    #[arg(long, value_enum, value_name = "WHEN", default_value_t = ResolveImage::Always)]
    resolve_image: ResolveImage,
    /// Accepted for compatibility, has no effect: your login is always shown to the node that is asked.
    #[arg(long)]
    with_registry_auth: bool,
    #[command(flatten)]
    wait: WaitArgs,
    /// The stack's name, which prefixes the names of everything in it.
    stack: StackName,
}

/// When image names are resolved again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ResolveImage {
    /// Only if the name in the file has changed.
    Changed,
    /// At each deployment, which follows tags that have moved.
    Always,
    /// The same as `changed`: a service is always pinned to one image.
    Never,
}

/// Carries out a command.
///
/// # Errors
/// What is wrong with the files, with its place in them, or what keeps the node from doing as asked.
pub fn run(command: StackCommand, socket: &Path) -> anyhow::Result<ExitCode> {
    match command {
        StackCommand::Config(args) => files::config(&args),
        StackCommand::Client(command) => super::wait_for(async move {
            let client = Client::connect(socket).await?;
            ask(command, &client, &mut Output::new()).await
        }),
    }
}

async fn ask(command: StackClientCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        StackClientCommand::Deploy(args) => deploy(args, client, output).await,
        StackClientCommand::Ls(format) => list(&format, client, output).await,
        StackClientCommand::Ps { how, stack } => match ask::services(&stack, client).await? {
            services if services.is_empty() => Ok(nothing(&stack, output)),
            services => service::tasks_of(services, &how, client, output).await,
        },
        StackClientCommand::Services { mut list, stack } => {
            if ask::services(&stack, client).await?.is_empty() {
                return Ok(nothing(&stack, output));
            }
            list.filter.add("label", &format!("{NAMESPACE_LABEL}={stack}"));
            service::services(&list, client, output).await
        }
        StackClientCommand::Rm { stacks } => remove(&stacks, client, output).await,
    }
}

fn nothing(stack: &StackName, output: &mut Output) -> ExitCode {
    output.note(&format!("Nothing found in stack: {stack}"));
    ExitCode::SUCCESS
}

async fn deploy(args: DeployArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let stack = files::read(&args.files, args.stack.as_str())?;
    stack.warnings.iter().for_each(|warning| output.note(&format!("warning: {warning}")));
    // A worker does not show what the services there are made of, so that all would seem to differ.
    let info: Value = client.ask("/info").await?;
    ensure!(info.pointer("/Swarm/ControlAvailable") != Some(&Value::Bool(false)), CommandError::NotManager);
    let mut present = ask::present(&args.stack, &stack, client).await?;
    if args.resolve_image == ResolveImage::Always {
        present.images = ask::images(&stack, client).await;
    }
    let choices = Choices { prune: args.prune };
    let steps = plan::deploy(&stack, args.stack.as_str(), &present, choices)?;
    for step in &steps {
        output.line(&step.to_string())?;
    }
    output.line(&step::summary(&steps))?;
    if args.dry_run {
        return Ok(ExitCode::SUCCESS);
    }
    apply::deploy(steps, args.wait, client, output).await
}

async fn remove(stacks: &[StackName], client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut failures = Failures::default();
    for stack in stacks {
        let present = ask::present_of(stack, client).await?;
        let steps = plan::removal(&present, stack.as_str());
        if steps.is_empty() {
            nothing(stack, output);
        }
        for step in steps {
            output.line(&format!("Removing {} {}", step.kind.word(), step.name))?;
            if let Err(error) = apply::remove(&step, client, output).await {
                failures.add(error, output);
            }
        }
    }
    failures.done()
}

async fn list(format: &FormatArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let services: Vec<bollard::models::Service> = service::ask(client, ObjectKind::Service.collection()).await?;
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

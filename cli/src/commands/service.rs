//! `shoal service` creates, lists, updates and removes services.

mod canary;
mod crash_loop;
mod create;
mod devices;
pub(super) mod env;
mod failure;
mod fields;
mod flags;
mod generic;
mod given;
mod goal;
mod list;
mod mode;
pub(super) mod mounts;
mod options;
pub(super) mod overwritten;
mod ports;
pub(super) mod progress;
mod references;
mod reload;
mod restart;
mod rolling;
mod schedule;
pub(super) mod ties;
mod update;
mod uses;
mod wait;
mod watch;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use bollard::models::{Service, ServiceSpec};
use clap::{ArgAction, Args, Subcommand};
use shoal_api::error::ErrorCode;
use shoal_api::progress::Write;
use shoal_api::units::parse_duration;
use shoal_client::Client;
use shoal_client::options::Resource;
use shoal_cluster::intent::model::service::file::RELOAD_LABEL;

use super::examples;
use super::format::InspectArgs;
use super::objects::{self, ListArgs, ObjectKind};
use super::output::Output;
use super::upgrade;
use crate::logins;
pub(super) use goal::Goal;
pub(super) use list::{TaskListArgs, all_services, services, services_with_releases, tasks_of, tasks_where};
pub(super) use mode::is_job;
use mode::set_replicas;
pub(super) use options::{labels, ulimit};
pub(super) use reload::Reloading;
pub(super) use restart::force_update;
pub(super) use wait::{Exit, INTERVAL, Next, Waiter, version_of};
pub(super) use watch::{End, Watch};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum ServiceCommand {
    /// Create a service and wait until its tasks are running.
    #[command(after_help = examples::SERVICE_CREATE)]
    Create(Box<create::ServiceCreateArgs>),
    /// List services.
    #[command(visible_alias = "list", after_help = examples::SERVICE_LS)]
    Ls(ListArgs),
    /// List the tasks of one or more services.
    #[command(after_help = examples::SERVICE_PS)]
    Ps(list::PsArgs),
    /// Show detailed information about services as JSON.
    Inspect {
        /// Print the information in a human-readable format.
        #[arg(long, conflicts_with = "format")]
        pretty: bool,
        #[command(flatten)]
        how: InspectArgs,
        /// Service names or IDs.
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
    },
    /// Fetch the logs of a service from all nodes, in chronological order.
    #[command(after_help = examples::SERVICE_LOGS)]
    Logs(super::logs::ServiceLogsArgs),
    /// Set the number of replicas of one or more services.
    #[command(after_help = examples::SERVICE_SCALE)]
    Scale {
        #[command(flatten)]
        wait: WaitArgs,
        /// Service name or ID, and its new number of replicas.
        #[arg(required = true, value_name = "SERVICE=REPLICAS", value_parser = scale)]
        scales: Vec<(String, u32)>,
    },
    /// Update a service. Its tasks are replaced if the change affects them.
    #[command(after_help = examples::SERVICE_UPDATE)]
    Update(Box<update::ServiceUpdateArgs>),
    /// Replace the tasks of services without changing their settings, or run jobs again.
    ///
    /// The tasks are replaced by a rolling update, with each service's update options.
    #[command(after_help = examples::SERVICE_RESTART)]
    Restart(restart::RestartArgs),
    /// Promote the canary of an update, and wait until the remaining tasks are updated.
    #[command(after_help = examples::SERVICE_PROMOTE)]
    Promote(canary::PromoteArgs),
    /// Revert a service to its previous version, or to any version in its history.
    #[command(after_help = examples::SERVICE_ROLLBACK)]
    Rollback(rolling::RollbackArgs),
    /// Run a scheduled job now, and wait until the run has ended.
    #[command(after_help = examples::SERVICE_RUN)]
    Run(schedule::RunArgs),
    /// List the versions of a service, with the time, node and user of each change.
    History {
        /// Service name or ID.
        #[arg(value_name = "SERVICE")]
        service: String,
    },
    /// Remove services and stop their tasks.
    #[command(visible_alias = "remove")]
    Rm {
        /// Service names or IDs.
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
    },
}

#[derive(Clone, Copy, Debug, Args)]
pub struct WaitArgs {
    /// Exit immediately instead of waiting until the tasks are running and stable.
    #[arg(short, long, value_name = "BOOL", num_args = 0..=1, require_equals = true, action = ArgAction::Set)]
    #[arg(
        default_value_t = false,
        default_missing_value = "true",
        hide_default_value = true,
        hide_possible_values = true
    )]
    pub(super) detach: bool,
    /// Suppress progress output.
    #[arg(short, long)]
    pub(super) quiet: bool,
    /// Fail after waiting this long, such as 90s. The operation continues in the background [default: until tasks
    /// have kept exiting for 2 minutes, or no node has been able to take a task for 30 seconds].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(super) timeout: Option<Duration>,
}

// The flags of the Docker CLI that concern registries.
#[derive(Clone, Copy, Debug, Args)]
struct CompatibilityArgs {
    /// Ignored, for compatibility with Docker. Registry credentials are always sent to the node that runs the command.
    #[arg(long)]
    with_registry_auth: bool,
    /// Do not ask the registry for a newer image if the cluster has an image with this name.
    #[arg(long)]
    no_resolve_image: bool,
}

impl CompatibilityArgs {
    fn apply(self, client: &Client) -> Client {
        if self.no_resolve_image { client.without_resolving_images() } else { client.clone() }
    }
}

pub(super) async fn run(command: ServiceCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        ServiceCommand::Create(args) => create::run(*args, client, output).await,
        ServiceCommand::Ls(args) => {
            let listed = services(&args, client, output).await?;
            upgrade::warn(client, output).await;
            Ok(listed)
        }
        ServiceCommand::Ps(args) => {
            let listed = list::tasks(&args, client, output).await?;
            upgrade::warn(client, output).await;
            Ok(listed)
        }
        ServiceCommand::Inspect { pretty: true, services, .. } => {
            objects::pretty(Resource::Service, &services, client, output).await
        }
        ServiceCommand::Inspect { how, services, .. } => {
            objects::inspect(Resource::Service, &services, &how, client, output).await
        }
        ServiceCommand::Logs(args) => super::logs::service(&args, client, output).await,
        ServiceCommand::Scale { wait, scales } => run_scale(wait, &scales, client, output).await,
        ServiceCommand::Update(args) => update::run(*args, client, output).await,
        ServiceCommand::Restart(args) => restart::run(&args, client, output).await,
        ServiceCommand::Promote(args) => canary::promote(args, client, output).await,
        ServiceCommand::Rollback(args) => rolling::rollback(&args, client, output).await,
        ServiceCommand::Run(args) => schedule::run(&args, client, output).await,
        ServiceCommand::History { service } => rolling::history(&service, client, output).await,
        ServiceCommand::Rm { services } => objects::remove(ObjectKind::Service, &services, client, output).await,
    }
}

fn scale(text: &str) -> Result<(String, u32), String> {
    let invalid = || "expected SERVICE=REPLICAS, such as web=5".to_owned();
    let (name, replicas) = text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or_else(invalid)?;
    let replicas = replicas.parse().map_err(|_| format!("{replicas:?} is not a number of replicas"))?;
    Ok((name.to_owned(), replicas))
}

/// Returns `true` if the tasks get new contents of their secrets and configs without a restart.
pub(super) fn reloads_files(spec: &ServiceSpec) -> bool {
    let labels = spec.task_template.as_ref().and_then(|task| task.container_spec.as_ref()?.labels.as_ref());
    labels.is_some_and(|labels| labels.contains_key(RELOAD_LABEL))
}

pub(super) fn image_of(spec: &ServiceSpec) -> Option<&str> {
    spec.task_template.as_ref()?.container_spec.as_ref()?.image.as_deref()
}

/// Edits a service's spec. Retries from the start if another client changed the service in the meantime.
///
/// Returns the service with the new spec, but with the version that the write has replaced.
pub(super) async fn change(
    client: &Client,
    output: &mut Output,
    name: &str,
    edit: impl Fn(&mut ServiceSpec) -> anyhow::Result<()>,
) -> anyhow::Result<Service> {
    const ATTEMPTS_MAX: u32 = 5;
    for _ in 0..ATTEMPTS_MAX {
        let mut service = client.service(name).await?;
        let mut spec = service.spec.take().context("the node sent a service without a spec")?;
        let before = image_of(&spec).map(str::to_owned);
        edit(&mut spec)?;

        // Registry credentials are needed only if the image has changed.
        let new_image = image_of(&spec).filter(|image| Some(*image) != before.as_deref());
        let client = logins::logged_in(client, new_image).await;
        let id = service.id.as_deref().unwrap_or(name);
        let version = service.version.as_ref().and_then(|version| version.index).unwrap_or_default();
        match client.update_service(id, version, &spec).await {
            Ok(stored) => {
                output.stored(&stored);
                service.spec = Some(spec);
                return Ok(service);
            }
            Err(error) if error.has_code(ErrorCode::OutOfSequence) => {}
            Err(error) => return Err(error.into()),
        }
    }
    bail!("cannot update service {name}: other clients changed it {ATTEMPTS_MAX} times in a row, try again")
}

/// Sets the replica counts of services and waits for them to converge.
async fn run_scale(
    wait: WaitArgs,
    scales: &[(String, u32)],
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let names: Vec<String> = scales.iter().map(|(name, _)| name.clone()).collect();
    let mut waiter = Waiter::before_writing(wait, &names, client).await?;

    let mut scaled = Vec::new();
    for (name, replicas) in scales {
        let service = change(client, output, name, |spec| set_replicas(spec, *replicas)).await?;
        output.line(&format!("{name} scaled to {replicas}"))?;
        waiter.follow_service(&service, Write::default(), Goal::Change);
        scaled.push(service.id.unwrap_or_else(|| name.clone()));
    }

    let code = waiter.finish(output).await?;
    if code == ExitCode::SUCCESS && !wait.detach {
        // If a service is named twice, its last count applies.
        for (id, (_, replicas)) in scaled.iter().zip(scales).collect::<BTreeMap<_, _>>() {
            let current = client.service(id).await?.spec.unwrap_or_default();
            overwritten::check(&ServiceSpec::default(), &current, |spec| set_replicas(spec, *replicas))?;
        }
        if !wait.quiet {
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            ties::print(&names, client, output).await;
        }
    }
    Ok(code)
}

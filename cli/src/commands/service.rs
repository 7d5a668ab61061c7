//! `shoal service`: create, list, update and remove services.

mod converge;
mod create;
mod env;
mod fields;
mod flags;
mod list;
mod mode;
mod mounts;
mod options;
mod ports;
mod references;
mod rolling;
mod update;
mod uses;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use bollard::models::{Service, ServiceSpec, ServiceUpdateStatusStateEnum as UpdateState};
use clap::{Args, Subcommand};
use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_api::lenient::read_model;
use shoal_api::status::Stored;
use shoal_api::units::parse_duration;
use shoal_node::of_models;

use super::format::InspectArgs;
use super::objects::{self, ListArgs, remove_stored};
use super::output::Output;
use super::upgrade;
use crate::client::{Client, encoded};
use converge::converge;
pub(super) use list::{HowArgs, all_services, services, tasks_of, tasks_where};
pub(super) use mode::is_job;
use mode::set_replicas;
pub(super) use options::labels;

/// What to do with services.
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Create a service and wait until its tasks run.
    Create(Box<create::ServiceCreateArgs>),
    /// List the services.
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// List the tasks of services.
    Ps(list::PsArgs),
    /// Show details of services, as JSON.
    Inspect {
        /// Print in a human-readable form.
        #[arg(long, conflicts_with = "format")]
        pretty: bool,
        #[command(flatten)]
        how: InspectArgs,
        /// Services, by id or name.
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
    },
    /// Show the logs of a service: the output of its tasks on all nodes, in order of time.
    Logs(super::logs::ServiceLogsArgs),
    /// Set the number of replicas of services.
    Scale {
        #[command(flatten)]
        wait: WaitArgs,
        /// Services, by id or name, and their numbers of replicas.
        #[arg(required = true, value_name = "SERVICE=REPLICAS", value_parser = scale)]
        scales: Vec<(String, u32)>,
    },
    /// Update a service; its tasks are replaced if what they run has changed.
    Update(Box<update::ServiceUpdateArgs>),
    /// Roll a service back to its previous version, or to any version that is kept.
    Rollback(rolling::RollbackArgs),
    /// List the versions of a service, when each was written and on which node.
    History {
        /// The service, by id or name.
        #[arg(value_name = "SERVICE")]
        service: String,
    },
    /// Remove services and their tasks.
    #[command(visible_alias = "remove")]
    Rm {
        /// Services, by id or name.
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
    },
}

/// Whether to wait.
#[derive(Clone, Copy, Debug, Args)]
pub struct WaitArgs {
    /// Return at once instead of waiting until the tasks run and are stable.
    #[arg(short, long)]
    pub(super) detach: bool,
    /// Show no progress.
    #[arg(short, long)]
    quiet: bool,
    /// Stop waiting after this time, such as 90s, and fail; the work goes on [default: no limit].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
}

impl WaitArgs {
    /// Returns those that wait without a limit, or not at all.
    pub(super) fn new(waits: bool) -> Self {
        Self { detach: !waits, quiet: false, timeout: None }
    }
}

/// Flags of Docker's client that shoal does not need: nodes resolve images and use their logins by themselves.
#[derive(Clone, Copy, Debug, Args)]
struct ImageArgs {
    /// Accepted for compatibility, has no effect: your login is always shown to the node that is asked.
    #[arg(long)]
    with_registry_auth: bool,
    /// Accepted for compatibility, has no effect: the image's registry is asked first, and the shoal's nodes if it
    /// does not answer.
    #[arg(long)]
    no_resolve_image: bool,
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
            objects::pretty("/services", &services, client, output).await
        }
        ServiceCommand::Inspect { how, services, .. } => {
            objects::inspect("/services", &services, &how, client, output).await
        }
        ServiceCommand::Logs(args) => super::logs::service(&args, client, output).await,
        ServiceCommand::Scale { wait, scales } => run_scale(wait, &scales, client, output).await,
        ServiceCommand::Update(args) => update::run(*args, client, output).await,
        ServiceCommand::Rollback(args) => rolling::rollback(&args, client, output).await,
        ServiceCommand::History { service } => rolling::history(&service, client, output).await,
        ServiceCommand::Rm { services } => remove_stored("/services", &services, "", client, output).await,
    }
}

fn scale(text: &str) -> Result<(String, u32), String> {
    let wrong = || "expected SERVICE=REPLICAS, such as web=5".to_owned();
    let (name, replicas) = text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or_else(wrong)?;
    let replicas = replicas.parse().map_err(|_| format!("{replicas:?} is not a number of replicas"))?;
    Ok((name.to_owned(), replicas))
}

/// Returns a service by id or name.
async fn find(client: &Client, name: &str) -> anyhow::Result<Service> {
    ask(client, &format!("/services/{}", encoded(name))).await
}

/// Asks for services or tasks: those hold specs, in which Docker and the models that we parse with spell differently.
pub(super) async fn ask<T: DeserializeOwned>(client: &Client, path: &str) -> anyhow::Result<T> {
    let mut value: Value = client.ask(path).await?;
    of_models(&mut value);
    read_model(value).context("the answer of the node is not understood: is it of another version?")
}

/// Returns the image that a service is to run.
pub(super) fn image_of(spec: &ServiceSpec) -> Option<&str> {
    spec.task_template.as_ref()?.container_spec.as_ref()?.image.as_deref()
}

/// Changes a service's spec, and once more from the start if somebody else has changed it in between.
async fn change(
    client: &Client,
    output: &mut Output,
    name: &str,
    edit: impl Fn(&mut ServiceSpec) -> anyhow::Result<()>,
) -> anyhow::Result<Service> {
    const ATTEMPTS_MAX: u32 = 5;
    for _ in 0..ATTEMPTS_MAX {
        let mut service = find(client, name).await?;
        let mut spec = service.spec.take().context("the node sent a service without a spec")?;
        let before = image_of(&spec).map(str::to_owned);
        edit(&mut spec)?;
        let client = client.logged_in(image_of(&spec).filter(|image| Some(*image) != before.as_deref())).await;
        let id = service.id.as_deref().unwrap_or(name);
        let version = service.version.as_ref().and_then(|version| version.index).unwrap_or_default();
        match client.post::<Stored>(&format!("/services/{id}/update?version={version}"), &spec).await {
            Ok(stored) => {
                output.stored(&stored);
                service.spec = Some(spec);
                return Ok(service);
            }
            Err(error) if error.to_string().ends_with("update out of sequence") => {}
            Err(error) => return Err(error.into()),
        }
    }
    bail!("service {name} was changed by others {ATTEMPTS_MAX} times while it was to be changed: try again")
}

/// Sets the replicas of services.
pub(super) async fn run_scale(
    wait: WaitArgs,
    scales: &[(String, u32)],
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let mut scaled = Vec::new();
    for (name, replicas) in scales {
        let service = change(client, output, name, |spec| set_replicas(spec, *replicas)).await?;
        output.line(&format!("{name} scaled to {replicas}"))?;
        scaled.push(service.id.unwrap_or_else(|| name.clone()));
    }
    converge_all(wait, &scaled, client, output).await
}

/// Waits for one service after the other; goes on where an update was paused or rolled back, and stops when it is
/// interrupted.
pub(super) async fn converge_all(
    wait: WaitArgs,
    ids: &[String],
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let (mut all, begun) = (ExitCode::SUCCESS, Instant::now());
    for id in ids.iter().filter(|_| !wait.detach) {
        let wait = WaitArgs { timeout: wait.timeout.map(|all| all.saturating_sub(begun.elapsed())), ..wait };
        match converge(wait, id, client, output).await? {
            ExitCode::SUCCESS => {
                let service = find(client, id).await?;
                if was_rolled_back(&service) {
                    let name = service.spec.and_then(|spec| spec.name).unwrap_or_default();
                    output.note(&format!("service {name}: the update failed and was rolled back"));
                    all = ExitCode::FAILURE;
                }
            }
            code if code == converge::INTERRUPTED.into() => return Ok(code),
            code => all = code,
        }
    }
    Ok(all)
}

/// Returns `true` if the last update was rolled back. Earlier updates are not reported.
fn was_rolled_back(service: &Service) -> bool {
    let state = service.update_status.as_ref().and_then(|status| status.state);
    state == Some(UpdateState::ROLLBACK_COMPLETED)
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::get;
    use tokio::net::UnixListener;

    use super::*;

    /// A task that began to run in a moment that is yet to come: the clock of its node is ahead.
    const TASKS: &str = r#"[{
        "DesiredState": "running", "Status": { "State": "running", "Timestamp": "2100-01-01T00:00:00Z" }
    }]"#;

    /// Waits for a service that its node shows so.
    async fn converged(service: &'static str) -> ExitCode {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("shoal.sock");
        let node = Router::new()
            .route("/services/web", get(move || async move { service }))
            .route("/tasks", get(|| async { TASKS }));
        let listener = UnixListener::bind(&socket).unwrap();
        let serving = tokio::spawn(async move { axum::serve(listener, node).await });
        let client = Client::connect(&socket).await.unwrap();
        let wait = WaitArgs { detach: false, quiet: true, timeout: None };
        let code = converge_all(wait, &["web".to_owned()], &client, &mut Output::new()).await;
        serving.abort();
        code.unwrap()
    }

    /// All tasks run then, but not what was asked for.
    #[tokio::test]
    async fn a_service_that_was_rolled_back_has_not_become_what_was_written() {
        assert_eq!(converged(r#"{ "UpdateStatus": { "State": "completed" } }"#).await, ExitCode::SUCCESS);
        assert_eq!(converged(r#"{ "UpdateStatus": { "State": "rollback_completed" } }"#).await, ExitCode::FAILURE);
    }

    #[tokio::test]
    async fn tasks_that_run_are_watched_before_their_service_has_converged() {
        let begun = Instant::now();
        let code = converged(r#"{ "Spec": { "UpdateConfig": { "Monitor": 300000000 } } }"#).await;
        assert_eq!(code, ExitCode::SUCCESS);
        assert!(begun.elapsed() >= Duration::from_millis(300), "{:?}", begun.elapsed());
    }
}

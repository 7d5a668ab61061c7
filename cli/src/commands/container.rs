//! The commands that run and manage the standalone containers of this node.

mod attach;
mod copy;
mod details;
mod flags;
mod list;
mod ports;
mod run;

use std::process::ExitCode;

use anyhow::ensure;
use clap::{Args, Subcommand};
use futures::StreamExt;
use shoal_client::options::WaitCondition;
use shoal_client::{Client, ClientError};

use super::examples;
use super::objects::Failures;
use super::output::Output;
pub use list::PsArgs;

/// Maximum number of containers that one command stops or removes at the same time.
const CONCURRENT_REQUESTS_MAX: usize = 32;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum ContainerCommand {
    /// Create and run a container on this node.
    ///
    /// This command exits with the container's exit code. It exits with 125 if the container cannot be run, with 126
    /// if its command cannot be executed, and with 127 if its command is not found.
    #[command(
        after_help = examples::RUN,
        override_usage = "shoal run [OPTIONS] <IMAGE|--like SERVICE> [COMMAND]..."
    )]
    Run(Box<run::RunArgs>),
    /// List the containers on this node, including the containers of tasks.
    #[command(after_help = examples::PS)]
    Ps(PsArgs),
    /// Start stopped containers.
    Start(StartArgs),
    /// Stop running containers.
    Stop(StopArgs),
    /// Stop containers and start them again.
    Restart(StopArgs),
    /// Send a signal to running containers.
    Kill {
        /// Signal name or number.
        #[arg(short, long, default_value = "KILL")]
        signal: String,
        /// Container names or IDs.
        #[arg(required = true, value_name = "CONTAINER")]
        containers: Vec<String>,
    },
    /// Remove containers.
    Rm {
        /// Kill running containers, and ignore containers that do not exist.
        #[arg(short, long)]
        force: bool,
        /// Also remove the containers' anonymous volumes.
        #[arg(short, long)]
        volumes: bool,
        /// Container names or IDs.
        #[arg(required = true, value_name = "CONTAINER")]
        containers: Vec<String>,
    },
    /// Copy files between this machine and a container, or a task on any node.
    ///
    /// If the destination is a directory, the source is copied into it. A source that ends in `/.` stands for the
    /// contents of a directory.
    #[command(after_help = examples::CP)]
    Cp(copy::CopyArgs),
    /// Suspend all processes of containers.
    Pause {
        /// Container names or IDs.
        #[arg(required = true, value_name = "CONTAINER")]
        containers: Vec<String>,
    },
    /// Resume the processes of paused containers.
    Unpause {
        /// Container names or IDs.
        #[arg(required = true, value_name = "CONTAINER")]
        containers: Vec<String>,
    },
    /// Wait until containers stop, and print their exit codes.
    Wait {
        /// Container names or IDs.
        #[arg(required = true, value_name = "CONTAINER")]
        containers: Vec<String>,
    },
    /// Rename a container.
    Rename {
        /// Container name or ID.
        container: String,
        /// New name.
        name: String,
    },
    /// List the processes of a container.
    Top(details::TopArgs),
    /// List the published ports of a container.
    Port(details::PortArgs),
}

#[derive(Debug, Args)]
pub struct StartArgs {
    /// Show the container's output, forward signals, and exit with the container's exit code.
    #[arg(short, long)]
    attach: bool,
    /// Attach, and also pass standard input to the container.
    #[arg(short, long)]
    interactive: bool,
    /// Container names or IDs.
    #[arg(required = true, value_name = "CONTAINER")]
    containers: Vec<String>,
}

#[derive(Debug, Args)]
pub struct StopArgs {
    /// Signal that asks the container to stop [default: the container's stop signal].
    #[arg(short, long)]
    signal: Option<String>,
    /// Seconds to wait before killing the container, or -1 for no limit [default: the container's stop timeout].
    #[arg(short, long, alias = "time", value_name = "SECONDS", allow_negative_numbers = true)]
    timeout: Option<i32>,
    /// Container names or IDs.
    #[arg(required = true, value_name = "CONTAINER")]
    containers: Vec<String>,
}

pub(super) async fn run(command: ContainerCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        ContainerCommand::Run(args) => run::run(&args, client, output).await,
        ContainerCommand::Ps(args) => list::run(&args, client, output).await,
        ContainerCommand::Start(args) => start(&args, client, output).await,
        ContainerCommand::Stop(StopArgs { signal, timeout, containers }) => {
            let requests = containers.iter().map(|name| client.stop_container(name, signal.as_deref(), timeout));
            report_each(&containers, requests, CONCURRENT_REQUESTS_MAX, output).await
        }
        ContainerCommand::Restart(StopArgs { signal, timeout, containers }) => {
            let requests = containers.iter().map(|name| client.restart_container(name, signal.as_deref(), timeout));
            report_each(&containers, requests, 1, output).await
        }
        ContainerCommand::Kill { signal, containers } => {
            let requests = containers.iter().map(|name| client.kill_container(name, &signal));
            report_each(&containers, requests, CONCURRENT_REQUESTS_MAX, output).await
        }
        ContainerCommand::Rm { force, volumes, containers } => {
            let requests = containers.iter().map(|name| remove(name, force, volumes, client));
            report_each(&containers, requests, CONCURRENT_REQUESTS_MAX, output).await
        }
        ContainerCommand::Pause { containers } => {
            let requests = containers.iter().map(|name| client.pause_container(name));
            report_each(&containers, requests, CONCURRENT_REQUESTS_MAX, output).await
        }
        ContainerCommand::Unpause { containers } => {
            let requests = containers.iter().map(|name| client.unpause_container(name));
            report_each(&containers, requests, CONCURRENT_REQUESTS_MAX, output).await
        }
        ContainerCommand::Wait { containers } => wait(&containers, client, output).await,
        ContainerCommand::Rename { container, name } => {
            client.rename_container(&container, &name).await?;
            Ok(ExitCode::SUCCESS)
        }
        ContainerCommand::Top(args) => details::top(&args, client, output).await,
        ContainerCommand::Port(args) => details::port(&args, client, output).await,
        ContainerCommand::Cp(args) => copy::run(&args, client, output).await,
    }
}

async fn start(args: &StartArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    if args.attach || args.interactive {
        ensure!(args.containers.len() == 1, "--attach and --interactive accept only one container");
        return attach::start_existing(&args.containers[0], args.interactive, client).await;
    }

    // Start the containers in order, because a container may share the network of an earlier container.
    let requests = args.containers.iter().map(|name| client.start_container(name));
    report_each(&args.containers, requests, 1, output).await
}

async fn wait(names: &[String], client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    for name in names {
        let exit = client.wait_container(name, WaitCondition::NotRunning).await?;
        output.line(&attach::wait(exit).await?.to_string())?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn remove(name: &str, force: bool, volumes: bool, client: &Client) -> Result<(), ClientError> {
    match client.remove_container(name, force, volumes).await {
        Err(error) if force && error.is_status(404) => Ok(()),
        removed => removed,
    }
}

/// Runs one request for each container, and prints the names of the containers whose request succeeded.
async fn report_each(
    names: &[String],
    requests: impl Iterator<Item = impl Future<Output = Result<(), ClientError>>>,
    concurrency: usize,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let results: Vec<_> = futures::stream::iter(requests).buffered(concurrency).collect().await;

    let mut failures = Failures::default();
    for (name, result) in names.iter().zip(results) {
        match result {
            Ok(()) => output.line(name)?,
            Err(error) => failures.add(error, output),
        }
    }
    failures.done()
}

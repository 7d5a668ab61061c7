//! The command line: its commands, flags and output.
//!
//! `shoal up`, `shoal demo`, `shoal simulate` and `shoal stack config` run here and now; all other commands speak to a
//! node's API over its socket, as Docker's client does, so they work on any node and see what every other client sees.

mod ca;
mod conflicts;
mod data;
mod doctor;
pub mod enter;
mod events;
mod exec;
mod format;
mod image;
mod input;
mod join_token;
mod lock;
mod login;
mod logs;
pub mod manual;
mod network;
mod node;
mod objects;
mod outline;
mod output;
mod plan;
mod service;
pub mod simulate;
pub mod stack;
mod stats;
mod status;
mod table;
mod upgrade;
mod version;
mod volume;
pub mod words;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use shoal_api::SOCKET;
use shoal_node::UpArgs;

use crate::client::{Client, ClientError};
use objects::ObjectKind;
use output::Output;

/// The cluster you cannot decapitate: one binary per machine, no managers to lose.
#[derive(Debug, Parser)]
#[command(name = "shoal", version, propagate_version = false, max_term_width = 100)]
pub struct Cli {
    /// The socket of the node's API.
    #[arg(long, global = true, env = "SHOAL_SOCKET", value_name = "PATH", default_value = SOCKET)]
    pub socket: PathBuf,
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

/// All commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a node: found a shoal, or join one with --seed and --token.
    Up(Box<UpArgs>),
    /// Run a shoal of three nodes on this machine and show what it does.
    Demo(DemoArgs),
    /// Simulate the loss of nodes and show which services would drop below their replicas.
    Simulate(simulate::SimulateArgs),
    /// Deploy, check, list and remove stacks: what Compose files declare.
    #[command(subcommand)]
    Stack(stack::StackCommand),
    /// Print the script with which a shell completes commands and flags.
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write a manual page for each command into a directory.
    #[command(hide = true)]
    Manual {
        /// The directory.
        directory: PathBuf,
    },
    /// Ask a running node.
    #[command(flatten)]
    Client(ClientCommand),
}

/// How to run the demo.
#[derive(Clone, Debug, Args)]
pub struct DemoArgs {
    /// Leave the three nodes running, and print how to reach them.
    #[arg(long, conflicts_with = "clean")]
    pub keep: bool,
    /// End a demo that was kept, and remove all of it.
    #[arg(long)]
    pub clean: bool,
}

/// What a running node is asked.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Load, pull, list and remove images.
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// Create, scale, update and remove services.
    #[command(subcommand)]
    Service(service::ServiceCommand),
    /// Show the logs of a task, on whichever node it runs.
    Logs {
        #[command(flatten)]
        lines: logs::LogsArgs,
        /// The task, by id or as SERVICE.SLOT.
        #[arg(value_name = "TASK")]
        of: String,
    },
    /// Run a command in a task's container, on whichever node it runs.
    Exec(exec::ExecArgs),
    /// Show CPU, memory, network and disk usage of tasks.
    Stats(stats::StatsArgs),
    /// Show events of containers, images, services and nodes as they happen.
    Events(events::EventsArgs),
    /// Create, list, back up, move and remove volumes.
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Create, list, inspect and remove networks.
    #[command(subcommand)]
    Network(network::NetworkCommand),
    /// Create, list, update and remove secrets: files for tasks whose contents are never shown.
    #[command(subcommand)]
    Secret(data::DataCommand),
    /// Create, list, update and remove configs: files for tasks.
    #[command(subcommand)]
    Config(data::DataCommand),
    /// List, update, promote, demote and remove nodes.
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Show whether all nodes agree, and which are behind.
    Status(status::StatusArgs),
    /// Show how far an upgrade has come, and keep the way back to the last release or give it up.
    Upgrade(upgrade::UpgradeArgs),
    /// Show conflicts: concurrent writes by nodes that could not reach each other.
    Conflicts(conflicts::ConflictsArgs),
    /// Say what is missing: on this host before `shoal up`, afterwards on every node and between them.
    Doctor,
    /// Show how many tasks each node runs, and which would move if nodes failed, joined or were drained.
    Plan(plan::PlanArgs),
    /// Show why a task runs on its node, or why it is pending.
    Why(plan::WhyArgs),
    /// Show the versions of the client and of the node.
    Version {
        /// Print `json`, or by a Go template such as '{{.Server.Version}}'.
        #[arg(short, long, value_name = "FORMAT")]
        format: Option<String>,
    },
    /// Log in to a registry; logins of root are also used by the node on this machine.
    Login(login::LoginArgs),
    /// Leave the shoal for good: move this node's tasks to others, and delete its identity.
    Leave {
        /// Ask nothing, and leave even if no other node is up, which deletes the shoal's last state.
        #[arg(short, long)]
        force: bool,
    },
    /// Print the command with which another node joins.
    JoinToken(join_token::JoinTokenArgs),
    /// Show and rotate the root of the certificates.
    #[command(subcommand)]
    Ca(ca::CaCommand),
    /// Change how long certificates are valid, and whether managers are locked.
    Update(lock::UpdateArgs),
    /// Unlock this manager with the key, which is asked for or read from standard input.
    Unlock,
    /// Print the key that unlocks managers.
    UnlockKey(lock::UnlockKeyArgs),
}

/// Runs a command that asks a running node, until it is done or interrupted.
///
/// # Errors
/// Why the command failed, in words for the operator; see [`report`].
pub fn run(command: ClientCommand, socket: &Path) -> anyhow::Result<ExitCode> {
    wait_for(carry_out(command, socket))
}

fn wait_for(work: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    match block_on(work) {
        Err(error) if output::is_closed_pipe(&error) => Ok(ExitCode::SUCCESS),
        done => done,
    }
}

fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let done = runtime.block_on(work);
    // A file or pipe that is still being read must not hold up the exit.
    runtime.shutdown_background();
    done
}

async fn carry_out(command: ClientCommand, socket: &Path) -> anyhow::Result<ExitCode> {
    let mut output = Output::new();
    let client = match (&command, Client::connect(socket).await) {
        (ClientCommand::Version { format }, _) => return version::run(format.as_deref(), socket, &mut output).await,
        (ClientCommand::Doctor, Err(ClientError::NotRunning(_))) => return doctor::before_up(&mut output),
        (_, client) => client?,
    };
    match command {
        ClientCommand::Image(command) => image::run(command, &client, &mut output).await,
        ClientCommand::Service(command) => service::run(command, &client, &mut output).await,
        ClientCommand::Logs { lines, of } => logs::one(&of, &lines, &client).await,
        ClientCommand::Exec(args) => exec::run(args, &client).await,
        ClientCommand::Stats(args) => stats::run(&args, &client, &mut output).await,
        ClientCommand::Events(args) => events::run(&args, &client, &mut output).await,
        ClientCommand::Volume(command) => volume::run(command, &client, &mut output).await,
        ClientCommand::Network(command) => network::run(command, &client, &mut output).await,
        ClientCommand::Secret(command) => data::run(ObjectKind::Secret, command, &client, &mut output).await,
        ClientCommand::Config(command) => data::run(ObjectKind::Config, command, &client, &mut output).await,
        ClientCommand::Node(command) => node::run(command, &client, &mut output).await,
        ClientCommand::Doctor => doctor::run(&client, &mut output).await,
        ClientCommand::Conflicts(args) => conflicts::run(&args, &client, &mut output).await,
        ClientCommand::Plan(args) => plan::plan(args, &client, &mut output).await,
        ClientCommand::Why(args) => plan::why(args, &client, &mut output).await,
        ClientCommand::Status(args) => status::run(args, &client, &mut output).await,
        ClientCommand::Upgrade(args) => upgrade::run(&args, &client, &mut output).await,
        ClientCommand::Login(args) => login::run(args, &client, &mut output).await,
        ClientCommand::Leave { force } => node::leave(force, &client, &mut output).await,
        ClientCommand::JoinToken(args) => join_token::run(&args, &client, &mut output).await,
        ClientCommand::Ca(command) => ca::run(command, &client, &mut output).await,
        ClientCommand::Update(args) => lock::update(&args, &client, &mut output).await,
        ClientCommand::Unlock => lock::unlock(&client).await,
        ClientCommand::UnlockKey(args) => lock::key(&args, &client, &mut output).await,
        ClientCommand::Version { .. } => Ok(ExitCode::SUCCESS),
    }
}

/// Prints an error as `shoal: …` with its causes, and returns the exit status that goes with it.
#[expect(clippy::print_stderr, reason = "errors belong on standard error")]
pub fn report(error: &anyhow::Error) -> ExitCode {
    eprintln!("shoal: {error:#}");
    ExitCode::FAILURE
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(line.split_whitespace())
    }

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_socket_may_be_given_before_and_after_the_command() {
        for line in ["shoal --socket /x service ls", "shoal service ls --socket /x"] {
            assert_eq!(parse(line).unwrap().socket, PathBuf::from("/x"), "{line}");
        }
        assert_eq!(parse("shoal status").unwrap().socket, PathBuf::from(SOCKET));
    }

    #[test]
    fn arguments_after_the_image_belong_to_the_service() {
        let cli = parse("shoal service create --name web --replicas 3 web:latest --port 80 -x").unwrap();
        let Command::Client(ClientCommand::Service(service::ServiceCommand::Create(args))) = cli.command else {
            panic!("not a create");
        };
        assert_eq!((args.image.as_str(), args.args.join(" ").as_str()), ("web:latest", "--port 80 -x"));
    }

    #[test]
    fn stacks_have_dockers_commands_beside_the_one_that_asks_no_node() {
        for line in [
            "shoal stack config -c a.yml",
            "shoal stack deploy --compose-file a.yml -c b.yml --prune --detach --with-registry-auth shop",
            "shoal stack deploy -c - --dry-run --resolve-image always shop",
            "shoal stack ls",
            "shoal stack ps --no-trunc shop",
            "shoal stack services -q shop",
            "shoal stack rm shop other",
            "shoal secret create --label a=b key -",
            "shoal config inspect --pretty conf",
            "shoal network ls -q --filter label=a=b",
            "shoal service create -p 80:80 --network back,alias=db --secret key --endpoint-mode dnsrr web",
            "shoal service update --publish-rm 80 --network-rm back --secret-rm key --config-add conf web",
        ] {
            assert!(parse(line).is_ok(), "{line}: {}", parse(line).unwrap_err());
        }
        assert!(parse("shoal stack deploy -c a.yml bad/name").unwrap_err().to_string().contains("begin with a letter"));
    }

    #[test]
    fn wrong_usage_has_status_2() {
        for line in [
            "shoal",
            "shoal fly",
            "shoal service create",
            "shoal service create --replicas -1 web",
            "shoal service scale",
            "shoal stack deploy shop",
            "shoal stack rm",
            "shoal secret create key",
        ] {
            assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line}");
        }
    }
}

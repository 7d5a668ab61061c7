//! The commands, flags and output of the command line.
//!
//! `shoal up`, `shoal demo`, `shoal simulate` and `shoal stack config` run locally. All other commands call a node's
//! API over its socket or through SSH, as the Docker CLI does, so they see the same state as any other client.
//!
//! Doc comments on clap types are help text. After changing them, update `docs/reference/cli.md` by running this
//! crate's unit tests with `SHOAL_UPDATE_DOCS=1`.
//!
//! Each enum of commands has `defer = true`, so that a call only builds the options of its own command. A doc comment
//! on a struct of options would then replace the description of that command, so these structs have none.

mod access;
mod alert;
mod aliases;
mod audit;
mod backups;
mod build;
mod ca;
mod cert;
pub mod compose;
mod conflicts;
mod container;
pub mod context;
pub mod dashboard;
mod data;
mod debug;
mod disk;
mod docker_groups;
mod doctor;
#[cfg(feature = "node")]
pub mod enter;
mod events;
mod examples;
mod exec;
mod failover;
mod format;
pub mod help;
mod host_check;
mod image;
mod info;
mod input;
mod inspect;
mod join_token;
mod lock;
pub mod login;
mod logs;
mod machines;
pub mod manual;
mod messages;
mod network;
mod node;
mod node_backup;
mod objects;
mod outline;
mod output;
mod pack;
mod plan;
pub mod pointers;
mod port_forward;
mod problems;
mod push;
#[cfg(test)]
mod reference;
mod requests;
mod service;
mod session;
#[cfg(feature = "node")]
pub mod simulate;
pub mod stack;
mod stats;
mod status;
pub mod system;
mod table;
mod upgrade;
mod version;
mod volume;
pub mod words;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use shoal_client::{Client, ClientError};
#[cfg(feature = "node")]
use shoal_node::UpArgs;

use crate::remote::session::ssh_host;
use crate::remote::target::{Target, TargetArgs, ambiguous_context};
use docker_groups::{ContainerGroup, SwarmCommand};
use objects::ObjectKind;
use output::Output;

/// Run containers on a cluster that has no leader: a replacement for Docker Swarm.
#[derive(Debug, Parser)]
#[command(name = "shoal", version, propagate_version = false, max_term_width = 100, after_help = examples::SHOAL)]
pub struct Cli {
    #[command(flatten)]
    pub target: TargetArgs,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Run a node: create a cluster, or join a cluster with --seed and --token.
    #[cfg(feature = "node")]
    Up(Box<UpArgs>),
    /// Run a three-node demo cluster on this machine (requires root).
    #[command(after_help = examples::DEMO)]
    #[cfg(feature = "node")]
    Demo(DemoArgs),
    /// Simulate node failures and show which services survive them.
    #[command(after_help = examples::SIMULATE)]
    #[cfg(feature = "node")]
    Simulate(simulate::SimulateArgs),
    /// Manage stacks, which are deployed from Compose files.
    #[command(subcommand)]
    Stack(stack::StackCommand),
    /// Manage contexts: the clusters that this client reaches through SSH.
    #[command(subcommand)]
    Context(context::ContextCommand),
    /// Show and free the disk space of this node, and serve SSH clients.
    #[command(subcommand)]
    System(system::SystemCommand),
    /// Run Docker Compose on one node (requires Compose).
    Compose(compose::ComposeArgs),
    /// Remove the stored credentials of a registry.
    Logout(login::LogoutArgs),
    /// Generate the completion script for a shell.
    #[command(after_help = examples::COMPLETION)]
    Completion {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command to a directory.
    #[command(hide = true)]
    Manual {
        /// Output directory.
        directory: PathBuf,
    },
    #[command(flatten)]
    Client(ClientCommand),
}

#[cfg(feature = "node")]
#[derive(Clone, Debug, clap::Args)]
pub struct DemoArgs {
    /// Leave the three nodes running afterwards, and print how to use them.
    #[arg(long, conflicts_with = "clean")]
    pub keep: bool,
    /// Start the nodes with a few services, and open the dashboard. You can then kill nodes and watch.
    #[arg(long, conflicts_with_all = ["clean", "keep"])]
    pub dashboard: bool,
    /// Stop an earlier demo and remove its containers, namespaces and files.
    #[arg(long)]
    pub clean: bool,
}

/// The commands that call the API of a running node.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum ClientCommand {
    #[command(flatten)]
    Container(container::ContainerCommand),
    /// Start, stop, remove and inspect the containers on this node.
    #[command(subcommand, name = "container")]
    ContainerGroup(ContainerGroup),
    /// Manage the cluster with the commands of `docker swarm`.
    #[command(subcommand)]
    Swarm(SwarmCommand),
    #[command(flatten)]
    ImageShortcut(image::ImageShortcut),
    /// Show information about this node.
    Info(info::InfoArgs),
    /// Show detailed information about containers, images, services and other objects as JSON.
    #[command(after_help = examples::INSPECT)]
    Inspect(inspect::InspectAnyArgs),
    /// Build an image from a Dockerfile (requires buildah).
    ///
    /// The builder's output goes to standard error, and the image ID goes to standard output. Services can run the
    /// image on every node without a registry.
    #[command(after_help = examples::BUILD)]
    Build(Box<build::BuildArgs>),
    /// Upload an image to a registry, and print its name with its digest.
    #[command(after_help = examples::PUSH)]
    Push(push::PushArgs),
    /// List, pull, load, tag and remove images.
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// Manage services.
    #[command(subcommand)]
    Service(service::ServiceCommand),
    /// Fetch the logs of a container, a service, or a task on any node.
    #[command(after_help = examples::LOGS)]
    Logs {
        #[command(flatten)]
        lines: logs::LogsArgs,
        /// Container name or ID, task ID, SERVICE.SLOT, or a service name for all its tasks.
        #[arg(value_name = "CONTAINER|TASK|SERVICE")]
        task: String,
    },
    /// Run a command in a container, or in a task on any node.
    #[command(after_help = examples::EXEC)]
    Exec(exec::ExecArgs),
    /// Open a shell with tools next to a task on any node, even if its image has no shell.
    #[command(after_help = examples::DEBUG)]
    Debug(debug::DebugArgs),
    /// Forward local TCP ports to a service, even if it publishes no ports.
    #[command(after_help = examples::PORT_FORWARD)]
    PortForward(port_forward::PortForwardArgs),
    /// Show the CPU, memory, network and disk usage of tasks, and of this node's containers.
    #[command(after_help = examples::STATS)]
    Stats(stats::StatsArgs),
    /// Stream events of containers, images, services and nodes.
    #[command(after_help = examples::EVENTS)]
    Events(events::EventsArgs),
    /// Manage, back up and move volumes.
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Manage scheduled backups of volumes and of the cluster state (requires restic).
    #[command(subcommand)]
    Backup(backups::BackupCommand),
    /// Manage networks.
    #[command(subcommand)]
    Network(network::NetworkCommand),
    /// Manage secrets: files for tasks whose contents the API never returns.
    #[command(subcommand)]
    Secret(data::DataCommand),
    /// Manage configs: configuration files for tasks.
    #[command(subcommand)]
    Config(data::DataCommand),
    /// Manage the certificates of services that are served over HTTPS.
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// Manage the nodes of the cluster.
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Show the current problems, and whether all nodes agree on the cluster state.
    #[command(after_help = examples::STATUS)]
    Status(status::StatusArgs),
    /// Open the web dashboard.
    ///
    /// This command prints a link that signs in one browser. The link works once, within five minutes.
    #[command(after_help = examples::DASHBOARD)]
    Dashboard(dashboard::DashboardArgs),
    /// Manage SSH keys and dashboard users, and their roles.
    #[command(subcommand)]
    Access(access::AccessCommand),
    /// Manage the webhooks that receive alerts.
    #[command(subcommand)]
    Alert(alert::AlertCommand),
    /// Show the access log and the errors of the HTTPS proxy, from all nodes.
    #[command(after_help = examples::REQUESTS)]
    Requests(requests::RequestsArgs),
    /// Show who changed the cluster, ran commands or read logs.
    #[command(after_help = examples::AUDIT)]
    Audit(audit::AuditArgs),
    /// Upgrade all nodes, or show the progress of an upgrade.
    ///
    /// With --to, the command upgrades one node at a time through SSH, while the containers keep running. A node that
    /// does not come back returns to its old binary, and the command stops. Run it again to continue.
    #[command(after_help = examples::UPGRADE)]
    Upgrade(upgrade::UpgradeArgs),
    /// List conflicting writes made by nodes that could not reach each other.
    Conflicts(conflicts::ConflictsArgs),
    /// Control when the work of missing nodes moves to other nodes.
    #[command(subcommand)]
    Failover(failover::FailoverCommand),
    /// Check this host or the running cluster for problems.
    ///
    /// Before `shoal up`, this command checks that the host has everything a node needs. In a cluster, it checks every
    /// node and the network between the nodes. It exits with status 1 if it finds a problem.
    #[command(after_help = examples::DOCTOR)]
    Doctor(doctor::DoctorArgs),
    /// Show where tasks run, and which would move if nodes failed, joined or were drained.
    #[command(after_help = examples::PLAN)]
    Plan(plan::PlanArgs),
    /// Explain why a task runs on its node, why it is pending, or why a host name has no certificate.
    #[command(after_help = examples::WHY)]
    Why(plan::WhyArgs),
    /// Show the versions of the client and the node.
    Version {
        /// Format the output: 'json', or a Go template such as '{{.Server.Version}}'.
        #[arg(short, long, value_name = "FORMAT")]
        format: Option<String>,
    },
    /// Log in to a registry.
    ///
    /// The credentials are stored in the same file as those of `docker login`. The node on this machine also uses the
    /// credentials of root.
    #[command(after_help = examples::LOGIN)]
    Login(login::LoginArgs),
    /// Leave the cluster permanently.
    ///
    /// The tasks of this node move to other nodes, and the node's identity is deleted.
    Leave {
        /// Do not prompt for confirmation. Leave even if no other manager is up, which can leave the cluster
        /// without a manager for good.
        #[arg(short, long)]
        force: bool,
    },
    /// Print the command that joins another machine to the cluster.
    #[command(after_help = examples::JOIN_TOKEN)]
    JoinToken(join_token::JoinTokenArgs),
    /// Show and rotate the root CA.
    #[command(subcommand)]
    Ca(ca::CaCommand),
    /// Update the cluster settings: certificate lifetime and autolock.
    #[command(after_help = examples::UPDATE)]
    Update(lock::UpdateArgs),
    /// Unlock this manager.
    ///
    /// This command prompts for the unlock key, or reads it from standard input.
    Unlock,
    /// Print or rotate the key that unlocks managers.
    UnlockKey(lock::UnlockKeyArgs),
}

impl ClientCommand {
    /// Returns `true` if the command may only end when nobody reads its output any more.
    fn is_stream(&self) -> bool {
        matches!(
            self,
            Self::Logs { .. }
                | Self::Events(_)
                | Self::Stats(_)
                | Self::Service(service::ServiceCommand::Logs(_))
                | Self::ContainerGroup(ContainerGroup::Logs { .. } | ContainerGroup::Stats(_))
        )
    }

    /// Fails if the command applies to a particular node, but the target could be any manager.
    fn check_target(&self, target: &Target) -> anyhow::Result<()> {
        let changes_membership = matches!(
            self,
            Self::Leave { .. }
                | Self::Unlock
                | Self::Swarm(SwarmCommand::Init { .. } | SwarmCommand::Join { .. })
                | Self::Swarm(SwarmCommand::Leave { .. } | SwarmCommand::Unlock)
        );
        match (self, target) {
            (_, Target::Context(name, _)) if changes_membership => Err(ambiguous_context(name)),
            (Self::Node(node::NodeCommand::Backup(_) | node::NodeCommand::Salvage { .. }), _) => {
                target.check_single_node()
            }
            _ => Ok(()),
        }
    }
}

/// Runs a command against a running node until it finishes or is interrupted.
///
/// # Errors
/// Returns an error that is written for the user. Print it with [`report`].
pub fn run(command: ClientCommand, selection: &TargetArgs) -> anyhow::Result<ExitCode> {
    wait_for(execute(command, selection))
}

/// Connects to the selected node, and runs a command that is not a [`ClientCommand`].
fn with_node(
    selection: &TargetArgs,
    command: impl AsyncFnOnce(&Client, &mut Output) -> anyhow::Result<ExitCode>,
) -> anyhow::Result<ExitCode> {
    wait_for(async {
        let client = selection.resolve()?.connect().await?;
        let mut output = Output::new();
        let result = command(&client, &mut output).await;
        if let Some(warning) = client.warning() {
            output.warning_once(warning);
        }
        result
    })
}

/// Runs a command to completion. A closed standard output, as with `| head`, is not an error.
fn wait_for(work: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    match block_on(work) {
        Err(error) if output::is_closed_pipe(&error) => Ok(ExitCode::SUCCESS),
        done => done,
    }
}

fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let done = runtime.block_on(work);
    // A pending read from a file or pipe must not delay the exit.
    runtime.shutdown_background();
    done
}

async fn execute(command: ClientCommand, selection: &TargetArgs) -> anyhow::Result<ExitCode> {
    let mut output = Output::new();
    if command.is_stream() {
        output.end_with_reader();
    }
    if let ClientCommand::Node(node::NodeCommand::Add(args)) = &command {
        return node::add::run(args, selection, &mut output).await;
    }
    if matches!(&command, ClientCommand::Doctor(args) if args.fix_buildx) {
        output.line(&build::buildx::fix()?)?;
        return Ok(ExitCode::SUCCESS);
    }

    let target = selection.resolve()?;
    command.check_target(&target)?;

    let client = match (&command, target.connect().await) {
        (ClientCommand::Version { format }, client) => {
            return version::run(format.as_deref(), client, &mut output).await;
        }
        (ClientCommand::Doctor(args), Err(error))
            if matches!(error.downcast_ref(), Some(ClientError::NotRunning(_))) =>
        {
            return host_check::run(args, Vec::new(), &mut output);
        }
        (ClientCommand::Doctor(_), Ok(client)) if ssh_host(&client).is_some() && client.info().await?.is_waiting() => {
            anyhow::bail!("the node is not in a cluster: run `shoal doctor` on its host, or use `shoal node add`");
        }
        (_, client) => client?,
    };

    let result = match command {
        ClientCommand::Container(command) => container::run(command, &client, &mut output).await,
        ClientCommand::ContainerGroup(command) => docker_groups::container(command, &client, &mut output).await,
        ClientCommand::Swarm(command) => docker_groups::swarm(command, &client, &mut output).await,
        ClientCommand::ImageShortcut(command) => image::run(command.into(), &client, &mut output).await,
        ClientCommand::Info(args) => info::run(&args, &client, &mut output).await,
        ClientCommand::Inspect(args) => inspect::run(&args, &client, &mut output).await,
        ClientCommand::Build(args) => build::run(*args, &client, &mut output).await,
        ClientCommand::Push(args) => push::run(&args, &client, &mut output).await,
        ClientCommand::Image(command) => image::run(command, &client, &mut output).await,
        ClientCommand::Service(command) => service::run(command, &client, &mut output).await,
        ClientCommand::Logs { lines, task } => logs::task(&task, &lines, &client, &mut output).await,
        ClientCommand::Exec(args) => exec::run(args, &client).await,
        ClientCommand::Debug(args) => debug::run(args, &client, &mut output).await,
        ClientCommand::PortForward(args) => port_forward::run(&args, &target, client.clone(), &mut output).await,
        ClientCommand::Stats(args) => stats::run(&args, &client, &mut output).await,
        ClientCommand::Events(args) => events::run(&args, &client, &mut output).await,
        ClientCommand::Volume(command) => volume::run(command, &client, &mut output).await,
        ClientCommand::Backup(command) => backups::run(command, &client, &mut output).await,
        ClientCommand::Network(command) => network::run(command, &client, &mut output).await,
        ClientCommand::Secret(command) => data::run(ObjectKind::Secret, command, &client, &mut output).await,
        ClientCommand::Config(command) => data::run(ObjectKind::Config, command, &client, &mut output).await,
        ClientCommand::Cert(command) => cert::run(command, &client, &mut output).await,
        ClientCommand::Node(command) => node::run(command, &target, &client, &mut output).await,
        ClientCommand::Doctor(args) => doctor::run(&args, &client, &mut output).await,
        ClientCommand::Failover(command) => failover::run(command, &client, &mut output).await,
        ClientCommand::Conflicts(args) => conflicts::run(&args, &client, &mut output).await,
        ClientCommand::Plan(args) => plan::plan(args, &client, &mut output).await,
        ClientCommand::Why(args) => plan::why(args, &client, &mut output).await,
        ClientCommand::Status(args) => status::run(args, &client, &mut output).await,
        ClientCommand::Dashboard(args) => dashboard::run(&args, &target, &client, &mut output).await,
        ClientCommand::Access(command) => access::run(command, &client, &mut output).await,
        ClientCommand::Alert(command) => alert::run(command, &client, &mut output).await,
        ClientCommand::Requests(args) => requests::run(&args, &client, &mut output).await,
        ClientCommand::Audit(args) => audit::run(&args, &client, &mut output).await,
        ClientCommand::Upgrade(args) => upgrade::run(&args, &target, &client, &mut output).await,
        ClientCommand::Login(args) => login::run(args, &client, &mut output).await,
        ClientCommand::Leave { force } => node::leave(force, &client, &mut output).await,
        ClientCommand::JoinToken(args) => join_token::run(&args, &client, &mut output).await,
        ClientCommand::Ca(command) => ca::run(command, &client, &mut output).await,
        ClientCommand::Update(args) => lock::update(&args, &client, &mut output).await,
        ClientCommand::Unlock => lock::unlock(&client).await,
        ClientCommand::UnlockKey(args) => lock::key(&args, &client, &mut output).await,
        ClientCommand::Version { .. } => Ok(ExitCode::SUCCESS),
    };

    if let Some(warning) = client.warning() {
        output.warning_once(warning);
    }
    result
}

/// Prints an error and its causes as `shoal: …`, and returns the exit status for a failure.
#[expect(clippy::print_stderr, reason = "errors belong on standard error")]
pub fn report(error: &anyhow::Error) -> ExitCode {
    eprintln!("shoal: {}", shoal_api::escape::lines(&with_causes(error)));
    ExitCode::FAILURE
}

/// Formats an error and its causes. A cause is left out if the message before it already quotes it.
fn with_causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(|cause| format!(": {cause}")) {
        if !text.contains(&cause) {
            text.push_str(&cause);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(line.split_whitespace())
    }

    #[test]
    fn each_cause_of_an_error_is_printed_once() {
        let cause = || anyhow::anyhow!("disk full");
        assert_eq!(with_causes(&cause().context("cannot write")), "cannot write: disk full");

        let quoted = cause().context("cannot write: disk full; free some space").context("cannot start");
        assert_eq!(with_causes(&quoted), "cannot start: cannot write: disk full; free some space");
    }

    #[test]
    fn clap_definitions_are_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn parsing_builds_no_options_of_other_commands() {
        let mut root = Cli::command();
        root.try_get_matches_from_mut(["shoal", "ps"]).unwrap();

        for path in ["run", "container run", "service create", "volume create"] {
            let command = path.split(' ').try_fold(&root, |parent, name| parent.find_subcommand(name)).unwrap();
            assert!(command.get_arguments().all(clap::Arg::is_global_set), "{path}");
        }
    }

    #[test]
    fn socket_flag_is_global() {
        for line in ["shoal --socket /x service ls", "shoal service ls --socket /x"] {
            assert_eq!(parse(line).unwrap().target.local_socket().unwrap(), PathBuf::from("/x"), "{line}");
        }
        assert_eq!(parse("shoal status").unwrap().target.local_socket().unwrap(), PathBuf::from(shoal_api::SOCKET));
    }

    #[test]
    fn arguments_after_the_image_belong_to_the_service() {
        let cli = parse("shoal service create --name web --replicas 3 web:latest --port 80 -x").unwrap();
        let Command::Client(ClientCommand::Service(service::ServiceCommand::Create(args))) = cli.command else {
            panic!("expected `service create`");
        };
        assert_eq!((args.image.as_str(), args.args.join(" ").as_str()), ("web:latest", "--port 80 -x"));
    }

    #[test]
    fn docker_style_command_lines_parse() {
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
    fn usage_errors_exit_with_status_2() {
        for line in [
            "shoal",
            "shoal fly",
            "shoal service create",
            "shoal service create --replicas -1 web",
            "shoal service scale",
            "shoal stack deploy shop blog",
            "shoal stack rm",
            "shoal secret create key",
        ] {
            assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line}");
        }
    }
}

//! `shoal container` and `shoal swarm` are Docker's names for commands that shoal mostly has at the top level.

use std::net::{IpAddr, SocketAddr};
use std::process::ExitCode;

use clap::{ArgGroup, Args, Subcommand};
use shoal_client::Client;
use shoal_client::models::MembershipRequest;
use shoal_client::options::Resource;

use super::container::{self, ContainerCommand};
use super::format::InspectArgs;
use super::output::Output;
use super::{ca, disk, exec, join_token, lock, logs, node, objects, stats};

/// The flags of `swarm ca` that have no effect without `--rotate`.
const ROTATION_FLAGS: [&str; 5] = ["ca_cert", "ca_key", "distrust_old", "detach", "timeout"];

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum ContainerGroup {
    #[command(flatten)]
    Shared(ContainerCommand),
    /// List the containers on this node, like `shoal ps`.
    #[command(visible_alias = "list")]
    Ls(container::PsArgs),
    /// Show detailed information about containers as JSON.
    Inspect {
        #[command(flatten)]
        how: InspectArgs,
        /// Container names or IDs.
        #[arg(required = true, value_name = "CONTAINER")]
        containers: Vec<String>,
    },
    /// Fetch the logs of a container.
    Logs {
        #[command(flatten)]
        lines: logs::LogsArgs,
        /// Container name or ID.
        container: String,
    },
    /// Run a command in a container.
    Exec(exec::ExecArgs),
    /// Show the resource usage of containers.
    Stats(stats::StatsArgs),
    /// Remove the stopped containers on this node.
    Prune(disk::PruneArgs),
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum SwarmCommand {
    /// Create a cluster on a running node that is in no cluster. To start a node as well, use `shoal up`.
    Init {
        #[command(flatten)]
        addresses: AddressArgs,
        /// Network from which tasks get their addresses.
        #[arg(long, value_name = "CIDR")]
        default_addr_pool: Option<String>,
        /// Encrypt the keys on the managers' disks, and print the unlock key.
        #[arg(long)]
        autolock: bool,
    },
    /// Add a running node to a cluster. To start a node as well, use `shoal up`.
    Join {
        #[command(flatten)]
        addresses: AddressArgs,
        /// Token from `shoal join-token`.
        #[arg(long)]
        token: String,
        /// Address of a manager.
        #[arg(value_name = "HOST:PORT")]
        manager: String,
    },
    /// Print the command that joins another machine to the cluster.
    JoinToken(join_token::JoinTokenArgs),
    /// Leave the cluster permanently.
    Leave {
        /// Do not prompt for confirmation, and leave even if no other manager is up.
        #[arg(short, long)]
        force: bool,
    },
    /// Update the cluster settings.
    Update(lock::UpdateArgs),
    /// Unlock this manager.
    Unlock,
    /// Print or rotate the key that unlocks managers.
    UnlockKey(lock::UnlockKeyArgs),
    /// Print the root certificate, or rotate it.
    #[command(group = ArgGroup::new("rotation").args(ROTATION_FLAGS).multiple(true).requires("rotate"))]
    Ca {
        /// Rotate the root CA, like `shoal ca rotate`.
        #[arg(long)]
        rotate: bool,
        #[command(flatten)]
        rotation: ca::RotateArgs,
    },
}

#[derive(Debug, Args)]
pub struct AddressArgs {
    /// Address at which other nodes reach this node.
    #[arg(long, value_name = "IP")]
    advertise_addr: Option<IpAddr>,
    /// Address on which this node listens for other nodes.
    #[arg(long, value_name = "IP:PORT")]
    listen_addr: Option<SocketAddr>,
}

impl AddressArgs {
    fn request(self) -> MembershipRequest {
        MembershipRequest { advertise_addr: self.advertise_addr, listen_addr: self.listen_addr, ..Default::default() }
    }
}

pub(super) async fn container(
    command: ContainerGroup,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    match command {
        ContainerGroup::Shared(command) => container::run(command, client, output).await,
        ContainerGroup::Ls(args) => container::run(ContainerCommand::Ps(args), client, output).await,
        ContainerGroup::Inspect { how, containers } => {
            objects::inspect(Resource::Container, &containers, &how, client, output).await
        }
        ContainerGroup::Logs { lines, container } => logs::task(&container, &lines, client, output).await,
        ContainerGroup::Exec(args) => exec::run(args, client).await,
        ContainerGroup::Stats(args) => stats::run(&args, client, output).await,
        ContainerGroup::Prune(args) => disk::prune_containers(&args, client, output).await,
    }
}

pub(super) async fn swarm(command: SwarmCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        SwarmCommand::Init { addresses, default_addr_pool, autolock } => {
            let default_addr_pool = default_addr_pool.into_iter().collect();
            let request = MembershipRequest { default_addr_pool, auto_lock_managers: autolock, ..addresses.request() };
            client.init_cluster(&request).await?;

            output.line("Created a new cluster. To add more machines, run `shoal join-token`.")?;
            if autolock {
                return lock::key(&lock::UnlockKeyArgs::default(), client, output).await;
            }
            Ok(ExitCode::SUCCESS)
        }
        SwarmCommand::Join { addresses, token, manager } => {
            let request =
                MembershipRequest { join_token: Some(token), remote_addrs: vec![manager], ..addresses.request() };
            client.join_cluster(&request).await?;
            output.line("This node has joined the cluster.")?;
            Ok(ExitCode::SUCCESS)
        }
        SwarmCommand::JoinToken(args) => join_token::run(&args, client, output).await,
        SwarmCommand::Leave { force } => node::leave(force, client, output).await,
        SwarmCommand::Update(args) => lock::update(&args, client, output).await,
        SwarmCommand::Unlock => lock::unlock(client).await,
        SwarmCommand::UnlockKey(args) => lock::key(&args, client, output).await,
        SwarmCommand::Ca { rotate: true, rotation } => ca::run(ca::CaCommand::Rotate(rotation), client, output).await,
        SwarmCommand::Ca { rotate: false, .. } => ca::run(ca::CaCommand::Show { pem: true }, client, output).await,
    }
}

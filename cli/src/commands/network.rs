//! `shoal network` manages networks. Services on the same network can find each other by name.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::process::ExitCode;

use bollard::models::{
    EndpointSettings, Ipam, IpamConfig, Network, NetworkConnectRequest, NetworkCreateRequest, NetworkDisconnectRequest,
};
use clap::{Args, Subcommand};
use shoal_client::Client;
use shoal_client::options::Resource;

use super::format::InspectArgs;
use super::objects::{self, ListArgs, ObjectKind};
use super::output::Output;
use super::service::labels;
use super::{disk, examples};
use crate::commands::words::{joined, short_id};

/// The driver of cluster networks.
pub(super) const DRIVER: &str = "overlay";

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum NetworkCommand {
    /// Create a network. Attach services to it with `shoal service create --network`.
    #[command(after_help = examples::NETWORK_CREATE)]
    Create(NetworkCreateArgs),
    /// Connect a container to a network.
    Connect {
        /// Add a DNS name for the container on this network (repeatable).
        #[arg(long, value_name = "NAME")]
        alias: Vec<String>,
        /// IPv4 address of the container on a network that has a subnet.
        #[arg(long, value_name = "ADDRESS")]
        ip: Option<Ipv4Addr>,
        /// Network name or ID.
        network: String,
        /// Container name or ID.
        container: String,
    },
    /// Disconnect a container from a network.
    Disconnect {
        /// Network name or ID.
        network: String,
        /// Container name or ID.
        container: String,
    },
    /// List networks.
    #[command(visible_alias = "list")]
    Ls {
        /// Do not truncate IDs.
        #[arg(long)]
        no_trunc: bool,
        #[command(flatten)]
        args: ListArgs,
    },
    /// Show detailed information about networks as JSON.
    Inspect {
        #[command(flatten)]
        how: InspectArgs,
        /// Network names or IDs.
        #[arg(required = true, value_name = "NETWORK")]
        networks: Vec<String>,
    },
    /// Remove all networks that no service or container uses.
    Prune(disk::PruneArgs),
    /// Remove networks that no service or container uses.
    #[command(visible_alias = "remove")]
    Rm {
        /// Network names or IDs.
        #[arg(required = true, value_name = "NETWORK")]
        networks: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub struct NetworkCreateArgs {
    /// Network driver: overlay or bridge [default: bridge for a local network or with --subnet, otherwise overlay].
    #[arg(short, long)]
    driver: Option<String>,
    /// Create the network in the whole cluster, or only on this node [default: swarm on a manager, otherwise local].
    #[arg(long, value_parser = ["swarm", "local"])]
    scope: Option<String>,
    /// Mark a cluster network as attachable by standalone containers.
    #[arg(long)]
    attachable: bool,
    /// Restrict external access to and from the network.
    #[arg(long)]
    internal: bool,
    /// Set a label (repeatable).
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Set a driver option (repeatable).
    #[arg(short, long, value_name = "OPTION=VALUE")]
    opt: Vec<String>,
    /// Subnet in CIDR format. Containers get their addresses from it, unless the driver is overlay (repeatable).
    #[arg(long, value_name = "CIDR")]
    subnet: Vec<String>,
    /// Network name.
    #[arg(value_name = "NETWORK")]
    name: String,
}

pub(super) async fn run(command: NetworkCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        NetworkCommand::Create(args) => {
            let id = create(&request(args), client, output).await?;
            output.line(&id)?;
            Ok(ExitCode::SUCCESS)
        }
        NetworkCommand::Connect { alias, ip, network, container } => {
            let mut endpoint = EndpointSettings { aliases: Some(alias), ..EndpointSettings::default() };
            if let Some(address) = ip {
                endpoint.ipam_config.get_or_insert_default().ipv4_address = Some(address.to_string());
            }
            let request = NetworkConnectRequest { container, endpoint_config: Some(endpoint) };
            client.connect_network(&network, &request).await?;
            Ok(ExitCode::SUCCESS)
        }
        NetworkCommand::Disconnect { network, container } => {
            client.disconnect_network(&network, &NetworkDisconnectRequest { container, force: None }).await?;
            Ok(ExitCode::SUCCESS)
        }
        NetworkCommand::Ls { no_trunc, args } => list(no_trunc, &args, client, output).await,
        NetworkCommand::Inspect { how, networks } => {
            objects::inspect(Resource::Network, &networks, &how, client, output).await
        }
        NetworkCommand::Prune(args) => disk::prune_networks(&args, client, output).await,
        NetworkCommand::Rm { networks } => objects::remove(ObjectKind::Network, &networks, client, output).await,
    }
}

fn request(args: NetworkCreateArgs) -> NetworkCreateRequest {
    NetworkCreateRequest {
        name: args.name,
        ipam: ipam(args.subnet),
        driver: args.driver,
        scope: args.scope,
        attachable: Some(args.attachable),
        internal: Some(args.internal),
        labels: Some(labels(&args.label)),
        options: Some(labels(&args.opt)).filter(|options: &HashMap<_, _>| !options.is_empty()),
        ..NetworkCreateRequest::default()
    }
}

/// Converts subnets to Docker's IPAM configuration.
pub(super) fn ipam(subnets: Vec<String>) -> Option<Ipam> {
    let config = |subnet| IpamConfig { subnet: Some(subnet), ..IpamConfig::default() };
    (!subnets.is_empty()).then(|| Ipam { config: Some(subnets.into_iter().map(config).collect()), ..Ipam::default() })
}

/// Creates a network, prints the node's warning if there is one, and returns the network's ID.
async fn create(request: &NetworkCreateRequest, client: &Client, output: &mut Output) -> anyhow::Result<String> {
    let created = client.create_network(request).await?;
    if !created.warning.is_empty() {
        output.note(&format!("warning: {}", created.warning));
    }
    Ok(created.id)
}

async fn list(no_trunc: bool, args: &ListArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut networks = client.networks(&args.filter.filters()).await?;
    networks.sort_by(|one, other| one.name.cmp(&other.name));

    let id = |network: &Network| {
        let id = network.id.clone().unwrap_or_default();
        if no_trunc { id } else { short_id(&id) }
    };
    let row = |network: &Network| {
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        let internal = network.internal.unwrap_or_default().to_string();
        let labels = joined(network.labels.iter().flatten());
        [
            id(network),
            text(&network.name),
            text(&network.driver),
            text(&network.scope),
            internal,
            labels,
            text(&network.created),
        ]
    };

    let columns = [
        ("NETWORK ID", "ID"),
        ("NAME", "Name"),
        ("DRIVER", "Driver"),
        ("SCOPE", "Scope"),
        ("", "Internal"),
        ("", "Labels"),
        ("", "CreatedAt"),
    ];
    args.print(columns, 0, &networks.iter().map(row).collect::<Vec<_>>(), output)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: NetworkCreateArgs,
    }

    #[test]
    fn create_request_matches_docker() {
        let line = ["x", "--attachable", "--label", "a=b", "-d", "overlay", "--opt", "encrypted", "back"];
        let request = request(Line::parse_from(line).args);
        assert_eq!((request.name.as_str(), request.driver.as_deref()), ("back", Some("overlay")));
        assert_eq!((request.attachable, request.internal), (Some(true), Some(false)));
        assert_eq!(request.labels.unwrap()["a"], "b");
        assert_eq!(request.options.unwrap()["encrypted"], "");
    }
}

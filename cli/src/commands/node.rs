//! `shoal node`: the members.

use std::process::ExitCode;

use bollard::models::{Node, NodeSpecAvailabilityEnum, NodeSpecRoleEnum, NodeState, Reachability};
use clap::{Args, Subcommand, ValueEnum};
use shoal_api::status::{Status, Stored};

use super::format::InspectArgs;
use super::input::confirm;
use super::join_token::Role;
use super::objects::{self, ListArgs, remove_stored};
use super::output::Output;
use super::service::{HowArgs, all_services, tasks_where};
use crate::client::{Client, encoded};

/// What to do with nodes.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List the nodes.
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Change a node's availability, labels and role.
    Update(NodeUpdateArgs),
    /// Make nodes managers.
    Promote {
        /// Nodes, by id or name.
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
    /// Make managers workers. Their tasks run on, unless they are bound to managers.
    Demote {
        /// Nodes, by id or name, or `self`.
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
    /// Remove nodes for good. Their machines can join again as new nodes, with a token.
    #[command(visible_alias = "remove")]
    Rm {
        /// Nodes, by id or name.
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Ask nothing, and remove nodes that are up, too: their tasks end, and start on other nodes.
        #[arg(short, long)]
        force: bool,
    },
    /// List the tasks of nodes.
    Ps(NodePsArgs),
    /// Show details of nodes, as JSON.
    Inspect {
        /// Print in a human-readable form.
        #[arg(long, conflicts_with = "format")]
        pretty: bool,
        #[command(flatten)]
        how: InspectArgs,
        /// Nodes, by id or name, or `self`.
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
}

/// The nodes whose tasks to list.
#[derive(Debug, Args)]
pub struct NodePsArgs {
    #[command(flatten)]
    how: HowArgs,
    /// Nodes, by id or name, or `self`.
    #[arg(value_name = "NODE", default_value = "self")]
    nodes: Vec<String>,
}

/// What to change of a node.
#[derive(Debug, Default, Args)]
pub struct NodeUpdateArgs {
    /// What the node may do.
    #[arg(long, value_enum)]
    role: Option<Role>,
    /// Whether the node takes tasks.
    #[arg(long, value_enum)]
    availability: Option<Availability>,
    /// Add or change a label (repeat for several).
    #[arg(long, value_name = "KEY=VALUE")]
    label_add: Vec<String>,
    /// Remove a label (repeat for several).
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// The node, by id or name, or `self`.
    node: String,
}

/// Whether a node takes tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Availability {
    /// Takes tasks.
    Active,
    /// Takes no new tasks; running ones stay.
    Pause,
    /// Takes no tasks; running ones move to other nodes.
    Drain,
}

async fn update(args: &NodeUpdateArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    const ATTEMPTS_MAX: u32 = 5;
    for _ in 0..ATTEMPTS_MAX {
        let node = client.docker().inspect_node(&args.node).await.map_err(|error| client.error(error))?;
        let mut spec = node.spec.unwrap_or_default();
        let labels = spec.labels.get_or_insert_default();
        labels.retain(|key, _| !args.label_rm.contains(key));
        labels.extend(args.label_add.iter().map(|label| {
            let (key, value) = label.split_once('=').unwrap_or((label, ""));
            (key.to_owned(), value.to_owned())
        }));
        spec.availability = match args.availability {
            Some(Availability::Active) => Some(NodeSpecAvailabilityEnum::ACTIVE),
            Some(Availability::Pause) => Some(NodeSpecAvailabilityEnum::PAUSE),
            Some(Availability::Drain) => Some(NodeSpecAvailabilityEnum::DRAIN),
            None => spec.availability,
        };
        let role = |role| if role == Role::Manager { NodeSpecRoleEnum::MANAGER } else { NodeSpecRoleEnum::WORKER };
        spec.role = args.role.map(role);
        let id = node.id.as_deref().unwrap_or(&args.node);
        let version = node.version.and_then(|version| version.index).unwrap_or_default();
        match client.post::<Stored>(&format!("/nodes/{id}/update?version={version}"), &spec).await {
            Ok(stored) => {
                output.line(&args.node)?;
                output.stored(&stored);
                return Ok(ExitCode::SUCCESS);
            }
            Err(error) if error.to_string().ends_with("update out of sequence") => {}
            Err(error) => return Err(error.into()),
        }
    }
    anyhow::bail!("node {} was changed by others {ATTEMPTS_MAX} times while it was to be changed: try again", args.node)
}

pub(super) async fn run(command: NodeCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        NodeCommand::Ls(args) => list(&args, client, output).await,
        NodeCommand::Update(args) => update(&args, client, output).await,
        NodeCommand::Promote { nodes } => give_role(nodes, Role::Manager, client, output).await,
        NodeCommand::Demote { nodes } => give_role(nodes, Role::Worker, client, output).await,
        NodeCommand::Rm { nodes, force } => {
            for node in &nodes {
                data_of(node, client).await.map_or(Ok(()), |stays| confirm(force, &format!("{node}: {stays}")))?;
            }
            remove_stored("/nodes", &nodes, &format!("?force={force}"), client, output).await
        }
        NodeCommand::Ps(args) => ps(&args, client, output).await,
        NodeCommand::Inspect { pretty: true, nodes, .. } => objects::pretty("/nodes", &nodes, client, output).await,
        NodeCommand::Inspect { how, nodes, .. } => objects::inspect("/nodes", &nodes, &how, client, output).await,
    }
}

async fn give_role(nodes: Vec<String>, role: Role, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    for node in nodes {
        update(&NodeUpdateArgs { role: Some(role), node, ..NodeUpdateArgs::default() }, client, output).await?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn ps(args: &NodePsArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut ids = Vec::new();
    for name in &args.nodes {
        let node = client.docker().inspect_node(name).await.map_err(|error| client.error(error))?;
        ids.extend(node.id);
    }
    tasks_where("node", ids, all_services(client).await?, &args.how, client, output).await
}

async fn list(args: &ListArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut nodes: Vec<Node> = client.ask(&format!("/nodes{}", args.filter.query())).await?;
    let info: serde_json::Value = client.ask("/info").await?;
    nodes.sort_by_key(|node| (hostname(node), node.id.clone()));
    let rows: Vec<_> = nodes.iter().map(|node| row(node, info["Swarm"]["NodeID"].as_str(), args.is_plain())).collect();
    let columns = [
        ("ID", "ID"),
        ("HOSTNAME", "Hostname"),
        ("STATUS", "Status"),
        ("AVAILABILITY", "Availability"),
        ("MANAGER STATUS", "ManagerStatus"),
        ("ENGINE VERSION", "EngineVersion"),
        ("", "Self"),
    ];
    args.print(columns, 0, &rows, output)?;
    let status: Status = client.ask("/shoal/status").await?;
    status.warnings.iter().for_each(|warning| output.note(&format!("warning: {warning}")));
    Ok(ExitCode::SUCCESS)
}

/// Leaves the shoal for good, and says what stays behind.
pub(super) async fn leave(force: bool, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let stays = data_of("self", client).await;
    stays.iter().try_for_each(|stays| confirm(force, stays))?;
    client.tell(&format!("/swarm/leave?force={force}"), &()).await?;
    output.line("Node left the shoal.")?;
    stays.iter().for_each(|stays| output.note(&format!("warning: {stays}")));
    Ok(ExitCode::SUCCESS)
}

/// Says what would stay behind with a node. Nodes of earlier releases do not tell.
async fn data_of(node: &str, client: &Client) -> Option<String> {
    client.ask(&format!("/shoal/nodes/{}/data", encoded(node))).await.ok()?
}

/// Returns all nodes.
pub(super) async fn all(client: &Client) -> anyhow::Result<Vec<Node>> {
    Ok(client.docker().list_nodes(None).await.map_err(|error| client.error(error))?)
}

/// Returns a node's name.
pub(super) fn hostname(node: &Node) -> String {
    node.description.as_ref().and_then(|description| description.hostname.clone()).unwrap_or_default()
}

fn row(node: &Node, own: Option<&str>, marks_own: bool) -> [String; 7] {
    let id = node.id.as_deref().unwrap_or_default();
    let is_own = own == Some(id);
    let mark = if is_own { " *" } else { "  " };
    let id = format!("{id}{}", if marks_own { mark } else { "" });
    let status = match node.status.as_ref().and_then(|status| status.state) {
        Some(NodeState::READY) => "Ready",
        Some(NodeState::DOWN) => "Down",
        Some(NodeState::DISCONNECTED) => "Disconnected",
        Some(NodeState::UNKNOWN) | None => "Unknown",
    };
    let availability = match node.spec.as_ref().and_then(|spec| spec.availability) {
        Some(NodeSpecAvailabilityEnum::DRAIN) => "Drain",
        Some(NodeSpecAvailabilityEnum::PAUSE) => "Pause",
        Some(NodeSpecAvailabilityEnum::ACTIVE | NodeSpecAvailabilityEnum::EMPTY) | None => "Active",
    };
    let manager = match node.manager_status.as_ref().map(|manager| manager.reachability) {
        Some(Some(Reachability::REACHABLE)) => "Reachable",
        Some(Some(Reachability::UNREACHABLE)) => "Unreachable",
        Some(Some(Reachability::UNKNOWN) | None) => "Unknown",
        None => "",
    };
    let engine = node.description.as_ref().and_then(|description| description.engine.as_ref());
    let version = engine.and_then(|engine| engine.engine_version.clone()).unwrap_or_default();
    [id, hostname(node), status.to_owned(), availability.to_owned(), manager.to_owned(), version, is_own.to_string()]
}

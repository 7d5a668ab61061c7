//! `shoal node` and `shoal leave` manage the members of the cluster.

pub(super) mod add;
mod drain;
mod jobs;
mod reboot;

use std::process::ExitCode;

use bollard::models::{Node, NodeSpecAvailabilityEnum, NodeSpecRoleEnum, NodeState, Reachability};
use clap::{Args, Subcommand, ValueEnum};
use shoal_api::error::ErrorCode;
use shoal_api::problems::{Problem, ProblemKind, SubjectKind};
use shoal_api::status::Stored;
use shoal_client::Client;
use shoal_client::options::Resource;

use super::examples;
use super::format::InspectArgs;
use super::input::confirm;
use super::join_token::Role;
use super::node_backup::{self, BackupArgs};
use super::objects::{self, ListArgs};
use super::output::Output;
use super::service::{TaskListArgs, all_services, labels, tasks_where};
use crate::remote::target::Target;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum NodeCommand {
    /// Install shoal on a machine through SSH, and add the machine to the cluster.
    ///
    /// If there is no cluster yet, the command creates one and saves it as the current context. If a step fails, the
    /// command undoes its changes to the machine. Adding a member again changes nothing.
    #[command(after_help = examples::NODE_ADD)]
    Add(add::AddArgs),
    /// List the nodes in the cluster.
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Update the availability, labels or role of a node.
    #[command(after_help = examples::NODE_UPDATE)]
    Update(NodeUpdateArgs),
    /// Move all tasks off a node, and wait until its machine is safe to reboot.
    ///
    /// The command first lists the services that cannot move, and offers to move their volumes. It changes nothing if
    /// a service would stop without your consent. The exit status is 0 only if the machine is safe to reboot.
    #[command(after_help = examples::NODE_DRAIN)]
    Drain(drain::DrainArgs),
    /// Reboot machines through SSH, one at a time.
    ///
    /// Tasks move to other nodes while a machine shuts down. The command waits for the node and all services to
    /// recover before it continues, and asks before it stops a service that cannot move.
    #[command(after_help = examples::NODE_REBOOT)]
    Reboot(reboot::RebootArgs),
    /// Promote nodes to managers.
    Promote {
        /// Node names or IDs.
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
    /// Demote managers to workers. Their tasks keep running unless they are constrained to managers.
    Demote {
        /// Node names or IDs, or `self`.
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
    /// Remove nodes from the cluster permanently.
    ///
    /// A removed machine can join again as a new node with a join token.
    #[command(visible_alias = "remove", after_help = examples::NODE_RM)]
    Rm {
        /// Node names or IDs.
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Do not prompt for confirmation, and remove a node even if it is up. This also discards the changes of a
        /// manager that this node has not received.
        #[arg(short, long)]
        force: bool,
    },
    /// Back up the identity, state and volumes of this node as a tar archive.
    ///
    /// Run this as root on the node's own host. The node keeps running. The archive contains the node's keys.
    #[command(after_help = examples::NODE_BACKUP)]
    Backup(BackupArgs),
    /// Continue with the readable part of this node's damaged state.
    ///
    /// A node normally repairs its state from the other nodes. Use this command only if no other manager can be
    /// started and you have no backup. The damaged changes are lost, so a service can be missing or out of date, or
    /// return after its removal. Volumes are kept.
    Salvage {
        /// Do not prompt for confirmation.
        #[arg(short, long)]
        force: bool,
    },
    /// List the tasks on one or more nodes.
    Ps(NodePsArgs),
    /// Show detailed information about nodes as JSON.
    Inspect {
        /// Print the information in a human-readable format.
        #[arg(long, conflicts_with = "format")]
        pretty: bool,
        #[command(flatten)]
        how: InspectArgs,
        /// Node names or IDs, or `self`.
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub struct NodePsArgs {
    #[command(flatten)]
    how: TaskListArgs,
    /// Node names or IDs, or `self`.
    #[arg(value_name = "NODE", default_value = "self")]
    nodes: Vec<String>,
}

#[derive(Debug, Default, Args)]
pub struct NodeUpdateArgs {
    /// Role of the node.
    #[arg(long, value_enum)]
    role: Option<Role>,
    /// Availability of the node for tasks.
    #[arg(long, value_enum)]
    availability: Option<Availability>,
    /// Add or update a node label (repeatable).
    #[arg(long, value_name = "KEY=VALUE")]
    label_add: Vec<String>,
    /// Remove a node label (repeatable).
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Node name or ID, or `self`.
    node: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Availability {
    /// The node accepts new tasks.
    Active,
    /// The node accepts no new tasks but keeps its running tasks.
    Pause,
    /// The node accepts no new tasks, and its running tasks move to other nodes.
    Drain,
}

async fn update(args: &NodeUpdateArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let stored = store(args, client).await?;
    output.line(&args.node)?;
    output.stored(&stored);
    Ok(ExitCode::SUCCESS)
}

/// Updates a node's spec. Retries from the start if another client changed the node in the meantime.
async fn store(args: &NodeUpdateArgs, client: &Client) -> anyhow::Result<Stored> {
    const ATTEMPTS_MAX: u32 = 5;
    for _ in 0..ATTEMPTS_MAX {
        let node = client.node(&args.node).await?;
        let mut spec = node.spec.unwrap_or_default();
        let node_labels = spec.labels.get_or_insert_default();
        let mut missing = args.label_rm.clone();
        missing.retain(|key| !node_labels.contains_key(key));
        node_labels.retain(|key, _| !args.label_rm.contains(key));
        node_labels.extend(labels(&args.label_add));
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
        match client.update_node(id, version, &spec).await {
            Ok(stored) => {
                let warnings = missing.iter().map(|key| Some(format!("--label-rm {key} matches no label of the node")));
                return Ok(warnings.fold(stored, Stored::and));
            }
            Err(error) if error.has_code(ErrorCode::OutOfSequence) => {}
            Err(error) => return Err(error.into()),
        }
    }
    anyhow::bail!("cannot update node {}: other clients changed it {ATTEMPTS_MAX} times in a row, try again", args.node)
}

pub(super) async fn run(
    command: NodeCommand,
    target: &Target,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    match command {
        NodeCommand::Add(_) => unreachable!("`node add` runs before a node is selected"),
        NodeCommand::Ls(args) => list(&args, client, output).await,
        NodeCommand::Update(args) => update(&args, client, output).await,
        NodeCommand::Drain(args) => drain::run(&args, client, output).await,
        NodeCommand::Reboot(args) => reboot::run(&args, target, client, output).await,
        NodeCommand::Promote { nodes } => set_role(nodes, Role::Manager, client, output).await,
        NodeCommand::Demote { nodes } => set_role(nodes, Role::Worker, client, output).await,
        NodeCommand::Rm { nodes, force } => {
            for node in &nodes {
                if let Some(warning) = data_warning(node, force, client).await? {
                    confirm(force, &format!("{node}: {warning}"))?;
                }
            }
            objects::remove_each(&nodes, async |node| client.remove_node(node, force).await.map(Some), output).await
        }
        NodeCommand::Backup(args) => node_backup::run(&args, client, output).await,
        NodeCommand::Salvage { force } => salvage(force, client, output).await,
        NodeCommand::Ps(args) => ps(&args, client, output).await,
        NodeCommand::Inspect { pretty: true, nodes, .. } => {
            objects::pretty(Resource::Node, &nodes, client, output).await
        }
        NodeCommand::Inspect { how, nodes, .. } => objects::inspect(Resource::Node, &nodes, &how, client, output).await,
    }
}

async fn set_role(nodes: Vec<String>, role: Role, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    for node in nodes {
        let _ = update(&NodeUpdateArgs { role: Some(role), node, ..NodeUpdateArgs::default() }, client, output).await?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn ps(args: &NodePsArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut ids = Vec::new();
    for name in &args.nodes {
        let node = client.node(name).await?;
        ids.extend(node.id);
    }
    tasks_where("node", ids, all_services(client).await?, &args.how, client, output).await
}

async fn list(args: &ListArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut nodes = client.nodes(&args.filter.filters()).await?;
    let info = client.info().await?;
    nodes.sort_by_key(|node| (hostname(node), node.id.clone()));
    let rows: Vec<_> = nodes.iter().map(|node| row(node, info.swarm.node_id.as_deref(), args.is_plain())).collect();

    let columns = [
        ("ID", "ID"),
        ("HOSTNAME", "Hostname"),
        ("STATUS", "Status"),
        ("AVAILABILITY", "Availability"),
        ("MANAGER STATUS", "ManagerStatus"),
        ("ENGINE VERSION", "EngineVersion"),
        ("", "Self"),
    ];
    let _ = args.print(columns, 0, &rows, output)?;

    let status = client.status().await?;
    for warning in node_warnings(super::problems::of_status(&status)?).iter().chain(&status.notes) {
        output.warning(warning);
    }
    Ok(ExitCode::SUCCESS)
}

/// Describes the problems of the nodes. After a power cut every service has a problem too, which `shoal status` shows.
fn node_warnings(problems: &[Problem]) -> Vec<String> {
    let is_about_nodes = |problem: &&Problem| {
        problem.kind.subject_kind() == SubjectKind::Node
            || matches!(
                problem.kind,
                ProblemKind::NoManager
                    | ProblemKind::NoMajority
                    | ProblemKind::FailoverWaiting
                    | ProblemKind::CertificateExpiring
            )
    };
    let about_nodes = problems.iter().flat_map(Problem::with_effects).filter(is_about_nodes);
    about_nodes.map(|it| format!("{}: {}. {}", it.summary, it.cause.trim_end_matches('.'), it.next_step())).collect()
}

async fn salvage(force: bool, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    confirm(force, "The changes in the damaged part of the state will be lost")?;
    client.salvage_state().await?;
    output.line("The node continues with the readable part of its state. Check your services, secrets and configs.")?;
    Ok(ExitCode::SUCCESS)
}

/// Leaves the cluster permanently, and warns about the data that stays on this machine.
pub(super) async fn leave(force: bool, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let warning = data_warning("self", force, client).await?;
    if let Some(warning) = &warning {
        confirm(force, warning)?;
    }

    let left = client.leave_cluster(force).await?;
    output.line("Node left the cluster.")?;
    for warning in warning.iter().chain(&left.warnings) {
        output.warning(warning);
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns a warning about the data that would stay behind on a node.
async fn data_warning(node: &str, force: bool, client: &Client) -> anyhow::Result<Option<String>> {
    match client.node_data_warning(node).await {
        Ok(warning) => Ok(warning),
        // If the node is unknown or in no cluster, the command itself reports that.
        Err(error) if force || error.is_status(404) || error.is_status(503) => Ok(None),
        Err(error) => anyhow::bail!(
            "cannot check whether {node} holds the only copy of any data ({error}): try again, or use --force"
        ),
    }
}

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

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn node_list_warns_only_about_nodes() {
        let problem = |kind: &str, effects: &[Value]| {
            json!({
                "kind": kind, "subject": "a", "summary": kind, "cause": "Cause.", "advice": "Run:", "command": "it",
                "effects": effects,
            })
        };
        let down = problem("node-down", &[problem("no-majority", &[]), problem("service-degraded", &[])]);
        let problems: Vec<Problem> = serde_json::from_value(json!([down, problem("crash-loop", &[])])).unwrap();
        assert_eq!(node_warnings(&problems), ["node-down: Cause. Run: `it`", "no-majority: Cause. Run: `it`"]);
    }
}

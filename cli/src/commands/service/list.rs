//! `shoal service ls` and `shoal service ps`: Docker's tables.

use std::collections::HashMap;
use std::process::ExitCode;

use bollard::models::{EndpointPortConfig, EndpointPortConfigPublishModeEnum as PublishMode, Service, Task, TaskState};
use clap::Args;
use serde_json::json;

use super::{ask, find, mode};
use crate::client::{Client, encoded};
use crate::commands::node;
use crate::commands::objects::ListArgs;
use crate::commands::output::Output;
use crate::commands::table::terminal_chars;
use crate::commands::words::{ago, capitalised, short_error, short_id};

/// What stands before the name of a task that is not the newest of its slot.
const EARLIER: &str = " \\_ ";

/// Which tasks to list, and how.
#[derive(Clone, Debug, Args)]
pub struct HowArgs {
    /// Do not truncate ids and errors.
    #[arg(long)]
    no_trunc: bool,
    /// Show the ids of services and nodes, not their names.
    #[arg(long)]
    no_resolve: bool,
    #[command(flatten)]
    list: ListArgs,
}

/// The services whose tasks to list.
#[derive(Debug, Args)]
pub struct PsArgs {
    #[command(flatten)]
    how: HowArgs,
    /// Services, by id or name.
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
}

/// What a row of tasks needs to know besides the task.
struct Names {
    nodes: HashMap<String, String>,
    services: HashMap<String, String>,
    no_trunc: bool,
}

pub(in crate::commands) async fn services(
    args: &ListArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let filters = encoded(&json!(args.filter.map()).to_string());
    let mut services: Vec<Service> = ask(client, &format!("/services?status=true&filters={filters}")).await?;
    services.sort_by_key(name);
    let rows: Vec<_> = services.iter().map(service_row).collect();
    let columns = [
        ("ID", "ID"),
        ("NAME", "Name"),
        ("MODE", "Mode"),
        ("REPLICAS", "Replicas"),
        ("IMAGE", "Image"),
        ("PORTS", "Ports"),
    ];
    args.print(columns, 0, &rows, output)?;
    // Nodes of earlier releases open no ports.
    let troubles: Vec<String> = client.ask("/shoal/ports").await.unwrap_or_default();
    troubles.iter().for_each(|trouble| output.note(&format!("warning: {trouble}")));
    Ok(ExitCode::SUCCESS)
}

fn name(service: &Service) -> String {
    service.spec.as_ref().and_then(|spec| spec.name.clone()).unwrap_or_default()
}

fn service_row(service: &Service) -> [String; 6] {
    let image =
        service.spec.as_ref().and_then(|spec| spec.task_template.as_ref()?.container_spec.as_ref()?.image.clone());
    [
        short_id(service.id.as_deref().unwrap_or_default()),
        name(service),
        mode::word(service).to_owned(),
        mode::counts(service),
        without_digest(image.as_deref().unwrap_or_default()),
        ports(service.endpoint.as_ref().and_then(|endpoint| endpoint.ports.as_deref()), PublishMode::INGRESS),
    ]
}

/// Returns the ports that are published so, in Docker's manner.
fn ports(ports: Option<&[EndpointPortConfig]>, mode: PublishMode) -> String {
    let chosen = ports.into_iter().flatten().filter(|port| port.publish_mode == Some(mode));
    let port = |port: &EndpointPortConfig| {
        let protocol = port.protocol.map(|protocol| protocol.to_string()).unwrap_or_default();
        let (published, target) = (port.published_port.unwrap_or_default(), port.target_port.unwrap_or_default());
        format!("*:{published}->{target}/{protocol}")
    };
    chosen.map(port).collect::<Vec<_>>().join(", ")
}

fn without_digest(image: &str) -> String {
    image.split('@').next().unwrap_or_default().to_owned()
}

pub(super) async fn tasks(args: &PsArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut services = HashMap::new();
    for wanted in &args.services {
        let service = find(client, wanted).await?;
        services.insert(service.id.clone().unwrap_or_default(), name(&service));
    }
    tasks_of(services, &args.how, client, output).await
}

/// Lists the tasks of services, which are given as their ids and names.
pub(in crate::commands) async fn tasks_of(
    services: HashMap<String, String>,
    how: &HowArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let ids = services.keys().cloned().collect();
    tasks_where("service", ids, services, how, client, output).await
}

/// Returns the ids and names of all services.
pub(in crate::commands) async fn all_services(client: &Client) -> anyhow::Result<HashMap<String, String>> {
    let services: Vec<Service> = ask(client, "/services").await?;
    Ok(services.iter().map(|service| (service.id.clone().unwrap_or_default(), name(service))).collect())
}

/// Lists the tasks that a filter of the API lets through.
pub(in crate::commands) async fn tasks_where(
    filter: &str,
    values: Vec<String>,
    services: HashMap<String, String>,
    how: &HowArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let mut filters = how.list.filter.map();
    filters.insert(filter.to_owned(), values);
    let tasks: Vec<Task> = ask(client, &format!("/tasks?filters={}", encoded(&json!(filters).to_string()))).await?;
    let nodes = node::all(client).await?;
    let nodes = nodes.iter().map(|node| (node.id.clone().unwrap_or_default(), node::hostname(node))).collect();
    let (nodes, services) = if how.no_resolve { Default::default() } else { (nodes, services) };
    let names = Names { nodes, services, no_trunc: how.no_trunc };
    let tasks = in_order(tasks, &names);
    let mut rows = task_rows(&tasks, &names);
    for (row, task) in rows.iter_mut().zip(&tasks) {
        if !how.list.is_plain() {
            row[1] = row[1].trim_start_matches(EARLIER).to_owned();
        }
        // A terminal gets it on a line of its own, if need be.
        if let Some(error) =
            task.status.as_ref().and_then(|status| status.err.as_ref()).filter(|_| terminal_chars().is_some())
        {
            row[6] = format!("\"{error}\"");
        }
    }
    let columns = [
        ("ID", "ID"),
        ("NAME", "Name"),
        ("IMAGE", "Image"),
        ("NODE", "Node"),
        ("DESIRED STATE", "DesiredState"),
        ("CURRENT STATE", "CurrentState"),
        ("ERROR", "Error"),
        ("PORTS", "Ports"),
    ];
    how.list.print(columns, 0, &rows, output)
}

/// Sorts tasks by service and slot, the newest of a slot first.
fn in_order(mut tasks: Vec<Task>, names: &Names) -> Vec<Task> {
    tasks.sort_by(|one, other| {
        let key = |task: &Task| (names.service(task), task.slot);
        key(one).cmp(&key(other)).then_with(|| other.created_at.cmp(&one.created_at))
    });
    tasks
}

impl Names {
    fn service(&self, task: &Task) -> String {
        let id = task.service_id.as_deref().unwrap_or_default();
        self.services.get(id).cloned().unwrap_or_else(|| id.to_owned())
    }

    fn node(&self, task: &Task) -> String {
        let id = task.node_id.as_deref().unwrap_or_default();
        self.nodes.get(id).cloned().unwrap_or_else(|| id.to_owned())
    }

    fn id(&self, id: &str) -> String {
        if self.no_trunc { id.to_owned() } else { short_id(id) }
    }
}

/// Returns what tells a service's tasks apart: the slot, or of a global service the node.
fn place(task: &Task) -> String {
    task.slot.map_or_else(|| short_id(task.node_id.as_deref().unwrap_or_default()), |slot| slot.to_string())
}

/// Returns the rows; earlier tasks of a slot hang below the newest.
fn task_rows(tasks: &[Task], names: &Names) -> Vec<[String; 8]> {
    let mut previous = String::new();
    let rows = tasks.iter().map(|task| {
        let name = format!("{}.{}", names.service(task), place(task));
        let shown = if name == previous { format!("{EARLIER}{name}") } else { name.clone() };
        previous = name;
        task_row(task, shown, names)
    });
    rows.collect()
}

fn task_row(task: &Task, name: String, names: &Names) -> [String; 8] {
    let status = task.status.as_ref();
    let image = task.spec.as_ref().and_then(|spec| spec.container_spec.as_ref()?.image.as_deref()).unwrap_or_default();
    let current = capitalised(&word(status.and_then(|status| status.state)));
    let since = ago(status.and_then(|status| status.timestamp.as_deref()));
    let error = status.and_then(|status| status.err.as_deref()).unwrap_or_default();
    [
        names.id(task.id.as_deref().unwrap_or_default()),
        name,
        if names.no_trunc { image.to_owned() } else { without_digest(image) },
        names.node(task),
        capitalised(&word(task.desired_state)),
        format!("{current} {since}"),
        if names.no_trunc && !error.is_empty() { format!("\"{error}\"") } else { short_error(error) },
        ports(status.and_then(|status| status.port_status.as_ref()?.ports.as_deref()), PublishMode::HOST),
    ]
}

/// Returns Docker's word for a state, which is how it is written in JSON.
fn word(state: Option<TaskState>) -> String {
    let json = serde_json::to_value(state).unwrap_or_default();
    json.as_str().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use bollard::models::TaskStatus;
    use shoal_api::timestamp::{now_ms, rfc3339};

    use super::*;

    fn task(id: &str, slot: i64, age_ms: u64, state: TaskState, error: &str) -> Task {
        let time = Some(rfc3339(now_ms() - age_ms));
        Task {
            id: Some(id.repeat(25)),
            slot: Some(slot),
            service_id: Some("s".to_owned()),
            node_id: Some("n".to_owned()),
            created_at: time.clone(),
            status: Some(TaskStatus {
                timestamp: time,
                state: Some(state),
                err: Some(error.to_owned()),
                ..TaskStatus::default()
            }),
            desired_state: Some(if state == TaskState::RUNNING { TaskState::RUNNING } else { TaskState::SHUTDOWN }),
            ..Task::default()
        }
    }

    #[test]
    fn earlier_tasks_of_a_slot_hang_below_the_newest() {
        let names = Names {
            nodes: HashMap::from([("n".to_owned(), "node-a".to_owned())]),
            services: HashMap::from([("s".to_owned(), "web".to_owned())]),
            no_trunc: false,
        };
        let tasks = in_order(
            vec![
                task("b", 1, 90_000, TaskState::FAILED, "task: non-zero exit (1)"),
                task("c", 2, 7_200_000, TaskState::RUNNING, ""),
                task("a", 1, 100, TaskState::RUNNING, ""),
            ],
            &names,
        );
        let rows = task_rows(&tasks, &names);
        assert_eq!(rows[0][..2], ["aaaaaaaaaaaa", "web.1"]);
        assert_eq!(rows[0][3..6], ["node-a", "Running", "Running less than a second ago"]);
        assert_eq!(rows[1][1], " \\_ web.1");
        assert_eq!(rows[1][4..7], ["Shutdown", "Failed about a minute ago", "\"task: non-zero exit (1)\""]);
        assert_eq!(rows[2][1], "web.2");
        assert_eq!(rows[2][5], "Running 2 hours ago");
    }
}

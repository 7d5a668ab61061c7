//! `shoal service ls` and `shoal service ps` print the same tables as Docker.

use std::collections::{BTreeMap, HashMap};
use std::process::ExitCode;

use bollard::models::{EndpointPortConfig, EndpointPortConfigPublishModeEnum as PublishMode, Service, Task, TaskState};
use clap::Args;
use shoal_api::services::STOP_LABEL;
use shoal_client::Client;
use shoal_client::options::Filters;
use shoal_cluster::reports::stop::StopReason;

use super::{mode, schedule};
use crate::commands::node;
use crate::commands::objects::ListArgs;
use crate::commands::output::Output;
use crate::commands::table::terminal_chars;
use crate::commands::words::{ago, capitalised, short_error, short_id};

/// The prefix for the name of a task that is not the newest in its slot.
const OLDER_TASK_PREFIX: &str = " \\_ ";

#[derive(Clone, Debug, Args)]
pub struct TaskListArgs {
    /// Also list earlier tasks, for as long as their nodes keep their logs.
    #[arg(short, long)]
    all: bool,
    /// Do not truncate IDs and errors.
    #[arg(long)]
    no_trunc: bool,
    /// Show the IDs of services and nodes instead of their names.
    #[arg(long)]
    no_resolve: bool,
    #[command(flatten)]
    list: ListArgs,
}

#[derive(Debug, Args)]
pub struct PsArgs {
    #[command(flatten)]
    how: TaskListArgs,
    /// Service names or IDs.
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
}

/// Maps the IDs in a task to the names that its row shows.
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
    services_with_releases(args, None, client, output).await
}

/// Lists services. `releases` adds a column, with the text for each service by its name.
pub(in crate::commands) async fn services_with_releases(
    args: &ListArgs,
    releases: Option<&BTreeMap<String, String>>,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let filters = args.filter.filters();
    let mut services = client.services_with_status(&filters).await?;
    services.sort_by_key(name);

    let mut rows: Vec<_> = services.iter().map(service_row).collect();
    for (row, service) in rows.iter_mut().zip(&services) {
        let completed = service.service_status.as_ref().and_then(|status| status.completed_tasks).unwrap_or(0);
        // Scripts use `--format`, and get the same counts as from Docker.
        if args.is_plain() && completed > 0 && service.job_status.is_none() {
            row[3] = format!("{} ({completed} completed)", row[3]);
        }
    }
    let columns = [
        ("ID", "ID"),
        ("NAME", "Name"),
        ("MODE", "Mode"),
        ("REPLICAS", "Replicas"),
        ("IMAGE", "Image"),
        ("PORTS", "Ports"),
    ];
    let _ = match releases {
        None => args.print(columns, 0, &rows, output)?,
        Some(releases) => {
            let with_release = |row: [String; 6]| {
                let release = releases.get(&row[1]).map_or("-", String::as_str).to_owned();
                appended(row, release)
            };
            let rows: Vec<_> = rows.into_iter().map(with_release).collect();
            args.print(appended(columns, ("RELEASE", "Release")), 0, &rows, output)?
        }
    };
    if args.is_plain() {
        schedule::print_table(&services, &filters, client, output).await?;
    }

    for warning in client.port_warnings().await? {
        output.warning(warning);
    }
    Ok(ExitCode::SUCCESS)
}

fn appended<T>([id, name, mode, replicas, image, ports]: [T; 6], last: T) -> [T; 7] {
    [id, name, mode, replicas, image, ports, last]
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

/// Formats the ports that have this publish mode, as Docker does.
fn ports(ports: Option<&[EndpointPortConfig]>, mode: PublishMode) -> String {
    super::ports::summary(ports.into_iter().flatten().filter(|port| port.publish_mode == Some(mode)))
}

fn without_digest(image: &str) -> String {
    image.split('@').next().unwrap_or_default().to_owned()
}

pub(super) async fn tasks(args: &PsArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut services = HashMap::new();
    for wanted in &args.services {
        let service = client.service(wanted).await?;
        services.insert(service.id.clone().unwrap_or_default(), name(&service));
    }
    tasks_of(services, &args.how, client, output).await
}

/// Lists the tasks of some services. `services` maps their IDs to their names.
pub(in crate::commands) async fn tasks_of(
    services: HashMap<String, String>,
    how: &TaskListArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let ids = services.keys().cloned().collect();
    tasks_where("service", ids, services, how, client, output).await
}

/// Returns the names of all services by ID.
pub(in crate::commands) async fn all_services(client: &Client) -> anyhow::Result<HashMap<String, String>> {
    let services = client.services(&Filters::none()).await?;
    Ok(services.iter().map(|service| (service.id.clone().unwrap_or_default(), name(service))).collect())
}

/// Lists the tasks for which the API filter `filter` matches one of `values`.
pub(in crate::commands) async fn tasks_where(
    filter: &str,
    values: Vec<String>,
    services: HashMap<String, String>,
    how: &TaskListArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let mut filters = how.list.filter.filters().replace(filter, values);
    if how.all {
        filters = filters.with_archived_tasks();
    }
    let tasks = client.tasks(&filters).await?;

    let nodes = client.nodes(&Filters::none()).await?;
    let nodes = nodes.iter().map(|node| (node.id.clone().unwrap_or_default(), node::hostname(node))).collect();
    let names = if how.no_resolve {
        Names { nodes: HashMap::new(), services: HashMap::new(), no_trunc: how.no_trunc }
    } else {
        Names { nodes, services, no_trunc: how.no_trunc }
    };
    let tasks = in_order(tasks, &names);

    let mut rows = task_rows(&tasks, &names);
    for (row, task) in rows.iter_mut().zip(&tasks) {
        if !how.list.is_plain() {
            row[1] = row[1].trim_start_matches(OLDER_TASK_PREFIX).to_owned();
        } else if let Some(note) = stop_note(task) {
            // Scripts use `--format`, and get the same state as from Docker.
            row[5] = format!("{} ({note})", row[5]);
        }
        // A terminal gets the full error, because the table moves it to a line of its own if it does not fit.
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

/// Returns why a task is stopping or was stopped, unless its error already says that.
fn stop_note(task: &Task) -> Option<String> {
    let code = task.labels.as_ref()?.get(STOP_LABEL)?.as_str();
    let reason =
        serde_json::from_value::<StopReason>(code.into()).ok().filter(|reason| reason.emergency().is_none())?;
    let is_stopping = task.status.as_ref()?.state == Some(TaskState::RUNNING);
    Some(if is_stopping { format!("stopping: {reason}") } else { reason.to_string() })
}

/// Sorts tasks by service and slot, and within a slot puts the task that should run first, then the newest.
fn in_order(mut tasks: Vec<Task>, names: &Names) -> Vec<Task> {
    tasks.sort_by(|one, other| {
        // After a failed start-first update, the running task is not the newest.
        let is_history = |task: &Task| task.slot.is_some() && task.desired_state != Some(TaskState::RUNNING);
        let key = |task: &Task| (names.service(task), task.slot, is_history(task));
        key(one).cmp(&key(other)).then_with(|| other.created_at.cmp(&one.created_at))
    });
    tasks
}

impl Names {
    fn service(&self, task: &Task) -> String {
        let id = task.service_id.as_deref().unwrap_or_default();
        let removed = task.labels.as_ref().and_then(|labels| labels.get("com.docker.swarm.service.name"));
        self.services.get(id).or(removed).cloned().unwrap_or_else(|| id.to_owned())
    }

    fn node(&self, task: &Task) -> String {
        let id = task.node_id.as_deref().unwrap_or_default();
        self.nodes.get(id).cloned().unwrap_or_else(|| id.to_owned())
    }

    fn id(&self, id: &str) -> String {
        if self.no_trunc { id.to_owned() } else { short_id(id) }
    }
}

/// Returns the suffix of a task's name: the slot number, or the node ID for a global service.
fn name_suffix(task: &Task) -> String {
    task.slot.map_or_else(|| short_id(task.node_id.as_deref().unwrap_or_default()), |slot| slot.to_string())
}

/// Returns one row per task. Older tasks are indented below the newest task of their slot.
fn task_rows(tasks: &[Task], names: &Names) -> Vec<[String; 8]> {
    let mut previous = String::new();
    let mut rows = Vec::new();
    for task in tasks {
        let name = format!("{}.{}", names.service(task), name_suffix(task));
        let shown = if name == previous { format!("{OLDER_TASK_PREFIX}{name}") } else { name.clone() };
        rows.push(task_row(task, shown, names));
        previous = name;
    }
    rows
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

/// Returns Docker's name for a task state, as it appears in JSON.
fn word(state: Option<TaskState>) -> String {
    state.map_or_default(|state| state.to_string())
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
    fn task_of_a_removed_service_keeps_its_name() {
        let names = Names { nodes: HashMap::new(), services: HashMap::new(), no_trunc: false };
        let mut ended = task("a", 1, 100, TaskState::SHUTDOWN, "");
        assert_eq!(names.service(&ended), "s");

        ended.labels = Some(HashMap::from([("com.docker.swarm.service.name".to_owned(), "web".to_owned())]));
        assert_eq!(names.service(&ended), "web");
    }

    #[test]
    fn stopped_task_has_a_note() {
        let note = |state, code: &str| {
            let labels = Some(HashMap::from([(STOP_LABEL.to_owned(), code.to_owned())]));
            stop_note(&Task { labels, ..task("a", 1, 100, state, "") })
        };
        assert_eq!(note(TaskState::SHUTDOWN, "node-drained").as_deref(), Some("its node was drained"));
        assert_eq!(note(TaskState::RUNNING, "node-drained").as_deref(), Some("stopping: its node was drained"));
        assert_eq!(note(TaskState::SHUTDOWN, "cut-off"), None, "the error has the reason");
        assert_eq!(note(TaskState::SHUTDOWN, "of-a-newer-release"), None);
    }

    #[test]
    fn running_task_precedes_a_newer_failed_task() {
        let names = Names { nodes: HashMap::new(), services: HashMap::new(), no_trunc: false };
        let tasks = vec![task("a", 1, 100, TaskState::FAILED, ""), task("b", 1, 90_000, TaskState::RUNNING, "")];
        assert_eq!(in_order(tasks, &names)[0].id, Some("b".repeat(25)));
    }

    #[test]
    fn older_tasks_are_indented_below_newest() {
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

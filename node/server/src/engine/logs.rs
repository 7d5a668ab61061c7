//! Handles the log endpoints of services, tasks and containers. Logs from all nodes are merged by time.
//!
//! The stream uses Docker's format. Each line is a frame with an 8-byte header: the stream number, three zero bytes
//! and the length as a big-endian `u32`. Output from a terminal has no headers. If a node's logs are unavailable, a
//! line on standard error with the label `shoal.note` reports this, and the other logs continue.

mod attributes;
mod follow;
mod options;
pub(super) mod standalone;
mod superseded;

use std::convert::Infallible;
use std::fmt::Write as _;

use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::{BufMut, Bytes, BytesMut};
use shoal_api::services::{LOG_FILTERS_HEADER, NOTE_LABEL};
use shoal_cluster::intent::model::service::container::ContainerOptions;
use shoal_cluster::limits::TASK_HISTORY_LIMIT_MAX;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, ServiceId, TaskId};
use shoal_engine::container::logs::LogOptions;
use shoal_engine::log_archive::{Selection, TimeRange};
use shoal_operations::access::Permissions;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::tasks::spec_of_task;
use shoal_operations::monitoring::MonitoringAccess;
use tokio::sync::mpsc;

use super::ContainerAccess;
use super::containers::{self, Target};
use crate::archived_tasks::{self, Collected};
use crate::http::error::ApiError;
use crate::http::params::{Params, Segment};
use crate::http::trace;
use crate::lookup;
use follow::{Scope, follow};
use options::Options;

/// Maximum number of frame batches queued for the client.
const WAITING_MAX: usize = 4;

const UNREADABLE: &str = "configured logging driver does not support reading: use a --log-driver other than none, \
                          without the option cache-disabled";

/// Docker's stream numbers.
pub(crate) const STDOUT: u8 = 1;
pub(crate) const STDERR: u8 = 2;

/// `GET /services/{id}/logs`
pub(crate) async fn service(
    State(node): State<MonitoringAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<Response, ApiError> {
    let options = Options::read(&params).await?;
    let views = node.cluster.views();
    let service = lookup::service(&views, &id)?;
    Permissions::current().check_logs(&views, Some(&service.id))?;
    check_readable(&service.spec.task.container)?;
    let tty = service.spec.task.container.tty;

    let archived = match options.tail {
        Some(0) => Collected::default(),
        Some(_) | None => archived_tasks::collect(&node, selection(service.id, &options)).await,
    };
    let tasks = archived.tasks.into_iter().map(|task| task.view).collect();
    Ok(archived.gaps.report(answer(node.cluster, Scope::Service(service.id), tasks, options, tty)))
}

/// Selects the archived tasks that can contribute to the log of a service.
fn selection(service: ServiceId, options: &Options) -> Selection {
    let takes_any_line = options.search.pattern.is_none() && options.task.is_none() && options.stdout && options.stderr;
    // Each selected task has at least one line. The newest tasks may still be listed, and then have their own tail.
    let needed = options.tail.map(|lines| lines.saturating_add(TASK_HISTORY_LIMIT_MAX as u64));
    Selection {
        services: Some(vec![service]),
        id_prefix: None,
        lines: Some(TimeRange { since: options.since.clone(), until: options.until.clone() }),
        per_slot: if takes_any_line { needed } else { None },
    }
}

/// `GET /tasks/{id}/logs`
pub(crate) async fn task(
    State(node): State<MonitoringAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<Response, ApiError> {
    let options = Options::read(&params).await?;
    let views = node.cluster.views();
    let listed = match lookup::task(&views, &id) {
        Ok(task) => of_task(node.cluster.clone(), task, options.clone()).await,
        Err(error) => Err(error),
    };
    if !matches!(listed, Err(ApiError::NotFound(_))) {
        return listed;
    }

    match archived_tasks::find(&node, &id).await {
        Ok(task) => {
            Permissions::current().check_logs(&views, Some(&task.view.report.service))?;
            Ok(answer(node.cluster, Scope::Task(task.view.report.id), vec![task.view], options, task.tty))
        }
        Err(ApiError::NotFound(_)) => listed,
        Err(error) => Err(error),
    }
}

/// `GET /containers/{id}/logs`
pub(crate) async fn container(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<Response, ApiError> {
    let options = Options::read_for_container(&params).await?;
    match containers::target(&node, &id)? {
        Target::Task(task) => of_task(node.cluster, &task, options).await,
        Target::Standalone(container) => {
            Permissions::current().check_logs(&node.cluster.views(), None)?;
            standalone::answer(&node, &container, options).await
        }
    }
}

async fn of_task(cluster: ClusterAccess, task: &TaskView, options: Options) -> Result<Response, ApiError> {
    Permissions::current().check_logs(&cluster.views(), Some(&task.report.service))?;
    if let Some(spec) = spec_of_task(&cluster.views(), task) {
        check_readable(&spec.container)?;
    }

    // Fetch the details first, to return 404 for a missing container and to learn whether it has a terminal.
    let details = containers::details(&cluster, task).await?;
    Ok(answer(cluster, Scope::Task(task.report.id), Vec::new(), options, details.spec.tty))
}

fn check_readable(container: &ContainerOptions) -> Result<(), ApiError> {
    if LogOptions::parse(container).is_ok_and(|options| options.is_unreadable) {
        return Err(ApiError::UseInstead(UNREADABLE));
    }
    Ok(())
}

fn answer(cluster: ClusterAccess, scope: Scope, archived: Vec<TaskView>, options: Options, tty: bool) -> Response {
    let (sender, frames) = mpsc::channel(WAITING_MAX);
    trace::spawn(follow(cluster, scope, archived, options, tty, sender));
    let stream = futures::stream::unfold(frames, |mut frames| async move {
        let frame: Bytes = frames.recv().await?;
        Some((Ok::<_, Infallible>(frame), frames))
    });
    response(tty, Body::from_stream(stream))
}

fn response(tty: bool, body: Body) -> Response {
    ([(header::CONTENT_TYPE, content_type(tty))], [(LOG_FILTERS_HEADER, "1")], body).into_response()
}

/// Returns Docker's content type for a raw or multiplexed stream.
pub(crate) fn content_type(tty: bool) -> &'static str {
    if tty { "application/vnd.docker.raw-stream" } else { "application/vnd.docker.multiplexed-stream" }
}

/// The origin of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Owner {
    task: TaskId,
    node: NodeId,
    service: ServiceId,
}

impl From<&TaskView> for Owner {
    fn from(task: &TaskView) -> Self {
        Self { task: task.report.id, node: task.node, service: task.report.service }
    }
}

impl Owner {
    /// Formats the labels that Docker puts in front of a line when `details` is set.
    fn details(&self, is_note: bool) -> String {
        let mut text = format!(
            "com.docker.swarm.node.id={},com.docker.swarm.service.id={},com.docker.swarm.task.id={}",
            self.node, self.service, self.task
        );

        if is_note {
            // Writing to a String cannot fail.
            let _ = write!(text, ",{NOTE_LABEL}=1");
        }
        text
    }
}

/// Appends one frame to `out`. The header is omitted for a terminal.
pub(crate) fn frame(out: &mut BytesMut, stream: u8, tty: bool, parts: &[&[u8]]) {
    if !tty {
        let length = parts.iter().map(|part| part.len()).sum::<usize>();
        out.put_slice(&[stream, 0, 0, 0]);
        out.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    }
    for part in parts {
        out.put_slice(part);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_use_dockers_header() {
        let mut out = BytesMut::new();
        frame(&mut out, STDERR, false, &[b"2026 ", b"hello\n"]);
        assert_eq!(&out[..], b"\x02\0\0\0\0\0\0\x0b2026 hello\n");
        out.clear();
        frame(&mut out, STDOUT, true, &[b"hello\n"]);
        assert_eq!(&out[..], b"hello\n");
    }
}

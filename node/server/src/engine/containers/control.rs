//! Handles `kill`, `stop`, `wait` and `top`.
//!
//! As in Swarm, the service's restart policy decides whether a stopped task is replaced.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bollard::models::{ContainerTopResponse, ContainerWaitExitError, ContainerWaitResponse};
use bytes::Bytes;
use futures::FutureExt;
use nix::sys::signal::Signal;
use shoal_cluster::view::TaskView;
use shoal_containers::{ContainerProcess, Exit};
use shoal_engine::container::signal::parse_signal;
use shoal_engine::standalone::{StopOptions, WaitCondition};
use shoal_engine::tasks::{TaskRequest, TaskResponse};
use tokio::time::timeout;

use super::{Target, ask, target, unexpected};
use crate::engine::ContainerAccess;
use crate::engine::standalone::{complete, top};
use crate::http::error::{ApiError, abbreviate};
use crate::http::params::{Params, Segment};

const KILL: i32 = Signal::SIGKILL as i32;
/// Timeout for a container's exit to appear in this node's views.
const REPORT_MAX: Duration = Duration::from_secs(2);
/// The interval at which `wait` checks whether a task's container still exists.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(2);
/// The default options of `docker top`.
const PS_OPTIONS: &str = "-ef";
/// If `wait` has a result within this time, the response is not streamed and can carry an error status.
const IMMEDIATE_MAX: Duration = Duration::from_millis(50);
/// The exit status of a container whose node was lost.
const EXIT_CODE_UNKNOWN: i32 = 255;
/// The grace period used when a client asks to wait indefinitely.
const UNLIMITED_GRACE_S: u64 = 24 * 60 * 60;

/// `POST /containers/{id}/kill?signal=NAME`
pub(crate) async fn kill(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let signal = signal(&params)?.unwrap_or(KILL);
    match target(&node, &id)? {
        Target::Task(task) if signal == KILL => kill_and_wait(&node, &task).await?,
        Target::Task(task) => drop(ask(&node.cluster, &task, TaskRequest::Signal(signal)).await?),
        Target::Standalone(container) => {
            complete(&node, |all| async move { all.kill(&container, Some(signal)).await }).await?;
        }
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Kills a container and waits until it has exited.
pub(super) async fn kill_and_wait(node: &ContainerAccess, task: &TaskView) -> Result<(), ApiError> {
    ask(&node.cluster, task, TaskRequest::Signal(KILL)).await?;
    match ask(&node.cluster, task, TaskRequest::Wait).await {
        Ok(_) | Err(ApiError::NotFound(_)) => wait_for_exit_report(node, task).await,
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Waits until the views show the container as exited, because the client may list containers next.
async fn wait_for_exit_report(node: &ContainerAccess, task: &TaskView) {
    let mut views = node.cluster.views.clone();
    let known = views.wait_for(|views| views.task(&task.report.id).is_none_or(|task| task.report.state.is_final()));
    let _ = timeout(REPORT_MAX, known).await;
}

/// `POST /containers/{id}/stop?signal=NAME&t=SECONDS`
pub(crate) async fn stop(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let options = stop_options(&params)?;
    let task = match target(&node, &id)? {
        Target::Task(task) => task,
        Target::Standalone(container) => {
            let was_running = complete(&node, |all| async move { all.stop(&container, options).await }).await?;
            return Ok(if was_running { StatusCode::NO_CONTENT } else { StatusCode::NOT_MODIFIED });
        }
    };

    let grace_s = options.timeout_s.map(|seconds| u64::try_from(seconds).unwrap_or(UNLIMITED_GRACE_S));
    let request = TaskRequest::Stop { signal: options.signal, grace_ms: grace_s.map(|s| s.saturating_mul(1_000)) };
    if task.report.state.is_final() {
        return Ok(StatusCode::NOT_MODIFIED);
    }

    ended(ask(&node.cluster, &task, request).await?)?;
    wait_for_exit_report(&node, &task).await;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/wait`. The headers are sent before the container exits, because the Docker CLI blocks until
/// it receives them.
pub(crate) async fn wait(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<Response, ApiError> {
    let condition = match params.text("condition") {
        None | Some("not-running") => WaitCondition::NotRunning,
        Some("next-exit") => WaitCondition::NextExit,
        Some("removed") => WaitCondition::Removed,
        Some(other) => return Err(ApiError::BadRequest(format!("invalid condition: {:?}", abbreviate(other)))),
    };

    let task = match target(&node, &id)? {
        Target::Task(task) => task,
        Target::Standalone(container) => {
            return Ok(later(container.wait(condition).map(|ending| wait_response(ending.exit_code, ending.error))));
        }
    };
    if condition == WaitCondition::Removed {
        return Ok(later(wait_for_removal(node, task)));
    }

    let mut exit = async move { ended(ask(&node.cluster, &task, TaskRequest::Wait).await?) }.boxed();
    if let Ok(exit) = timeout(IMMEDIATE_MAX, &mut exit).await {
        return Ok(Json(wait_response(exit?.code, None)).into_response());
    }

    Ok(later(exit.map(|exit| match exit {
        Ok(exit) => wait_response(exit.code, None),
        Err(error) => wait_response(EXIT_CODE_UNKNOWN, Some(error.to_string())),
    })))
}

/// Waits until a task's container is removed, either with its task or by `docker rm`.
async fn wait_for_removal(node: ContainerAccess, task: TaskView) -> ContainerWaitResponse {
    let code = match ask(&node.cluster, &task, TaskRequest::Wait).await.and_then(ended) {
        Ok(exit) => exit.code,
        // The container is already gone, or has not been created yet.
        Err(ApiError::NotFound(_)) => EXIT_CODE_UNKNOWN,
        Err(error) => return wait_response(EXIT_CODE_UNKNOWN, Some(error.to_string())),
    };

    let mut views = node.cluster.views.clone();
    loop {
        let unlisted = views.wait_for(|views| views.task(&task.report.id).is_none()).map(|result| result.is_ok());
        match timeout(REMOVAL_INTERVAL, unlisted).await {
            Ok(true) => return wait_response(code, None),
            Ok(false) => return wait_response(code, Some("the node is shutting down".to_owned())),
            Err(_) if is_only_in_history(&node, &task).await => return wait_response(code, None),
            Err(_) => {}
        }
    }
}

/// Returns `true` if a finished task has lost its container, but stays in the history of its slot. No view reports
/// this, so the task's node is asked.
async fn is_only_in_history(node: &ContainerAccess, task: &TaskView) -> bool {
    let has_finished = node.cluster.views().task(&task.report.id).is_some_and(|task| task.report.state.is_final());
    has_finished && matches!(ask(&node.cluster, task, TaskRequest::Details).await, Err(ApiError::NotFound(_)))
}

/// Returns a response whose headers are sent before its body is ready.
fn later(body: impl Future<Output = ContainerWaitResponse> + Send + 'static) -> Response {
    let body = body.map(|body| serde_json::to_vec(&body).map(Bytes::from));
    ([(header::CONTENT_TYPE, "application/json")], Body::from_stream(body.into_stream())).into_response()
}

/// Builds the response body of `wait`. `error` explains why the exit code is unknown.
fn wait_response(code: i32, error: Option<String>) -> ContainerWaitResponse {
    let error = error.map(|message| ContainerWaitExitError { message: Some(message) });
    ContainerWaitResponse { status_code: code.into(), error }
}

/// `GET /containers/{id}/top`
pub(crate) async fn top(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<Json<ContainerTopResponse>, ApiError> {
    let options = params.text("ps_args").unwrap_or(PS_OPTIONS);
    let unsupported = |instead| {
        let feature = format!("docker top with ps options ({})", abbreviate(options));
        if options == PS_OPTIONS { Ok(()) } else { Err(ApiError::not_supported(feature, instead)) }
    };

    let processes = match target(&node, &id)? {
        Target::Task(task) => {
            unsupported("omit them, or run ps with `docker exec`")?;
            let TaskResponse::Processes(processes) = ask(&node.cluster, &task, TaskRequest::Processes).await? else {
                return Err(unexpected());
            };
            processes
        }
        Target::Standalone(container) => {
            container.check_running()?;
            let processes = node.standalone.runtime.processes(&container.id).await;
            let processes = processes.map_err(|error| ApiError::internal(&error))?;
            node.standalone.emit(&container, "top");

            if let Some(table) = top::with_ps(&processes, options).await? {
                return Ok(Json(table));
            }
            unsupported("omit them, or install ps (procps) on the host")?;
            processes
        }
    };

    let titles = ["UID", "PID", "PPID", "RSS", "TIME", "CMD"].map(str::to_owned).to_vec();
    Ok(Json(ContainerTopResponse { titles: Some(titles), processes: Some(processes.iter().map(row).collect()) }))
}

fn row(process: &ContainerProcess) -> Vec<String> {
    let seconds = process.cpu_ms / 1_000;
    vec![
        process.uid.to_string(),
        process.pid.to_string(),
        process.parent.to_string(),
        (process.memory_bytes / 1_024).to_string(),
        format!("{:02}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60),
        process.command.clone(),
    ]
}

fn ended(answer: TaskResponse) -> Result<Exit, ApiError> {
    match answer {
        TaskResponse::Ended(exit) => Ok(exit),
        TaskResponse::Details(_) | TaskResponse::Sample(_) | TaskResponse::Processes(_) | TaskResponse::Done => {
            Err(unexpected())
        }
    }
}

/// Parses the parameters of `stop` and `restart`.
pub(crate) fn stop_options(params: &Params) -> Result<StopOptions, ApiError> {
    let timeout_s = match params.bound("t")? {
        Some(seconds) => Some(i64::try_from(seconds).unwrap_or(i64::MAX)),
        None => params.text("t").map(|_| -1),
    };
    Ok(StopOptions { signal: signal(params)?, timeout_s })
}

/// Parses the `signal` parameter: a number, or a name with or without `SIG`.
fn signal(params: &Params) -> Result<Option<i32>, ApiError> {
    let Some(text) = params.text("signal") else { return Ok(None) };
    let wrong = || ApiError::BadRequest(format!("invalid signal: {}", abbreviate(text)));
    parse_signal(text).map(Some).ok_or_else(wrong)
}

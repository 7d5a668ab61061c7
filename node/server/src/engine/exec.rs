//! Handles `/containers/{id}/exec` and `/exec/{id}`, which run commands in a container or in a task on any node.
//!
//! As in Docker, a client creates an exec instance, starts it, and then inspects it for the exit code. The node that
//! received the request keeps a limited number of instances in memory, and drops each a few minutes after it exits.

mod detach;
mod host;
mod instances;
mod pump;

use std::future::ready;

use axum::Json;
use axum::body::Body;
use axum::extract::{FromRequest, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use hyper::upgrade::OnUpgrade;
use serde::Deserialize;
use shoal_cluster::intent::model::service::ImageRef;
use shoal_containers::{ExecSpec, WindowSize};
use shoal_engine::tasks::{Session, SessionInput, SessionOutput, TaskError};
use tokio::sync::mpsc;

use super::ContainerAccess;
use super::logs::{STDERR, content_type, frame};
use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::http::json::IdResponse;
use crate::http::params::{Params, Segment};
use crate::http::trace;
use crate::images::ImageAccess;
use crate::images::distribution::pin;
use host::ExecHost;
use instances::Instance;

pub use detach::Detach;
pub use instances::Instances;
pub(crate) use pump::StreamOptions;

/// The request body of `POST /containers/{id}/exec`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct CreateBody {
    user: Option<String>,
    privileged: bool,
    tty: bool,
    console_size: Option<[u16; 2]>,
    attach_stdin: bool,
    attach_stdout: bool,
    attach_stderr: bool,
    detach_keys: Option<String>,
    env: Option<Vec<String>>,
    working_dir: Option<String>,
    cmd: Option<Vec<String>>,
}

/// The request body of `POST /exec/{id}/start`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct StartBody {
    detach: bool,
    tty: bool,
    console_size: Option<[u16; 2]>,
}

fn window([rows, columns]: [u16; 2]) -> WindowSize {
    WindowSize { rows, columns }
}

/// `POST /containers/{id}/exec`
pub(crate) async fn create(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    Parsed(body): Parsed<CreateBody>,
) -> Result<Response, ApiError> {
    create_in(&node, ExecHost::find(&node, &id)?, body)
}

/// `POST /shoal/tasks/{id}/debug?image=IMAGE` creates an instance that runs in a temporary container next to a task.
pub(crate) async fn create_debug(
    State(node): State<ContainerAccess>,
    State(images): State<ImageAccess>,
    Segment(id): Segment,
    params: Params,
    headers: HeaderMap,
    Parsed(body): Parsed<CreateBody>,
) -> Result<Response, ApiError> {
    let ExecHost::Task { on, task } = ExecHost::find(&node, &id)? else {
        return Err(ApiError::BadRequest(format!(
            "{id} is not a task: run `shoal run --rm -it --pid container:{id} --network container:{id} busybox`"
        )));
    };

    let text = params.text("image").ok_or_else(|| ApiError::BadRequest("no image specified".to_owned()))?;
    let image = match text.split_once('@') {
        Some((name, digest)) => ImageRef { reference: name.to_owned(), digest: Some(digest.to_owned()) },
        None => ImageRef { reference: text.to_owned(), digest: None },
    };
    // Any version of the tools will do, so a registry that is down must not delay the command.
    let image = match images.images.resolve(text) {
        Some(digest) => ImageRef { digest: Some(images.images.index_of(&digest).to_string()), ..image },
        None => pin(&images, image, None, &headers).await?.0,
    };
    create_in(&node, ExecHost::Debug { on, task, image }, body)
}

fn create_in(node: &ContainerAccess, host: ExecHost, body: CreateBody) -> Result<Response, ApiError> {
    host.check_running(node)?;
    let detach = Detach::read(body.detach_keys.as_deref())?;

    let args = body.cmd.unwrap_or_default();
    if args.is_empty() {
        return Err(ApiError::BadRequest("No exec command specified".to_owned()));
    }

    let spec = ExecSpec {
        args,
        env: body.env.unwrap_or_default(),
        cwd: body.working_dir.unwrap_or_default(),
        user: body.user.unwrap_or_default(),
        tty: body.tty,
        privileged: body.privileged,
    };

    let action = format!("exec_create: {}", spec.args.join(" "));
    let size = body.console_size.map(window);
    let outputs = [body.attach_stdout, body.attach_stderr];
    let instance = Instance { host: host.clone(), spec, size, has_input: body.attach_stdin, outputs, detach };
    let id = node.execs.create(instance)?;

    host.emit(node, &action, &[("execID", id.clone())]);
    Ok((StatusCode::CREATED, Json(IdResponse { id })).into_response())
}

/// `POST /exec/{id}/start`
pub(crate) async fn start(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    mut request: Request,
) -> Result<Response, ApiError> {
    let upgrade = take_upgrade(&mut request);
    let Parsed(start) = Parsed::<StartBody>::from_request(request, &()).await?;
    let mut instance = node.execs.take(&id)?;
    instance.size = start.console_size.map(window).or(instance.size);
    instance.has_input &= upgrade.is_some() && !start.detach;

    let Instance { has_input, outputs, detach, .. } = instance.clone();
    // Nobody can attach to a debug container again, so it ends when its client detaches.
    let keep_session = !matches!(instance.host, ExecHost::Debug { .. });
    let options = StreamOptions { tty: instance.spec.tty, raw: start.tty, has_input, outputs, detach, keep_session };

    let ended = ExitRecorder(node.clone(), id.clone());
    instance.host.check_running(&node)?;

    let started = begin(node, id, instance);
    if start.detach {
        let mut session = started.await?;
        trace::spawn(async move { ended.with(pump::discard(&mut session.output).await) });
        return Ok(StatusCode::OK.into_response());
    }

    let failed = move |error| failed(&error, outputs[1]);
    let session = match upgrade {
        Some(_) => started.unwrap_or_else(failed).boxed(),
        None => match started.await {
            Err(error) if !matches!(error, TaskError::NotRun { .. }) => return Err(error.into()),
            started => ready(started.unwrap_or_else(failed)).boxed(),
        },
    };

    Ok(answer(upgrade, session, options, move |code| ended.with(code)).await)
}

/// Records a command's exit code. If it is dropped first, it records the command as lost.
struct ExitRecorder(ContainerAccess, String);

impl ExitRecorder {
    fn with(&self, code: i32) {
        let Self(node, id) = self;
        if let Some(host) = node.execs.ended(id, code) {
            host.emit(node, "exec_die", &[("execID", id.clone()), ("exitCode", code.to_string())]);
        }
    }
}

impl Drop for ExitRecorder {
    fn drop(&mut self) {
        self.with(pump::LOST);
    }
}

/// Starts the process.
async fn begin(node: ContainerAccess, id: String, instance: Instance) -> Result<Session, TaskError> {
    instance.host.emit(&node, &format!("exec_start: {}", instance.spec.args.join(" ")), &[("execID", id.clone())]);
    let session = instance.host.run(&node, instance.spec, instance.size).await?;
    // Sending fails if the process has already exited.
    if let Some(size) = node.execs.runs(&id, session.pid, session.input.clone()) {
        let _ = session.input.send(SessionInput::Resize(size)).await;
    }

    if !instance.has_input {
        let _ = session.input.send(SessionInput::End).await;
    }
    Ok(session)
}

/// Takes the upgrade handle from a request, if the client asked to upgrade the connection.
pub(crate) fn take_upgrade(request: &mut Request) -> Option<OnUpgrade> {
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    upgrade.filter(|_| request.headers().contains_key(header::UPGRADE))
}

/// Returns the response that carries a session.
///
/// An upgraded connection carries input and output, and the session starts only after the client has read the response
/// headers. Without an upgrade, the response body carries only the output.
pub(crate) async fn answer(
    upgrade: Option<OnUpgrade>,
    session: BoxFuture<'static, Session>,
    options: StreamOptions,
    ended: impl Fn(i32) + Send + 'static,
) -> Response {
    let kind = [(header::CONTENT_TYPE, HeaderValue::from_static(content_type(options.raw)))];
    match upgrade {
        Some(upgrade) => {
            trace::spawn(pump::upgraded(upgrade, session, options, ended));
            let switch = [
                (header::CONNECTION, HeaderValue::from_static("Upgrade")),
                (header::UPGRADE, HeaderValue::from_static("tcp")),
            ];
            (StatusCode::SWITCHING_PROTOCOLS, switch, kind).into_response()
        }
        None => (kind, Body::from_stream(pump::body(session.await, options, ended))).into_response(),
    }
}

/// Returns a session for a command that could not start. It prints the error and exits.
fn failed(error: &TaskError, has_stderr: bool) -> Session {
    let exit_code = if let TaskError::NotRun { exit_code, .. } = error { *exit_code } else { pump::LOST };
    let (input, _) = mpsc::channel(1);
    let (sender, output) = mpsc::channel(2);
    let text = Bytes::from(format!("shoal: {error}\r\n"));
    // The channel has room for both messages.
    let _ = sender.try_send(if has_stderr { SessionOutput::Stderr(text) } else { SessionOutput::Stdout(text) });
    let _ = sender.try_send(SessionOutput::Exit(exit_code));
    Session { pid: 0, input, output }
}

/// `POST /exec/{id}/resize?h=ROWS&w=COLUMNS`
pub(crate) async fn resize(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let size = size(&params)?;
    let Some(input) = node.execs.resize(&id, size)? else { return Ok(StatusCode::OK) };
    // A command that does not read its input for this long is unlikely to need the new size.
    let _ = tokio::time::timeout(pump::RESIZE_TIMEOUT, input.send(SessionInput::Resize(size))).await;
    Ok(StatusCode::OK)
}

/// Parses a terminal size from the `h` and `w` parameters.
pub(crate) fn size(params: &Params) -> Result<WindowSize, ApiError> {
    let rows = params.number("h")?.try_into().unwrap_or(u16::MAX);
    let columns = params.number("w")?.try_into().unwrap_or(u16::MAX);
    Ok(WindowSize { rows, columns })
}

/// `GET /exec/{id}/json`
pub(crate) async fn inspect(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
) -> Result<Json<instances::ShownInstance>, ApiError> {
    node.execs.show(&id).map(Json)
}

/// Encodes text as a standard error frame, or without a frame header if the stream is raw.
fn stderr_frame(text: &str, raw: bool) -> Bytes {
    let mut out = BytesMut::new();
    frame(&mut out, STDERR, raw, &[text.as_bytes()]);
    out.freeze()
}

//! `/containers/{id}/exec` and `/exec/{id}`: further commands in the containers of tasks, on whichever node they run.
//!
//! A command is announced, started, and asked for its exit status, as Docker has it. What was announced is kept by
//! the node that was asked, in memory, in bounded number, and forgotten a while after its end.

mod detach;
mod instances;
mod pump;

use std::future::ready;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{FromRequest, Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use hyper::upgrade::OnUpgrade;
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_containers::{ExecSpec, WindowSize};
use tokio::sync::mpsc;

use super::containers;
use super::logs::{STDERR, content_type, frame};
use crate::api::NodeHandle;
use crate::api::http::body::Parsed;
use crate::api::http::error::ApiError;
use crate::api::http::params::{Params, Segment};
use crate::tasks::{ExecRequest, Session, SessionInput, SessionOutput, TaskError, check_access};
pub use detach::Detach;
use instances::Instance;
pub use instances::Instances;
pub(crate) use pump::Manner;

/// What a client announces.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Announced {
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

/// How a client starts it.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Start {
    detach: bool,
    tty: bool,
    console_size: Option<[u16; 2]>,
}

fn window([rows, columns]: [u16; 2]) -> WindowSize {
    WindowSize { rows, columns }
}

/// `POST /containers/{id}/exec`
pub(crate) async fn create(
    State(node): State<NodeHandle>,
    Segment(id): Segment,
    Parsed(announced): Parsed<Announced>,
) -> Result<Response, ApiError> {
    let task = containers::find(&node, &id)?;
    // Of a start that is refused, Docker's clients do not say why.
    check_access(&node.views(), &node.about.id, &task.node)?;
    containers::check_runs(&task)?;
    let detach = Detach::read(announced.detach_keys.as_deref())?;
    let args = announced.cmd.unwrap_or_default();
    if args.is_empty() {
        return Err(ApiError::BadRequest("No exec command specified".to_owned()));
    }
    let spec = ExecSpec {
        args,
        env: announced.env.unwrap_or_default(),
        cwd: announced.working_dir.unwrap_or_default(),
        user: announced.user.unwrap_or_default(),
        tty: announced.tty,
        privileged: announced.privileged,
    };
    let ask = ExecRequest { task: task.report.id, spec, size: announced.console_size.map(window) };
    let outputs = [announced.attach_stdout, announced.attach_stderr];
    let id =
        node.execs.announce(Instance { on: task.node, ask, has_input: announced.attach_stdin, outputs, detach })?;
    Ok((StatusCode::CREATED, Json(json!({ "Id": id }))).into_response())
}

/// `POST /exec/{id}/start`
pub(crate) async fn start(
    State(node): State<NodeHandle>,
    Segment(id): Segment,
    mut request: Request,
) -> Result<Response, ApiError> {
    let upgrade = takes_over(&mut request);
    let Parsed(start) = Parsed::<Start>::from_request(request, &()).await?;
    let mut instance = node.execs.take(&id)?;
    instance.ask.size = start.console_size.map(window).or(instance.ask.size);
    instance.has_input &= upgrade.is_some() && !start.detach;
    let Instance { has_input, outputs, detach, .. } = instance.clone();
    let manner = Manner { tty: instance.ask.spec.tty, raw: start.tty, has_input, outputs, detach, stays: true };
    let ended = Ended(Arc::clone(&node.execs), id.clone());
    node.views().task(&instance.ask.task).map_or(Ok(()), containers::check_runs)?;
    let begun = begin(node, id, instance);
    if start.detach {
        let mut session = begun.await?;
        tokio::spawn(async move { ended.with(pump::discard(&mut session.output).await) });
        return Ok(StatusCode::OK.into_response());
    }
    let failed = move |error| failed(&error, outputs[1]);
    let session = match upgrade {
        Some(_) => begun.unwrap_or_else(failed).boxed(),
        None => match begun.await {
            Err(error) if !matches!(error, TaskError::NotRun { .. }) => return Err(error.into()),
            begun => ready(begun.unwrap_or_else(failed)).boxed(),
        },
    };
    Ok(answer(upgrade, session, manner, move |code| ended.with(code)).await)
}

/// Notes how a command ended; dropped before that, it notes that the command was lost.
struct Ended(Arc<Instances>, String);

impl Ended {
    fn with(&self, code: i32) {
        self.0.ended(&self.1, code);
    }
}

impl Drop for Ended {
    fn drop(&mut self) {
        self.with(pump::LOST);
    }
}

/// Starts the process.
async fn begin(node: NodeHandle, id: String, instance: Instance) -> Result<Session, TaskError> {
    let session = (node.task_router)(instance.on).exec(instance.ask).await?;
    // It may have ended, and takes neither.
    if let Some(size) = node.execs.runs(&id, session.pid, session.input.clone()) {
        let _ = session.input.send(SessionInput::Resize(size)).await;
    }
    if !instance.has_input {
        let _ = session.input.send(SessionInput::End).await;
    }
    Ok(session)
}

/// Takes the connection out of a request whose client wants it for itself.
pub(crate) fn takes_over(request: &mut Request) -> Option<OnUpgrade> {
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    upgrade.filter(|_| request.headers().contains_key(header::UPGRADE))
}

/// Returns the answer that carries a session: over the connection that was taken over, or its output alone as the
/// body. A client that takes the connection has read the head of the answer before the session begins.
pub(crate) async fn answer(
    upgrade: Option<OnUpgrade>,
    session: BoxFuture<'static, Session>,
    manner: Manner,
    ended: impl Fn(i32) + Send + 'static,
) -> Response {
    let kind = [(header::CONTENT_TYPE, HeaderValue::from_static(content_type(manner.raw)))];
    match upgrade {
        Some(upgrade) => {
            tokio::spawn(pump::upgraded(upgrade, session, manner, ended));
            let switch = [
                (header::CONNECTION, HeaderValue::from_static("Upgrade")),
                (header::UPGRADE, HeaderValue::from_static("tcp")),
            ];
            (StatusCode::SWITCHING_PROTOCOLS, switch, kind).into_response()
        }
        None => (kind, Body::from_stream(pump::body(session.await, manner, ended))).into_response(),
    }
}

/// Returns the session of a command that could not be run: it says why, and ends.
fn failed(error: &TaskError, has_stderr: bool) -> Session {
    let exit_code = if let TaskError::NotRun { exit_code, .. } = error { *exit_code } else { pump::LOST };
    let (input, _) = mpsc::channel(1);
    let (sender, output) = mpsc::channel(2);
    let text = Bytes::from(format!("shoal: {error}\r\n"));
    // There is room for both.
    let _ = sender.try_send(if has_stderr { SessionOutput::Stderr(text) } else { SessionOutput::Stdout(text) });
    let _ = sender.try_send(SessionOutput::Exit(exit_code));
    Session { pid: 0, input, output }
}

/// `POST /exec/{id}/resize?h=ROWS&w=COLUMNS`
pub(crate) async fn resize(
    State(node): State<NodeHandle>,
    Segment(id): Segment,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let size = size(&params)?;
    let Some(input) = node.execs.resize(&id, size)? else { return Ok(StatusCode::OK) };
    // A command that takes no input for so long does not look at its size either.
    let _ = tokio::time::timeout(pump::RESIZE_TIMEOUT, input.send(SessionInput::Resize(size))).await;
    Ok(StatusCode::OK)
}

/// Reads the size of a terminal.
pub(crate) fn size(params: &Params) -> Result<WindowSize, ApiError> {
    let number = |name| {
        let number = params.number(name)?;
        u16::try_from(number).map_err(|_| ApiError::BadRequest(format!("invalid {name} {number}: at most 65535")))
    };
    Ok(WindowSize { rows: number("h")?, columns: number("w")? })
}

/// `GET /exec/{id}/json`
pub(crate) async fn inspect(State(node): State<NodeHandle>, Segment(id): Segment) -> Result<Json<Value>, ApiError> {
    node.execs.show(&id).map(Json)
}

/// Returns a text as a frame on standard error, or plainly where the stream is raw.
fn said(text: &str, raw: bool) -> Bytes {
    let mut out = BytesMut::new();
    frame(&mut out, STDERR, raw, &[text.as_bytes()]);
    out.freeze()
}

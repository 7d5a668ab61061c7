//! Handles `/containers/{id}/attach`, which connects a client to the main process of a task on any node.

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use shoal_cluster::TaskId;
use tokio::sync::mpsc;

use super::containers;
use super::exec::{self, Detach, StreamOptions};
use crate::api::NodeHandle;
use crate::api::http::error::ApiError;
use crate::api::http::params::{Params, Segment};
use crate::tasks::{
    AttachRequest, LogEvent, LogRequest, Session, SessionInput, SessionOutput, TaskRequest, TaskResponse,
};

/// Maximum number of output chunks queued between a task and the client.
const WAITING_MAX: usize = 4;

/// The output streams that a client requested.
#[derive(Clone, Copy)]
struct OutputSelection {
    stdout: bool,
    stderr: bool,
}

/// `POST /containers/{id}/attach?logs&stream&stdin&stdout&stderr&detachKeys`
pub(crate) async fn attach(
    State(node): State<NodeHandle>,
    Segment(id): Segment,
    params: Params,
    mut request: Request,
) -> Result<Response, ApiError> {
    let upgrade = exec::take_upgrade(&mut request);
    let detach = Detach::read(params.text("detachKeys"))?;
    let task = containers::find(&node, &id)?;
    containers::check_running(&task)?;
    let tasks = (node.task_router)(task.node);
    let id = task.report.id;
    let tty = match tasks.request(id, TaskRequest::Details).await? {
        TaskResponse::Details(details) => details.spec.tty,
        _ => return Err(containers::unexpected()),
    };

    let wanted = OutputSelection { stdout: params.flag("stdout"), stderr: params.flag("stderr") };
    let has_input = params.flag("stdin");

    // Attach before reading the log, so that no output is lost in between.
    let session = if params.flag("stream") {
        Some(tasks.attach(AttachRequest { task: id, stdin: has_input }).await?)
    } else {
        None
    };

    if let Some(session) = session.as_ref().filter(|_| !has_input || upgrade.is_none()) {
        // Sending fails if the process has already exited.
        let _ = session.input.send(SessionInput::End).await;
    }

    let logs = params.flag("logs").then(|| tasks.logs(existing_logs(id, wanted)));
    let session = replay_and_follow(logs, session, wanted);
    let options = StreamOptions { tty, raw: tty, has_input, outputs: [true; 2], detach, keep_session: false };
    Ok(exec::answer(upgrade, Box::pin(std::future::ready(session)), options, |_| {}).await)
}

fn existing_logs(task: TaskId, wanted: OutputSelection) -> LogRequest {
    let OutputSelection { stdout, stderr } = wanted;
    LogRequest { tasks: vec![task], tail: None, since: None, until: None, stdout, stderr, follow: false }
}

/// Returns a session that outputs the existing log first, followed by the live output.
fn replay_and_follow(
    logs: Option<mpsc::Receiver<LogEvent>>,
    session: Option<Session>,
    wanted: OutputSelection,
) -> Session {
    let (sender, output) = mpsc::channel(WAITING_MAX);
    let (pid, input, live) = match session {
        Some(Session { pid, input, output }) => (pid, input, Some(output)),
        None => (0, mpsc::channel(1).0, None),
    };

    tokio::spawn(async move {
        // A send error means that the client has disconnected.
        if let Some(logs) = logs {
            forward_logs(logs, &sender).await?;
        }

        match live {
            Some(mut live) => {
                while let Some(piece) = live.recv().await {
                    let is_wanted = match &piece {
                        SessionOutput::Stdout(_) => wanted.stdout,
                        SessionOutput::Stderr(_) => wanted.stderr,
                        SessionOutput::Exit(_) => true,
                    };
                    if is_wanted {
                        sender.send(piece).await?;
                    }
                }
                Ok(())
            }
            None => sender.send(SessionOutput::Exit(0)).await,
        }
    });

    Session { pid, input, output }
}

async fn forward_logs(
    mut logs: mpsc::Receiver<LogEvent>,
    sender: &mpsc::Sender<SessionOutput>,
) -> Result<(), mpsc::error::SendError<SessionOutput>> {
    while let Some(event) = logs.recv().await {
        match event {
            LogEvent::Lines(lines) => {
                for line in lines.into_iter().map(|line| line.line) {
                    let text = Bytes::from(line.log);
                    let output =
                        if line.stream == "stderr" { SessionOutput::Stderr(text) } else { SessionOutput::Stdout(text) };
                    sender.send(output).await?;
                }
            }
            LogEvent::Missing(_, error) | LogEvent::Failed(error) => {
                let text = format!("shoal: cannot read the container's log: {error}\r\n");
                sender.send(SessionOutput::Stderr(text.into())).await?;
            }
            LogEvent::CompleteUntil(_) => {}
        }
    }

    Ok(())
}

/// `POST /containers/{id}/resize?h=ROWS&w=COLUMNS`
pub(crate) async fn resize(
    State(node): State<NodeHandle>,
    Segment(id): Segment,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let size = exec::size(&params)?;
    let task = containers::find(&node, &id)?;
    (node.task_router)(task.node).request(task.report.id, TaskRequest::Resize(size)).await?;
    Ok(StatusCode::OK)
}

//! `/containers/{id}/attach`: the streams of a task's own process, on whichever node it runs.

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use shoal_cluster::TaskId;
use tokio::sync::mpsc;

use super::containers;
use super::exec::{self, Detach, Manner};
use crate::api::NodeHandle;
use crate::api::http::error::ApiError;
use crate::api::http::params::{Params, Segment};
use crate::tasks::{
    AttachRequest, LogEvent, LogRequest, Session, SessionInput, SessionOutput, TaskRequest, TaskResponse,
};

/// Pieces that wait between a task and its reader.
const WAITING_MAX: usize = 4;

/// Which of a task's output a client wants.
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
    let upgrade = exec::takes_over(&mut request);
    let detach = Detach::read(params.text("detachKeys"))?;
    let task = containers::find(&node, &id)?;
    containers::check_runs(&task)?;
    let (there, id) = ((node.task_router)(task.node), task.report.id);
    let tty = match there.request(id, TaskRequest::Details).await? {
        TaskResponse::Details(details) => details.spec.tty,
        _ => return Err(ApiError::Internal("its node gave an answer to another question".to_owned())),
    };
    let wanted = OutputSelection { stdout: params.flag("stdout"), stderr: params.flag("stderr") };
    let has_input = params.flag("stdin");
    // Joined before its log is read, so that nothing is missed between the two.
    let session = match params.flag("stream") {
        true => Some(there.attach(AttachRequest { task: id, stdin: has_input }).await?),
        false => None,
    };
    if let Some(session) = session.as_ref().filter(|_| !has_input || upgrade.is_none()) {
        // It may have ended.
        let _ = session.input.send(SessionInput::End).await;
    }
    let logs = params.flag("logs").then(|| there.logs(all_so_far(id, wanted)));
    let session = shown(logs, session, wanted);
    let manner = Manner { tty, raw: tty, has_input, outputs: [true; 2], detach, stays: false };
    Ok(exec::answer(upgrade, Box::pin(std::future::ready(session)), manner, |_| {}).await)
}

fn all_so_far(task: TaskId, wanted: OutputSelection) -> LogRequest {
    let OutputSelection { stdout, stderr } = wanted;
    LogRequest { tasks: vec![task], tail: None, since: None, until: None, stdout, stderr, follow: false }
}

/// Returns the session of what a client wants to see: what the log has, then what comes.
fn shown(logs: Option<mpsc::Receiver<LogEvent>>, session: Option<Session>, wanted: OutputSelection) -> Session {
    let (sender, output) = mpsc::channel(WAITING_MAX);
    let (pid, input, live) = match session {
        Some(Session { pid, input, output }) => (pid, input, Some(output)),
        None => (0, mpsc::channel(1).0, None),
    };
    tokio::spawn(async move {
        // An error means that nobody listens any more.
        if let Some(logs) = logs {
            tell_logs(logs, &sender).await?;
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

async fn tell_logs(
    mut logs: mpsc::Receiver<LogEvent>,
    sender: &mpsc::Sender<SessionOutput>,
) -> Result<(), mpsc::error::SendError<SessionOutput>> {
    while let Some(said) = logs.recv().await {
        match said {
            LogEvent::Lines(lines) => {
                for line in lines.into_iter().map(|line| line.line) {
                    let (is_error, text) = (line.stream == "stderr", Bytes::from(line.log));
                    sender
                        .send(if is_error { SessionOutput::Stderr(text) } else { SessionOutput::Stdout(text) })
                        .await?;
                }
            }
            LogEvent::Missing(_, error) | LogEvent::Failed(error) => {
                let text = format!("shoal: its log cannot be read: {error}\r\n");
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

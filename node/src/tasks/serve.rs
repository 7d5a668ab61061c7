//! Serves the requests of other nodes about this node's tasks.
//!
//! Input: streams that members of this shoal opened. Output: frames. Workers are refused. The number of requests at a
//! time is bounded; those beyond it are answered as busy.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::io::{ReadHalf, WriteHalf};
use futures::{AsyncReadExt, AsyncWriteExt};
use libp2p::Stream;
use shoal_cluster::{NodeId, Views};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::frame::{self, Frame, Reply, StreamRequest};
use super::{
    LOG_TASKS_MAX, LogEvent, LogRequest, Session, SessionInput, SessionOutput, TaskError, TaskRequest, Tasks,
    check_access,
};
use crate::transport::{Transport, serve_streams};
use shoal_api::timestamp::now_ms;

/// Requests of all nodes at a time, and of one; followed logs and commands last.
const SERVES_MAX: (usize, usize) = (320, 256);
/// Requests beyond that which are answered with [`TaskError::Busy`].
const REFUSALS_MAX: usize = 64;
/// Time for a request to come, and for a refusal to go.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

type Reading = ReadHalf<Stream>;
type Writing = WriteHalf<Stream>;

/// Serves the tasks of this node, `own`, to the managers until the transport ends.
pub fn serve(own: NodeId, transport: &Transport, tasks: Arc<dyn Tasks>, views: watch::Receiver<Arc<Views>>) {
    let streams = transport.accept_task_streams(REFUSALS_MAX);
    tokio::spawn(serve_streams(streams, SERVES_MAX, REFUSALS_MAX, move |asker, stream, has_slot| {
        let (tasks, mut views) = (Arc::clone(&tasks), views.clone());
        async move {
            let refusal = if has_slot { refusal(&mut views, asker, own).await } else { Some(TaskError::Busy) };
            serve_request(stream, tasks.as_ref(), refusal).await
        }
    }));
}

/// Returns what a node is told that may not ask this one.
async fn refusal(views: &mut watch::Receiver<Arc<Views>>, asker: NodeId, own: NodeId) -> Option<TaskError> {
    // One that has just joined may ask before this node has heard of it.
    let _ = timeout(STEP_TIMEOUT, views.wait_for(|views| views.member(&asker).is_some())).await;
    let refused = check_access(&views.borrow(), &asker, &own).err()?;
    Some(TaskError::Refused(refused.to_string()))
}

async fn serve_request(stream: Stream, tasks: &dyn Tasks, refusal: Option<TaskError>) -> io::Result<()> {
    let (mut reading, mut writing) = stream.split();
    let Some(Frame::Request(request)) = timeout(STEP_TIMEOUT, frame::read(&mut reading)).await?? else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    if let Some(error) = refusal.filter(|_| request != StreamRequest::Clock) {
        let refused = match request {
            StreamRequest::Logs(_) => Frame::Log(LogEvent::Failed(error)),
            _ => Frame::Reply(Box::new(Reply::Failed(error))),
        };
        timeout(STEP_TIMEOUT, frame::write(&mut writing, &refused)).await??;
    } else {
        match request {
            StreamRequest::Logs(request) => logs(tasks, request, &mut reading, &mut writing).await?,
            StreamRequest::Exec(request) => serve_session(tasks.exec(*request).await, reading, &mut writing).await?,
            StreamRequest::Attach(request) => serve_session(tasks.attach(request).await, reading, &mut writing).await?,
            StreamRequest::Volume(request) => serve_session(tasks.volume(request).await, reading, &mut writing).await?,
            StreamRequest::Clock => frame::write(&mut writing, &Frame::Reply(Box::new(Reply::Clock(now_ms())))).await?,
            StreamRequest::Examine => {
                let reply = tasks.examine().await.map_or_else(Reply::Failed, Reply::Findings);
                frame::write(&mut writing, &Frame::Reply(Box::new(reply))).await?;
            }
            StreamRequest::Task(task, request) => {
                let waits = request == TaskRequest::Wait;
                let answered = tasks.request(task, request);
                // A request that changes something is carried out even if the requester is gone.
                let answered = tokio::select! {
                    answered = answered => answered,
                    () = until_closed(&mut reading), if waits => return Ok(()),
                };
                let reply = answered.map_or_else(Reply::Failed, Reply::Response);
                frame::write(&mut writing, &Frame::Reply(Box::new(reply))).await?;
            }
        }
    }
    timeout(STEP_TIMEOUT, writing.close()).await?
}

/// Returns when the requester has closed the stream. What it sends is ignored.
async fn until_closed(reading: &mut Reading) {
    while let Ok(Some(_)) = frame::read(reading).await {}
}

async fn logs(tasks: &dyn Tasks, request: LogRequest, reading: &mut Reading, writing: &mut Writing) -> io::Result<()> {
    if request.tasks.len() > LOG_TASKS_MAX {
        let error = TaskError::Refused(format!("logs of more than {LOG_TASKS_MAX} tasks at once"));
        return frame::write(writing, &Frame::Log(LogEvent::Failed(error))).await;
    }
    let mut events = tasks.logs(request);
    let forwarding = async {
        while let Some(event) = events.recv().await {
            frame::write(writing, &Frame::Log(event)).await?;
        }
        frame::write(writing, &Frame::LogEnd).await
    };
    tokio::select! {
        sent = forwarding => sent,
        () = until_closed(reading) => Err(io::ErrorKind::ConnectionAborted.into()),
    }
}

async fn serve_session(begun: Result<Session, TaskError>, reading: Reading, writing: &mut Writing) -> io::Result<()> {
    let Session { pid, input, output } = match begun {
        Ok(session) => session,
        Err(error) => return frame::write(writing, &Frame::Reply(Box::new(Reply::Failed(error)))).await,
    };
    frame::write(writing, &Frame::Reply(Box::new(Reply::Started(pid)))).await?;
    tokio::select! {
        sent = forward_output(output, writing) => sent,
        error = forward_input(reading, input) => Err(error),
    }
}

async fn forward_output(mut output: mpsc::Receiver<SessionOutput>, writing: &mut Writing) -> io::Result<()> {
    while let Some(output) = output.recv().await {
        let frame = match output {
            SessionOutput::Stdout(piece) => Frame::Out(piece),
            SessionOutput::Stderr(piece) => Frame::Err(piece),
            SessionOutput::Exit(code) => Frame::Exit(code),
        };
        frame::write(writing, &frame).await?;
    }
    Ok(())
}

/// Forwards input. Returns only if the requester is lost: after the end of its input it still reads.
async fn forward_input(mut reading: Reading, input: mpsc::Sender<SessionInput>) -> io::Error {
    loop {
        let next = match frame::read(&mut reading).await {
            Ok(Some(Frame::Input(piece))) => SessionInput::Data(piece),
            Ok(Some(Frame::InputEnd)) => SessionInput::End,
            Ok(Some(Frame::Resize(size))) => SessionInput::Resize(size),
            Ok(Some(_)) => return io::ErrorKind::InvalidData.into(),
            Ok(None) => {
                drop(input);
                return std::future::pending().await;
            }
            Err(error) => return error,
        };
        // A command that has ended takes no more; its output may still be on its way.
        let _ = input.send(next).await;
    }
}

//! Serves requests from other nodes for this node's tasks.
//!
//! Workers can only read the clock and send queries. The number of concurrent requests is limited, and further
//! requests get [`TaskError::Busy`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::io::{ReadHalf, WriteHalf};
use futures::{AsyncReadExt, AsyncWriteExt};
use libp2p::Stream;
use shoal_api::timestamp::now_ms;
use shoal_cluster::{NodeId, Views};
use shoal_mesh::transport::{Transport, serve_streams};
use shoal_sys::supervisor;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::frame::{self, Frame, Reply, StreamRequest};
use super::{
    LOG_TASKS_MAX, LogEvent, LogRequest, PIECE_BYTES_MAX, QueryFn, Session, SessionInput, SessionOutput, TaskError,
    TaskRequest, Tasks, check_access,
};

/// The maximum number of concurrent requests. It is high because logs and commands are long-lived.
const SERVES_MAX: usize = 320;

/// The maximum number of concurrent requests from one peer.
const SERVES_EACH_MAX: usize = 256;

/// The number of requests over the limit that still get a [`TaskError::Busy`] response.
const REFUSALS_MAX: usize = 64;
/// The timeout for receiving a request, sending a rejection or closing the stream.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

type Reading = ReadHalf<Stream>;
type Writing = WriteHalf<Stream>;
type QueryResponse = BoxFuture<'static, Result<Vec<u8>, TaskError>>;

/// Serves the tasks of this node (`own`) to managers until the transport shuts down.
pub fn serve(
    own: NodeId,
    transport: &Transport,
    tasks: Arc<dyn Tasks>,
    queries: QueryFn,
    views: watch::Receiver<Arc<Views>>,
) {
    let streams = transport.accept_task_streams(REFUSALS_MAX);
    supervisor::spawn(
        "task-requests",
        serve_streams(streams, SERVES_MAX, SERVES_EACH_MAX, REFUSALS_MAX, move |asker, stream, has_slot| {
            let tasks = Arc::clone(&tasks);
            let queries = Arc::clone(&queries);
            let mut views = views.clone();
            async move {
                let refusal = if has_slot { refusal(&mut views, asker, own).await } else { Some(TaskError::Busy) };
                serve_request(stream, tasks.as_ref(), |query| queries(asker, query), refusal).await
            }
        }),
    );
}

/// Returns the error for `asker` if it may not access this node's tasks.
async fn refusal(views: &mut watch::Receiver<Arc<Views>>, asker: NodeId, own: NodeId) -> Option<TaskError> {
    // A node that has just joined may send a request before it appears in this node's views.
    let _ = timeout(STEP_TIMEOUT, views.wait_for(|views| views.member(&asker).is_some())).await;
    let refused = check_access(&views.borrow(), &asker, &own).err()?;
    Some(TaskError::Refused(refused.to_string()))
}

async fn serve_request(
    stream: Stream,
    tasks: &dyn Tasks,
    answer_query: impl FnOnce(Vec<u8>) -> QueryResponse,
    refusal: Option<TaskError>,
) -> io::Result<()> {
    let (mut reading, mut writing) = stream.split();
    let Some(Frame::Request(request)) = timeout(STEP_TIMEOUT, frame::read(&mut reading)).await?? else {
        return Err(io::ErrorKind::InvalidData.into());
    };

    let applies = |error: &TaskError| match request {
        StreamRequest::Clock => false,
        StreamRequest::Query(_) => *error == TaskError::Busy,
        _ => true,
    };
    if let Some(error) = refusal.filter(applies) {
        let refused = match request {
            StreamRequest::Logs(_) | StreamRequest::SearchLogs(..) => Frame::Log(LogEvent::Failed(error)),
            _ => Frame::Reply(Box::new(Reply::Failed(error))),
        };
        timeout(STEP_TIMEOUT, frame::write(&mut writing, &refused)).await??;
    } else {
        match request {
            StreamRequest::Logs(request) => logs(tasks, request, &mut reading, &mut writing).await?,
            StreamRequest::SearchLogs(request, search) => {
                logs(tasks, LogRequest { search, ..request }, &mut reading, &mut writing).await?
            }
            StreamRequest::Debug(request, image) => {
                serve_session(tasks.debug(*request, image).await, reading, &mut writing).await?
            }
            StreamRequest::Exec(request) => serve_session(tasks.exec(*request).await, reading, &mut writing).await?,
            StreamRequest::Attach(request) => serve_session(tasks.attach(request).await, reading, &mut writing).await?,
            StreamRequest::Volume(request) => serve_session(tasks.volume(request).await, reading, &mut writing).await?,
            StreamRequest::Storage(request) => {
                serve_session(tasks.storage(request).await, reading, &mut writing).await?
            }
            StreamRequest::Files(task, request) => {
                serve_session(tasks.files(task, request).await, reading, &mut writing).await?
            }
            StreamRequest::Clock => frame::write(&mut writing, &Frame::Reply(Box::new(Reply::Clock(now_ms())))).await?,
            StreamRequest::Query(query) => {
                let response = tokio::select! {
                    response = answer_query(query) => response,
                    () = until_closed(&mut reading) => return Ok(()),
                };
                timeout(STEP_TIMEOUT, send_response(response, &mut writing)).await??;
            }
            StreamRequest::Examine => {
                let reply = tasks.examine().await.map_or_else(Reply::Failed, Reply::Findings);
                frame::write(&mut writing, &Frame::Reply(Box::new(reply))).await?;
            }
            StreamRequest::Task(task, request) => {
                let waits = request == TaskRequest::Wait;
                let response = tasks.request(task, request);
                // Only a wait is cancelled when the requester disconnects. Other requests run to completion.
                let response = tokio::select! {
                    response = response => response,
                    () = until_closed(&mut reading), if waits => return Ok(()),
                };
                let reply = response.map_or_else(Reply::Failed, Reply::Response);
                frame::write(&mut writing, &Frame::Reply(Box::new(reply))).await?;
            }
        }
    }

    timeout(STEP_TIMEOUT, writing.close()).await?
}

async fn send_response(response: Result<Vec<u8>, TaskError>, writing: &mut Writing) -> io::Result<()> {
    let bytes = match response {
        Ok(bytes) => bytes,
        Err(error) => return frame::write(writing, &Frame::Reply(Box::new(Reply::Failed(error)))).await,
    };

    for piece in bytes.chunks(PIECE_BYTES_MAX) {
        frame::write(writing, &Frame::Out(Bytes::copy_from_slice(piece))).await?;
    }
    frame::write(writing, &Frame::Exit(0)).await
}

/// Waits until the requester closes the stream, discarding any frames.
async fn until_closed(reading: &mut Reading) {
    while let Ok(Some(_)) = frame::read(reading).await {}
}

async fn logs(tasks: &dyn Tasks, request: LogRequest, reading: &mut Reading, writing: &mut Writing) -> io::Result<()> {
    if request.tasks.len() > LOG_TASKS_MAX && !request.search.is_archive {
        let error = TaskError::Refused(format!("cannot read the logs of more than {LOG_TASKS_MAX} tasks at once"));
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

async fn serve_session(started: Result<Session, TaskError>, reading: Reading, writing: &mut Writing) -> io::Result<()> {
    let Session { pid, input, output } = match started {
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

/// Forwards input. Returns only on an error, because the requester keeps reading output after its input has ended.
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

        // An exited command accepts no more input, but its output may still be in flight.
        let _ = input.send(next).await;
    }
}

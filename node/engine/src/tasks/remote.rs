//! Reaches the tasks of other nodes over transport streams.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::io::{ReadHalf, WriteHalf};
use futures::{AsyncReadExt, AsyncWriteExt, FutureExt};
use libp2p::Stream;
use shoal_cluster::intent::model::service::ImageRef;
use shoal_cluster::{NodeId, TaskId, Views};
use shoal_mesh::transport::Transport;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::files::FileRequest;
use super::frame::{self, Frame, Reply, StreamRequest};
use super::{
    AttachRequest, ExecRequest, LogEvent, LogRequest, LogSearch, QueryFn, Session, SessionInput, SessionOutput,
    StorageRequest, TaskError, TaskRequest, TaskResponse, TaskRouter, Tasks, VolumeRequest, WAITING_MAX, check_access,
};

/// The timeout for connecting, opening a stream and sending the request.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a response, in addition to any grace period in the request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);
/// The timeout for a response from a node that may have to pull an image first.
const PULL_TIMEOUT: Duration = Duration::from_mins(15);
/// The maximum size of the response to a query.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Returns a router that uses `local` for this node's tasks and the transport for all other nodes.
pub fn router(
    own: NodeId,
    local: Arc<dyn Tasks>,
    transport: Transport,
    views: watch::Receiver<Arc<Views>>,
) -> TaskRouter {
    Arc::new(move |node| {
        if node == own {
            Arc::clone(&local)
        } else {
            Arc::new(RemoteTasks { own, node, transport: transport.clone(), views: views.clone() })
        }
    })
}

/// Returns a function that sends queries to other nodes, and passes queries for this node to `local`.
pub fn querier(own: NodeId, local: QueryFn, transport: Transport, views: watch::Receiver<Arc<Views>>) -> QueryFn {
    Arc::new(move |node, query| {
        if node == own {
            return local(own, query);
        }
        RemoteTasks { own, node, transport: transport.clone(), views: views.clone() }.query(query).boxed()
    })
}

/// Returns another node's time in milliseconds since the Unix epoch, or `None` if the node does not respond in time.
pub async fn clock_of(transport: &Transport, node: NodeId) -> Option<u64> {
    let exchange = async {
        let mut stream = transport.open_task_stream(node).await?;
        frame::write(&mut stream, &Frame::Request(StreamRequest::Clock)).await?;
        frame::read(&mut stream).await
    };

    let Frame::Reply(reply) = timeout(OPEN_TIMEOUT, exchange).await.ok()?.ok()?? else { return None };
    if let Reply::Clock(ms) = *reply { Some(ms) } else { None }
}

/// The tasks of one other node.
#[derive(Clone, Debug)]
struct RemoteTasks {
    own: NodeId,
    node: NodeId,
    transport: Transport,
    views: watch::Receiver<Arc<Views>>,
}

impl RemoteTasks {
    /// Checks that this node may access the tasks, then opens a stream and sends the request.
    async fn open(&self, request: StreamRequest) -> Result<(ReadHalf<Stream>, WriteHalf<Stream>), TaskError> {
        if !matches!(request, StreamRequest::Query(_)) {
            check_access(&self.views.borrow(), &self.own, &self.node)?;
        }

        let opened = async {
            let stream = self.transport.open_task_stream(self.node).await?;
            let (reading, mut writing) = stream.split();
            frame::write(&mut writing, &Frame::Request(request)).await?;
            Ok((reading, writing))
        };

        tokio::select! {
        // Check this first, so that a node that is down gets no request even if its connection is still open.
                    biased;
                    error = self.until_down() => Err(error),
        opened = timeout(OPEN_TIMEOUT, opened) => {
        opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map_err(unreachable_error)
        }
                }
    }

    /// Waits until the node is down. The connection to a machine that lost power can stay open for a long time.
    async fn until_down(&self) -> TaskError {
        let mut views = self.views.clone();
        let is_down = |views: &Arc<Views>| !views.member(&self.node).is_some_and(|member| member.state.is_up());
        match views.wait_for(is_down).await {
            Ok(_) => TaskError::Unreachable("it is down".to_owned()),
            Err(_) => TaskError::Unreachable("this node is shutting down".to_owned()),
        }
    }

    async fn read_reply(&self, reading: &mut ReadHalf<Stream>, within: Option<Duration>) -> Result<Reply, TaskError> {
        let read = async {
            match within {
                Some(within) => timeout(within, frame::read(reading)).await?,
                None => frame::read(reading).await,
            }
        };

        let read = tokio::select! {
            read = read => read,
            error = self.until_down() => return Err(error),
        };

        match read.map_err(unreachable_error)? {
            Some(Frame::Reply(reply)) => Ok(*reply),
            Some(_) => Err(unreachable_error(io::ErrorKind::InvalidData.into())),
            None => Err(unreachable_error(io::ErrorKind::UnexpectedEof.into())),
        }
    }

    async fn respond(self, task: TaskId, request: TaskRequest) -> Result<TaskResponse, TaskError> {
        let within = match &request {
            TaskRequest::Wait | TaskRequest::Remove => None,
            // The service's grace period applies and may be long, so wait for up to an hour.
            TaskRequest::Stop { grace_ms: None, .. } => Some(Duration::from_hours(1)),
            TaskRequest::Stop { grace_ms: Some(ms), .. } => Some(RESPONSE_TIMEOUT + Duration::from_millis(*ms)),
            TaskRequest::Details
            | TaskRequest::Sample
            | TaskRequest::Processes
            | TaskRequest::Signal(_)
            | TaskRequest::Resize(_) => Some(RESPONSE_TIMEOUT),
        };

        // Keep the write half open until the response arrives, because closing it cancels the request.
        let (mut reading, _writing) = self.open(StreamRequest::Task(task, request)).await?;
        match self.read_reply(&mut reading, within).await? {
            Reply::Response(response) => Ok(response),
            Reply::Failed(error) => Err(error),
            _ => Err(unreachable_error(io::ErrorKind::InvalidData.into())),
        }
    }

    /// Sends a query. The caller must limit the time.
    async fn query(self, query: Vec<u8>) -> Result<Vec<u8>, TaskError> {
        let (mut reading, _writing) = self.open(StreamRequest::Query(query)).await?;
        let invalid = || unreachable_error(io::ErrorKind::InvalidData.into());

        let mut response = Vec::new();
        loop {
            match frame::read(&mut reading).await.map_err(unreachable_error)? {
                Some(Frame::Out(piece)) if response.len() < RESPONSE_BYTES_MAX => response.extend_from_slice(&piece),
                Some(Frame::Exit(_)) => return Ok(response),
                Some(Frame::Reply(reply)) => {
                    return Err(if let Reply::Failed(error) = *reply { error } else { invalid() });
                }
                Some(_) => return Err(invalid()),
                None => return Err(unreachable_error(io::ErrorKind::UnexpectedEof.into())),
            }
        }
    }

    async fn open_session(self, request: StreamRequest) -> Result<Session, TaskError> {
        let within = if matches!(request, StreamRequest::Debug(..)) { PULL_TIMEOUT } else { RESPONSE_TIMEOUT };
        let (mut reading, writing) = self.open(request).await?;
        let pid = match self.read_reply(&mut reading, Some(within)).await? {
            Reply::Started(pid) => pid,
            Reply::Failed(error) => return Err(error),
            _ => return Err(unreachable_error(io::ErrorKind::InvalidData.into())),
        };

        let (input, received) = mpsc::channel(WAITING_MAX);
        let (sender, output) = mpsc::channel(WAITING_MAX);
        tokio::spawn(async move {
            // Leaving this block drops both halves, which closes the stream.
            tokio::select! {
                () = forward_output(reading, &sender) => {}
                () = forward_input(writing, received) => {}
                _ = self.until_down() => {}
                () = sender.closed() => {}
            }
        });
        Ok(Session { pid, input, output })
    }

    async fn follow(self, request: LogRequest, sender: &mpsc::Sender<LogEvent>) -> Result<(), TaskError> {
        let search = request.search.clone();
        let request = if search == LogSearch::default() {
            StreamRequest::Logs(request)
        } else {
            StreamRequest::SearchLogs(request, search)
        };

        let (mut reading, _writing) = self.open(request).await?;
        loop {
            let read = tokio::select! {
                read = frame::read(&mut reading) => read,
                error = self.until_down() => return Err(error),
                () = sender.closed() => return Ok(()),
            };

            match read.map_err(unreachable_error)? {
                Some(Frame::Log(event)) => {
                    let is_last = matches!(event, LogEvent::Failed(_));
                    if sender.send(event).await.is_err() || is_last {
                        return Ok(());
                    }
                }
                Some(Frame::LogEnd) => return Ok(()),
                Some(_) => return Err(unreachable_error(io::ErrorKind::InvalidData.into())),
                None => return Err(unreachable_error(io::ErrorKind::UnexpectedEof.into())),
            }
        }
    }
}

impl Tasks for RemoteTasks {
    fn examine(&self) -> BoxFuture<'static, Result<Vec<String>, TaskError>> {
        let remote = self.clone();
        Box::pin(async move {
            let (mut reading, _writing) = remote.open(StreamRequest::Examine).await?;
            match remote.read_reply(&mut reading, Some(2 * OPEN_TIMEOUT)).await? {
                Reply::Findings(findings) => Ok(findings),
                Reply::Failed(error) => Err(error),
                _ => Err(unreachable_error(io::ErrorKind::InvalidData.into())),
            }
        })
    }

    fn logs(&self, request: LogRequest) -> mpsc::Receiver<LogEvent> {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        let remote = self.clone();
        tokio::spawn(async move {
            if let Err(error) = remote.follow(request, &sender).await {
                // The receiver may have been dropped.
                let _ = sender.send(LogEvent::Failed(error)).await;
            }
        });
        receiver
    }

    fn exec(&self, request: ExecRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
        self.clone().open_session(StreamRequest::Exec(Box::new(request))).boxed()
    }

    fn debug(&self, request: ExecRequest, image: ImageRef) -> BoxFuture<'static, Result<Session, TaskError>> {
        self.clone().open_session(StreamRequest::Debug(Box::new(request), image)).boxed()
    }

    fn attach(&self, request: AttachRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
        self.clone().open_session(StreamRequest::Attach(request)).boxed()
    }

    fn storage(&self, request: StorageRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
        self.clone().open_session(StreamRequest::Storage(request)).boxed()
    }

    fn files(&self, task: TaskId, request: FileRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
        self.clone().open_session(StreamRequest::Files(task, request)).boxed()
    }

    fn volume(&self, request: VolumeRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
        self.clone().open_session(StreamRequest::Volume(request)).boxed()
    }

    fn request(&self, task: TaskId, request: TaskRequest) -> BoxFuture<'static, Result<TaskResponse, TaskError>> {
        self.clone().respond(task, request).boxed()
    }
}

fn unreachable_error(error: io::Error) -> TaskError {
    TaskError::Unreachable(match error.kind() {
        io::ErrorKind::NotConnected => "there is no connection".to_owned(),
        io::ErrorKind::TimedOut => "it does not respond".to_owned(),
        io::ErrorKind::UnexpectedEof => "the connection was lost".to_owned(),
        io::ErrorKind::InvalidData => "it sent an invalid response".to_owned(),
        _ => error.to_string(),
    })
}

/// Forwards a command's output until the command exits or the stream ends.
async fn forward_output(mut reading: ReadHalf<Stream>, sender: &mpsc::Sender<SessionOutput>) {
    loop {
        let output = match frame::read(&mut reading).await {
            Ok(Some(Frame::Out(piece))) => SessionOutput::Stdout(piece),
            Ok(Some(Frame::Err(piece))) => SessionOutput::Stderr(piece),
            Ok(Some(Frame::Exit(code))) => SessionOutput::Exit(code),
            Ok(_) | Err(_) => return,
        };

        let is_last = matches!(output, SessionOutput::Exit(_));
        if sender.send(output).await.is_err() || is_last {
            return;
        }
    }
}

/// Forwards a command's input. Never returns, because [`forward_output`] detects the end of the session.
async fn forward_input(mut writing: WriteHalf<Stream>, mut received: mpsc::Receiver<SessionInput>) {
    loop {
        let input = received.recv().await;
        let is_last = input.is_none();
        let frame = match input {
            Some(SessionInput::Data(piece)) => Frame::Input(piece),
            Some(SessionInput::Resize(size)) => Frame::Resize(size),
            Some(SessionInput::End) | None => Frame::InputEnd,
        };

        if frame::write(&mut writing, &frame).await.is_err() {
            // The command may have exited with output still in flight, so let the read half end the session.
            return std::future::pending().await;
        }
        if is_last {
            // Close only the write half. Output keeps arriving.
            let _ = writing.close().await;
            return std::future::pending().await;
        }
    }
}

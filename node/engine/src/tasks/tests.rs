//! Tests task access over real transports, using a scripted implementation of [`Tasks`].

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{AsyncReadExt, AsyncWriteExt};
use shoal_cluster::membership::member::{MemberState, Role};
use shoal_cluster::{TaskId, Views};
use shoal_containers::{ExecSpec, WindowSize};
use shoal_mesh::transport::testing::Node;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::frame::{Frame, Reply, StreamRequest};
use super::*;
use crate::testing::tasks::{Scripted, line};

const TIMEOUT: Duration = Duration::from_secs(30);

const TASK: TaskId = TaskId([1; 16]);

fn scripted() -> Scripted {
    let lines = vec![line(1, "stdout", "one\n"), line(2, "stderr", "two\n"), line(3, "stdout", "three\n")];
    Scripted { logs: BTreeMap::from([(TASK, lines)]), refusal: None }
}

/// A cluster of two nodes. `tasks` sends requests from the second node to the first.
struct Pair {
    tasks: Arc<dyn Tasks>,
    views: watch::Sender<Arc<Views>>,
    one: Node,
    two: Node,
}

impl Pair {
    async fn new() -> Self {
        let one = Node::founder();
        let two = Node::joined(&one, "two").await;
        two.knows(&[&one]);

        let mut views = crate::testing::views();
        views.members[0].id = one.id();
        views.members[1].id = two.id();

        let (views, watched) = watch::channel(Arc::new(views));
        let repeat: super::QueryFn = Arc::new(|_, query| Box::pin(async move { Ok(query.repeat(100_000)) }));
        serve(one.id(), &one.transport, Arc::new(scripted()), repeat, watched.clone());
        let local = Arc::new(Scripted::default());
        let tasks = router(two.id(), local, two.transport.clone(), watched)(one.id());
        Self { tasks, views, one, two }
    }

    async fn exec(&self, command: &str) -> Result<Session, TaskError> {
        let spec = ExecSpec { args: vec![command.to_owned()], ..ExecSpec::default() };
        timeout(TIMEOUT, self.tasks.exec(ExecRequest { task: TASK, spec, size: None })).await.expect("no timeout")
    }
}

async fn next(session: &mut Session) -> Option<SessionOutput> {
    timeout(TIMEOUT, session.output.recv()).await.expect("no timeout")
}

fn logs_of(tasks: Vec<TaskId>, follow: bool) -> LogRequest {
    LogRequest {
        tasks,
        tail: None,
        since: None,
        until: None,
        stdout: true,
        stderr: true,
        follow,
        search: Default::default(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_logs_and_requests_work() {
    let pair = Pair::new().await;
    let other = TaskId([2; 16]);
    let mut events = pair.tasks.logs(logs_of(vec![TASK, other], false));

    let mut all = Vec::new();
    while let Some(next) = timeout(TIMEOUT, events.recv()).await.expect("no timeout") {
        all.push(next);
    }

    assert_eq!(all[0], LogEvent::Missing(other, TaskError::Missing(other)));
    let lines: Vec<&str> = all[1..]
        .iter()
        .flat_map(|event| if let LogEvent::Lines(lines) = event { lines.as_slice() } else { panic!("{event:?}") })
        .map(|line| line.line.log.as_str())
        .collect();
    assert_eq!(lines, ["one\n", "two\n", "three\n"]);

    let response = pair.tasks.request(TASK, TaskRequest::Processes).await.expect("request succeeds");
    assert_matches!(&response, TaskResponse::Processes(all) if all[0].pid == 42);
    assert_eq!(pair.tasks.request(other, TaskRequest::Sample).await, Err(TaskError::Missing(other)));

    let too_many = vec![TASK; LOG_TASKS_MAX + 1];
    let refused = pair.tasks.logs(logs_of(too_many, false)).recv().await;
    assert_matches!(refused, Some(LogEvent::Failed(TaskError::Refused(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_exec_forwards_io_and_exit_code() {
    let pair = Pair::new().await;
    let mut session = pair.exec("cat").await.expect("command starts");
    assert_eq!(session.pid, 42);

    let piece = Bytes::from_static(b"\0hello\xff");
    session.input.send(SessionInput::Data(piece.clone())).await.expect("input is accepted");
    assert_eq!(next(&mut session).await, Some(SessionOutput::Stdout(piece)));

    session.input.send(SessionInput::Resize(WindowSize { rows: 5, columns: 7 })).await.expect("input is accepted");
    assert_eq!(next(&mut session).await, Some(SessionOutput::Stdout("5x7".into())));

    // Output continues after the input is closed.
    session.input = mpsc::channel(1).0;
    assert_eq!(next(&mut session).await, Some(SessionOutput::Stderr("bye\n".into())));
    assert_eq!(next(&mut session).await, Some(SessionOutput::Exit(3)));
    assert_eq!(next(&mut session).await, None);

    assert_matches!(pair.exec("nowhere").await, Err(TaskError::NotRun { exit_code: 127, .. }));
    let mut lost = pair.exec("lost").await.expect("command starts");
    assert_eq!(next(&mut lost).await, None, "a lost session must not report an exit code");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_reader_blocks_only_its_own_stream() {
    let pair = Pair::new().await;
    let mut floods = Vec::new();
    for _ in 0..4 {
        floods.push(pair.exec("yes").await.expect("command starts"));
    }

    tokio::time::sleep(Duration::from_millis(300)).await;
    let before = pair.two.transport.traffic().received_bytes;
    tokio::time::sleep(Duration::from_millis(300)).await;
    let after = pair.two.transport.traffic().received_bytes;
    assert!(after - before < 1 << 20, "{} bytes arrived although nothing was read", after - before);
    assert!(before < 64 << 20, "{before} bytes are buffered");

    timeout(TIMEOUT, pair.tasks.request(TASK, TaskRequest::Sample))
        .await
        .expect("no timeout")
        .expect("request succeeds");
    assert_matches!(next(&mut floods[0]).await, Some(SessionOutput::Stdout(_)));
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_fail_when_the_node_is_down() {
    let pair = Pair::new().await;
    let mut followed = pair.tasks.logs(logs_of(vec![TASK], true));
    let mut session = pair.exec("cat").await.expect("command starts");
    while !matches!(timeout(TIMEOUT, followed.recv()).await.expect("no timeout"), Some(LogEvent::CompleteUntil(_))) {}

    let mut views = Views::clone(&pair.views.borrow());
    views.members[0].state = MemberState::Down;
    pair.views.send_replace(Arc::new(views));

    let failed = timeout(TIMEOUT, followed.recv()).await.expect("no timeout");
    assert_matches!(failed, Some(LogEvent::Failed(TaskError::Unreachable(_))));
    assert_eq!(next(&mut session).await, None);

    // The connection is still open and fast. Repeat often enough that a response would win a race.
    for _ in 0..1_000 {
        let refused = timeout(TIMEOUT, pair.tasks.request(TASK, TaskRequest::Sample)).await.expect("no timeout");
        assert_matches!(refused, Err(TaskError::Unreachable(_)));
    }
}

/// A worker normally rejects the request itself, but an older or compromised worker still sends it.
#[tokio::test(flavor = "multi_thread")]
async fn worker_cannot_access_remote_tasks() {
    let pair = Pair::new().await;
    let mut views = Views::clone(&pair.views.borrow());
    Arc::make_mut(&mut views.members[1].meta).role = Role::Worker;
    pair.views.send_replace(Arc::new(views));
    let reason =
        "only managers reach the tasks of other nodes: run this on node-a, where the task is, or on a manager (node-a)";

    let refused = TaskError::NotManager(reason.to_owned());
    assert_eq!(pair.exec("cat").await.expect_err("refused"), refused);
    assert_eq!(pair.tasks.request(TASK, TaskRequest::Signal(9)).await, Err(refused.clone()));
    assert_eq!(pair.tasks.logs(logs_of(vec![TASK], true)).recv().await, Some(LogEvent::Failed(refused)));
    assert_eq!(pair.two.transport.peers(), BTreeMap::new(), "no connection was opened");

    let refused = TaskError::Refused(reason.to_owned());
    let spec = ExecSpec { args: vec!["cat".to_owned()], ..ExecSpec::default() };
    for request in [
        StreamRequest::Exec(Box::new(ExecRequest { task: TASK, spec, size: None })),
        StreamRequest::Attach(AttachRequest { task: TASK, stdin: true }),
        StreamRequest::Task(TASK, TaskRequest::Details),
        StreamRequest::Logs(logs_of(vec![TASK], false)),
        StreamRequest::SearchLogs(logs_of(vec![TASK], false), Default::default()),
        StreamRequest::Debug(
            Box::new(ExecRequest { task: TASK, spec: ExecSpec::default(), size: None }),
            ImageRef { reference: "tools:1".to_owned(), digest: None },
        ),
    ] {
        let expected = match request {
            StreamRequest::Logs(_) | StreamRequest::SearchLogs(..) => Frame::Log(LogEvent::Failed(refused.clone())),
            _ => Frame::Reply(Box::new(Reply::Failed(refused.clone()))),
        };
        let mut stream = pair.two.transport.open_task_stream(pair.one.id()).await.expect("opens");
        frame::write(&mut stream, &Frame::Request(request)).await.expect("writes");
        assert_eq!(
            timeout(TIMEOUT, frame::read(&mut stream)).await.expect("no timeout").expect("reads"),
            Some(expected)
        );
        assert_eq!(timeout(TIMEOUT, frame::read(&mut stream)).await.expect("no timeout").expect("reads"), None);
    }
}

/// A killed daemon closes its connections normally. The reader must not mistake that for the end of the log.
#[tokio::test(flavor = "multi_thread")]
async fn truncated_log_stream_is_an_error() {
    let one = Node::founder();
    let two = Node::joined(&one, "two").await;
    two.knows(&[&one]);

    let mut streams = one.transport.accept_task_streams(1);
    tokio::spawn(async move {
        let (_, mut stream) = streams.recv().await.expect("a stream is opened");
        frame::read(&mut stream).await.expect("read succeeds");
        frame::write(&mut stream, &Frame::Log(LogEvent::CompleteUntil("2026".to_owned())))
            .await
            .expect("write succeeds");
        stream.close().await.expect("close succeeds");
    });

    let mut views = crate::testing::views();
    views.members[0].id = one.id();
    views.members[1].id = two.id();
    let (_views, watched) = watch::channel(Arc::new(views));
    let tasks = router(two.id(), Arc::new(Scripted::default()), two.transport.clone(), watched)(one.id());

    let mut followed = tasks.logs(logs_of(vec![TASK], true));
    let mut all = Vec::new();
    while let Some(event) = timeout(TIMEOUT, followed.recv()).await.expect("no timeout") {
        all.push(event);
    }

    assert!(
        matches!(all.as_slice(), [LogEvent::CompleteUntil(_), LogEvent::Failed(TaskError::Unreachable(_))]),
        "{all:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_closes_only_its_own_stream() {
    let pair = Pair::new().await;
    let garbage: [&[u8]; 4] = [b"", &[0; 64], b"\x01\xff\xff\xff\xff", b"\x01\0\0\0\x02\xff\xff"];
    for bytes in garbage {
        let mut stream = pair.two.transport.open_task_stream(pair.one.id()).await.expect("opens");
        stream.write_all(bytes).await.expect("writes");
        stream.close().await.expect("closes");
        let mut response = Vec::new();
        let _ = timeout(TIMEOUT, stream.read_to_end(&mut response)).await.expect("no timeout");
        assert_eq!(response, b"");
    }

    timeout(TIMEOUT, pair.tasks.request(TASK, TaskRequest::Sample))
        .await
        .expect("no timeout")
        .expect("request succeeds");
}

#[tokio::test]
async fn long_response_to_a_query_arrives_completely() {
    let pair = Pair::new().await;
    let unused: super::QueryFn = Arc::new(|_, _| Box::pin(async { Err(TaskError::Busy) }));
    let query = super::querier(pair.two.id(), unused, pair.two.transport.clone(), pair.views.subscribe());

    let response = timeout(TIMEOUT, query(pair.one.id(), b"0123456789".to_vec())).await.expect("no timeout");
    assert!(response == Ok(b"0123456789".repeat(100_000)));
}

//! Tasks that say what they are told to, and the way to them over real transports.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{AsyncReadExt, AsyncWriteExt, FutureExt};
use shoal_cluster::membership::member::{MemberState, Role};
use shoal_cluster::{TaskId, Views};
use shoal_containers::log::LogLine;
use shoal_containers::{ContainerProcess, ContainerSpec, ExecSpec, Exit, Mount, MountSource, Stats, WindowSize};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::frame::{Frame, Reply, StreamRequest};
use super::*;
use crate::executor::health::{HealthStatus, OUTPUT_BYTES_MAX, Probe};
use crate::transport::tests::Node;

const PATIENCE: Duration = Duration::from_secs(30);

/// Tasks with logs of their own, and one command each for every way in which a command can end.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scripted {
    pub(crate) logs: BTreeMap<TaskId, Vec<LogLine>>,
    /// Why nobody may read them.
    pub(crate) refusal: Option<TaskError>,
}

/// The volume that each task mounts.
pub(crate) const VOLUME: &str = "kept";

/// Returns a line of this second.
pub(crate) fn line(second: u32, stream: &str, text: &str) -> LogLine {
    LogLine {
        log: text.to_owned(),
        stream: stream.to_owned(),
        time: format!("2026-01-01T00:00:{second:02}.000000000Z"),
    }
}

impl Scripted {
    fn lines(&self, request: &LogRequest) -> Vec<TaskLine> {
        let mut lines = Vec::new();
        for task in &request.tasks {
            let all = self.logs.get(task).into_iter().flatten();
            let wanted: Vec<&LogLine> =
                all.filter(|line| if line.stream == "stderr" { request.stderr } else { request.stdout }).collect();
            let skipped = request.tail.map_or(0, |tail| wanted.len().saturating_sub(tail as usize));
            lines.extend(wanted[skipped..].iter().map(|line| TaskLine { task: *task, line: (*line).clone() }));
        }
        lines.sort_by(|one, two| one.line.time.cmp(&two.line.time));
        lines
    }
}

impl Tasks for Scripted {
    fn examine(&self) -> BoxFuture<'static, Result<Vec<String>, TaskError>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn volume(&self, _: super::VolumeRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
        Box::pin(async { Err(TaskError::Busy) })
    }

    fn logs(&self, request: LogRequest) -> mpsc::Receiver<LogEvent> {
        let (sender, receiver) = mpsc::channel(1);
        if let Some(error) = self.refusal.clone() {
            let _ = sender.try_send(LogEvent::Failed(error));
            return receiver;
        }
        let lines = self.lines(&request);
        let missing: Vec<TaskId> = request.tasks.iter().filter(|task| !self.logs.contains_key(task)).copied().collect();
        tokio::spawn(async move {
            for task in missing {
                let _ = sender.send(LogEvent::Missing(task, TaskError::Missing(task))).await;
            }
            for lines in lines.chunks(2) {
                let _ = sender.send(LogEvent::Lines(lines.to_vec())).await;
            }
            if request.follow {
                let _ = sender.send(LogEvent::CompleteUntil("2027".to_owned())).await;
                sender.closed().await;
            }
        });
        receiver
    }

    fn exec(&self, request: ExecRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
        async move {
            let command = request.spec.args.first().cloned().unwrap_or_default();
            if command == "nowhere" {
                return Err(TaskError::NotRun { exit_code: 127, message: "no such command".to_owned() });
            }
            let (input, mut received) = mpsc::channel(1);
            let (sender, output) = mpsc::channel(1);
            tokio::spawn(async move {
                let out = |text: String| SessionOutput::Stdout(text.into());
                match command.as_str() {
                    // Prints without end, for whoever does not read.
                    "yes" => {
                        while sender.send(SessionOutput::Stdout(vec![b'y'; PIECE_BYTES_MAX].into())).await.is_ok() {}
                    }
                    "lost" => return,
                    _ => {}
                }
                while let Some(input) = received.recv().await {
                    let _ = match input {
                        SessionInput::Data(piece) => sender.send(SessionOutput::Stdout(piece)).await,
                        SessionInput::Resize(size) => sender.send(out(format!("{}x{}", size.rows, size.columns))).await,
                        SessionInput::End => break,
                    };
                }
                let _ = sender.send(SessionOutput::Stderr("bye\n".into())).await;
                let _ = sender.send(SessionOutput::Exit(3)).await;
            });
            Ok(Session { pid: 42, input, output })
        }
        .boxed()
    }

    /// Says what it is told, as `cat` would.
    fn attach(&self, request: AttachRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
        let spec = ExecSpec { args: vec!["cat".to_owned()], ..ExecSpec::default() };
        match self.logs.contains_key(&request.task) {
            true => self.exec(ExecRequest { task: request.task, spec, size: None }),
            false => async move { Err(TaskError::Missing(request.task)) }.boxed(),
        }
    }

    fn request(&self, task: TaskId, request: TaskRequest) -> BoxFuture<'static, Result<TaskResponse, TaskError>> {
        let known = self.logs.contains_key(&task);
        let exit = Exit { code: 7, signal: None, oom: true, error: None, finished_at_ms: 2_000, started_at_ms: 1_000 };
        let directory = format!("/volumes/{VOLUME}/_data").into();
        let source = MountSource::Volume { directory, copy: true, from: None };
        let answer = match request {
            _ if !known => Err(TaskError::Missing(task)),
            TaskRequest::Details => Ok(TaskResponse::Details(Box::new(Details {
                spec: ContainerSpec {
                    id: task.to_string(),
                    args: vec!["serve".to_owned()],
                    mounts: vec![Mount { target: "/data".to_owned(), readonly: false, source }],
                    ..ContainerSpec::default()
                },
                pid: Some(42),
                started_at_ms: 1_000,
                exit: None,
                health: Some(Health {
                    status: HealthStatus::Unhealthy,
                    failing_streak: 3,
                    probes: VecDeque::from([Probe {
                        started_at_ms: 1_000,
                        ended_at_ms: 2_000,
                        exit_code: 1,
                        output: "é".repeat(OUTPUT_BYTES_MAX),
                    }]),
                }),
            }))),
            TaskRequest::Sample => Ok(TaskResponse::Sample(Box::new(Sample {
                stats: Stats { cpu_ns: 5, memory_bytes: 4_096, pids: 2, ..Stats::default() },
                machine_cpu_ns: 100,
                cpus: 2,
                memory_bytes: 1 << 30,
            }))),
            TaskRequest::Processes => {
                let command = "serve --port 80".to_owned();
                Ok(TaskResponse::Processes(vec![ContainerProcess {
                    pid: 42,
                    parent: 1,
                    uid: 0,
                    cpu_ms: 61_000,
                    memory_bytes: 2_048,
                    command,
                }]))
            }
            TaskRequest::Signal(64) => Err(TaskError::NotRunning(task)),
            TaskRequest::Signal(_) | TaskRequest::Resize(_) => Ok(TaskResponse::Done),
            TaskRequest::Remove => Ok(TaskResponse::Done),
            TaskRequest::Stop { .. } | TaskRequest::Wait => Ok(TaskResponse::Ended(exit)),
        };
        std::future::ready(answer).boxed()
    }
}

const TASK: TaskId = TaskId([1; 16]);

fn scripted() -> Scripted {
    let lines = vec![line(1, "stdout", "one\n"), line(2, "stderr", "two\n"), line(3, "stdout", "three\n")];
    Scripted { logs: BTreeMap::from([(TASK, lines)]), refusal: None }
}

/// Two nodes of a shoal; the second asks the first.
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
        (views.members[0].id, views.members[1].id) = (one.id(), two.id());
        let (views, watched) = watch::channel(Arc::new(views));
        serve(one.id(), &one.transport, Arc::new(scripted()), watched.clone());
        let local = Arc::new(Scripted::default());
        let tasks = router(two.id(), local, two.transport.clone(), watched)(one.id());
        Self { tasks, views, one, two }
    }

    async fn exec(&self, command: &str) -> Result<Session, TaskError> {
        let spec = ExecSpec { args: vec![command.to_owned()], ..ExecSpec::default() };
        timeout(PATIENCE, self.tasks.exec(ExecRequest { task: TASK, spec, size: None })).await.expect("in time")
    }
}

async fn next(session: &mut Session) -> Option<SessionOutput> {
    timeout(PATIENCE, session.output.recv()).await.expect("in time")
}

fn logs_of(tasks: Vec<TaskId>, follow: bool) -> LogRequest {
    LogRequest { tasks, tail: None, since: None, until: None, stdout: true, stderr: true, follow }
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_and_answers_come_from_another_node() {
    let pair = Pair::new().await;
    let other = TaskId([2; 16]);
    let mut events = pair.tasks.logs(logs_of(vec![TASK, other], false));
    let mut all = Vec::new();
    while let Some(next) = timeout(PATIENCE, events.recv()).await.expect("in time") {
        all.push(next);
    }
    assert_eq!(all[0], LogEvent::Missing(other, TaskError::Missing(other)));
    let lines: Vec<&str> = all[1..]
        .iter()
        .flat_map(|event| if let LogEvent::Lines(lines) = event { lines.as_slice() } else { panic!("{event:?}") })
        .map(|line| line.line.log.as_str())
        .collect();
    assert_eq!(lines, ["one\n", "two\n", "three\n"]);
    let answer = pair.tasks.request(TASK, TaskRequest::Processes).await.expect("answered");
    assert!(matches!(&answer, TaskResponse::Processes(all) if all[0].pid == 42), "{answer:?}");
    assert_eq!(pair.tasks.request(other, TaskRequest::Sample).await, Err(TaskError::Missing(other)));
    let too_many = vec![TASK; LOG_TASKS_MAX + 1];
    let refused = pair.tasks.logs(logs_of(too_many, false)).recv().await;
    assert!(matches!(refused, Some(LogEvent::Failed(TaskError::Refused(_)))), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_on_another_node_has_both_directions_and_an_end() {
    let pair = Pair::new().await;
    let mut session = pair.exec("cat").await.expect("runs");
    assert_eq!(session.pid, 42);
    let piece = Bytes::from_static(b"\0hello\xff");
    session.input.send(SessionInput::Data(piece.clone())).await.expect("taken");
    assert_eq!(next(&mut session).await, Some(SessionOutput::Stdout(piece)));
    session.input.send(SessionInput::Resize(WindowSize { rows: 5, columns: 7 })).await.expect("taken");
    assert_eq!(next(&mut session).await, Some(SessionOutput::Stdout("5x7".into())));
    // The end of the input is not the end of the output.
    drop(std::mem::replace(&mut session.input, mpsc::channel(1).0));
    assert_eq!(next(&mut session).await, Some(SessionOutput::Stderr("bye\n".into())));
    assert_eq!(next(&mut session).await, Some(SessionOutput::Exit(3)));
    assert_eq!(next(&mut session).await, None);
    assert!(matches!(pair.exec("nowhere").await, Err(TaskError::NotRun { exit_code: 127, .. })));
    let mut lost = pair.exec("lost").await.expect("runs");
    assert_eq!(next(&mut lost).await, None, "no exit status is made up");
}

#[tokio::test(flavor = "multi_thread")]
async fn who_does_not_read_slows_down_who_writes_and_nobody_else() {
    let pair = Pair::new().await;
    let mut floods = Vec::new();
    for _ in 0..4 {
        floods.push(pair.exec("yes").await.expect("runs"));
    }
    tokio::time::sleep(Duration::from_millis(300)).await;
    let before = pair.two.transport.traffic().received_bytes;
    tokio::time::sleep(Duration::from_millis(300)).await;
    let after = pair.two.transport.traffic().received_bytes;
    assert!(after - before < 1 << 20, "{} bytes came though nobody read", after - before);
    assert!(before < 64 << 20, "{before} bytes wait");
    timeout(PATIENCE, pair.tasks.request(TASK, TaskRequest::Sample)).await.expect("in time").expect("answered");
    assert!(matches!(next(&mut floods[0]).await, Some(SessionOutput::Stdout(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_dies_or_is_down_ends_what_was_asked_of_it() {
    let pair = Pair::new().await;
    let mut followed = pair.tasks.logs(logs_of(vec![TASK], true));
    let mut session = pair.exec("cat").await.expect("runs");
    while !matches!(timeout(PATIENCE, followed.recv()).await.expect("in time"), Some(LogEvent::CompleteUntil(_))) {}
    let mut views = Views::clone(&pair.views.borrow());
    views.members[0].state = MemberState::Down;
    pair.views.send_replace(Arc::new(views));
    let failed = timeout(PATIENCE, followed.recv()).await.expect("in time");
    assert!(matches!(failed, Some(LogEvent::Failed(TaskError::Unreachable(_)))), "{failed:?}");
    assert_eq!(next(&mut session).await, None);
    // Its connection is still open and fast: often enough that an answer would win a race.
    for _ in 0..1_000 {
        let refused = timeout(PATIENCE, pair.tasks.request(TASK, TaskRequest::Sample)).await.expect("in time");
        assert!(matches!(refused, Err(TaskError::Unreachable(_))), "{refused:?}");
    }
}

/// The worker's own node asks nobody. One of an earlier release does, and so would a bad one.
#[tokio::test(flavor = "multi_thread")]
async fn a_worker_gets_nothing_of_other_nodes_tasks_whoever_it_asks() {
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
    assert_eq!(pair.two.transport.peers(), BTreeMap::new(), "nobody was asked");

    let refused = TaskError::Refused(reason.to_owned());
    let spec = ExecSpec { args: vec!["cat".to_owned()], ..ExecSpec::default() };
    for request in [
        StreamRequest::Exec(Box::new(ExecRequest { task: TASK, spec, size: None })),
        StreamRequest::Attach(AttachRequest { task: TASK, stdin: true }),
        StreamRequest::Task(TASK, TaskRequest::Details),
        StreamRequest::Logs(logs_of(vec![TASK], false)),
    ] {
        let told = match request {
            StreamRequest::Logs(_) => Frame::Log(LogEvent::Failed(refused.clone())),
            _ => Frame::Reply(Box::new(Reply::Failed(refused.clone()))),
        };
        let mut stream = pair.two.transport.open_task_stream(pair.one.id()).await.expect("opens");
        frame::write(&mut stream, &Frame::Request(request)).await.expect("writes");
        assert_eq!(timeout(PATIENCE, frame::read(&mut stream)).await.expect("in time").expect("reads"), Some(told));
        assert_eq!(timeout(PATIENCE, frame::read(&mut stream)).await.expect("in time").expect("reads"), None);
    }
}

/// A process that is killed closes its connections as if it had said all: then its logs did not come again.
#[tokio::test(flavor = "multi_thread")]
async fn logs_that_break_off_are_not_taken_for_whole() {
    let one = Node::founder();
    let two = Node::joined(&one, "two").await;
    two.knows(&[&one]);
    let mut streams = one.transport.accept_task_streams(1);
    tokio::spawn(async move {
        let (_, mut stream) = streams.recv().await.expect("it is asked");
        frame::read(&mut stream).await.expect("it reads");
        frame::write(&mut stream, &Frame::Log(LogEvent::CompleteUntil("2026".to_owned()))).await.expect("it writes");
        stream.close().await.expect("it closes");
    });
    let mut views = crate::testing::views();
    (views.members[0].id, views.members[1].id) = (one.id(), two.id());
    let (_views, watched) = watch::channel(Arc::new(views));
    let tasks = router(two.id(), Arc::new(Scripted::default()), two.transport.clone(), watched)(one.id());
    let mut followed = tasks.logs(logs_of(vec![TASK], true));
    let mut all = Vec::new();
    while let Some(event) = timeout(PATIENCE, followed.recv()).await.expect("in time") {
        all.push(event);
    }
    assert!(
        matches!(all.as_slice(), [LogEvent::CompleteUntil(_), LogEvent::Failed(TaskError::Unreachable(_))]),
        "{all:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_on_a_stream_ends_that_stream_alone() {
    let pair = Pair::new().await;
    let garbage: [&[u8]; 4] = [b"", &[0; 64], b"\x01\xff\xff\xff\xff", b"\x01\0\0\0\x02\xff\xff"];
    for bytes in garbage {
        let mut stream = pair.two.transport.open_task_stream(pair.one.id()).await.expect("opens");
        stream.write_all(bytes).await.expect("writes");
        stream.close().await.expect("closes");
        let mut answer = Vec::new();
        let _ = timeout(PATIENCE, stream.read_to_end(&mut answer)).await.expect("in time");
        assert_eq!(answer, b"");
    }
    timeout(PATIENCE, pair.tasks.request(TASK, TaskRequest::Sample)).await.expect("in time").expect("answered");
}

//! A scripted implementation of [`Tasks`].

use std::collections::{BTreeMap, VecDeque};

use futures::FutureExt;
use futures::future::BoxFuture;
use shoal_cluster::TaskId;
use shoal_cluster::intent::model::service::ImageRef;
use shoal_containers::log::LogLine;
use shoal_containers::{ContainerProcess, ContainerSpec, ExecSpec, Exit, Mount, MountSource, Stats};
use tokio::sync::mpsc;

use crate::container::health::{Health, HealthStatus, OUTPUT_BYTES_MAX, Probe};
use crate::tasks::*;

/// Fake tasks with fixed logs. The name of an exec command selects how the command behaves.
#[derive(Clone, Debug, Default)]
pub struct Scripted {
    pub logs: BTreeMap<TaskId, Vec<LogLine>>,
    /// If set, every log request fails with this error.
    pub refusal: Option<TaskError>,
}

/// The volume that each task mounts.
pub const VOLUME: &str = "kept";

/// Returns a log line whose timestamp is `second` seconds after a fixed time.
pub fn line(second: u32, stream: &str, text: &str) -> LogLine {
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

    /// Has none of the volumes that a request names, and refuses all other requests.
    fn storage(&self, request: StorageRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
        if !matches!(request, StorageRequest::Inventory(request) if !request.names.is_empty()) {
            return Box::pin(async { Err(TaskError::Busy) });
        }

        let (sender, output) = mpsc::channel(2);
        Box::pin(async move {
            let _ = sender.send(SessionOutput::Stdout("{}".into())).await;
            let _ = sender.send(SessionOutput::Exit(0)).await;
            Ok(Session { pid: 0, input: mpsc::channel(1).0, output })
        })
    }

    fn files(&self, _: TaskId, _: files::FileRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
        Box::pin(async { Err(TaskError::Busy) })
    }

    fn volume(&self, _: VolumeRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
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
                    // Writes forever, to test back-pressure.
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

    fn debug(&self, request: ExecRequest, _: ImageRef) -> BoxFuture<'static, Result<Session, TaskError>> {
        self.exec(request)
    }

    /// Echoes its input, like `cat`.
    fn attach(&self, request: AttachRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
        let spec = ExecSpec { args: vec!["cat".to_owned()], ..ExecSpec::default() };
        if self.logs.contains_key(&request.task) {
            self.exec(ExecRequest { task: request.task, spec, size: None })
        } else {
            async move { Err(TaskError::Missing(request.task)) }.boxed()
        }
    }

    fn request(&self, task: TaskId, request: TaskRequest) -> BoxFuture<'static, Result<TaskResponse, TaskError>> {
        let known = self.logs.contains_key(&task);
        let exit = Exit {
            code: 7,
            signal: None,
            oom: true,
            was_host_full: false,
            error: None,
            finished_at_ms: 2_000,
            started_at_ms: 1_000,
        };
        let directory = format!("/volumes/{VOLUME}/_data").into();
        let source = MountSource::Volume { directory, copy: true, from: None };

        let response = match request {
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
        std::future::ready(response).boxed()
    }
}

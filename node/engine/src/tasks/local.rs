//! Reaches this node's own tasks through the runtime.

mod debug;
mod exec;
mod logs;

use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, io};

use futures::FutureExt;
use futures::future::BoxFuture;
use shoal_cluster::TaskId;
use shoal_cluster::intent::model::service::ImageRef;
use shoal_containers::{ContainerState, Runtime, RuntimeError, StartError, memory};
use tokio::sync::mpsc;

pub use self::exec::{attach_streams, exec_session};
use shoal_sys::error_chain::chain;
use shoal_sys::host;

use super::files::{self, FileRequest};
use super::transfers::{storage, volume};
use super::{
    AttachRequest, Details, ExecRequest, LogEvent, LogRequest, Sample, Session, StorageRequest, TaskError, TaskRequest,
    TaskResponse, Tasks, VolumeRequest,
};
use crate::executor::health::HealthStates;
use crate::executor::lifecycle::{Lifecycle, Step};
use crate::executor::{self, Executor, ORDER_LABEL};
use crate::log_archive::LogArchive;
use crate::volumes::Volumes;
use crate::volumes::holds::Holds;

/// The longest stop grace period that a client may request.
const GRACE_MAX: Duration = Duration::from_hours(24);

/// Runs the checks of `shoal doctor` on this node and returns the findings. The call may block for several seconds.
pub type Examine = Arc<dyn Fn() -> io::Result<Vec<String>> + Send + Sync>;

/// The tasks of this node.
#[derive(Clone)]
pub struct LocalTasks {
    runtime: Runtime,
    health: Arc<HealthStates>,
    volumes: Arc<Volumes>,
    /// `None` while the node is not in a cluster.
    examine: Option<Examine>,
    /// `None` while the node is not in a cluster.
    holds: Option<Holds>,
    /// Empty while the node is not in a cluster.
    executor: Weak<Executor>,
    lifecycle: Lifecycle,
    log_archive: Arc<LogArchive>,
}

impl fmt::Debug for LocalTasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalTasks").field("runtime", &self.runtime).finish_non_exhaustive()
    }
}

impl LocalTasks {
    pub fn new(
        runtime: Runtime,
        health: Arc<HealthStates>,
        volumes: Arc<Volumes>,
        log_archive: Arc<LogArchive>,
        examine: Option<Examine>,
    ) -> Self {
        Self {
            runtime,
            health,
            volumes,
            examine,
            holds: None,
            executor: Weak::new(),
            lifecycle: Lifecycle::default(),
            log_archive,
        }
    }

    /// Lets managers move the volumes of this node.
    pub fn with_holds(self, holds: Holds) -> Self {
        Self { holds: Some(holds), ..self }
    }

    /// Enables debug containers and events.
    pub fn with_executor(self, executor: &Arc<Executor>) -> Self {
        Self { executor: Arc::downgrade(executor), lifecycle: executor.lifecycle.clone(), ..self }
    }

    async fn respond(self, task: TaskId, request: TaskRequest) -> Result<TaskResponse, TaskError> {
        let id = task.to_string();
        let failed = |error: RuntimeError| task_error(task, &error);
        match request {
            TaskRequest::Details => self.details(task).map(|details| TaskResponse::Details(Box::new(details))),
            TaskRequest::Sample => {
                self.running(task)?;
                let stats = self.runtime.stats(&id).await.map_err(failed)?;
                Ok(TaskResponse::Sample(Box::new(Sample { stats, ..host_sample() })))
            }
            TaskRequest::Processes => {
                self.running(task)?;
                self.lifecycle.record(task, Step::ProcessesListed);
                self.runtime.processes(&id).await.map(TaskResponse::Processes).map_err(failed)
            }
            TaskRequest::Signal(signal) => {
                self.running(task)?;
                self.lifecycle.record(task, Step::Signalled(signal));
                self.runtime.signal(&id, signal).await.map(|()| TaskResponse::Done).map_err(failed)
            }
            TaskRequest::Stop { signal, grace_ms } => {
                let status = self.runtime.status(&id).ok_or(TaskError::Missing(task))?;
                let (own_signal, own_grace) = executor::stop_settings(&status);
                let grace = grace_ms.map_or(own_grace, Duration::from_millis).min(GRACE_MAX);
                let signal = signal.unwrap_or(own_signal);
                self.lifecycle.record(task, Step::Stopping(signal));
                let exit = self.runtime.stop(&id, signal, grace).await.map_err(failed)?;
                Ok(TaskResponse::Ended(exit))
            }
            TaskRequest::Resize(size) => {
                self.running(task)?;
                self.runtime.resize(&id, size).await.map(|()| TaskResponse::Done).map_err(failed)
            }
            TaskRequest::Remove => {
                self.runtime.remove(&id).await.map_err(failed)?;
                self.lifecycle.record(task, Step::Removed);
                Ok(TaskResponse::Done)
            }
            TaskRequest::Wait => self.runtime.wait(&id).await.map(TaskResponse::Ended).map_err(failed),
        }
    }

    async fn attach_to(self, request: AttachRequest) -> Result<Session, TaskError> {
        let task = request.task;
        let id = task.to_string();
        self.running(task)?;
        let failed = |error: RuntimeError| task_error(task, &error);

        let spec = self.runtime.spec(&id).map_err(failed)?;
        self.lifecycle.record(task, Step::Attached);
        exec::attach_task(&self.runtime, &spec, request.stdin).await.map_err(failed)
    }

    /// Returns the id of a task's main process, or an error if the task is not running.
    fn running(&self, task: TaskId) -> Result<i32, TaskError> {
        let status = self.runtime.status(&task.to_string()).ok_or(TaskError::Missing(task))?;
        match status.state {
            ContainerState::Running { pid } => Ok(pid),
            ContainerState::Created { .. } | ContainerState::Exited(_) => Err(TaskError::NotRunning(task)),
        }
    }

    fn details(&self, task: TaskId) -> Result<Details, TaskError> {
        let id = task.to_string();
        let (state, started_at_ms) = self.runtime.state(&id).ok_or(TaskError::Missing(task))?;
        let mut spec = self.runtime.spec(&id).map_err(|error| task_error(task, &error))?;
        spec.layers.clear();
        spec.labels.remove(ORDER_LABEL);

        let (pid, exit) = match state {
            ContainerState::Created { .. } => (None, None),
            ContainerState::Running { pid } => (Some(pid), None),
            ContainerState::Exited(exit) => (None, Some(exit)),
        };
        let health = self.health.of(&task);
        Ok(Details { spec, pid, started_at_ms, exit, health })
    }
}

impl Tasks for LocalTasks {
    fn examine(&self) -> BoxFuture<'static, Result<Vec<String>, TaskError>> {
        let examine = self.examine.clone();
        let examined = tokio::task::spawn_blocking(move || examine.map_or(Ok(Vec::new()), |examine| examine()));
        Box::pin(async {
            let findings = examined.await.unwrap_or_else(|error| Err(error.into()));
            findings.map_err(|error| TaskError::Refused(format!("cannot ping the other nodes: {error}")))
        })
    }

    fn volume(&self, request: VolumeRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
        futures::future::ready(volume::open(self.runtime.clone(), Arc::clone(&self.volumes), request)).boxed()
    }

    fn storage(&self, request: StorageRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
        futures::future::ok(storage::open(Arc::clone(&self.volumes), self.holds.clone(), request)).boxed()
    }

    fn files(&self, task: TaskId, request: FileRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
        let runtime = self.runtime.clone();
        let id = task.to_string();
        async move { files::of_task(runtime, &id, request).await.map_err(|error| task_error(task, &error)) }.boxed()
    }

    fn logs(&self, request: LogRequest) -> mpsc::Receiver<LogEvent> {
        logs::read(&self.runtime, &self.log_archive, request)
    }

    fn exec(&self, request: ExecRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
        let runtime = self.runtime.clone();
        async move {
            let task = request.task;
            let started = runtime.exec(&task.to_string(), &request.spec, request.size).await;
            started.map(exec_session).map_err(|error| match error {
                StartError::Missing(_) => TaskError::Missing(task),
                StartError::NotRunning(_) => TaskError::NotRunning(task),
                error => TaskError::NotRun { exit_code: error.exit_code(), message: chain(&error) },
            })
        }
        .boxed()
    }

    fn debug(&self, request: ExecRequest, image: ImageRef) -> BoxFuture<'static, Result<Session, TaskError>> {
        debug::open(self.clone(), request, image).boxed()
    }

    fn attach(&self, request: AttachRequest) -> BoxFuture<'static, Result<Session, TaskError>> {
        self.clone().attach_to(request).boxed()
    }

    fn request(&self, task: TaskId, request: TaskRequest) -> BoxFuture<'static, Result<TaskResponse, TaskError>> {
        self.clone().respond(task, request).boxed()
    }
}

fn task_error(task: TaskId, error: &RuntimeError) -> TaskError {
    match error {
        RuntimeError::Missing(_) => TaskError::Missing(task),
        RuntimeError::InUse(_) | RuntimeError::Stuck(_) | RuntimeError::Shim { .. } | RuntimeError::Io { .. } => {
            TaskError::Refused(chain(error))
        }
    }
}

/// Returns a sample that contains only the host's totals.
pub fn host_sample() -> Sample {
    let times = host::CpuTimes::read();
    Sample {
        machine_cpu_ns: times.total_ns,
        cpus: times.cpus,
        memory_bytes: memory::total_bytes(),
        ..Sample::default()
    }
}

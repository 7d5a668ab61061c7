//! Starts containers, waits for them to exit, and then applies their restart policy or `--rm`.

use std::sync::Arc;
use std::time::Duration;

use shoal_api::access::API_LABEL;
use shoal_api::timestamp::now_ms;
use shoal_containers::{ContainerSpec, Exit, FailureKind, StartError, WindowSize};
use shoal_sys::error_chain::chain;
use tracing::{Instrument, debug};

use super::container::Locked;
use super::mounts::{Mounts, Starting};
use super::{Container, Error, Record, Standalone, Status, health, restart};
use crate::executor::{one_off, socket};

/// The exit code that Docker records for a start that failed for a reason other than the command.
const NOT_STARTED: i32 = 128;

/// Access to a container's files. A stopped container cannot start or be removed until this is dropped.
pub struct Files {
    pub spec: ContainerSpec,
    stopped: Option<(Arc<Mounts>, Arc<Container>, Locked)>,
    /// Delays snapshots of the volumes while files may be written to them.
    writing: Option<Starting>,
}

impl Drop for Files {
    fn drop(&mut self) {
        let Some((mounts, container, locked)) = self.stopped.take() else { return };
        tokio::spawn(async move {
            mounts.unmount(&container.id, &container.record().mounts).await;
            drop(locked);
        });
    }
}

struct StartFailure {
    error: Error,
    exit_code: i32,
}

impl From<Error> for StartFailure {
    fn from(error: Error) -> Self {
        Self { error, exit_code: NOT_STARTED }
    }
}

impl From<StartError> for StartFailure {
    /// Docker's clients derive their exit status from certain phrases in the message.
    fn from(error: StartError) -> Self {
        let text = chain(&error);
        let phrase = match error {
            StartError::Failed { kind: FailureKind::CommandNotFound, .. } => "executable file not found",
            StartError::Failed { kind: FailureKind::CommandNotExecutable, .. } => "permission denied",
            StartError::Invalid(_) => return Error::Invalid(text).into(),
            _ => return Error::Failed(text).into(),
        };

        let text = if text.contains(phrase) { text } else { format!("{text} ({phrase})") };
        Self { error: Error::Invalid(text), exit_code: error.exit_code() }
    }
}

impl Standalone {
    /// Starts a container. Returns `false` if it is already running.
    pub async fn start(self: &Arc<Self>, container: &Arc<Container>) -> Result<bool, Error> {
        let mut locked = container.lock().await?;
        container.check_not_paused()?;
        let record = container.record();
        if record.state.is_active() {
            return Ok(false);
        }
        if record.state.status == Status::Removing {
            return Err(Error::Conflict(format!("container {} is being removed and cannot start", record.name)));
        }

        container.change(|record| {
            record.state.restart_count = 0;
            record.state.restart_delay_ms = 0;
        });
        let started = self.launch(container, &mut locked).await;
        if started.is_err() {
            self.save_or_auto_remove(container, &mut locked).await;
        }
        started.map(|()| true)
    }

    /// Gives access to a container's root file system and its mounts.
    pub async fn files(&self, container: &Arc<Container>) -> Result<Files, Error> {
        let locked = container.lock().await?;
        let record = container.record();
        if record.state.is_running() {
            return Ok(Files { spec: self.runtime.spec(&container.id)?, stopped: None, writing: None });
        }

        let spec = self.spec(container).await?;
        let stopped = Some((Arc::clone(&self.mounts), Arc::clone(container), locked));
        let mut files = Files { spec, stopped, writing: None };
        files.writing = Some(self.mounts.mount(&container.id, &record.mounts, &mut files.spec).await?);
        Ok(files)
    }

    /// Begins a new run. After a failure, the record in memory has the reason.
    async fn launch(self: &Arc<Self>, container: &Arc<Container>, locked: &mut Locked) -> Result<(), Error> {
        if self.stopping.is_cancelled() {
            return Err(Error::Conflict("the daemon is shutting down".to_owned()));
        }

        match self.start_process(container, locked).instrument(container.span()).await {
            Ok(pid) => {
                let started_ms = self.runtime.status(&container.id).map_or(0, |status| status.started_at_ms);
                container.change(|record| {
                    record.state.record_start(pid, started_ms);
                    health::begin(record);
                });
                self.emit(container, "start");
                self.supervise(container);

                // The next daemon learns of this run from the runtime, and a reboot removes a container with `--rm`.
                if !container.record().host.auto_remove {
                    container.save_or_warn(locked).await;
                }
                Ok(())
            }
            Err(StartFailure { error, exit_code }) => {
                debug!(parent: &container.span(), %error, exit_code, "the start failed");
                locked.early_clients.clear();
                if let Err(error) = self.runtime.remove(&container.id).await {
                    tracing::warn!(container = container.id, %error, "cannot clean up after a failed start");
                }
                self.disconnect(container).await;

                container.change(|record| {
                    record.state.exit_code = exit_code;
                    record.state.error = error.to_string();
                });
                Err(error)
            }
        }
    }

    async fn start_process(&self, container: &Arc<Container>, locked: &mut Locked) -> Result<i32, StartFailure> {
        let id = &container.id;
        let record = container.record();
        self.forwarders.flush(id).await;
        self.runtime.remove(id).await.map_err(Error::from)?;

        let mut spec = self.spec(container).await?;
        debug!(layers = spec.layers.len(), mounts = record.mounts.len(), "preparing the mounts and networks");
        let _starting = self.mounts.mount(id, &record.mounts, &mut spec).await?;
        if record.config.labels.contains_key(API_LABEL) {
            socket::restrict(&mut spec, &self.socket);
        }
        let _secrets = match &record.like {
            Some(order) => {
                self.networks.await_node().await;
                one_off::mount_files(self.executor()?, order, &mut spec).await.map_err(Error::Failed)?
            }
            None => None,
        };
        self.networks.prepare(id, &record.config, &record.host, &mut spec).await?;
        self.join_namespaces(&record, &mut spec)?;
        self.cdi.inject(&record.host, &mut spec).await.map_err(Error::Failed)?;

        let created = self.runtime.create(&spec).await?;
        debug!(pid = created.pid, "created the process; connecting its networks");
        self.networks.attach(id, created.pid).await?;
        if let Some(size) = console_size(&record) {
            self.runtime.resize(id, size).await.map_err(Error::from)?;
        }
        self.connect_early_clients(container, locked).await?;

        self.runtime.start(id).await?;
        Ok(created.pid)
    }

    /// Forwards the log and checks the health of the current run, and handles its exit.
    pub(super) fn supervise(self: &Arc<Self>, container: &Arc<Container>) {
        self.forward_log(container);

        let standalone = Arc::clone(self);
        let container = Arc::clone(container);
        let span = container.span();
        let supervising = async move {
            let exit = tokio::select! {
                exit = standalone.runtime.wait(&container.id) => exit,
                never = health::watch(&standalone, &container) => match never {},
            };
            if let Ok(mut locked) = container.lock().await {
                standalone.finish(&container, &mut locked, &exit.unwrap_or_else(|_| unknown_exit())).await;
            }
        };
        tokio::spawn(supervising.instrument(span));
    }

    pub(super) fn forward_log(&self, container: &Container) {
        if let Ok(options) = container.record().log_options() {
            self.forwarders.start(&self.runtime, &container.id, options);
        }
    }

    async fn finish(self: &Arc<Self>, container: &Arc<Container>, locked: &mut Locked, exit: &Exit) {
        debug!(exit_code = exit.code, oom = exit.oom, "the container has exited");
        self.disconnect(container).await;
        let before = container.record();
        if exit.oom && !before.state.is_oom_killed {
            self.emit(container, "oom");
        }

        let ran_ms = exit.finished_at_ms.saturating_sub(before.state.started_ms);
        self.apply_policy(container, locked, ran_ms, |record| record.state.record_exit(exit));
        let attributes = [("exitCode", exit.code.to_string()), ("execDuration", (ran_ms / 1_000).to_string())];
        self.emit_with(container, "die", &attributes);
        container.announce_exit();

        if !std::mem::take(&mut locked.is_restart_requested) {
            self.save_or_auto_remove(container, locked).await;
        }
    }

    /// Releases the addresses, ports and plugin mounts of a run.
    async fn disconnect(&self, container: &Container) {
        self.networks.detach(&container.id).await;
        self.mounts.unmount(&container.id, &container.record().mounts).await;
    }

    /// Records the end of a run, and schedules a restart if one is due. Clients see both changes at once.
    fn apply_policy(
        self: &Arc<Self>,
        container: &Arc<Container>,
        locked: &mut Locked,
        ran_ms: u64,
        end: impl FnOnce(&mut Record),
    ) {
        let may_restart = !locked.is_restart_requested && !self.stopping.is_cancelled();
        let delay = container.change(|record| {
            end(record);
            (may_restart && restart::is_due(record)).then(|| restart::schedule(record, ran_ms))
        });

        if let Some(delay) = delay {
            self.restart_after(container, locked, delay);
        }
    }

    /// Starts a container after a delay. A failed start is retried, because a network or a volume may be late.
    pub(super) fn restart_after(self: &Arc<Self>, container: &Arc<Container>, locked: &mut Locked, delay: Duration) {
        debug!(parent: &container.span(), ?delay, "scheduled a restart");
        let cancelled = self.stopping.child_token();
        locked.scheduled_restart = Some(cancelled.clone().drop_guard());

        let standalone = Arc::clone(self);
        let container = Arc::clone(container);
        tokio::spawn(async move {
            cancelled.run_until_cancelled(tokio::time::sleep(delay)).await;
            let Ok(mut locked) = container.lock().await else { return };
            if cancelled.is_cancelled() {
                return;
            }

            if let Err(error) = standalone.launch(&container, &mut locked).await {
                tracing::warn!(container = container.record().name, %error, "cannot restart a container");
                standalone.apply_policy(&container, &mut locked, 0, |record| record.state.status = Status::Exited);
                container.announce_exit();
                container.save_or_warn(&locked).await;
            }
        });
    }

    async fn save_or_auto_remove(&self, container: &Container, locked: &mut Locked) {
        if container.record().host.auto_remove {
            self.remove_or_warn(container, locked, true).await;
        } else {
            container.save_or_warn(locked).await;
        }
    }
}

/// Returns the exit of a run of which the runtime has no trace, as after a power loss.
fn unknown_exit() -> Exit {
    let error = Some("the exit status is unknown, probably because the host was restarted".to_owned());
    Exit {
        code: 255,
        signal: None,
        oom: false,
        was_host_full: false,
        error,
        finished_at_ms: now_ms(),
        started_at_ms: 0,
    }
}

fn console_size(record: &Record) -> Option<WindowSize> {
    let &[rows @ (1..), columns @ (1..)] = record.host.console_size.as_deref()? else { return None };
    record.config.tty.then_some(WindowSize { rows: rows.try_into().ok()?, columns: columns.try_into().ok()? })
}

//! Stops, restarts, signals, pauses, renames and updates containers.

use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::container::Locked;
use super::{Container, Error, Record, Standalone, Status, WaitCondition, restart};
use crate::container::config::HostConfig;
use crate::container::resources;

const KILL: i32 = Signal::SIGKILL as i32;
pub(super) const DEFAULT_TIMEOUT_S: i64 = 10;
/// The grace period that stands for "no timeout".
const TIMEOUT_MAX: Duration = Duration::from_hours(365 * 24);
/// The time between a shim's last response and the report of its container's exit.
const EXIT_DELAY_MAX: Duration = Duration::from_secs(2);

/// Overrides a container's own stop settings.
#[derive(Clone, Copy, Debug, Default)]
pub struct StopOptions {
    pub signal: Option<i32>,
    /// Seconds until the container is killed. A negative number means never.
    pub timeout_s: Option<i64>,
}

impl Standalone {
    /// Stops a container and suspends its restart policy. Returns `false` if it was not running.
    pub async fn stop(&self, container: &Container, options: StopOptions) -> Result<bool, Error> {
        let locked = container.lock().await?;
        if !container.record().state.is_active() {
            return Ok(false);
        }

        suspend_policy(container, &locked).await;
        self.end_run(container, locked, options).await?;
        self.emit(container, "stop");
        Ok(true)
    }

    pub async fn restart(self: &Arc<Self>, container: &Arc<Container>, options: StopOptions) -> Result<(), Error> {
        let mut locked = container.lock().await?;
        let was_running = container.record().state.is_running();
        locked.is_restart_requested = was_running;
        self.end_run(container, locked, options).await?;
        if was_running {
            self.emit(container, "stop");
        }

        self.start(container).await?;
        self.emit(container, "restart");
        Ok(())
    }

    /// Sends a signal. After SIGKILL, this waits until the container has exited.
    pub async fn kill(&self, container: &Container, signal: Option<i32>) -> Result<(), Error> {
        let signal = signal.unwrap_or(KILL);
        let locked = container.lock().await?;
        let record = container.record();
        if signal != KILL || record.state.status != Status::Restarting {
            container.check_running()?;
        }

        if signal == KILL {
            suspend_policy(container, &locked).await;
            return self.end_run(container, locked, StopOptions { signal: Some(KILL), timeout_s: Some(1) }).await;
        }

        // Other signals, such as the one that reloads a configuration, leave the restart policy in force.
        if signal == record.stop_signal() {
            suspend_policy(container, &locked).await;
            self.thaw(container, &locked).await?;
        }

        self.emit_with(container, "kill", &[("signal", signal.to_string())]);
        Ok(self.runtime.signal(&container.id, signal).await?)
    }

    /// Ends the current run or cancels a scheduled restart, and waits until the record shows that.
    pub(super) async fn end_run(
        &self,
        container: &Container,
        mut locked: Locked,
        options: StopOptions,
    ) -> Result<(), Error> {
        let record = container.record();
        cancel_restart(container, &mut locked).await;
        if !record.state.is_running() {
            return Ok(());
        }

        let signal = options.signal.unwrap_or_else(|| record.stop_signal());
        let seconds = options.timeout_s.or(record.config.stop_timeout).unwrap_or(DEFAULT_TIMEOUT_S);
        let grace = u64::try_from(seconds).map_or(TIMEOUT_MAX, Duration::from_secs).min(TIMEOUT_MAX);
        // The container may have exited while it was paused. Otherwise it is killed after the grace period.
        if let Err(error) = self.thaw(container, &locked).await {
            tracing::debug!(container = container.id, %error, "cannot resume a container before it stops");
        }
        self.emit_with(container, "kill", &[("signal", signal.to_string())]);

        // Other commands, such as `kill`, must work during the grace period.
        let exited = container.wait(WaitCondition::NextExit);
        drop(locked);
        tokio::select! {
            biased;
            _ = exited => Ok(()),
            Err(error) = self.runtime.stop(&container.id, signal, grace) => Err(error.into()),
        }
    }

    /// Returns `true` if a container's process has exited or is about to. This explains a failed request to its shim.
    pub async fn is_exiting(&self, container: &Container) -> bool {
        tokio::time::timeout(EXIT_DELAY_MAX, self.runtime.wait(&container.id)).await.is_ok()
    }

    pub async fn pause(&self, container: &Arc<Container>) -> Result<(), Error> {
        let locked = container.lock().await?;
        container.check_running()?;
        if container.record().state.is_paused() {
            return Err(Error::Conflict(format!("container {} is already paused", container.id)));
        }

        self.runtime.freeze(&container.id).await?;
        container.change(|record| record.state.status = Status::Paused);
        container.save_or_warn(&locked).await;
        self.emit(container, "pause");
        Ok(())
    }

    pub async fn unpause(&self, container: &Arc<Container>) -> Result<(), Error> {
        let locked = container.lock().await?;
        if !container.record().state.is_paused() {
            return Err(Error::Conflict(format!("container {} is not paused", container.id)));
        }
        self.thaw(container, &locked).await
    }

    async fn thaw(&self, container: &Container, locked: &Locked) -> Result<(), Error> {
        if container.record().state.is_paused() {
            self.runtime.thaw(&container.id).await?;
            container.change(|record| record.state.status = Status::Running);
            container.save_or_warn(locked).await;
            self.emit(container, "unpause");
        }
        Ok(())
    }

    pub async fn rename(&self, container: &Container, name: &str) -> Result<(), Error> {
        let locked = container.lock().await?;
        let old = container.record().name.clone();
        if name.trim_start_matches('/') == old {
            return Err(Error::Invalid(format!("the container already has the name {old}")));
        }

        let new = self.registry.lock().reserve(Some(name), &container.id)?;
        container.change(|record| record.name.clone_from(&new));
        if let Err(error) = container.save(&locked).await {
            container.change(|record| record.name = old);
            self.registry.lock().release(&new, &container.id);
            return Err(error);
        }

        self.networks.rename(&container.id, &new).await;
        self.registry.lock().release(&old, &container.id);
        self.emit_with(container, "rename", &[("oldName", format!("/{old}"))]);
        Ok(())
    }

    /// Changes a container's resource limits or restart policy, also while it runs.
    pub async fn update(&self, container: &Container, change: HostConfig) -> Result<(), Error> {
        let mut locked = container.lock().await?;
        let mut updated = Record::clone(&container.record());
        resources::update(&mut updated.host, change);
        self.check(&container.id, &updated)?;

        if updated.state.is_running() {
            let limits = resources::limits(&updated.host, self.limits_where_possible);
            if let Err(error) = self.runtime.update(&container.id, &limits, &resources::tuning(&updated.host)).await
                && !self.is_exiting(container).await
            {
                return Err(error.into());
            }
        }

        if !restart::has_policy(&updated.host) {
            cancel_restart(container, &mut locked).await;
        }
        container.change(|record| record.host = updated.host);
        container.save(&locked).await?;
        self.emit(container, "update");
        Ok(())
    }
}

async fn suspend_policy(container: &Container, locked: &Locked) {
    container.change(|record| record.state.is_stopped_by_user = true);
    if restart::has_policy(&container.record().host) {
        container.save_or_warn(locked).await;
    }
}

async fn cancel_restart(container: &Container, locked: &mut Locked) {
    locked.scheduled_restart = None;
    if container.record().state.status == Status::Restarting {
        container.change(|record| record.state.status = Status::Exited);
        container.save_or_warn(locked).await;
        container.announce_exit();
    }
}

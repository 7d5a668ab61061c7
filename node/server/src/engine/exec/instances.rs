//! Tracks exec instances from creation until shortly after they exit.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bollard::models::{ExecInspectResponse, ProcessConfig};
use data_encoding::HEXLOWER;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use shoal_containers::{ExecSpec, WindowSize};
use shoal_engine::tasks::SessionInput;
use shoal_sys::random::random;
use tokio::sync::mpsc;

use super::{Detach, ExecHost};
use crate::http::error::{ApiError, abbreviate};

/// Maximum number of instances. At the limit, exited instances are evicted first, then instances that never started.
const INSTANCES_MAX: usize = 2_000;
/// Retention time for instances that have exited or were never started.
const RETENTION: Duration = Duration::from_mins(5);

/// The exec instances that clients created through this node.
#[derive(Debug, Default)]
pub struct Instances(Mutex<HashMap<String, Entry>>);

/// The configuration of one exec instance.
#[derive(Clone, Debug)]
pub(super) struct Instance {
    pub(super) host: ExecHost,
    pub(super) spec: ExecSpec,
    pub(super) size: Option<WindowSize>,
    pub(super) has_input: bool,
    /// Whether the client requested standard output and standard error, in that order.
    pub(super) outputs: [bool; 2],
    pub(super) detach: Detach,
}

#[derive(Debug)]
struct Entry {
    instance: Instance,
    since: Instant,
    state: State,
}

#[derive(Debug)]
enum State {
    /// The instance waits for `start`, and expires if that does not come.
    Created,
    /// The task's node has not responded yet. A terminal resize is stored here in the meantime.
    Starting { size: Option<WindowSize> },
    /// The command runs until it exits or its node is lost.
    Running { pid: i32, input: mpsc::Sender<SessionInput> },
    /// The exit code is kept until the instance expires.
    Ended { code: i32 },
}

/// An instance in Docker's format.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ShownInstance {
    #[serde(flatten)]
    details: ExecInspectResponse,
    /// Docker sends `null` until the command has exited.
    exit_code: Option<i32>,
}

impl Entry {
    fn is_idle(&self) -> bool {
        matches!(self.state, State::Created | State::Ended { .. })
    }
}

impl Instances {
    /// Stores a new instance and returns its ID.
    pub(super) fn create(&self, instance: Instance) -> Result<String, ApiError> {
        self.create_at(Instant::now(), instance)
    }

    fn create_at(&self, now: Instant, instance: Instance) -> Result<String, ApiError> {
        let mut all = self.lock();
        all.retain(|_, entry| !entry.is_idle() || now.saturating_duration_since(entry.since) <= RETENTION);
        if all.len() >= INSTANCES_MAX {
            let idle = all.iter().filter(|(_, entry)| entry.is_idle());
            let oldest = idle.min_by_key(|(_, entry)| (matches!(entry.state, State::Created), entry.since));
            let full =
                || format!("this node runs its limit of {INSTANCES_MAX} exec commands: stop some, or use another node");
            let oldest = oldest.ok_or_else(|| ApiError::Conflict(full()))?.0.clone();
            all.remove(&oldest);
        }

        let id = HEXLOWER.encode(&random::<32>());
        all.insert(id.clone(), Entry { instance, since: Instant::now(), state: State::Created });
        Ok(id)
    }

    /// Returns the ID of the container in which an instance runs.
    pub(crate) fn container(&self, id: &str) -> Option<String> {
        self.lock().get(id).map(|entry| entry.instance.host.id())
    }

    /// Returns the IDs of a container's instances that have not exited.
    pub(crate) fn running_in(&self, container: &str) -> Vec<String> {
        let all = self.lock();
        let open = all.iter().filter(|(_, entry)| !matches!(entry.state, State::Ended { .. }));
        open.filter(|(_, entry)| entry.instance.host.id() == container).map(|(id, _)| id.clone()).collect()
    }

    /// Marks an instance as starting and returns its configuration.
    pub(super) fn take(&self, id: &str) -> Result<Instance, ApiError> {
        let mut all = self.lock();
        let entry = all.get_mut(id).ok_or_else(|| missing(id))?;
        if !matches!(entry.state, State::Created) {
            return Err(ApiError::Conflict(format!("exec {} has already been started", abbreviate(id))));
        }
        entry.state = State::Starting { size: None };
        Ok(entry.instance.clone())
    }

    /// Marks an instance as running. Returns the terminal size that was requested while it was starting.
    pub(super) fn runs(&self, id: &str, pid: i32, input: mpsc::Sender<SessionInput>) -> Option<WindowSize> {
        let before = std::mem::replace(&mut self.lock().get_mut(id)?.state, State::Running { pid, input });
        if let State::Starting { size } = before { size } else { None }
    }

    /// Records an instance's exit code. Only the first call has an effect, and returns the instance's container.
    pub(super) fn ended(&self, id: &str, code: i32) -> Option<ExecHost> {
        let mut all = self.lock();
        let entry = all.get_mut(id).filter(|entry| !matches!(entry.state, State::Ended { .. }))?;
        entry.state = State::Ended { code };
        entry.since = Instant::now();
        Some(entry.instance.host.clone())
    }

    /// Returns the channel to send a terminal resize to. If the instance is still starting, stores the size instead.
    pub(super) fn resize(&self, id: &str, new: WindowSize) -> Result<Option<mpsc::Sender<SessionInput>>, ApiError> {
        match &mut self.lock().get_mut(id).ok_or_else(|| missing(id))?.state {
            State::Running { input, .. } => Ok(Some(input.clone())),
            State::Starting { size } => {
                *size = Some(new);
                Ok(None)
            }
            State::Created | State::Ended { .. } => {
                Err(ApiError::Conflict(format!("exec {} is not running", abbreviate(id))))
            }
        }
    }

    /// Returns an instance in Docker's format.
    pub(super) fn show(&self, id: &str) -> Result<ShownInstance, ApiError> {
        let all = self.lock();
        let Entry { instance, state, .. } = all.get(id).ok_or_else(|| missing(id))?;
        let (running, code, pid) = match state {
            State::Created => (false, None, 0),
            State::Starting { .. } => (true, None, 0),
            State::Running { pid, .. } => (true, None, *pid),
            State::Ended { code } => (false, Some(*code), 0),
        };

        let spec = &instance.spec;
        let process = ProcessConfig {
            entrypoint: spec.args.first().cloned(),
            arguments: spec.args.get(1..).map(<[String]>::to_vec),
            tty: Some(spec.tty),
            privileged: Some(spec.privileged),
            user: Some(spec.user.clone()),
        };
        let details = ExecInspectResponse {
            id: Some(id.to_owned()),
            container_id: Some(instance.host.id()),
            running: Some(running),
            exit_code: None,
            pid: Some(pid.into()),
            open_stdin: Some(instance.has_input),
            open_stdout: Some(instance.outputs[0]),
            open_stderr: Some(instance.outputs[1] && !spec.tty),
            can_remove: Some(false),
            detach_keys: Some(String::new()),
            process_config: Some(process),
        };
        Ok(ShownInstance { details, exit_code: code })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Entry>> {
        self.0.lock()
    }
}

fn missing(id: &str) -> ApiError {
    ApiError::NotFound(format!("No such exec instance: {}", abbreviate(id)))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use serde_json::json;

    use super::*;

    fn instance() -> Instance {
        let host = ExecHost::Standalone("id".to_owned());
        Instance {
            host,
            spec: ExecSpec::default(),
            size: None,
            has_input: false,
            outputs: [true; 2],
            detach: Detach::read(None).unwrap(),
        }
    }

    #[test]
    fn instances_start_once_and_expire() {
        let all = Instances::default();
        let id = all.create(instance()).unwrap();
        assert!(all.take(&id).is_ok());
        assert_matches!(all.take(&id), Err(ApiError::Conflict(_)));

        all.runs(&id, 7, mpsc::channel(1).0);
        assert_eq!(json!(all.show(&id).unwrap())["Running"], true);
        let waits = all.create(instance()).unwrap();
        for _ in 0..INSTANCES_MAX + 10 {
            all.ended(&all.create(instance()).unwrap(), 0);
        }
        assert!(all.lock().len() == INSTANCES_MAX && all.show(&waits).is_ok(), "exited instances are evicted first");

        let later = Instant::now() + RETENTION * 2;
        all.create_at(later, instance()).unwrap();
        assert_eq!(all.lock().len(), 2, "the running instance is kept");

        all.ended(&id, 3);
        all.ended(&id, 4);
        assert_eq!(json!(all.show(&id).unwrap())["ExitCode"], 3);

        all.create_at(later, instance()).unwrap();
        assert!(matches!(all.show(&id), Err(ApiError::NotFound(_))));
    }
}

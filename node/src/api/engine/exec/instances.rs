//! Commands that were announced: what they are, whether they run, how they ended.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use shoal_cluster::NodeId;
use shoal_containers::WindowSize;
use tokio::sync::mpsc;

use super::Detach;
use crate::api::http::error::{ApiError, shown};
use crate::api::shoal::status::hex;
use crate::sys::random::random;
use crate::tasks::{ExecRequest, SessionInput};

/// Commands that are kept. Beyond that those go early that have ended, then those that were never started.
const INSTANCES_MAX: usize = 2_000;
/// How long one is kept that was not started, or has ended.
const KEPT: Duration = Duration::from_secs(5 * 60);

/// All commands that this node was asked for and has not forgotten.
#[derive(Debug, Default)]
pub struct Instances(Mutex<HashMap<String, Kept>>);

/// One command.
#[derive(Clone, Debug)]
pub(super) struct Instance {
    pub(super) on: NodeId,
    pub(super) ask: ExecRequest,
    pub(super) has_input: bool,
    /// Whether standard output was asked for, and standard error.
    pub(super) outputs: [bool; 2],
    pub(super) detach: Detach,
}

#[derive(Debug)]
struct Kept {
    instance: Instance,
    since: Instant,
    state: State,
}

#[derive(Debug)]
enum State {
    /// Entered by `create`, ended by `start` or time.
    Announced,
    /// Entered by `start`, ended by the answer of the task's node. A new size of its terminal waits here.
    Starting { size: Option<WindowSize> },
    /// Entered when it runs, ended by its end or the loss of its node.
    Running { pid: i32, input: mpsc::Sender<SessionInput> },
    /// Ended by time.
    Ended { code: i32 },
}

impl Kept {
    fn is_idle(&self) -> bool {
        matches!(self.state, State::Announced | State::Ended { .. })
    }
}

impl Instances {
    /// Keeps a new one, and returns its id.
    pub(super) fn announce(&self, instance: Instance) -> Result<String, ApiError> {
        self.announce_at(Instant::now(), instance)
    }

    fn announce_at(&self, now: Instant, instance: Instance) -> Result<String, ApiError> {
        let mut all = self.lock();
        all.retain(|_, kept| !kept.is_idle() || now.saturating_duration_since(kept.since) <= KEPT);
        if all.len() >= INSTANCES_MAX {
            let idle = all.iter().filter(|(_, kept)| kept.is_idle());
            let oldest = idle.min_by_key(|(_, kept)| (matches!(kept.state, State::Announced), kept.since));
            let full =
                || format!("{INSTANCES_MAX} commands run for clients of this node: end some, or ask another node");
            let oldest = oldest.ok_or_else(|| ApiError::Conflict(full()))?.0.clone();
            all.remove(&oldest);
        }
        let id = hex(&random::<32>());
        all.insert(id.clone(), Kept { instance, since: Instant::now(), state: State::Announced });
        Ok(id)
    }

    /// Takes one that is about to start.
    pub(super) fn take(&self, id: &str) -> Result<Instance, ApiError> {
        let mut all = self.lock();
        let kept = all.get_mut(id).ok_or_else(|| missing(id))?;
        if !matches!(kept.state, State::Announced) {
            return Err(ApiError::Conflict(format!("exec {} has been started before", shown(id))));
        }
        kept.state = State::Starting { size: None };
        Ok(kept.instance.clone())
    }

    /// Notes that one runs. Returns the size that its terminal was given while it started.
    pub(super) fn runs(&self, id: &str, pid: i32, input: mpsc::Sender<SessionInput>) -> Option<WindowSize> {
        let before = std::mem::replace(&mut self.lock().get_mut(id)?.state, State::Running { pid, input });
        if let State::Starting { size } = before { size } else { None }
    }

    /// Notes how one ended. The first word counts.
    pub(super) fn ended(&self, id: &str, code: i32) {
        if let Some(instance) = self.lock().get_mut(id)
            && !matches!(instance.state, State::Ended { .. })
        {
            instance.state = State::Ended { code };
            instance.since = Instant::now();
        }
    }

    /// Returns where to send the new size of a terminal; of a command that still starts, it is kept instead.
    pub(super) fn resize(&self, id: &str, new: WindowSize) -> Result<Option<mpsc::Sender<SessionInput>>, ApiError> {
        match &mut self.lock().get_mut(id).ok_or_else(|| missing(id))?.state {
            State::Running { input, .. } => Ok(Some(input.clone())),
            State::Starting { size } => {
                *size = Some(new);
                Ok(None)
            }
            State::Announced | State::Ended { .. } => {
                Err(ApiError::Conflict(format!("exec {} is not running", shown(id))))
            }
        }
    }

    /// Shows one as Docker does.
    pub(super) fn show(&self, id: &str) -> Result<Value, ApiError> {
        let all = self.lock();
        let Kept { instance, state, .. } = all.get(id).ok_or_else(|| missing(id))?;
        let (running, code, pid) = match state {
            State::Announced => (false, None, 0),
            State::Starting { .. } => (true, None, 0),
            State::Running { pid, .. } => (true, None, *pid),
            State::Ended { code } => (false, Some(*code), 0),
        };
        let spec = &instance.ask.spec;
        Ok(json!({
            "ID": id,
            "ContainerID": instance.ask.task.to_string(),
            "Running": running,
            "ExitCode": code,
            "Pid": pid,
            "OpenStdin": instance.has_input,
            "OpenStdout": instance.outputs[0],
            "OpenStderr": instance.outputs[1] && !spec.tty,
            "CanRemove": false,
            "DetachKeys": "",
            "ProcessConfig": {
                "entrypoint": spec.args.first(),
                "arguments": spec.args.get(1..),
                "tty": spec.tty,
                "privileged": spec.privileged,
                "user": spec.user,
            },
        }))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Kept>> {
        // Every change is one call; a panic elsewhere leaves the map whole.
        self.0.lock()
    }
}

fn missing(id: &str) -> ApiError {
    ApiError::NotFound(format!("No such exec instance: {}", shown(id)))
}

#[cfg(test)]
mod tests {
    use shoal_cluster::TaskId;
    use shoal_containers::ExecSpec;

    use super::*;

    fn instance() -> Instance {
        let ask = ExecRequest { task: TaskId([1; 16]), spec: ExecSpec::default(), size: None };
        Instance { on: NodeId([1; 32]), ask, has_input: false, outputs: [true; 2], detach: Detach::read(None).unwrap() }
    }

    #[test]
    fn commands_are_bounded_and_forgotten_and_started_once() {
        let all = Instances::default();
        let id = all.announce(instance()).unwrap();
        assert!(all.take(&id).is_ok());
        assert!(matches!(all.take(&id), Err(ApiError::Conflict(_))));
        all.runs(&id, 7, mpsc::channel(1).0);
        assert_eq!(all.show(&id).unwrap()["Running"], true);
        let waits = all.announce(instance()).unwrap();
        for _ in 0..INSTANCES_MAX + 10 {
            all.ended(&all.announce(instance()).unwrap(), 0);
        }
        assert!(all.lock().len() == INSTANCES_MAX && all.show(&waits).is_ok(), "those that have ended make room");
        let later = Instant::now() + KEPT * 2;
        all.announce_at(later, instance()).unwrap();
        assert_eq!(all.lock().len(), 2, "the one that runs is kept");
        all.ended(&id, 3);
        all.ended(&id, 4);
        assert_eq!(all.show(&id).unwrap()["ExitCode"], 3);
        all.announce_at(later, instance()).unwrap();
        assert!(matches!(all.show(&id), Err(ApiError::NotFound(_))));
    }
}

//! Fails an update whose tasks listen only at a loopback address, on ports that the previous revision has served.
//!
//! A health check runs inside the task, so it passes even if the server listens only on 127.0.0.1. See
//! `docs/internals/rollouts.md#closed-ports`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::rolling::{Goals, wake};
use super::{Agent, AgentAction};
use crate::address::Protocol;
use crate::clock::{Instant, Now};
use crate::id::{ServiceId, TaskId};
use crate::intent::model::service::Service;
use crate::plan::StateRef;
use crate::reports::NodeReport;
use crate::reports::symptoms::{PORT_NOT_LISTENING, Symptom, is_ignored};
use crate::reports::task::TaskState;

/// How long a task may listen only at a loopback address. Databases do that while they prepare their files.
const LOOPBACK_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a closed port is checked. Symptoms do not wake the agent.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

type Ports = BTreeSet<(Protocol, u16)>;

/// The ports on which the base revision of each update has listened. A stop-first update may stop its last task.
pub(super) type ServedPorts = BTreeMap<(ServiceId, u64), Ports>;

/// How long a task of an update has listened only at a loopback address.
#[derive(Clone, Debug, Default)]
pub(super) struct PortCheck {
    on_loopback_since: Option<Instant>,
    /// The error of a task that has failed the check.
    pub(super) error: Option<String>,
}

impl PortCheck {
    /// Returns `true` if the update must wait for the task, and sets the error once it has waited for too long.
    ///
    /// `served` is `None` if this daemon has seen no task of the base, as after a reboot. Any port then counts.
    fn waits(&mut self, now: Instant, task: TaskId, served: Option<&Ports>, own: &NodeReport) -> bool {
        // A closed port is no mistake: the server may be slow, be a standby, or no longer need the port.
        let on_loopback = own.symptoms.get(&Symptom::LoopbackOnly(task)).and_then(|port| port.parse::<u16>().ok());
        let Some(port) = on_loopback.filter(|port| served.is_none_or(|all| all.contains(&(Protocol::Tcp, *port))))
        else {
            *self = Self::default();
            return false;
        };

        if now.since(*self.on_loopback_since.get_or_insert(now)) >= LOOPBACK_TIMEOUT {
            self.error =
                Some(format!("task: listens on port {port} only at a loopback address, which clients cannot reach"));
        }
        true
    }
}

impl Agent {
    /// Checks the ports of the running tasks of updates. A task's monitor period does not run while it is on loopback.
    ///
    /// A failure stops no task, because a database may be converting its files. Only a rollback does that.
    pub(super) fn watch_ports<'a>(&mut self, now: Now, cluster: StateRef<'a>, goals: &mut Goals<'a>) {
        let Some(own) = cluster.reports.of(&self.own) else { return };
        self.served_ports.retain(|(id, base), _| {
            cluster.intent.service(id).and_then(|service| checked_base(service, goals)) == Some(*base)
        });

        let mut failed = Vec::new();
        for task in self.tasks.values_mut().filter(|task| task.report.state < TaskState::Stopping) {
            let Some(service) = cluster.intent.service(&task.report.service) else { continue };
            let is_running = task.report.state == TaskState::Running;

            let mut waits = false;
            if let Some(base) = checked_base(service, goals) {
                let key = (service.id, base);
                if self.served_ports.get(&key).is_none_or(Ports::is_empty) {
                    self.served_ports.extend(served_by(cluster, service.id, base).map(|ports| (key, ports)));
                }
                let is_checked = is_running && task.report.revision == goals.of(service).target.revision;
                waits = is_checked && task.ports.waits(now.mono, task.report.id, self.served_ports.get(&key), own);
            }

            if waits {
                task.running_since = None;
                wake(&mut self.wake_at, now.mono + POLL_INTERVAL);
            } else if is_running {
                task.running_since.get_or_insert(now.mono);
            }

            let error = task.ports.error.as_deref().unwrap_or_default();
            if is_running && task.report.error != error {
                task.report.error = error.into();
                self.actions.push_back(AgentAction::Report(task.report.clone()));
            }
            if let Some(direction) = goals.of(service).direction()
                && waits
                && task.ports.error.is_some()
            {
                failed.push((task.slot(), direction, task.report.id));
            }
        }

        for (slot, direction, id) in failed {
            self.report_failed_slot(slot, direction, id);
        }
    }
}

/// Returns the base revision of an update whose ports are checked. A rollback is not checked.
fn checked_base<'a>(service: &'a Service, goals: &mut Goals<'a>) -> Option<u64> {
    let base = goals.of(service).base?;
    let is_update = service.rollout.is_some_and(|rollout| !rollout.backward) && !service.spec.mode.is_job();
    (is_update && !is_ignored(&service.spec.labels, PORT_NOT_LISTENING)).then_some(base.revision)
}

/// Returns the ports on which the tasks of a revision listen, or `None` if no such task is known.
fn served_by(cluster: StateRef<'_>, service: ServiceId, revision: u64) -> Option<Ports> {
    let mut ports: Option<Ports> = None;
    for (_, report) in cluster.reports.iter() {
        let tasks = report.tasks_in(service, 0..=u32::MAX).filter(|task| task.revision == revision);
        for listeners in tasks.filter_map(|task| report.listening.get(&task.id)) {
            ports.get_or_insert_default().extend(listeners.iter().map(|listener| (listener.protocol, listener.port)));
        }
    }
    ports
}

//! Handles tasks that fail before their process starts.
//!
//! The error alone does not show whether the host or the revision is at fault, so the node reports the failure and
//! lets another node try. Only a fault of the revision counts against a rollout. See
//! `docs/internals/placement.md#nodes-that-cannot-start-a-service`.

pub(crate) mod evidence;
mod failing;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use self::evidence::{Evidence, has_exited, has_image, in_use};
use self::failing::{Failing, Signs};
use super::attempts::Restarts;
use super::failures::FailedSlots;
use super::restart::Restart;
use crate::agent::outbox::{AgentAction, Outbox};
use crate::agent::rivals::single_writer::stops_first;
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::{Slot, Task};
use crate::agent::turn::Turn;
use crate::clock::Now;
use crate::id::{NodeId, ServiceId};
use crate::intent::model::service::{RestartCondition, RestartPolicy, Service};
use crate::limits::START_FAILURES_PER_NODE_MAX;
use crate::plan::rollout::Aim;
use crate::reports::NodeReport;
use crate::reports::start_failures::{Cause, StartFailure, StartFailureKey};
use crate::reports::task::TaskState;

/// The number of consecutive failures after which a revision is reported.
const FAILURES_MAX: u32 = 2;

/// The longest restart delay that is spent waiting for a second failure.
const DELAY_MAX: Duration = Duration::from_secs(10);

/// How often a reported failure is reviewed. New images and the exits of remote tasks do not wake the agent.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The start failures on this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct StartFailures {
    /// The tasks that have failed since the last reconciliation.
    new: Vec<FailedStart>,
    revisions: BTreeMap<StartFailureKey, Failing>,
}

#[derive(Clone, Debug)]
struct FailedStart {
    at: Now,
    task: Task,
    /// Whether the task failed while its image was being fetched.
    lacks_image: bool,
}

impl StartFailures {
    /// Records that the process of a task has started, which suggests that other revisions may start again too.
    pub(crate) fn clear(&mut self, task: &Task) {
        let service = task.report.service;
        let cleared = self.revisions.remove(&(service, task.report.revision));
        let has_recovered = cleared.is_some_and(|failing| failing.is_due || failing.was_retried);

        // An unrelated task is a reason only once, because the problem may be specific to the failing service.
        for ((other, _), failing) in &mut self.revisions {
            let is_host = failing.reported.as_ref().is_some_and(|reported| reported.cause == Cause::Host);
            failing.host_may_work |= has_recovered || (is_host && *other != service && !failing.was_retried);
        }
    }

    /// Withdraws all failures, so that their revisions are tried again.
    pub(crate) fn withdraw(&mut self) {
        self.revisions.clear();
    }

    fn reported(&self, key: &StartFailureKey) -> Option<&StartFailure> {
        self.revisions.get(key)?.reported.as_ref()
    }

    /// Records a task that has failed before its process started. The next reconciliation counts the failure.
    pub(crate) fn add(&mut self, now: Now, task: Task, lacks_image: bool) {
        self.new.push(FailedStart { at: now, task, lacks_image });
    }

    /// Returns `true` if running tasks must not be replaced with a revision, because this host may be unable to start
    /// it.
    ///
    /// A conclusion that has just changed applies until the report has changed too. Before that, the watermark still
    /// passes over this node's slots, and lacks their failures.
    pub(crate) fn suspends_update(&self, turn: &Turn<'_>, service: ServiceId, revision: u64) -> bool {
        let cluster = turn.cluster;
        let key = (service, revision);
        let published = cluster.reports.of(&turn.own).and_then(|report| report.start_failures.get(&key));
        [self.reported(&key), published].into_iter().flatten().any(|one| one.cause != Cause::Revision)
    }

    /// Returns `true` if a slot's restart delay ends, because its last task has failed on another, faulty host.
    ///
    /// With a growing delay, a slot would not get past several faulty hosts before the first of them is tried again.
    pub(crate) fn excuses_delay(&self, turn: &Turn<'_>, slot: Slot, restart: &Restart) -> bool {
        let cluster = turn.cluster;

        let key = (slot.0, restart.revision());
        let has_caused_delay = |(node, report): (&NodeId, &NodeReport)| {
            *node != turn.own
                && report.start_failures.get(&key).is_some_and(|failure| failure.cause == Cause::Host)
                && report.attempts.get(&(slot.0, slot.1, key.1)) == Some(restart.past())
        };

        restart.deadline().is_some() && self.reported(&key).is_none() && cluster.reports.iter().any(has_caused_delay)
    }

    /// Counts the new start failures, and reviews the conclusions about all revisions that cannot start.
    ///
    /// Returns the services whose slots on this node must fall back to the base revision.
    pub(crate) fn watch(
        &mut self,
        turn: &Turn<'_>,
        tasks: &Tasks,
        restarts: &mut Restarts,
        failures: &mut FailedSlots,
        outbox: &mut Outbox,
    ) -> Vec<ServiceId> {
        let Turn { now, cluster, ref goals, .. } = *turn;
        self.revisions.retain(|(id, revision), failing| {
            cluster.intent.service(id).is_some_and(|service| {
                let is_same_rollout = service.rollout.map(|rollout| rollout.id) == failing.rollout;
                is_same_rollout && in_use(&goals.of(service), *revision).is_some()
            })
        });

        for failed in core::mem::take(&mut self.new) {
            self.count_failed_start(turn, &failed, restarts, failures, outbox);
        }

        let mut falling_back = Vec::new();
        for ((id, revision), failing) in self.revisions.iter_mut().filter(|(_, failing)| failing.is_due) {
            let Some(service) = cluster.intent.service(id) else { continue };
            if review(turn, (service, *revision), failing, tasks, restarts, failures, outbox) {
                falling_back.push(*id);
            }
            outbox.wake(now.mono + POLL_INTERVAL);
        }
        falling_back
    }

    fn count_failed_start<'a>(
        &mut self,
        turn: &Turn<'a>,
        failed: &FailedStart,
        restarts: &mut Restarts,
        failures: &mut FailedSlots,
        outbox: &mut Outbox,
    ) {
        let Turn { cluster, ref goals, .. } = *turn;
        let FailedStart { at, task, lacks_image } = failed;
        let revision = task.report.revision;
        let key = (task.report.service, revision);
        let revisions = &mut self.revisions;

        let has_room = revisions.len() < START_FAILURES_PER_NODE_MAX || revisions.contains_key(&key);
        let is_tracked = |service: &&'a Service| has_room && in_use(&goals.of(service), revision).is_some();
        let Some(service) = cluster.intent.service(&key.0).filter(is_tracked) else {
            return restarts.count(*at, task, failures, outbox);
        };

        let evidence = Evidence::of(turn.own, service, revision, &goals.of(service), cluster);
        let failing = revisions.entry(key).or_insert_with(|| Failing::new(service.rollout.map(|rollout| rollout.id)));
        failing.add(at.mono, task, *lacks_image);

        let policy = task.restart;
        let is_limited = policy.condition == RestartCondition::None || policy.attempts_max.is_some();
        let is_costly = is_limited || policy.delay(1) > DELAY_MAX;
        let is_known = failing.was_retried || evidence.fails_elsewhere;
        // Unlike the count, the slot's history survives a restart of the daemon.
        let earlier_exits = restarts.get(&task.slot()).map_or(0, |restart| restart.past().in_a_row);
        let is_repeated = failing.count >= FAILURES_MAX || earlier_exits >= u64::from(FAILURES_MAX);
        failing.is_due |= is_repeated || is_costly || is_known || !evidence.has_alternative();

        // A faulty host must not use up the last attempt of a slot that another node could run.
        let may_be_host = evidence.starts_elsewhere || !evidence.fails_elsewhere;
        let policy = if may_be_host && evidence.has_alternative() && !failing.is_stranded {
            RestartPolicy { condition: RestartCondition::OnFailure, attempts_max: None, ..policy }
        } else {
            policy
        };
        restarts.schedule_restart(*at, task, &policy, outbox);
    }

    /// Brings the start failures in this node's report up to date. Runs after this turn's tasks have been started.
    pub(crate) fn report(&mut self, turn: &Turn<'_>, tasks: &Tasks, outbox: &mut Outbox) {
        let cluster = turn.cluster;
        let Some(own) = cluster.reports.of(&turn.own) else { return };

        for (key, failing) in &mut self.revisions {
            let Some(failure) = &mut failing.reported else { continue };
            failure.restoring = failure.restoring && is_restoring(tasks, key.0, failing.last_task);

            if own.start_failures.get(key) != Some(&*failure) {
                outbox.push(AgentAction::ReportStartFailure(*key, Some(failure.clone())));
            }
        }

        for key in own.start_failures.keys().filter(|key| self.reported(key).is_none()) {
            outbox.push(AgentAction::ReportStartFailure(*key, None));
        }
    }
}

/// Updates the conclusion about a revision and acts on it, or withdraws it so that the revision is tried again.
///
/// Returns `true` if the service's slots must fall back to the base revision.
fn review<'a>(
    turn: &Turn<'a>,
    (service, revision): (&'a Service, u64),
    failing: &mut Failing,
    tasks: &Tasks,
    restarts: &mut Restarts,
    failures: &mut FailedSlots,
    outbox: &mut Outbox,
) -> bool {
    let Turn { now, cluster, ref goals, .. } = *turn;
    let goal = goals.of(service);
    let Some(aim) = in_use(&goal, revision) else { return false };
    let evidence = Evidence::of(turn.own, service, revision, &goal, cluster);

    failing.cannot_restore = tasks
        .of_service(service.id)
        .any(|task| task.number > failing.last_task && task.report.state == TaskState::Failed && !task.has_run());
    if failing.conclude(now.mono, &evidence, &goal, revision) == Cause::Revision {
        for (slot, (direction, task)) in core::mem::take(&mut failing.trials) {
            failures.report_failed_slot((service.id, slot), direction, task, outbox);
        }
    }

    if failing.may_have_recovered(signs(turn, service, aim, failing.lacks_image), &evidence) {
        for restart in restarts.of_service(service.id).filter(|restart| restart.revision() == revision) {
            restart.skip_delay();
        }
        failing.retry(false);
        return false;
    }

    let spec = &service.spec;
    let stops_first = !spec.mode.is_job() && stops_first(service, &goal);
    let is_served = evidence.slots_here == 0 && evidence.slots_elsewhere >= spec.replicas as usize;
    let is_disruptive = stops_first && !spec.mode.is_global() && is_served;
    if failing.has_timed_out(now.mono, &evidence, is_disruptive) && !is_retrying(tasks, restarts, service.id, revision)
    {
        failing.retry(true);
        return false;
    }

    // While another node tries the update, the failed slots serve the previous revision. Once the new revision has
    // run here, it may have changed data that the previous revision cannot read.
    let is_waiting = failing.reported.as_ref().is_some_and(|now| now.cause == Cause::Unknown && !now.avoid);
    let has_run = tasks.of_service(service.id).any(|task| task.report.revision == revision && has_exited(&task.report));
    is_waiting && !has_run && !spec.mode.is_job()
}

fn signs(turn: &Turn<'_>, service: &Service, aim: Aim<'_>, lacks_image: bool) -> Signs {
    let cluster = turn.cluster;
    let own = cluster.reports.of(&turn.own);
    let image = &aim.task.image;
    let mut up = cluster.reports.iter().filter(|(node, _)| cluster.membership.is_up(node));

    Signs {
        is_blocked: own.is_some_and(|report| report.is_blocked(&service.id)),
        image_is_here: own.is_some_and(|report| has_image(report, image)),
        image_is_in_cluster: lacks_image && up.any(|(_, report)| has_image(report, image)),
    }
}

/// Returns `true` if a slot on this node is starting the revision, or waits for its restart delay to do so.
fn is_retrying(tasks: &Tasks, restarts: &Restarts, service: ServiceId, revision: u64) -> bool {
    let mut slots = restarts.iter().filter(|((id, _), _)| *id == service);
    let is_starting = |task: &Task| task.report.revision == revision && task.report.state < TaskState::Running;

    slots.any(|(_, restart)| restart.revision() == revision && restart.deadline().is_some())
        || tasks.of_service(service).any(is_starting)
}

/// Returns `true` if a slot of a service is still changing its task after the task numbered `failed` did not start.
/// Each slot gets one attempt, because the previous revision may keep failing too.
fn is_restoring(tasks: &Tasks, service: ServiceId, failed: u64) -> bool {
    let tasks = || tasks.values().filter(|task| task.report.service == service);
    let exited = tasks().filter(|task| matches!(task.report.state, TaskState::Complete | TaskState::Failed));
    let tried: BTreeSet<Slot> = exited.filter(|task| task.number > failed).map(Task::slot).collect();

    let mut changing = tasks().filter(|task| !task.report.state.is_final() && task.report.state != TaskState::Running);
    changing.any(|task| !tried.contains(&task.slot()))
}

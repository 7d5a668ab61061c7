//! Handles tasks that fail before their process starts.
//!
//! The error alone does not show whether the host or the revision is at fault, so the node reports the failure and
//! lets another node try. Only a fault of the revision counts against a rollout. See
//! `docs/internals/placement.md#nodes-that-cannot-start-a-service`.

mod evidence;
mod failing;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use self::evidence::Evidence;
pub(super) use self::evidence::{has_exited, has_image};
use self::failing::{Failing, Signs};
use super::rolling::{Goals, wake};
use super::task::Task;
use super::{Agent, AgentAction, Slot, single_writer};
use crate::clock::Now;
use crate::id::{NodeId, ServiceId, TaskId};
use crate::intent::model::service::{RestartCondition, RestartPolicy, Service};
use crate::limits::START_FAILURES_PER_NODE_MAX;
use crate::plan::StateRef;
use crate::plan::rollout::{Aim, Goal};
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
pub(super) struct StartFailures {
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
    pub(super) fn clear(&mut self, task: &Task) {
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
    pub(super) fn withdraw(&mut self) {
        self.revisions.clear();
    }

    fn reported(&self, key: &StartFailureKey) -> Option<&StartFailure> {
        self.revisions.get(key)?.reported.as_ref()
    }
}

/// Returns the spec of a revision, if slots may still start that revision.
fn in_use<'a>(goal: &Goal<'a>, revision: u64) -> Option<Aim<'a>> {
    [Some(goal.target), goal.base].into_iter().flatten().find(|aim| aim.revision == revision)
}

/// Returns `true` if a slot of a service is still changing its task after the task numbered `failed` did not start.
/// Each slot gets one attempt, because the previous revision may keep failing too.
fn is_restoring(tasks: &BTreeMap<TaskId, Task>, service: ServiceId, failed: u64) -> bool {
    let tasks = || tasks.values().filter(|task| task.report.service == service);
    let exited = tasks().filter(|task| matches!(task.report.state, TaskState::Complete | TaskState::Failed));
    let tried: BTreeSet<Slot> = exited.filter(|task| task.number > failed).map(Task::slot).collect();

    let mut changing = tasks().filter(|task| !task.report.state.is_final() && task.report.state != TaskState::Running);
    changing.any(|task| !tried.contains(&task.slot()))
}

impl Agent {
    /// Handles a task that has failed before its process started. The next reconciliation counts the failure.
    pub(super) fn failed_to_start(&mut self, now: Now, id: TaskId, exit_code: Option<i32>, error: String) {
        let lacks_image = self.tasks.get(&id).is_some_and(|task| task.report.state < TaskState::Starting);
        if let Some(task) = self.finish(now, id, false, exit_code, error) {
            self.start_failures.new.push(FailedStart { at: now, task, lacks_image });
        }
    }

    /// Returns `true` if running tasks must not be replaced with a revision, because this host may be unable to start
    /// it.
    ///
    /// A conclusion that has just changed applies until the report has changed too. Before that, the watermark still
    /// passes over this node's slots, and lacks their failures.
    pub(super) fn suspends_update(&self, cluster: StateRef<'_>, service: ServiceId, revision: u64) -> bool {
        let key = (service, revision);
        let published = cluster.reports.of(&self.own).and_then(|report| report.start_failures.get(&key));
        [self.start_failures.reported(&key), published].into_iter().flatten().any(|one| one.cause != Cause::Revision)
    }

    /// Ends a slot's restart delay if its last task has failed on another host that is known to be faulty.
    ///
    /// With a growing delay, a slot would not get past several faulty hosts before the first of them is tried again.
    pub(super) fn skip_delay_of_faulty_host(&mut self, cluster: StateRef<'_>, slot: Slot) {
        let Some(restart) = self.slots.get_mut(&slot).filter(|restart| restart.deadline().is_some()) else { return };
        let key = (slot.0, restart.revision());
        let has_caused_delay = |(node, report): (&NodeId, &NodeReport)| {
            *node != self.own
                && report.start_failures.get(&key).is_some_and(|failure| failure.cause == Cause::Host)
                && report.attempts.get(&(slot.0, slot.1, key.1)) == Some(restart.past())
        };

        if self.start_failures.reported(&key).is_none() && cluster.reports.iter().any(has_caused_delay) {
            restart.skip_delay();
        }
    }

    /// Counts the new start failures, and reviews the conclusions about all revisions that cannot start.
    pub(super) fn watch_start_failures<'a>(&mut self, now: Now, cluster: StateRef<'a>, goals: &mut Goals<'a>) {
        self.start_failures.revisions.retain(|(id, revision), failing| {
            cluster.intent.service(id).is_some_and(|service| {
                let is_same_rollout = service.rollout.map(|rollout| rollout.id) == failing.rollout;
                is_same_rollout && in_use(&goals.of(service), *revision).is_some()
            })
        });

        for failed in core::mem::take(&mut self.start_failures.new) {
            self.count_failed_start(cluster, goals, &failed);
        }

        let mut revisions = core::mem::take(&mut self.start_failures.revisions);
        for ((id, revision), failing) in revisions.iter_mut().filter(|(_, failing)| failing.is_due) {
            let Some(service) = cluster.intent.service(id) else { continue };
            self.review(now, cluster, goals, service, *revision, failing);
            wake(&mut self.wake_at, now.mono + POLL_INTERVAL);
        }
        self.start_failures.revisions = revisions;
    }

    fn count_failed_start<'a>(&mut self, cluster: StateRef<'a>, goals: &mut Goals<'a>, failed: &FailedStart) {
        let FailedStart { at, task, lacks_image } = failed;
        let revision = task.report.revision;
        let key = (task.report.service, revision);
        let revisions = &mut self.start_failures.revisions;

        let has_room = revisions.len() < START_FAILURES_PER_NODE_MAX || revisions.contains_key(&key);
        let is_tracked = |service: &&'a Service| has_room && in_use(&goals.of(service), revision).is_some();
        let Some(service) = cluster.intent.service(&key.0).filter(is_tracked) else { return self.count(*at, task) };

        let evidence = Evidence::of(self.own, service, revision, &goals.of(service), cluster);
        let failing = revisions.entry(key).or_insert_with(|| Failing::new(service.rollout.map(|rollout| rollout.id)));
        failing.add(at.mono, task, *lacks_image);

        let policy = task.restart;
        let is_limited = policy.condition == RestartCondition::None || policy.attempts_max.is_some();
        let is_costly = is_limited || policy.delay(1) > DELAY_MAX;
        let is_known = failing.was_retried || evidence.fails_elsewhere;
        // Unlike the count, the slot's history survives a restart of the daemon.
        let earlier_exits = self.slots.get(&task.slot()).map_or(0, |restart| restart.past().in_a_row);
        let is_repeated = failing.count >= FAILURES_MAX || earlier_exits >= u64::from(FAILURES_MAX);
        failing.is_due |= is_repeated || is_costly || is_known || !evidence.has_alternative();

        // A faulty host must not use up the last attempt of a slot that another node could run.
        let may_be_host = evidence.starts_elsewhere || !evidence.fails_elsewhere;
        let policy = if may_be_host && evidence.has_alternative() && !failing.is_stranded {
            RestartPolicy { condition: RestartCondition::OnFailure, attempts_max: None, ..policy }
        } else {
            policy
        };
        self.schedule_restart(*at, task, &policy);
    }

    /// Updates the conclusion about a revision and acts on it, or withdraws it so that the revision is tried again.
    fn review<'a>(
        &mut self,
        now: Now,
        cluster: StateRef<'a>,
        goals: &mut Goals<'a>,
        service: &'a Service,
        revision: u64,
        failing: &mut Failing,
    ) {
        let goal = goals.of(service);
        let Some(aim) = in_use(&goal, revision) else { return };
        let evidence = Evidence::of(self.own, service, revision, &goal, cluster);

        failing.cannot_restore = self
            .tasks_of(service.id)
            .any(|task| task.number > failing.last_task && task.report.state == TaskState::Failed && !task.has_run());
        if failing.conclude(now.mono, &evidence, &goal, revision) == Cause::Revision {
            for (slot, (direction, task)) in core::mem::take(&mut failing.trials) {
                self.report_failed_slot((service.id, slot), direction, task);
            }
        }

        if failing.may_have_recovered(self.signs(cluster, service, aim, failing.lacks_image), &evidence) {
            let slots = self.slots.range_mut((service.id, 0)..=(service.id, u32::MAX));
            for (_, restart) in slots.filter(|(_, restart)| restart.revision() == revision) {
                restart.skip_delay();
            }
            return failing.retry(false);
        }

        let spec = &service.spec;
        let stops_first = !spec.mode.is_job() && single_writer::stops_first(service, &goal);
        let is_served = evidence.slots_here == 0 && evidence.slots_elsewhere >= spec.replicas as usize;
        let is_disruptive = stops_first && !spec.mode.is_global() && is_served;
        if failing.has_timed_out(now.mono, &evidence, is_disruptive) && !self.is_retrying(service.id, revision) {
            return failing.retry(true);
        }

        // While another node tries the update, the failed slots serve the previous revision. Once the new revision has
        // run here, it may have changed data that the previous revision cannot read.
        let is_waiting = failing.reported.as_ref().is_some_and(|now| now.cause == Cause::Unknown && !now.avoid);
        let has_run =
            self.tasks_of(service.id).any(|task| task.report.revision == revision && has_exited(&task.report));
        if is_waiting && !has_run && !spec.mode.is_job() {
            goals.fall_back(service.id);
        }
    }

    fn signs(&self, cluster: StateRef<'_>, service: &Service, aim: Aim<'_>, lacks_image: bool) -> Signs {
        let own = cluster.reports.of(&self.own);
        let image = &aim.task.image;
        let mut up = cluster.reports.iter().filter(|(node, _)| cluster.membership.is_up(node));

        Signs {
            is_blocked: own.is_some_and(|report| report.is_blocked(&service.id)),
            image_is_here: own.is_some_and(|report| has_image(report, image)),
            image_is_in_cluster: lacks_image && up.any(|(_, report)| has_image(report, image)),
        }
    }

    /// Returns `true` if a slot on this node is starting the revision, or waits for its restart delay to do so.
    fn is_retrying(&self, service: ServiceId, revision: u64) -> bool {
        let mut slots = self.slots.range((service, 0)..=(service, u32::MAX));
        let is_starting = |task: &Task| task.report.revision == revision && task.report.state < TaskState::Running;

        slots.any(|(_, restart)| restart.revision() == revision && restart.deadline().is_some())
            || self.tasks_of(service).any(is_starting)
    }

    fn tasks_of(&self, service: ServiceId) -> impl Iterator<Item = &Task> {
        self.tasks.values().filter(move |task| task.report.service == service)
    }

    /// Brings the start failures in this node's report up to date. Runs after this turn's tasks have been started.
    pub(super) fn report_start_failures(&mut self, cluster: StateRef<'_>) {
        let Some(own) = cluster.reports.of(&self.own) else { return };

        for (key, failing) in &mut self.start_failures.revisions {
            let Some(failure) = &mut failing.reported else { continue };
            failure.restoring = failure.restoring && is_restoring(&self.tasks, key.0, failing.last_task);

            if own.start_failures.get(key) != Some(&*failure) {
                self.actions.push_back(AgentAction::ReportStartFailure(*key, Some(failure.clone())));
            }
        }

        for key in own.start_failures.keys().filter(|key| self.start_failures.reported(key).is_none()) {
            self.actions.push_back(AgentAction::ReportStartFailure(*key, None));
        }
    }
}

//! Decides whether this node may start a slot that another node may still be running, or that may no longer be wanted.
//!
//! The rule is not part of the plan, so plans stay equal. See `docs/internals/membership.md#nodes-without-a-majority`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use super::absences::Absences;
use crate::agent::outbox::{AgentAction, Outbox};
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::Slot;
use crate::agent::turn::Turn;
use crate::clock::Instant;
use crate::id::{NodeId, ServiceId};
use crate::intent::Intent;
use crate::intent::key::Key;
use crate::intent::model::node::Availability;
use crate::intent::model::service::mounts::MountClass;
use crate::intent::model::service::{PARTITION_LABEL, Service, TaskSpec};
use crate::intent::model::verbatim::{FAILOVER_DELAY_MIN, failover_delay};
use crate::membership::member::MemberState;
use crate::mutation::{self, Mutation};
use crate::plan::{self, StateRef};
use crate::reports::NodeReport;
use crate::reports::standing::Standing;
use crate::reports::task::TaskState;

/// How long a node that has booted alone waits for a late link, before it starts the tasks that are its own.
const LINK_WAIT: Duration = Duration::from_secs(30);

/// A node that is cut off declares its neighbours down before it has probed the other members. While its probes lack
/// replies, it waits this long to find out whether it still has a majority.
const DOUBT_MAX: Duration = Duration::from_secs(20);

/// How long a node without a majority starts no job after a member has returned. When a partition heals, a manager
/// can lose its majority for a moment, and the jobs that it started on the other side then look like this side's.
const RETURN_WAIT: Duration = Duration::from_secs(2);

/// How long a node may be down and still keep its tasks. After a silence of [`FAILOVER_DELAY_MIN`], it can take
/// another five seconds until the node is dialled again.
const STAND_IN_TIME: Duration = Duration::from_secs(20);

#[derive(Clone, Debug, Default)]
pub(crate) struct Takeover {
    /// The time of the first reconciliation.
    began: Option<Instant>,
    /// The services that existed at that time.
    known_at_start: BTreeSet<ServiceId>,
    /// Whether this daemon has had a majority. Its tasks from before the boot then no longer show what is its own.
    had_majority: bool,
    /// The number of other members that are up, and when it last grew.
    others_up_count: usize,
    returned_at: Option<Instant>,
    /// The slots that have had a live task under this daemon, and have stayed on this node since.
    resident: BTreeSet<Slot>,
    /// The slots that move here from a node on the same side of a partition.
    handed_over: BTreeSet<Slot>,
    /// The services as they were when this node started or lost the majority. `None` while it has a majority.
    inherited: Option<BTreeMap<ServiceId, Inherited>>,
    /// The slots that had a live task on a node that has been down for less than the failover delay.
    delayed: BTreeSet<Slot>,
    /// The slots that had a live task on a node that has just gone down, and until when a replacement is a stand-in.
    expected: BTreeMap<Slot, Instant>,
    /// The slots that this node ran until it shut down. A shutdown removes the containers, so nothing else shows that.
    pub(crate) stopped_slots: BTreeSet<Slot>,
}

#[derive(Clone, Copy, Debug)]
struct Inherited {
    version: u64,
    revision: u64,
}

impl Takeover {
    /// Forgets that a slot belongs to this side of a partition.
    pub(crate) fn give_up(&mut self, slot: Slot) {
        self.resident.remove(&slot);
        self.handed_over.remove(&slot);
    }

    /// Records that a slot has started a task here.
    pub(crate) fn settle(&mut self, slot: Slot) {
        self.resident.insert(slot);
    }

    /// Returns `true` if a slot has had a live task under this daemon, and has stayed on this node since.
    pub(crate) fn is_resident(&self, slot: Slot) -> bool {
        self.resident.contains(&slot)
    }

    /// Returns `true` if a new task of a slot is a [stand-in](crate::reports::task::TaskReport::is_stand_in).
    pub(crate) fn needs_stand_in(&self, slot: Slot) -> bool {
        self.expected.contains_key(&slot)
    }

    /// Returns the time of the first reconciliation, if a service existed at that time.
    pub(crate) fn known_since(&self, service: &ServiceId) -> Option<Instant> {
        self.began.filter(|_| self.known_at_start.contains(service))
    }

    /// Records the current services, to distinguish them from those that operators write on this side later.
    pub(crate) fn inherit(&mut self, intent: &Intent) {
        let services = intent.services().map(|it| (it.id, Inherited { version: it.version, revision: it.revision }));
        self.inherited = Some(services.collect());
    }

    pub(crate) fn watch(&mut self, turn: &Turn<'_>, tasks: &mut Tasks, absences: &Absences, outbox: &mut Outbox) {
        let Turn { now, cluster, .. } = *turn;
        if self.began.is_none() {
            self.began = Some(now.mono);
            self.known_at_start = cluster.intent.services().map(|service| service.id).collect();
        }
        self.watch_down_members(turn, tasks, absences);
        self.await_first_reports(turn, tasks);
        self.confirm_stand_ins(turn, tasks, outbox);
        report_flapping(turn, absences, outbox);

        let others_up_count = cluster.membership.others_up().len();
        if core::mem::replace(&mut self.others_up_count, others_up_count) < others_up_count {
            self.returned_at = Some(now.mono);
        }

        for slots in [&mut self.resident, &mut self.handed_over] {
            slots.retain(|slot| cluster.plan.assignments.get(slot) == Some(&turn.own));
        }
        for task in tasks.values() {
            // A task that only prepares, or that has given up its slot, does not make the slot this node's own.
            let holds_slot = !task.report.state.is_final() && !task.is_preparation && task.emergency().is_none();
            if holds_slot && !tasks.has_already_exited(&task.report.id) {
                self.resident.insert(task.slot());
            }
        }

        let is_leaving = cluster.membership.own().meta.leaving;
        let live = tasks.values().filter(|task| task.report.state < TaskState::Stopping);
        if is_leaving {
            // A node that shuts down stops the tasks that no other node can take.
            let slots = live.map(|task| task.slot());
            self.stopped_slots.extend(slots.filter(|slot| cluster.plan.assignments.get(slot).is_none()));

            // The shutdown can leave the other nodes a majority, and they may then start a writer elsewhere.
            let is_witnessed = !cluster.reports.standing(&turn.own).is_isolated() && others_up_count > 0;
            if is_witnessed {
                self.stopped_slots.retain(|(id, _)| {
                    cluster.intent.service(id).is_some_and(|service| {
                        service.spec.needs(&service.spec.task, cluster.intent.claims()).is_none()
                    })
                });
            }
        } else {
            // From now on, the end of this task shows whether the slot has been handed over.
            for task in live.filter(|task| !task.is_preparation) {
                self.stopped_slots.remove(&task.slot());
            }
        }

        if !cluster.reports.standing(&turn.own).is_isolated() {
            if !self.had_majority && !is_leaving {
                self.stopped_slots.clear();
            }
            self.had_majority = true;
            self.inherited = None;
            self.handed_over.clear();
            return;
        }
        if self.inherited.is_none() {
            self.inherit(cluster.intent);
        }

        let side = cluster.membership.others_up().iter().filter(|node| is_on_this_side(cluster, node));
        for task in side.filter_map(|node| cluster.reports.of(node)).flat_map(|report| report.tasks.values()) {
            let slot = (task.service, task.slot);
            if task.state == TaskState::Running && cluster.plan.assignments.get(&slot) == Some(&turn.own) {
                self.handed_over.insert(slot);
            }
        }
    }

    /// Returns `false` if a slot must not start here because of other nodes that may run it.
    pub(crate) fn allows(
        &self,
        turn: &Turn<'_>,
        tasks: &Tasks,
        service: &Service,
        slot: Slot,
        task: &TaskSpec,
    ) -> bool {
        let belongs_here = self.resident.contains(&slot) || self.handed_over.contains(&slot);
        belongs_here || (!self.delayed.contains(&slot) && self.is_allowed_by_standing(turn, tasks, service, slot, task))
    }

    fn is_allowed_by_standing(
        &self,
        turn: &Turn<'_>,
        tasks: &Tasks,
        service: &Service,
        slot: Slot,
        task: &TaskSpec,
    ) -> bool {
        let Turn { now, cluster, .. } = *turn;
        let standing = cluster.reports.standing(&turn.own);
        if !standing.is_isolated() {
            return true;
        }

        let is_unclaimed = service.spec.runs_on_both_sides() || is_tied_to_this_side(cluster, service, slot.1, task);
        let is_guarded =
            !service.spec.labels.contains_key(PARTITION_LABEL) && !mutation::on(Mutation::MinorityTakesAll);

        // A service that is new here may exist on the other side as well, so even a command starts no writer.
        // Constraints alone prove nothing either, because the other side may run the writer under earlier ones.
        let is_own_writer =
            || is_unclaimed && (has_own_volume(turn, service, slot.1) || self.ran_here_last(tasks, slot));
        if is_guarded && service.spec.needs(task, cluster.intent.claims()).is_some() && !is_own_writer() {
            return false;
        }
        if is_guarded && !is_unclaimed && service.spec.mode.is_job() {
            let are_members_returning = self.returned_at.is_some_and(|at| now.mono.since(at) < RETURN_WAIT);
            return self.is_requested_here(cluster, service) && !are_members_returning;
        }
        if self.is_requested_here(cluster, service) {
            return true;
        }

        let has_waited = self.began.is_some_and(|began| now.mono.since(began) >= LINK_WAIT);
        let is_own = || !self.had_majority && self.ran_here_last(tasks, slot);
        standing == Standing::Minority || (has_waited && (is_unclaimed || is_own()))
    }

    /// Returns `true` if a manager on this side has written the service, or has started this run of a job.
    fn is_requested_here(&self, cluster: StateRef<'_>, service: &Service) -> bool {
        let is_changed = match self.inherited.as_ref().and_then(|services| services.get(&service.id)) {
            Some(inherited) if service.spec.mode.is_job() => inherited.revision != service.revision,
            Some(inherited) => inherited.version != service.version,
            None => true,
        };

        let key = if service.scheduled.is_some() { Key::runs(&service.id) } else { Key::service(&service.spec.name) };
        let mut authors = cluster.intent.versions(&key).iter().map(|version| version.dot.actor);
        is_changed
            && authors.any(|author| {
                cluster.membership.is_running(&author.node, author.epoch) && is_on_this_side(cluster, &author.node)
            })
    }

    /// Returns `true` if this node has had a task in the slot, and did not hand the slot over.
    pub(crate) fn ran_here_last(&self, tasks: &Tasks, slot: Slot) -> bool {
        let tasks = tasks.values().filter(|task| task.slot() == slot && !task.is_preparation);
        let last = tasks.max_by_key(|task| task.number);
        self.stopped_slots.contains(&slot) || last.is_some_and(|task| task.report.state != TaskState::Shutdown)
    }

    /// Records the slots that are still here when a shutdown stops waiting for other nodes to take them over.
    pub(crate) fn remember_own_slots(&mut self, tasks: &Tasks) {
        // A node that has had no majority since its boot may still be waiting to start its earlier tasks again.
        for task in tasks.values() {
            let is_waiting = !self.had_majority && task.report.state == TaskState::Failed;
            if task.report.state < TaskState::Stopping || is_waiting {
                self.stopped_slots.insert(task.slot());
            }
        }
    }

    /// Finds the slots of the members that have just gone down, and decides which of them wait for their nodes.
    fn watch_down_members(&mut self, turn: &Turn<'_>, tasks: &Tasks, absences: &Absences) {
        let Turn { now, cluster, .. } = *turn;
        self.delayed.clear();
        self.expected.retain(|_, until| *until > now.mono);

        let configured = failover_delay(&cluster.intent.settings().verbatim);
        let mut delay = configured;
        if cluster.membership.doubts_itself() && cluster.reports.standing(&turn.own) == Standing::Majority {
            delay = delay.max(DOUBT_MAX);
        }

        let recent = absences.since.iter().filter(|(_, since)| now.mono.since(**since) < delay.max(STAND_IN_TIME));
        let mut recent = recent.filter(|(node, _)| may_return(cluster, node)).peekable();
        if recent.peek().is_none() || is_taken_over(cluster) || mutation::on(Mutation::FailoverDelayIgnored) {
            return;
        }

        let flapping = absences.flapping();
        for (node, since) in recent {
            let absence = now.mono.since(*since);
            let delay = if flapping.contains(node) { delay.max(FAILOVER_DELAY_MIN) } else { delay };
            let report = cluster.reports.of(node);
            let (slots, is_delayed): (Vec<Slot>, _) = match report {
                Some(report) => {
                    let live = report.tasks.values().filter(|task| task.state < TaskState::Stopping);
                    (live.map(|task| (task.service, task.slot)).collect(), absence < delay)
                }
                None => (self.unaccounted_slots(turn), absence < delay && !configured.is_zero()),
            };

            for slot in slots {
                // To a new daemon, every member seems to have just gone down, even if its slots moved here long ago.
                let keeps_data = absence < FAILOVER_DELAY_MIN
                    && leaves_data(cluster, report, &slot.0)
                    && !self.ran_here_last(tasks, slot);
                if is_delayed || keeps_data {
                    self.delayed.insert(slot);
                }
                if absence < STAND_IN_TIME {
                    self.expected.insert(slot, *since + STAND_IN_TIME);
                }
            }
        }
    }

    /// Delays the slots that write to their host while the cluster starts, until each member has said what it ran.
    ///
    /// A scratch directory is no reason to wait for a lost node, but it is one not to move when all nodes return.
    fn await_first_reports(&mut self, turn: &Turn<'_>, tasks: &Tasks) {
        let Turn { now, cluster, .. } = *turn;
        let is_starting = self.began.is_some_and(|began| now.mono.since(began) < FAILOVER_DELAY_MIN);
        let mut expected = cluster.membership.insiders().filter(|it| it.state.is_up() || may_return(cluster, &it.id));
        if !is_starting || expected.all(|member| cluster.reports.of(&member.id).is_some()) || is_taken_over(cluster) {
            return;
        }

        for slot in self.unaccounted_slots(turn) {
            let Some(service) = cluster.intent.service(&slot.0).filter(|it| !it.spec.allows_moves()) else { continue };
            let mut mounts = service.spec.task.container.classified();
            if mounts.any(|(mount, class)| class == MountClass::HostObject && mount.keeps_writes())
                && !self.ran_here_last(tasks, slot)
            {
                self.delayed.insert(slot);
            }
        }
    }

    /// Makes ordinary tasks of the stand-ins whose predecessors have not returned in time.
    fn confirm_stand_ins(&self, turn: &Turn<'_>, tasks: &mut Tasks, outbox: &mut Outbox) {
        let cluster = turn.cluster;
        for task in tasks.values_mut().filter(|task| task.report.is_stand_in) {
            if let Some(until) = self.expected.get(&task.slot()) {
                outbox.wake(*until);
            } else if cluster.plan.assignments.get(&task.slot()) == Some(&turn.own) {
                task.report.is_stand_in = false;
                outbox.report(&task.report);
            }
        }
    }

    /// Returns the slots that a missing node may run, if its report was lost because all other daemons have restarted.
    fn unaccounted_slots(&self, turn: &Turn<'_>) -> Vec<Slot> {
        let cluster = turn.cluster;
        let is_reported = |(service, slot): Slot| {
            cluster
                .reports
                .iter()
                .any(|(_, report)| report.tasks_in(service, slot..=slot).any(|task| task.state != TaskState::Shutdown))
        };
        let could_run_there = |(id, slot): Slot| {
            let service = cluster.intent.service(&id).filter(|_| self.known_at_start.contains(&id));
            service.is_some_and(|it| it.scheduled.is_none() && !is_tied_to_this_side(cluster, it, slot, &it.spec.task))
        };
        cluster.plan.assignments.of(&turn.own).filter(|slot| !is_reported(*slot) && could_run_there(*slot)).collect()
    }
}

/// Returns `true` if a member is down, and would keep its tasks if it returned.
fn may_return(cluster: StateRef<'_>, node: &NodeId) -> bool {
    let is_drained = cluster.intent.nodes().get(node).is_some_and(|it| it.spec.availability == Availability::Drain);
    !is_drained && cluster.membership.members().get(node).is_some_and(|member| member.state == MemberState::Down)
}

/// Returns `true` if a replacement on another node would start without the data of a service's task on a node, because
/// the cluster's format has no claims for that data.
fn leaves_data(cluster: StateRef<'_>, report: Option<&NodeReport>, id: &ServiceId) -> bool {
    let Some(service) = cluster.intent.service(id).filter(|service| !service.spec.allows_moves()) else { return false };
    let is_reported = report.is_some_and(|report| report.anonymous_data.contains(id));
    plan::is_pinned_by_data(cluster.intent, service) || (is_reported && !cluster.intent.has_homes())
}

/// Returns `true` if a member that is up lacks a majority too. Other such members may not have been probed yet.
fn is_on_this_side(cluster: StateRef<'_>, node: &NodeId) -> bool {
    cluster.reports.is_confirmed(node) && cluster.reports.standing(node).is_isolated()
}

/// Returns `true` if an operator has confirmed on a manager that the missing members are off.
pub(crate) fn is_taken_over(cluster: StateRef<'_>) -> bool {
    let up = cluster.membership.members().values().filter(|member| member.state.is_up());
    let mut trusted = up.filter(|it| it.id == cluster.membership.own().id || plan::manages(cluster.intent, it));
    trusted.any(|member| cluster.reports.standing(&member.id) == Standing::TakenOver)
}

/// Returns `true` if no node on the other side of a partition could run a slot that is assigned here.
fn is_tied_to_this_side(cluster: StateRef<'_>, service: &Service, slot: u32, task: &TaskSpec) -> bool {
    service.spec.mode.is_global()
        || !cluster.intent.claims().of_slot(service, task, slot).is_empty()
        || !cluster.could_run_on_other_side(&service.id)
}

fn report_flapping(turn: &Turn<'_>, absences: &Absences, outbox: &mut Outbox) {
    let cluster = turn.cluster;
    if let Some(deadline) = absences.deadline() {
        outbox.wake(deadline);
    }

    let flapping = absences.flapping();
    if !cluster.reports.flapping(&turn.own).eq(&flapping) {
        outbox.push(AgentAction::ReportFlapping(flapping));
    }
}

/// Returns `true` if the slot needs data on this node, which the others give up only with `--force`.
pub(crate) fn has_own_volume(turn: &Turn<'_>, service: &Service, slot: u32) -> bool {
    let cluster = turn.cluster;
    let task = &service.spec.task;
    cluster.intent.claims().of_slot(service, task, slot).iter().any(|(_, holder)| *holder == turn.own)
}

//! Compares the local tasks with the plan, and decides which tasks to stop, replace, start and forget.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use super::handover::{self, Decision};
use super::restart::STABLE;
use super::rolling::{Goals, wake};
use super::room::is_crowded;
use super::task::{Task, Trial};
use super::wait::Candidate;
use super::{Agent, AgentAction, Slot, block, constraints, single_writer};
use crate::address::{Addresses, Block};
use crate::clock::Now;
use crate::id::{NodeId, TaskId};
use crate::intent::model::service::generic::Supplies;
use crate::intent::model::service::volume_template::TemplateValues;
use crate::intent::model::service::{Service, TaskSpec};
use crate::intent::model::verbatim::finished_tasks_kept;
use crate::io::{Event, TaskCommand, TaskOrder};
use crate::limits::TASKS_PER_NODE_MAX;
use crate::mutation::{self, Mutation};
use crate::plan::StateRef;
use crate::plan::plugins::Plugins;
use crate::plan::rollout::Aim;
use crate::reports::task::{TaskReport, TaskState};
use crate::reports::waits::{Wait, Waits};

/// How long a node waits for competing claims before it assigns addresses from a newly claimed block.
const CLAIM: Duration = Duration::from_secs(1);

/// The properties of a task that is about to start.
pub(super) struct Launch<'a> {
    pub(super) aim: Aim<'a>,
    pub(super) trial: Option<Trial>,
    pub(super) resources: Supplies,
    /// Whether the slot stays on this node when the task exits.
    pub(super) pinned: bool,
    pub(super) is_preparation: bool,
}

impl Agent {
    /// Returns this node's block if it has an IPv4 range. Claims a block if the node has none or has lost its block.
    pub(super) fn settle_block(&mut self, now: Now, cluster: StateRef<'_>) -> Option<Block> {
        let own = cluster.intent.block_of(&self.own);
        if let Some(lost) = self.claimed.filter(|_| self.claimed != own)
            && let Some((_, to)) = cluster.intent.blocks().find(|(number, node)| *number == lost && *node != self.own)
        {
            self.actions.push_back(AgentAction::Notify(Event::BlockLost { to }));
        }
        self.claimed = own;

        let taken = || cluster.intent.blocks().map(|(number, _)| number).collect();
        if own.is_none()
            && let Some(number) = block::choose(&self.own, cluster.plan.pool, &taken(), &self.avoided_blocks)
        {
            self.actions.push_back(AgentAction::ClaimBlock(number));
            self.block_due = now.mono + CLAIM;
        }

        cluster.plan.blocks.get(&self.own).copied().filter(|block| block.v4.is_some())
    }

    /// Asks for the confirmations that local slots are waiting for. A task that moves away waits until its new node
    /// has confirmed its report, because that node may have restarted since it sent the report.
    pub(super) fn await_successors(&mut self, cluster: StateRef<'_>) {
        let live = self.tasks.values().filter(|task| task.report.state == TaskState::Running);
        let nodes =
            live.filter_map(|task| cluster.plan.assignments.get(&task.slot())).filter(|node| **node != self.own);
        let unconfirmed = |node: &&NodeId| cluster.membership.is_up(node) && !cluster.reports.is_confirmed(node);
        let mut awaited: BTreeSet<NodeId> = nodes.filter(unconfirmed).copied().collect();
        awaited.extend(&self.single_writer.unconfirmed);

        let fresh = awaited.difference(&self.awaited).copied();
        self.actions.extend(fresh.map(AgentAction::AskConfirmation));
        self.awaited = awaited;
    }

    /// Stops the live tasks that are no longer wanted, and all but the best task in each slot. In a start-first
    /// update, the old task keeps running until the new task has run long enough.
    pub(super) fn stop_unwanted<'a>(
        &mut self,
        now: Now,
        cluster: StateRef<'a>,
        block: Option<Block>,
        goals: &mut Goals<'a>,
    ) {
        for (slot, ids) in self.live() {
            let service = cluster.intent.service(&slot.0);
            if cluster.intent.is_frozen(&slot.0) && cluster.membership.is_up(&self.own) {
                continue;
            }

            let aim = service.map(|service| {
                let before = self.revision_of(&slot, goals.of(service).target.revision);
                goals.aim(service, slot.1, before).revision
            });

            let mut kept: Vec<(TaskId, u64, TaskState)> = Vec::new();
            let mut unwanted: Vec<TaskId> = Vec::new();
            for id in ids {
                if self.tasks[&id].report.state == TaskState::Stopping {
                    continue;
                }
                let decision = self.decide(now, &self.tasks[&id], cluster, block, goals);
                if self.is_due_to_stop(now, &id, decision) {
                    unwanted.push(id);
                } else {
                    let report = &self.tasks[&id].report;
                    kept.push((id, report.revision, report.state));
                }
            }

            // The best task may have exited while the daemon was down, and the other task must then stay.
            let is_undecided = kept.iter().any(|(id, ..)| self.already_exited.contains(id));

            // If a start-first update is replaced, the task that has worked stays, and the unproven task goes.
            let base = service.and_then(|service| goals.of(service).base).map(|base| base.revision);
            kept.sort_by_key(|&(id, revision, state)| {
                core::cmp::Reverse((Some(revision) == aim, state, Some(revision) == base, id))
            });
            let predecessor = match (kept.as_slice(), service) {
                ([best, others @ ..], Some(service)) if Some(best.1) == aim && !others.is_empty() => {
                    let runs = |other: &&(TaskId, u64, TaskState)| other.1 != best.1 && other.2 == TaskState::Running;
                    let watch = goals.probation(service);
                    others
                        .iter()
                        .find(runs)
                        .filter(|_| !self.takes_over(now, &best.0, watch))
                        .map(|predecessor| predecessor.0)
                }
                _ => None,
            };

            if !is_undecided {
                unwanted.extend(kept.iter().skip(1).map(|(id, ..)| *id).filter(|id| Some(*id) != predecessor));
            }
            for id in unwanted {
                self.stop(now, id, cluster);
            }

            // Claim the task's volumes again, in case an operator who did not know about the task has released them.
            let Some(service) = service else { continue };
            for spec in kept.iter().filter_map(|(_, revision, _)| task_spec(service, *revision)) {
                self.claim_volumes(cluster, service, slot.1, spec);
            }
        }
    }

    /// Decides whether to keep one live task. [`Self::replace_outdated`] handles outdated revisions.
    fn decide<'a>(
        &self,
        now: Now,
        task: &Task,
        cluster: StateRef<'a>,
        block: Option<Block>,
        goals: &mut Goals<'a>,
    ) -> Decision {
        let report = &task.report;
        let service = cluster.intent.service(&report.service).filter(|service| service.spec.has_slot(report.slot));
        let at_home = block.is_some_and(|block| holds(&block, &report.addresses));
        let Some(service) = service.filter(|_| at_home || mutation::on(Mutation::LostBlockKept)) else {
            return Decision::Stop;
        };

        let job = service.spec.mode.is_job();
        if job && (report.revision != service.revision || cluster.intent.is_completed(service, report.slot)) {
            return Decision::Stop;
        }

        // Placement follows only the volumes of the target, so it never moves an outdated task off a stale copy.
        let is_outdated = report.revision != goals.of(service).target.revision;
        if is_outdated && !service.spec.mode.is_global() && self.has_lost_volume(task, cluster) {
            return Decision::Stop;
        }

        // The run of a scheduled job has ended while this node was considered down. Its task may still finish.
        if service.is_idle() && report.state == TaskState::Running && !self.is_evacuating(cluster) {
            return Decision::Keep;
        }

        // A job works as soon as its process has started, even if its image has a health check that never passes.
        let is_working_job = job && report.state >= TaskState::Starting && !is_live_elsewhere(task.slot(), cluster);

        match cluster.plan.assignments.get(&task.slot()) {
            // The slot's old node has returned in time, and the update has still not reached the slot.
            Some(_) if report.is_stand_in && self.awaits_turn_elsewhere(service, report.slot, cluster, goals) => {
                Decision::StopSoon
            }
            Some(node) if *node == self.own || mutation::on(Mutation::DoublePlacement) => Decision::Keep,
            Some(node)
                if constraints::awaits_turn(&self.own, report, service, cluster, goals)
                    && (has_stand_in(node, task.slot(), cluster)
                        || !self.is_succeeded(node, task, cluster, service, goals)) =>
            {
                Decision::Keep
            }
            // A task that stops first cannot be kept if the move turns out to be a mistake.
            Some(node)
                if handover::is_claim_stale(node, task, cluster)
                    && single_writer::exits_before_move(task, cluster, service, &goals.of(service))
                    && !self.must_go(report, cluster) =>
            {
                Decision::Keep
            }
            Some(_) if service.spec.is_fenced() && !is_working_job && !mutation::on(Mutation::FenceIgnored) => {
                Decision::Stop
            }
            Some(_) if mutation::on(Mutation::BreakBeforeMake) => Decision::Stop,
            // The old task keeps the slot here if the move is called off, as it is when another slot restarts.
            Some(_) if report.state < TaskState::Running && self.runs_slot(task.slot()) => Decision::StopSoon,
            Some(_) if report.state < TaskState::Running && !is_working_job => Decision::Stop,
            Some(node) if self.is_succeeded(node, task, cluster, service, goals) => Decision::StopSoon,
            // No other node starts a job's slot while the slot runs here.
            Some(_) if job && self.must_go(report, cluster) => Decision::Stop,
            Some(node) if !job && single_writer::exits_before_move(task, cluster, service, &goals.of(service)) => {
                self.decide_writer(now, task, node, cluster, service, goals)
            }
            // The slot may come back at once, even because of a report or a claim that this node makes in this turn.
            Some(node)
                if is_crowded(node, cluster) && (self.must_go(report, cluster) || self.exceeds(cluster, service)) =>
            {
                Decision::StopSoon
            }
            // The new node does not run the slot yet.
            Some(_) => Decision::Keep,
            None if report.state < TaskState::Running && !is_working_job => Decision::Stop,
            None if self.must_go_without_successor(task, cluster) && !self.hands_over(cluster) => Decision::StopSoon,
            None if self.is_duplicate(task, cluster, goals.of(service).target.revision) => Decision::StopSoon,
            // No node can take the slot, or this node is leaving and stops such tasks last.
            None => Decision::Keep,
        }
    }

    /// Returns `true` if a task whose slot is not assigned here cannot stay. That is the case if this node is
    /// drained or leaving, does not meet the constraints, lacks the slot's volumes, or should not run this global
    /// service.
    pub(super) fn must_go(&self, report: &TaskReport, cluster: StateRef<'_>) -> bool {
        let global = cluster.intent.service(&report.service).is_some_and(|service| service.spec.mode.is_global());
        self.is_evacuating(cluster) || global || !cluster.plan.may_run_slot(&self.own, &(report.service, report.slot))
    }

    /// Returns `true` if this node is drained or is leaving the cluster.
    pub(super) fn is_evacuating(&self, cluster: StateRef<'_>) -> bool {
        handover::is_evacuating(cluster.membership.own(), cluster)
    }

    /// Stops outdated tasks in the slots that are assigned here.
    ///
    /// A task that does not run yet stops immediately. A running task stops once the rollout's watermark has reached
    /// its slot, and its successor is prepared. With start-first it keeps running, unless its successor has already
    /// completed.
    pub(super) fn replace_outdated<'a>(
        &mut self,
        now: Now,
        cluster: StateRef<'a>,
        block: Option<Block>,
        goals: &mut Goals<'a>,
    ) {
        let live = self.live();
        for (slot, service) in self.assigned(cluster) {
            let before = self.revision_of(&slot, goals.of(service).target.revision);
            let aim = goals.aim(service, slot.1, before);
            let tasks = live.get(&slot).into_iter().flatten().map(|id| &self.tasks[id].report);
            let outdated = tasks.filter(|task| task.revision != aim.revision);
            let states: Vec<(TaskId, TaskState)> = outdated.map(|task| (task.id, task.state)).collect();
            for (id, state) in states {
                let is_due = goals.reaches(service, slot.1) || goals.ends_canary(service, slot.1, before);
                let stops = match state {
                    TaskState::Accepted | TaskState::Preparing => true,
                    TaskState::Starting => !self.may_finish_start(now, id, service, aim.task),
                    TaskState::Running if self.keeps_running_tasks(cluster, service, aim, goals) => false,
                    TaskState::Running if !is_due || self.home_wait(cluster, service, slot.1, aim).is_some() => false,
                    TaskState::Running if self.lacks_key(cluster, aim.task) => false,
                    TaskState::Running => {
                        let succeeded = self.slots.get(&slot).is_some_and(|known| known.is_done_with(aim.revision));
                        let stops_first = !goals.starts_beside(service, slot.1, before);
                        let is_prepared = self.is_prepared(service, slot.1, aim);
                        if !is_prepared
                            && (stops_first || may_evict(aim))
                            && let Some(block) = block
                        {
                            self.prepare(now, cluster, block, slot, aim, goals);
                        }
                        succeeded || (stops_first && (is_prepared || self.has_started(slot, aim.revision)))
                    }
                    TaskState::Stopping | TaskState::Complete | TaskState::Failed | TaskState::Shutdown => false,
                };
                if stops {
                    // The slot stays on the new revision from now on, whatever happens to lower slots.
                    self.follow(slot, service, aim.revision);
                    self.stop(now, id, cluster);
                }
            }
        }
    }

    /// Returns `true` if a task of this revision has its image, and is starting or running in a slot.
    fn has_started(&self, slot: Slot, revision: u64) -> bool {
        let mut tasks = self.tasks.values().filter(|task| task.slot() == slot && task.report.revision == revision);
        tasks.any(|task| matches!(task.report.state, TaskState::Starting | TaskState::Running))
    }

    /// Returns `true` if start failures have suspended the update on this node. Empty slots may then fall back to the
    /// previous revision, but running tasks of any revision stay.
    pub(super) fn keeps_running_tasks<'a>(
        &self,
        cluster: StateRef<'a>,
        service: &'a Service,
        aim: Aim<'a>,
        goals: &mut Goals<'a>,
    ) -> bool {
        [aim, goals.of(service).target].iter().any(|aim| self.suspends_update(cluster, service.id, aim.revision))
    }

    /// Starts a task in each assigned slot that has no live task and does not have to wait. With start-first, also
    /// starts the new task next to a running outdated task.
    pub(super) fn start_missing<'a>(
        &mut self,
        now: Now,
        cluster: StateRef<'a>,
        block: Option<Block>,
        goals: &mut Goals<'a>,
    ) {
        // Another node may have claimed the same block, and its claim may still be in transit.
        if self.block_due > now.mono && !cluster.membership.others_up().is_empty() {
            return wake(&mut self.wake_at, self.block_due);
        }

        let live = self.live();
        let mut room = self.room(cluster);
        let mut waits = Waits::new();
        let mut decryptor = cluster.intent.decryptor();
        for (slot, service) in self.assigned(cluster) {
            let before = self.revision_of(&slot, goals.of(service).target.revision);
            let aim = goals.aim(service, slot.1, before);
            if !self.slots.contains_key(&slot) {
                self.follow(slot, service, aim.revision);
                self.learn(now, cluster, slot, service, aim);
            }

            let live = live.get(&slot).map_or_default(Vec::as_slice);
            let candidate = Candidate { slot, service, aim, before, live };
            let (block, resources) = match self.admit(now, cluster, block, candidate, goals) {
                Ok(admitted) => admitted,
                // Other nodes see these reasons in the tasks and the restart history.
                Err(Wait::Occupied | Wait::Job | Wait::RestartPolicy) => continue,
                Err(wait) => {
                    waits.insert(slot, wait);
                    // The other writer keeps running until this node has the image and the files.
                    if wait == Wait::OtherWriter
                        && !service.spec.is_fenced()
                        && let Some(block) = block
                        && self.is_preparation_awaited(cluster, slot, aim)
                    {
                        self.prepare(now, cluster, block, slot, aim, goals);
                    }
                    continue;
                }
            };

            let task = self.with_volume_names(cluster, slot.1, aim.task);
            let Some(task) = decryptor.task(task) else {
                waits.insert(slot, Wait::Key);
                continue;
            };

            // A start-first task needs no room of its own, because it takes over the room of its predecessor.
            let beside = !live.is_empty();
            let has_room = beside || room.take(service) || self.keeps_room(cluster, slot);
            if has_room {
                self.claim_volumes(cluster, service, slot.1, aim.task);
                let trial = goals.trial(service, aim.revision);
                let pinned = cluster.plan.holds_slots(service);
                let launch =
                    Launch { aim: Aim { task: &task, ..aim }, trial, resources, pinned, is_preparation: false };
                if self.start(now, cluster, block, service, slot.1, launch) {
                    continue;
                }
            }

            waits.insert(slot, if has_room { Wait::Addresses } else { Wait::Room });
            if aim.revision == goals.of(service).target.revision {
                self.make_room(now, cluster, service, slot.1, aim);
            }
        }

        if waits != self.waits {
            self.waits.clone_from(&waits);
            self.actions.push_back(AgentAction::ReportWaits(waits));
        }
    }

    /// Returns `true` if a task mounts this node's copy of a volume that another node holds.
    pub(super) fn has_lost_volume(&self, task: &Task, cluster: StateRef<'_>) -> bool {
        let volumes = cluster.intent.volumes();
        task.volumes.iter().any(|name| volumes.get(name).is_some_and(|holder| *holder != self.own))
    }

    /// Claims the task's unclaimed volumes for this node. Global services use each node's own volumes and claim
    /// nothing.
    pub(super) fn claim_volumes(&mut self, cluster: StateRef<'_>, service: &Service, slot: u32, task: &TaskSpec) {
        if service.spec.mode.is_global() || mutation::on(Mutation::VolumesUnclaimed) {
            return;
        }

        let claims = cluster.intent.claims();
        let plugins = Plugins::new(cluster.membership, cluster.reports);
        let unclaimed = task.container.volumes_of_slot(slot).filter(|name| claims.node_of(name).is_none());
        for name in unclaimed.filter(|name| plugins.is_local(&task.container, name)) {
            let claim = AgentAction::ClaimVolume(name);
            if !self.actions.contains(&claim) {
                self.actions.push_back(claim);
            }
        }
    }

    /// Returns a task spec in which the templates in volume names are expanded for a slot on this node.
    pub(super) fn with_volume_names(&self, cluster: StateRef<'_>, slot: u32, task: &TaskSpec) -> TaskSpec {
        let hostname = cluster.membership.own().meta.name.as_str();
        let mut task = task.clone();
        task.container.expand_volumes(TemplateValues { slot, node: self.own, hostname });
        task
    }

    /// Starts a task. Returns `false` if there is no free address or no room in the report.
    pub(super) fn start(
        &mut self,
        now: Now,
        cluster: StateRef<'_>,
        block: Block,
        service: &Service,
        slot: u32,
        launch: Launch<'_>,
    ) -> bool {
        let Launch { aim, trial, resources, pinned, is_preparation } = launch;
        debug_assert!(!aim.task.has_ciphertext(), "a task is decrypted before it starts");
        if self.tasks.len() >= TASKS_PER_NODE_MAX && !self.forget_oldest() {
            return false;
        }

        let used = self.used_hosts();
        let Some(host) = self.hosts.take(&used) else { return false };

        self.counter += 1;
        // A preparation leaves the pending task to its successor.
        let (id, origin) = if is_preparation {
            (self.unrelated_id(), None)
        } else {
            let (id, origin) = self.identify(now, cluster, service, slot);
            (id, Some(origin))
        };
        let order = TaskOrder {
            id,
            service: service.id,
            service_name: service.spec.name.clone(),
            slot,
            revision: aim.revision,
            addresses: block.host(host),
            fenced: service.spec.is_fenced()
                || (self.single_writer.has_peers && service.spec.has_lease(aim.task, cluster.intent.claims())),
            resources,
            origin,
            spec: aim.task.clone(),
        };
        let mut task = Task::new(&order, self.counter, now.wall_ms);
        task.trial = trial;
        task.pinned = pinned;
        task.is_preparation = is_preparation;
        task.report.is_stand_in = self.takeover.expected.contains_key(&task.slot());

        self.actions.push_back(AgentAction::Report(task.report.clone()));
        self.tasks.insert(order.id, task);
        if is_preparation {
            self.actions.push_back(AgentAction::Task(TaskCommand::Prepare(order)));
        } else {
            self.preparations.remove(&(service.id, slot));
            self.takeover.resident.insert((service.id, slot));
            self.actions.push_back(AgentAction::Task(TaskCommand::Start(order)));
        }
        true
    }

    /// Forgets the finished tasks of removed slots and those beyond the history limit. Also forgets slots that are
    /// assigned elsewhere and have no task here.
    pub(super) fn forget(&mut self, cluster: StateRef<'_>) {
        let mut history: BTreeMap<Slot, Vec<(u64, TaskId)>> = BTreeMap::new();
        for (id, task) in self.tasks.iter().filter(|(_, task)| task.report.state.is_final()) {
            history.entry(task.slot()).or_default().push((task.number, *id));
        }

        let kept = finished_tasks_kept(&cluster.intent.settings().verbatim);
        for (slot, mut tasks) in history {
            let wanted = cluster.intent.service(&slot.0).is_some_and(|service| service.spec.has_slot(slot.1))
                || cluster.intent.is_frozen(&slot.0);
            tasks.sort_unstable();
            let surplus = if wanted { tasks.len().saturating_sub(kept) } else { tasks.len() };
            let spared = usize::from(wanted && surplus > 0 && self.first_must_hold(&tasks));
            for (_, id) in &tasks[spared..][..surplus] {
                self.forget_task(*id);
            }
        }

        let is_here = |slot: &Slot| cluster.plan.assignments.get(slot) == Some(&self.own);
        let lives = |task: &&Task| task.report.state < TaskState::Stopping;
        let live: BTreeSet<Slot> = self.tasks.values().filter(lives).map(Task::slot).collect();
        self.slots.retain(|slot, _| is_here(slot) || live.contains(slot));
        self.positions.retain(|slot, _| cluster.intent.service(&slot.0).is_some() || cluster.intent.is_frozen(&slot.0));
    }

    /// Returns `true` if the oldest finished task pins the slot and must be kept. That is needed when the later tasks
    /// exit in such quick succession that they could be forgotten before another node learns of them.
    fn first_must_hold(&self, history: &[(u64, TaskId)]) -> bool {
        let [first, second, .., last] = history else { return false };
        let [first, second, last] = [first, second, last].map(|(_, id)| &self.tasks[id].report);
        first.held && u128::from(last.since_ms.saturating_sub(second.since_ms)) < STABLE.as_millis()
    }

    /// Forgets the oldest finished task. The first task that pins a slot is forgotten only as a last resort. Returns
    /// `false` if there is no finished task.
    fn forget_oldest(&mut self) -> bool {
        let mut finals: Vec<&Task> = self.tasks.values().filter(|task| task.report.state.is_final()).collect();
        finals.sort_unstable_by_key(|task| task.number);

        let mut pinned = BTreeSet::new();
        let spare = finals.iter().find(|task| !(task.report.held && pinned.insert(task.slot())));
        let Some(oldest) = spare.or(finals.first()).map(|task| task.report.id) else { return false };

        self.forget_task(oldest);
        true
    }

    pub(super) fn forget_task(&mut self, id: TaskId) {
        self.tasks.remove(&id);
        self.actions.push_back(AgentAction::Retract(id));
        self.actions.push_back(AgentAction::Task(TaskCommand::Remove(id)));
    }

    /// Returns the slots that are assigned here, in order, with their services. Skips services whose spec is too new
    /// for this node.
    fn assigned<'a>(&self, cluster: StateRef<'a>) -> Vec<(Slot, &'a Service)> {
        let own = cluster.plan.assignments.of(&self.own).filter(|slot| !cluster.intent.is_frozen(&slot.0));
        own.filter_map(|slot| Some((slot, cluster.intent.service(&slot.0)?))).collect()
    }
}

fn has_stand_in(node: &NodeId, (service, slot): Slot, cluster: StateRef<'_>) -> bool {
    let mut tasks = cluster.reports.of(node).into_iter().flat_map(|report| report.tasks_in(service, slot..=slot));
    tasks.any(|task| task.is_stand_in && !task.state.is_final())
}

/// Returns `true` if another node that is up has a task in the slot, and is not stopping that task.
fn is_live_elsewhere((service, slot): Slot, cluster: StateRef<'_>) -> bool {
    let others = cluster.membership.others_up().iter().filter_map(|node| cluster.reports.of(node));
    others.flat_map(|report| report.tasks_in(service, slot..=slot)).any(|task| task.state < TaskState::Stopping)
}

/// Returns the task spec of a revision, if the service still has it.
pub(super) fn task_spec(service: &Service, revision: u64) -> Option<&TaskSpec> {
    service.spec_of(revision).map(|spec| &spec.task)
}

/// Returns `true` if even a start-first task may have to stop its predecessor, to get its generic resources.
pub(super) fn may_evict(aim: Aim<'_>) -> bool {
    !aim.task.container.generic_resources.is_empty()
}

fn holds(block: &Block, addresses: &Addresses) -> bool {
    addresses.v4.is_some() && addresses.iter().all(|address| block.contains(address))
}

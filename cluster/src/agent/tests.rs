//! A test harness that runs the agent with real intent, membership and reports, and a fake executor.

extern crate std;

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::resources::block;
use super::*;
use crate::address::Addresses;
use crate::crdt::Actor;
use crate::id::{ServiceId, TaskId};
use crate::intent::Intent;
use crate::intent::model::service::{RestartCondition, RestartPolicy, Service};
use crate::io::{Event, TaskCommand, TaskOrder, TaskOutcome};
use crate::limits::{ERROR_BYTES_MAX, TASK_HISTORY_PER_SLOT};
use crate::membership::Membership;
use crate::membership::member::MemberState;
use crate::plan::tests::{id, membership, report, report_past, service, task};
use crate::plan::{self, Plan};
use crate::reports::attempts::Attempts;
use crate::reports::attempts::Next;
use crate::reports::item::Failures;
use crate::reports::stop::StopReason;
use crate::reports::task::{TaskReport, TaskState};
use crate::reports::{Head, Reports};
use crate::signer::HashSigner;
use crate::wire::extension::FORMAT;

mod addresses;
mod attempts;
mod fence;
mod held;
mod identity;
mod jobs;
mod leftovers;
mod moved;
mod random;
mod rollouts;
mod room;
mod single_writer;
mod situations;

const SHOAL: [u8; 32] = [9; 32];
const SECOND: Duration = Duration::from_secs(1);

/// The agent of node 0, in a cluster in which node 1 is also up.
struct World {
    agent: Agent,
    intent: Intent,
    membership: Membership,
    reports: Reports,
    now: Now,
    /// The node to which every slot is assigned. `None` uses the real placement.
    assigned: Option<NodeId>,
    /// The executor's containers, and whether each has been reported as running.
    containers: BTreeMap<TaskId, (TaskOrder, bool)>,
    started: Vec<TaskOrder>,
    /// The preparations, which the test must answer.
    preparing: Vec<TaskId>,
    removed: Vec<TaskId>,
    drained: Vec<TaskId>,
    stopping: BTreeSet<TaskId>,
    /// The reason for each stop, in order.
    reasons: Vec<StopReason>,
    events: Vec<Event>,
    /// Whether containers start and stop immediately.
    instant: bool,
    /// Whether a slot may have two live tasks with different revisions.
    beside: bool,
}

impl World {
    /// Returns a world in which all slots are assigned to node 0 and containers start immediately.
    fn new(services: &[Service]) -> Self {
        let mut world = Self {
            agent: Agent::new(id(0), 1),
            intent: Intent::new(Actor { node: id(0), epoch: 1 }, HashSigner::manager()),
            membership: membership(&[(1, MemberState::Alive)]),
            reports: Reports::new(id(0), 1),
            now: Now { mono: Instant::default(), wall_ms: 1_000 },
            assigned: Some(id(0)),
            containers: BTreeMap::new(),
            started: Vec::new(),
            preparing: Vec::new(),
            removed: Vec::new(),
            drained: Vec::new(),
            stopping: BTreeSet::new(),
            reasons: Vec::new(),
            events: Vec::new(),
            instant: true,
            beside: false,
        };

        world.intent.raise_format(1, FORMAT);
        let number =
            block::choose(&id(0), Default::default(), &BTreeSet::new(), &BTreeSet::new()).expect("all blocks are free");
        world.intent.claim_block(1, number);
        for service in services {
            world.intent.write_service(1, service);
        }
        world
    }

    fn recovered(mut self, orders: Vec<TaskOrder>) -> Self {
        self.containers.extend(orders.iter().map(|order| (order.id, (order.clone(), true))));
        self.event(TaskEvent::Recovered(orders.into_iter().map(|order| (order, TaskState::Running)).collect()));
        self
    }

    fn plan(&self) -> Plan {
        let mut plan = plan::plan(&SHOAL, &self.intent, &self.membership, &self.reports);
        if let Some(assigned) = self.assigned {
            plan.assignments = plan.assignments.iter().map(|(slot, _)| (slot, assigned)).collect();
        }
        plan
    }

    fn cluster<'a>(&'a self, plan: &'a Plan) -> StateRef<'a> {
        StateRef { intent: &self.intent, membership: &self.membership, reports: &self.reports, plan }
    }

    fn event(&mut self, event: TaskEvent) {
        self.agent.handle(self.now, event);
        self.settle();
    }

    /// Reconciles and carries out actions until the agent requests nothing more.
    fn settle(&mut self) {
        for _ in 0..1_000 {
            let plan = self.plan();
            let cluster =
                StateRef { intent: &self.intent, membership: &self.membership, reports: &self.reports, plan: &plan };
            self.agent.reconcile(self.now, cluster);

            let mut quiet = true;
            while let Some(action) = self.agent.poll() {
                quiet = false;
                self.carry_out(action);
            }
            if quiet {
                return;
            }
            self.check();
        }
        panic!("the agent never settles: {:?}", self.reports.of(&id(0)));
    }

    fn carry_out(&mut self, action: AgentAction) {
        match action {
            AgentAction::Report(report) => {
                let known = self.reports.of(&id(0)).and_then(|own| own.tasks.get(&report.id)).cloned();
                if report.state == TaskState::Stopping && known.as_ref().is_none_or(|known| known.state < report.state)
                {
                    self.reasons.push(report.stop_reason.expect("every stop has a reason"));
                }
                assert!(
                    known.is_none_or(|known| known.state < report.state
                        || ((known.stable, known.proven) != (report.stable, report.proven))
                        || (report.is_stopped_server() && !known.is_stopped_server())
                        || (report.is_overdue() && !known.is_overdue())
                        || (known.is_stand_in && !report.is_stand_in)
                        || (known.held && !report.held)),
                    "a state only moves forward"
                );
                self.reports.report_task(report);
            }
            AgentAction::Retract(id) => self.reports.retract_task(&id),
            AgentAction::ReportFailures(service, direction, failures) => {
                self.reports.report_failures(service, direction, failures.as_ref());
            }
            AgentAction::ReportAttempts(key, attempts) => self.reports.report_attempts(key, attempts.as_ref()),
            AgentAction::ReportStartFailure(key, failure) => self.reports.report_start_failure(key, failure),
            AgentAction::ReportWaits(waits) => self.reports.report_waits(&waits),
            AgentAction::ReportHostPaths(states) => self.reports.report_host_paths(&states),
            AgentAction::ReportAnonymousData(services) => self.reports.report_anonymous_data(&services),
            AgentAction::ReportFlapping(members) => self.reports.report_flapping(members),
            AgentAction::ClaimBlock(number) => {
                self.intent.claim_block(1, number);
            }
            AgentAction::AskConfirmation(_) => {}
            AgentAction::ClaimVolume(name) => {
                self.intent.claim_volume(1, &name);
            }
            AgentAction::RecordFileSystem(home, id) => {
                self.intent.record_file_system(1, &home, id);
            }
            AgentAction::ClaimHome(home) => {
                self.intent.claim_home(1, home);
            }
            AgentAction::Complete(service, revision, slot) => {
                self.intent.complete(1, &service, revision, slot);
            }
            AgentAction::ForgetCompletions(service) => {
                self.intent.forget_completions(1, &service, Some(&id(0)));
            }
            AgentAction::Notify(event) => self.events.push(event),
            AgentAction::Task(TaskCommand::Start(order)) => {
                self.started.push(order.clone());
                let id = order.id;
                assert!(self.containers.insert(id, (order, false)).is_none(), "no id is used twice");
                if self.instant {
                    self.run(id);
                }
            }
            AgentAction::Task(command @ (TaskCommand::Stop(id) | TaskCommand::Drain(id))) => {
                if matches!(command, TaskCommand::Drain(_)) {
                    self.drained.push(id);
                }
                self.stopping.insert(id);
                if self.instant {
                    self.stop(id);
                }
            }
            AgentAction::Task(TaskCommand::Prepare(order)) => self.preparing.push(order.id),
            AgentAction::Task(TaskCommand::Remove(id)) => self.removed.push(id),
        }
    }

    fn run(&mut self, id: TaskId) {
        self.agent.handle(self.now, TaskEvent::Starting(id));
        self.agent.handle(self.now, TaskEvent::Running(id));
        if let Some((_, running)) = self.containers.get_mut(&id) {
            *running = true;
        }
    }

    fn stop(&mut self, id: TaskId) {
        self.stopping.remove(&id);
        self.containers.remove(&id);
        self.agent.handle(self.now, TaskEvent::Ended { id, exit_code: None, error: String::new() });
    }

    /// Makes a container exit by itself.
    fn end(&mut self, id: TaskId, exit_code: i32) {
        self.containers.remove(&id);
        self.event(TaskEvent::Ended { id, exit_code: Some(exit_code), error: String::new() });
    }

    fn pass(&mut self, time: Duration) {
        self.now.mono = self.now.mono + time;
        self.now.wall_ms += time.as_millis() as u64;
        self.agent.timeout(self.now);
        self.settle();
    }

    /// Waits for the handover delay, after which a replaced task stops.
    fn hand_over(&mut self) {
        self.settle();
        self.pass(SECOND);
    }

    /// Waits until newly assigned single-writer slots ask for confirmations, and lets node 1 confirm its report.
    fn confirm_arrivals(&mut self) {
        if self.reports.of(&id(1)).is_none() {
            report(&mut self.reports, 1, 1, []);
        }
        self.pass(SECOND * 2);
        self.reports.confirm(&id(1), self.reports.head(&id(1)));
        self.settle();
    }

    /// Checks that no slot has two live tasks and that no two live tasks share an address.
    fn check(&self) {
        let live: Vec<&TaskReport> = self.own().into_iter().filter(|task| !task.state.is_final()).collect();
        let revision = |task: &TaskReport| if self.beside { task.revision } else { 0 };
        let slots: BTreeSet<(Slot, u64)> =
            live.iter().map(|task| ((task.service, task.slot), revision(task))).collect();
        let addresses: BTreeSet<Addresses> = live.iter().map(|task| task.addresses).collect();
        assert_eq!((slots.len(), addresses.len()), (live.len(), live.len()), "{live:?}");
    }

    fn own(&self) -> Vec<&TaskReport> {
        self.reports.of(&id(0)).map_or_default(|own| own.tasks.values().collect())
    }

    /// Returns the sorted slots and revisions of the tasks in this state.
    fn in_state(&self, state: TaskState) -> Vec<(u32, u64)> {
        let mut found: Vec<(u32, u64)> =
            self.own().into_iter().filter(|task| task.state == state).map(|task| (task.slot, task.revision)).collect();
        found.sort_unstable();
        found
    }

    fn running(&self) -> Vec<(u32, u64)> {
        self.in_state(TaskState::Running)
    }

    fn the_running(&self) -> TaskId {
        self.own().into_iter().find(|task| task.state == TaskState::Running).expect("a task is running").id
    }

    fn block(&self) -> Option<u16> {
        self.intent.blocks().find(|(_, node)| *node == id(0)).map(|(number, _)| number)
    }
}

fn with_policy(mut service: Service, condition: RestartCondition, attempts_max: Option<u64>) -> Service {
    service.spec.task.restart = RestartPolicy { condition, delay_ms: 1_000, attempts_max, window_ms: None };
    service
}

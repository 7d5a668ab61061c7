//! Starts and stops the containers that cores order, as each node's executor would.

use std::time::Duration;

use shoal_cluster::intent::model::service::Reserved;
use shoal_cluster::io::DRAIN;
use shoal_cluster::{Input, TaskCommand, TaskEvent, TaskId, TaskOrder};

use super::{Event, World};
use crate::checkers::jobs::{PROPAGATION_US, Work};
use crate::containers::{Container, Phase};
use crate::options::{Fault, Sabotage};
use crate::workload::{self, Flaw};

/// How long a container may take to exit before it is killed, in milliseconds. This is Docker's default.
const KILL_MS: u64 = 10_000;
/// The longest normal start time of a container.
const START_MS: u64 = 300;
/// The longest start time of a container whose image is pulled slowly.
const SLOW_START_MS: u64 = 8_000;
/// The longest time that a container with a bad image runs.
const FLAWED_MS: u64 = 200;
/// The longest time that a task of a job runs.
const JOB_MS: u64 = 2_000;
/// How long a container waits for the contents of its secrets and configs, and how often it checks for them.
const FILES_US: u64 = 5_000_000;
const FILES_POLL: Duration = Duration::from_millis(500);

impl World {
    pub(super) fn task(&mut self, node: usize, command: TaskCommand) {
        self.trace.record(self.at_us, node, "task", format!("{command:?}").as_bytes());
        let drains = matches!(command, TaskCommand::Drain(_));
        let fetches = self.options.has(Fault::SlowPull) && (!self.healed || self.nodes[node].has_returned);
        let slow = if fetches { SLOW_START_MS } else { START_MS };

        match command {
            TaskCommand::Start(order) => {
                let id = order.id;
                self.note(node, order.service);
                let delay = Duration::from_millis(20 + self.containers.below(slow));

                self.watch.fenced.starts(self.at_us, &mut self.nodes[node], &order);
                if let Err(what) = self.watch.starts(self.at_us, &self.nodes, node, &order) {
                    self.ledger.violations.push(format!("moves: node {node} {what}"));
                }
                let now_ms = self.nodes[node].now(self.at_us).wall_ms;
                match self.nodes[node].core().map(|core| self.watch.ticks.starts(core, &order, now_ms)) {
                    Some(Ok(true)) => self.count("ticks of scheduled jobs that ran"),
                    Some(Ok(false)) | None => {}
                    Some(Err(what)) => self.ledger.violations.push(format!("schedules: node {node} {what}")),
                }
                if let Err(what) = self.watch.claims.starts(&self.nodes[node], &order) {
                    self.ledger.violations.push(format!("volumes: node {node} {what}"));
                }

                let service = self.nodes[node].core().and_then(|core| core.intent().service(&order.service));
                let reserved = service.map_or_default(|service| service.spec.reserved);
                if self.nodes[node].containers.start(self.at_us, order, reserved) {
                    self.queue_at(delay, Event::Started { node, id });
                }
            }
            TaskCommand::Prepare(order) => {
                let run = self.nodes[node].run;
                let event = Event::Prepared { node, run, ordered_us: self.at_us, order: Box::new(order) };
                self.queue_at(Duration::from_millis(slow / 10), event);
            }
            TaskCommand::Stop(id) | TaskCommand::Drain(id) => {
                if self.sabotaged(node, Sabotage::KeepTasks) {
                    return;
                }
                let Some(container) = self.nodes[node].containers.stop(&id) else { return };
                self.note(node, container.order.service);
                if container.phase == Phase::Running
                    && let Err(what) = self.watch.stops(self.at_us, &self.nodes, node, &container.order)
                {
                    self.ledger.violations.push(format!("moves: node {node} {what}"));
                }

                let hangs = container.hangs && !self.healed;
                let delay = if hangs { KILL_MS } else { 5 + self.containers.below(200) };
                let drain = if drains { DRAIN } else { Duration::ZERO };
                self.queue_at(
                    drain + Duration::from_millis(delay),
                    Event::Ended { node, id, exit_code: Some(0), error: "" },
                );
            }
            TaskCommand::Remove(id) => {
                if self.nodes[node].containers.find(&id).is_some() {
                    self.ledger.violations.push(format!("moves: node {node} removes task {id}, which still runs"));
                }
                self.nodes[node].containers.finished.retain(|(order, _)| order.id != id);
            }
        }
    }

    /// Ends a preparation, or lets it wait for missing files. A preparation does not outlive its daemon.
    pub(super) fn prepared(&mut self, node: usize, run: u64, ordered_us: u64, order: Box<TaskOrder>) {
        let machine = &self.nodes[node];
        let Some(daemon) = &machine.daemon else { return };
        if machine.run != run {
            return;
        }

        let id = order.id;
        if !daemon.lacks_files(&order) {
            self.count("successors prepared");
            self.input(node, Input::Task(TaskEvent::Prepared(id)));
        } else if self.at_us - ordered_us < FILES_US {
            self.queue_at(FILES_POLL, Event::Prepared { node, run, ordered_us, order });
        } else {
            self.count("successors without their secrets");
            let failed = Container::new(ordered_us, *order, Reserved::default());
            self.watch.ended(self.at_us, &self.nodes, node, &failed, true);

            let error = "a secret is missing".to_owned();
            self.input(node, Input::Task(TaskEvent::StartFailed { id, exit_code: None, error }));
        }
    }

    pub(super) fn started(&mut self, node: usize, id: TaskId) {
        if self.nodes[node].refuses_until_us > self.at_us {
            self.nodes[node].has_refused = true;
            self.count("containers that did not start");
            self.ended(node, id, None, "the machine cannot start containers");
            return;
        }
        let Some(order) = self.nodes[node].containers.find(&id).map(|container| container.order.clone()) else {
            return;
        };
        if self.waits_for_files(node, &id) {
            return;
        }

        let image = self.next_flaw(&order);
        if image == Some(Flaw::Start) {
            self.count("containers of bad images");
            self.ended(node, id, None, "the image is bad");
            return;
        }
        if !self.nodes[node].containers.run(self.at_us, &id, image) {
            return;
        }

        if image == Some(Flaw::Exit) {
            self.count("containers of bad images");
            let delay = Duration::from_millis(20 + self.containers.below(FLAWED_MS));
            self.queue_at(delay, Event::Ended { node, id, exit_code: Some(1), error: "" });
        }
        if workload::is_of_job(&order) && image.is_none() {
            let delay = Duration::from_millis(50 + self.containers.below(JOB_MS));
            self.queue_at(delay, Event::Ended { node, id, exit_code: Some(0), error: "" });
        }

        self.ledger.containers_started += 1;
        self.watch.trials.started(&order);
        self.watch.contents.runs(self.at_us, &self.nodes, node, &order);
        self.note(node, order.service);
        if let Err(what) = self.watch.runs(&self.nodes, node, &order) {
            self.ledger.violations.push(format!("addresses: {what}"));
        }
        if let Err(what) = self.watch.fenced.runs(&self.nodes, node, &order) {
            self.ledger.violations.push(format!("fenced: {what}"));
        }

        self.queue_write(node, &order);
        let event = if image == Some(Flaw::Health) { TaskEvent::Starting(id) } else { TaskEvent::Running(id) };
        self.input(node, Input::Task(event));
    }

    /// Returns the way in which a container that is about to run fails.
    fn next_flaw(&mut self, order: &TaskOrder) -> Option<Flaw> {
        match workload::flaw(order) {
            Some(Flaw::ExitOnce) => {
                let is_first = self.failed_once.insert((order.service, order.spec.image.reference.clone()));
                is_first.then_some(Flaw::Exit)
            }
            flaw => flaw,
        }
    }

    /// Returns `true` if a container is missing secrets or configs. It is then retried, or fails after a timeout.
    fn waits_for_files(&mut self, node: usize, id: &TaskId) -> bool {
        let machine = &self.nodes[node];
        let Some(container) = machine.containers.find(id) else { return false };
        // Without its daemon, a container cannot get files that the cluster has lost. The next daemon discards it.
        let Some(daemon) = &machine.daemon else {
            return self
                .up()
                .next()
                .is_some_and(|(_, core)| workload::objects::lacks_files(core, &container.order.spec));
        };
        if !daemon.lacks_files(&container.order) {
            return false;
        }

        if self.at_us - container.ordered_us < FILES_US {
            self.queue_at(FILES_POLL, Event::Started { node, id: *id });
        } else {
            self.count("containers without their secrets");
            self.ended(node, *id, None, "a secret is missing");
        }
        true
    }

    pub(super) fn ended(&mut self, node: usize, id: TaskId, exit_code: Option<i32>, error: &'static str) {
        if let Some(container) = self.nodes[node].containers.end(&id) {
            self.count("containers ended");
            self.note(node, container.order.service);

            let by_itself = container.phase != Phase::Stopping;
            self.watch.ended(self.at_us, &self.nodes, node, &container, by_itself);
            if by_itself && exit_code == Some(0) {
                self.watch.trials.did_work(&container.order);
                if workload::is_of_job(&container.order) {
                    self.did_work(node, &container);
                }
            }

            if let Some(exit_code) = exit_code.filter(|_| by_itself && !self.nodes[node].is_up()) {
                self.nodes[node].containers.leave(container.order.clone(), exit_code);
            }
            if by_itself && container.phase == Phase::Starting && !error.is_empty() {
                self.input(node, Input::Task(TaskEvent::StartFailed { id, exit_code, error: error.to_owned() }));
            } else {
                self.report_exit(node, id, exit_code, error);
            }
            self.record_outcome(node, container.order);
        }
    }

    pub(super) fn report_exit(&mut self, node: usize, id: TaskId, exit_code: Option<i32>, error: &'static str) {
        self.input(node, Input::Task(TaskEvent::Ended { id, exit_code, error: error.to_owned() }));
    }

    /// Stops the fenced containers of a machine whose daemon has been down or paused for the whole lease.
    pub(super) fn end_leases(&mut self, node: usize, run: u64, paused_until_us: u64) {
        let machine = &self.nodes[node];
        let silent = !machine.is_up() || paused_until_us > 0;
        if machine.run != run || machine.paused_until_us != paused_until_us || !silent {
            return;
        }

        for id in self.watch.fenced.running(machine) {
            if let Some(container) = self.nodes[node].containers.end(&id) {
                self.count("containers whose lease ended");
                self.watch.ended(self.at_us, &self.nodes, node, &container, container.phase != Phase::Stopping);
                self.queue_at(Duration::ZERO, Event::Gone { node, id });
            }
        }
    }

    /// Records that a task of a job has completed, even if no daemon is running to report it.
    fn did_work(&mut self, node: usize, container: &Container) {
        self.count("tasks of jobs that did their work");
        let is_excused = self.may_have_hidden_reports()
            && container.ordered_us < self.hidden_until_us.saturating_add(PROPAGATION_US);
        match self.watch.done.add(&self.nodes, node, container, is_excused) {
            Work::New => {}
            Work::Again => self.count("tasks of jobs that did what another had done"),
            Work::Twice => {
                let order = &container.order;
                self.ledger.violations.push(format!(
                    "jobs: node {node} completes slot {} of {} a second time",
                    order.slot, order.service_name
                ));
            }
        }
    }
}

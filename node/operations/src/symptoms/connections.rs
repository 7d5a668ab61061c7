//! Finds the local tasks that refuse their TCP clients, or leave them waiting.
//!
//! The load balancer runs in the kernel and keeps no outcomes. The task's own sockets show them for the clients of all
//! nodes, whether they use a published port, the virtual address or the task's address.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::time::{Duration, Instant};

use shoal_cluster::intent::model::service::network::Protocol;
use shoal_cluster::reports::listening::Families;
use shoal_cluster::reports::symptoms::{Symptom, Symptoms};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, TaskId, Views};
use shoal_containers::{ContainerState, Runtime};
use shoal_sys::sockets::{AcceptQueue, SocketTable, TcpCounters};

use crate::describe::names::service_of;

const SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// A task is judged by the clients of this period.
const PERIOD: Duration = Duration::from_mins(2);
const READINGS_MAX: usize = (PERIOD.as_secs() / SCAN_INTERVAL.as_secs()) as usize + 1;
/// Fewer failed clients may be a port scan.
const CLIENTS_MIN: u64 = 5;
/// A server that handles one request at a time accepts no connection during a slow request. It counts as stuck when
/// a client has waited for this long.
const WAIT_MAX: Duration = Duration::from_secs(30);
const WAIT_READINGS: usize = (WAIT_MAX.as_secs() / SCAN_INTERVAL.as_secs()) as usize + 1;

pub(super) struct ConnectionFailures {
    own: NodeId,
    scanned: Option<Instant>,
    /// The tasks that have listened on a TCP port.
    tasks: BTreeMap<TaskId, History>,
}

#[derive(Default)]
struct History {
    /// The last readings, oldest first.
    readings: VecDeque<Reading>,
    failure: Option<Failure>,
    /// The counters when most clients last gave up, until further clients can show whether that has ended.
    abandoned_at: Option<TcpCounters>,
}

#[derive(Clone, Default)]
struct Reading {
    counters: TcpCounters,
    is_listening: bool,
    queues: Vec<AcceptQueue>,
    /// The number of clients in the period that gave up without an answer.
    abandoned: u64,
    /// The number of open connections that got an answer in the period. It is read only if clients have given up.
    answered: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    Refuses,
    LeavesWaiting { port: u16 },
    AnswersNothing,
}

impl ConnectionFailures {
    pub(super) fn new(own: NodeId) -> Self {
        Self { own, scanned: None, tasks: BTreeMap::new() }
    }

    pub(super) async fn symptoms(&mut self, views: &Views, runtime: &Runtime) -> Symptoms {
        if self.scanned.is_none_or(|at| at.elapsed() >= SCAN_INTERVAL) {
            self.scanned = Some(Instant::now());
            self.scan(views, runtime).await;
        }

        let failing = self.tasks.iter().filter_map(|(id, history)| Some((*id, history.failure?)));
        failing.map(|(id, failure)| (Symptom::ConnectionsFail(id), failure.describe())).collect()
    }

    async fn scan(&mut self, views: &Views, runtime: &Runtime) {
        let mut known = std::mem::take(&mut self.tasks);
        for task in views.tasks.iter() {
            if task.node != self.own || !task.desired || task.report.state != TaskState::Running {
                continue;
            }

            let id = task.report.id;
            let ports = tcp_ports(views, task);
            if ports.is_empty() && !known.contains_key(&id) {
                continue;
            }
            let status = runtime.status(&id.to_string());
            let Some(ContainerState::Running { pid }) = status.map(|status| status.state) else { continue };

            let mut history = known.remove(&id).unwrap_or_default();
            match read(pid, !ports.is_empty(), without_routes(views, task, ports)).await {
                Ok(reading) => history.add(reading),
                // This normally fails only if the task has just exited.
                Err(error) => tracing::debug!(task = %id, %error, "cannot read the connections of a task"),
            }
            self.tasks.insert(id, history);
        }
    }
}

/// Returns the TCP ports on which a task accepts clients. A task on the host's network has none.
fn tcp_ports(views: &Views, task: &TaskView) -> Vec<u16> {
    let listeners = views.listening.get(&task.report.id).into_iter().flat_map(|listeners| listeners.iter());
    let open = listeners.filter(|listener| listener.protocol == Protocol::Tcp && listener.families != Families::NONE);
    open.map(|listener| listener.port).collect()
}

/// Leaves the ports of HTTPS routes to the proxy, which can tell a long poll from a hang.
fn without_routes(views: &Views, task: &TaskView, mut ports: Vec<u16>) -> Vec<u16> {
    if let Some(service) = service_of(views, task) {
        for (_, target, _) in service.https_claims() {
            ports.retain(|port| *port != target.port);
        }
    }
    ports
}

/// Reads the state of a task. Only the connections to `ports` are checked for answers.
async fn read(pid: i32, is_listening: bool, ports: Vec<u16>) -> io::Result<Reading> {
    let mut reading = Reading { counters: TcpCounters::of_process(pid)?, is_listening, ..Reading::default() };
    // Listing sockets walks a table of the whole host. The shortest full queue has a listener and two clients.
    if !is_listening || reading.counters.opened == 0 || reading.counters.sockets < 3 {
        return Ok(reading);
    }

    let table = SocketTable::of_process(pid).await?;
    let listed = tokio::task::spawn_blocking(move || -> io::Result<Reading> {
        reading.queues = table.accept_queues()?;
        if !ports.is_empty() && reading.counters.sockets > CLIENTS_MIN {
            reading.abandoned = table.abandoned_connections(&ports, PERIOD)?;
        }
        if reading.abandoned >= CLIENTS_MIN {
            reading.answered = table.answered_connections(&ports, PERIOD)?;
        }
        Ok(reading)
    });
    listed.await?
}

impl Reading {
    fn accepted(&self) -> u64 {
        self.counters.opened.saturating_sub(self.queues.iter().map(|queue| u64::from(queue.waiting)).sum())
    }

    fn long_queue(&self) -> Option<&AcceptQueue> {
        self.queues.iter().find(|queue| u64::from(queue.waiting) >= CLIENTS_MIN || queue.waiting > queue.backlog)
    }

    fn is_abandoned(&self, opened_in_period: u64) -> bool {
        self.abandoned >= CLIENTS_MIN && self.abandoned > opened_in_period / 2 && self.abandoned > self.answered
    }
}

impl History {
    fn add(&mut self, reading: Reading) {
        self.readings.push_back(reading);
        if self.readings.len() > READINGS_MAX {
            self.readings.pop_front();
        }
        self.failure = self.judge();

        // The failure does not end because the clients stay away. A task that recovers closes their connections.
        let Some(Reading { counters, .. }) = self.readings.back() else { return };
        self.abandoned_at
            .take_if(|then| counters.sockets < then.sockets || counters.opened >= then.opened + CLIENTS_MIN);
        if self.failure == Some(Failure::AnswersNothing) {
            self.abandoned_at = Some(*counters);
        } else if self.failure.is_none() && self.abandoned_at.is_some() {
            self.failure = Some(Failure::AnswersNothing);
        }
    }

    fn judge(&self) -> Option<Failure> {
        let latest = self.readings.back()?;
        if !latest.is_listening {
            // The failure lasts until the task listens again, even if its clients have stopped trying.
            let refuses = self.failure == Some(Failure::Refuses) || self.refused_since_closing()? >= CLIENTS_MIN;
            return refuses.then_some(Failure::Refuses);
        }

        if let Some(queue) = latest.long_queue()
            && self.has_overdue_client(latest)
        {
            return Some(Failure::LeavesWaiting { port: queue.port });
        }

        // Until the readings cover the period, all clients since the task's start count.
        let before = if self.readings.len() == READINGS_MAX { self.readings.front()?.counters.opened } else { 0 };
        let opened = latest.counters.opened.saturating_sub(before);

        // Some clients close their end before the answer, so a single reading may have caught a burst of them.
        let is_lasting = self.readings.iter().rev().take(2).filter(|reading| reading.is_abandoned(opened)).count() == 2;
        is_lasting.then_some(Failure::AnswersNothing)
    }

    /// Clients are accepted in order, so one of an earlier reading is still waiting if fewer clients have been
    /// accepted by now than had connected by then.
    fn has_overdue_client(&self, latest: &Reading) -> bool {
        let has_waiting_client = |reading: &&Reading| reading.queues.iter().any(|queue| queue.waiting > 0);
        let earlier = self.readings.iter().rev().take_while(has_waiting_client).nth(WAIT_READINGS - 1);
        earlier.is_some_and(|earlier| latest.accepted() < earlier.counters.opened)
    }

    fn refused_since_closing(&self) -> Option<u64> {
        let latest = self.readings.back()?.counters;
        let first = self.readings.iter().rev().take_while(|reading| !reading.is_listening).last()?.counters;
        let ended = latest.resets_of_connections.saturating_sub(first.resets_of_connections);
        Some(latest.resets_sent.saturating_sub(first.resets_sent).saturating_sub(ended))
    }
}

impl Failure {
    /// Completes a sentence that starts with the name of the task.
    fn describe(self) -> String {
        match self {
            Self::Refuses => "has stopped listening, and refuses its clients".to_owned(),
            Self::LeavesWaiting { port } => {
                format!("has not accepted the clients that have waited on port {port} for {} s", WAIT_MAX.as_secs())
            }
            Self::AnswersNothing => "accepts connections, but most clients give up without an answer".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judged(readings: impl IntoIterator<Item = Reading>) -> Option<Failure> {
        let mut history = History::default();
        for reading in readings {
            history.add(reading);
        }
        history.failure
    }

    fn listening(opened: u64) -> Reading {
        Reading { counters: TcpCounters { opened, ..TcpCounters::default() }, is_listening: true, ..Reading::default() }
    }

    #[test]
    fn closed_port_fails_from_its_refusals_until_it_opens() {
        let closed = |resets_sent, resets_of_connections| Reading {
            counters: TcpCounters { resets_sent, resets_of_connections, ..TcpCounters::default() },
            ..Reading::default()
        };

        assert_eq!(judged([listening(1), closed(90, 0), closed(90, 0)]), None, "no client has tried since");
        assert_eq!(judged([closed(0, 0), closed(9, 9)]), None, "the task has reset its own connections");
        assert_eq!(judged([closed(0, 0)].into_iter().chain(vec![closed(5, 0); 30])), Some(Failure::Refuses));
        assert_eq!(judged([closed(0, 0), closed(5, 0), listening(1)]), None);
    }

    #[test]
    fn long_queue_fails_once_a_client_is_overdue() {
        let queued = |(opened, waiting): (u64, u32)| Reading {
            queues: vec![AcceptQueue { port: 80, waiting, backlog: 128 }],
            ..listening(opened)
        };

        let stuck = [(11, 1), (13, 3), (15, 5), (19, 9)];
        assert_eq!(judged(stuck.map(queued)), Some(Failure::LeavesWaiting { port: 80 }));
        let trickling = [(20, 10), (30, 19), (40, 28), (50, 37)];
        assert_eq!(judged(trickling.map(queued)), Some(Failure::LeavesWaiting { port: 80 }));
        assert_eq!(judged([(20, 9), (30, 9), (40, 9), (50, 9)].map(queued)), None, "the server is only busy");
        assert_eq!(judged([(10, 0), (10, 0), (10, 0), (19, 9)].map(queued)), None, "a burst has just arrived");
    }

    #[test]
    fn hang_does_not_end_because_its_clients_stay_away() {
        let reading = |opened, sockets, abandoned| {
            let counters = TcpCounters { opened, sockets, ..TcpCounters::default() };
            Reading { counters, abandoned, ..listening(0) }
        };
        let after = |last| judged([vec![reading(6, 7, 6); 2], vec![reading(6, 7, 0); 100], vec![last]].concat());

        assert_eq!(after(reading(7, 8, 1)), Some(Failure::AnswersNothing));
        assert_eq!(after(reading(6, 1, 0)), None, "the task has closed the connections");
        assert_eq!(after(reading(11, 7, 0)), None, "new clients have not given up");
    }

    #[test]
    fn abandoned_connections_fail_if_they_are_the_majority() {
        let after = |opened, answered| {
            let reading = Reading { abandoned: 6, answered, ..listening(opened) };
            judged([listening(0), reading.clone(), reading])
        };

        assert_eq!(after(8, 0), Some(Failure::AnswersNothing));
        assert_eq!(after(100, 0), None);
        assert_eq!(after(8, 20), None);

        let hanging = Reading { abandoned: 6, ..listening(1_008) };
        let readings = vec![listening(1_000); READINGS_MAX].into_iter().chain([hanging.clone(), hanging]);
        assert_eq!(judged(readings), Some(Failure::AnswersNothing));
        assert_eq!(judged([listening(0), Reading { abandoned: 6, ..listening(6) }]), None);
    }
}

//! The simulated peers of the measured core.
//!
//! Each peer is only a report, which follows the plan of the measured core. One replica holds the state of all peers
//! and answers gossip in their names. An average node serves as many requests as it makes, so the peers also send each
//! of the core's requests back to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_cluster::crdt::Actor;
use shoal_cluster::gossip::digest::Subject;
use shoal_cluster::gossip::message::{Message, Push};
use shoal_cluster::intent::Intent;
use shoal_cluster::intent::model::service::network::Protocol;
use shoal_cluster::intent::model::service::{ImageRef, ServiceSpec, TaskSpec};
use shoal_cluster::limits::BATCH_BYTES_MAX;
use shoal_cluster::membership::member::{Member, MemberState, NodeMeta, Role};
use shoal_cluster::membership::message::{Body, MembershipMessage};
use shoal_cluster::name::Name;
use shoal_cluster::plan::Plan;
use shoal_cluster::record::Record;
use shoal_cluster::reports::Reports;
use shoal_cluster::reports::listening::{Families, Listener, Listeners};
use shoal_cluster::reports::stability::Stability;
use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::reports::usage::Usage;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::wire::extension::FORMAT;
use shoal_cluster::{Action, Cluster, Command, Config, Input, NodeId, Now, ServiceId, TaskId, hash};

pub(crate) const SERVICES: usize = 1_000;
pub(crate) const REPLICAS: u32 = 20;
/// The node number of the measured core.
pub(crate) const MEASURED: usize = 1;
/// The node number of the replica, which is not a member.
const REPLICA: usize = 0;

pub(crate) struct Peers {
    replica: Cluster,
    reports: BTreeMap<NodeId, Reports>,
    /// The live tasks of all peers.
    tasks: BTreeMap<(NodeId, ServiceId, u32), TaskReport>,
    started: u128,
    /// The digest of a plan that needs no further changes of tasks.
    followed: Option<[u8; 32]>,
    unannounced: BTreeSet<Subject>,
}

impl Peers {
    /// Returns the peers, and the records from which the measured core starts.
    pub(crate) fn new(now: Now, nodes: usize) -> (Self, Vec<Vec<u8>>) {
        let mut records = Vec::new();
        let mut reports = BTreeMap::new();
        for number in 1..=nodes {
            let mut intent = Intent::new(Actor { node: id(number), epoch: 1 }, HashSigner::manager());
            records.push(Record::Member(member(number)).encode());
            records.push(Record::Entry(intent.claim_block(now.wall_ms, number as u16)).encode());
            if number == MEASURED {
                records.push(Record::Entry(intent.raise_format(now.wall_ms, FORMAT)).encode());
                continue;
            }

            let mut report = Reports::new(id(number), 1);
            report.begin();
            report.report_stability(Some(Stability::Settled));
            report.report_host_addresses(vec![member(number).meta.gossip.ip()]);
            reports.insert(id(number), report);
        }

        let mut replica = start(now, REPLICA, records.clone());
        for number in 0..SERVICES {
            let image =
                ImageRef { reference: format!("app-{number}:1"), digest: Some(format!("sha256:{number:064x}")) };
            let name = Name::new(&format!("service-{number}")).unwrap();
            replica.apply(now, Command::CreateService(ServiceSpec::new(name, REPLICAS, TaskSpec::new(image)))).unwrap();
        }
        records.extend(replica.intent().entries().map(|entry| Record::Entry(entry).encode()));

        let tasks = BTreeMap::new();
        (Self { replica, reports, tasks, started: 0, followed: None, unannounced: BTreeSet::new() }, records)
    }

    /// Returns the messages with which a peer reacts to a message of the measured core.
    pub(crate) fn receive(&mut self, now: Now, peer: NodeId, bytes: Vec<u8>) -> Vec<Input> {
        let message = Message::decode(&bytes).unwrap().unwrap();
        let mut responses = Vec::new();
        let is_request = if let Message::Membership(MembershipMessage { body, .. }) = message {
            if let Some(body) = membership_response(&body) {
                responses.push(Message::Membership(MembershipMessage { body, updates: Vec::new() }).encode());
            }
            matches!(body, Body::Ping { .. } | Body::Digest { .. })
        } else {
            responses = self.ask_replica(now, bytes.clone());
            matches!(message, Message::IWant(_)) || matches!(message, Message::Summary(summary) if summary.asks)
        };

        if is_request {
            responses.push(bytes);
        }
        responses.into_iter().map(|message| Input::Received { from: peer, message }).collect()
    }

    fn ask_replica(&mut self, now: Now, message: Vec<u8>) -> Vec<Vec<u8>> {
        while self.replica.poll().is_some() {}
        self.replica.handle(now, Input::Received { from: id(MEASURED), message });

        let mut responses = Vec::new();
        while let Some(action) = self.replica.poll() {
            if let Action::Send { to, message } = action
                && to == id(MEASURED)
                && !matches!(Message::decode(&message), Ok(Some(Message::Membership(_))))
            {
                responses.push(message);
            }
        }
        responses
    }

    /// Returns the lazy pushes in which three neighbours announce the latest changes.
    pub(crate) fn announce(&mut self, now: Now) -> Vec<Input> {
        for (node, report) in &self.reports {
            while let Some(range) = report.range(node, self.replica.reports().head(node), BATCH_BYTES_MAX) {
                let message = Message::Push(Push { hops: 0, entries: Vec::new(), reports: vec![range] }).encode();
                self.replica.handle(now, Input::Received { from: *node, message });
                self.unannounced.insert(Subject::report(node));
            }
        }

        let subjects = std::mem::take(&mut self.unannounced);
        if subjects.is_empty() {
            return Vec::new();
        }
        let digests = subjects.iter().filter_map(|subject| self.replica.state().digest(subject));
        let message = Message::IHave(digests.collect()).encode();
        self.reports.keys().take(3).map(|from| Input::Received { from: *from, message: message.clone() }).collect()
    }

    /// Adds a replica to a service in even rounds, and removes it in odd rounds.
    pub(crate) fn scale(&mut self, now: Now, round: usize) {
        let service = self.replica.intent().services().nth(round / 2).unwrap().clone();
        let spec = ServiceSpec { replicas: REPLICAS + u32::from(round.is_multiple_of(2)), ..service.spec };
        self.replica.apply(now, Command::UpdateService { id: service.id, version: service.index, spec }).unwrap();
        self.unannounced.insert(Subject::writes(&self.replica.intent().actor()));
    }

    /// Changes the usage on the peers whose turn it is. Each peer has one turn in `period` ticks.
    pub(crate) fn report_usage(&mut self, now: Now, tick: usize, period: usize) {
        let usage = Usage { millicpus: (now.wall_ms / 1_000 % 1_000) as u32, memory_mib: 100 };
        let count = self.reports.len();
        for (index, (node, report)) in self.reports.iter_mut().enumerate() {
            if index * period / count == tick % period {
                report.report_usage(report.of(node).unwrap().tasks.keys().map(|task| (*task, usage)).collect());
            }
        }
    }

    /// Takes each task one step towards the plan.
    pub(crate) fn follow(&mut self, now: Now, plan: &Plan) {
        if self.followed == Some(plan.digest) {
            return;
        }

        for ((service, slot), node) in plan.assignments.iter() {
            if self.reports.contains_key(&node) && !self.tasks.contains_key(&(node, service, slot)) {
                self.accept(plan, node, service, slot);
            }
        }

        let mut changed = BTreeSet::new();
        for ((node, service, slot), task) in &mut self.tasks {
            let is_assigned = plan.assignments.get(&(*service, *slot)) == Some(node);
            task.state = match (is_assigned, task.state) {
                (true, TaskState::Running) => continue,
                (true, TaskState::Accepted) => TaskState::Starting,
                (true, TaskState::Starting) => TaskState::Running,
                (_, TaskState::Stopping) => TaskState::Shutdown,
                _ => TaskState::Stopping,
            };
            task.since_ms = now.wall_ms;
            self.reports.get_mut(node).unwrap().report_task(task.clone());
            changed.insert(*node);
        }
        self.tasks.retain(|_, task| !task.state.is_final());

        self.followed = changed.is_empty().then_some(plan.digest);
        for node in changed {
            self.report_images_and_ports(node);
        }
    }

    fn accept(&mut self, plan: &Plan, node: NodeId, service: ServiceId, slot: u32) {
        self.started += 1;
        let host = 2 + self.reports[&node].of(&node).unwrap().tasks.len() % 250;
        let task = TaskReport {
            id: TaskId(self.started.reverse_bits().to_be_bytes()),
            service,
            slot,
            revision: self.replica.intent().service(&service).unwrap().revision,
            addresses: plan.blocks[&node].host(host as u8),
            state: TaskState::Accepted,
            stable: None,
            proven: None,
            held: false,
            since_ms: 0,
            error: String::new(),
            exit_code: None,
            origin: None,
            reported_end: None,
            is_stand_in: false,
            stop_reason: None,
        };
        self.reports.get_mut(&node).unwrap().report_task(task.clone());
        self.tasks.insert((node, service, slot), task);
    }

    fn report_images_and_ports(&mut self, node: NodeId) {
        let report = self.reports.get_mut(&node).unwrap();
        let port = Listeners::from_iter([Listener { protocol: Protocol::Tcp, port: 80, families: Families::V4 }]);

        let mut images = BTreeSet::new();
        let mut listening = BTreeMap::new();
        for task in report.of(&node).unwrap().tasks.values() {
            let image = &self.replica.intent().service(&task.service).unwrap().spec.task.image;
            images.insert(format!("{}@{}", image.reference, image.digest.as_ref().unwrap()));
            if task.state == TaskState::Running {
                listening.insert(task.id, port.clone());
            }
        }
        report.report_images(&images);
        report.report_listening(&listening);
    }

    pub(crate) fn assert_agreement(&self, core: &Cluster) {
        assert_eq!(core.intent().format(), FORMAT);
        assert_eq!(core.intent().digest(), self.replica.intent().digest());
        for (node, report) in &self.reports {
            assert_eq!(core.reports().head(node), report.head(node));
        }
    }
}

/// Returns the response of a healthy peer that has the same member list.
fn membership_response(request: &Body) -> Option<Body> {
    if let Body::Ping { number } = *request {
        return Some(Body::Ack { number });
    }
    let Body::List { after, until, answer: true, .. } = *request else { return None };
    Some(Body::List { after, until, members: Vec::new(), answer: false })
}

/// Starts a core. Only the measured core computes a plan.
pub(crate) fn start(now: Now, number: usize, records: Vec<Vec<u8>>) -> Cluster {
    let meta = Arc::unwrap_or_clone(member(number).meta);
    let config =
        Config { plans: number == MEASURED, ..Config::new([3; 32], 2, meta, Vec::new(), HashSigner::manager()) };
    Cluster::restore(id(number), config, id(number).0, now, records.into_iter()).unwrap()
}

fn id(number: usize) -> NodeId {
    NodeId(hash::digest("node", &[&number.to_be_bytes()]))
}

fn member(number: usize) -> Member {
    let name = Name::new(&format!("node-{number}")).unwrap();
    let address = ([198, 18, (number >> 8) as u8, number as u8], 7946).into();
    let meta =
        NodeMeta { nano_cpus: 64_000_000_000, memory_bytes: 1 << 38, ..NodeMeta::new(name, address, Role::Manager) };
    Member { id: id(number), incarnation: 1, state: MemberState::Alive, meta: meta.into() }
}

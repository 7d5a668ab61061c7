//! Runs the real cores of three nodes in memory, on a simulated clock.
//!
//! Messages arrive at once. Every task starts, and runs until it is stopped unless it has the argument [`BROKEN`].

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::intent::model::service::{ImageRef, ServiceSpec, TaskSpec};
use shoal_cluster::membership::member::{NodeMeta, Role};
use shoal_cluster::name::Name;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::wire::extension::FORMAT;
use shoal_cluster::{
    Action, Cluster, Command, CommandError, Config, Input, Instant, NodeId, Now, Preview, TaskCommand, TaskEvent, Views,
};
use shoal_engine::driver::commands::Applied;
use shoal_engine::testing::cluster::{CLUSTER_ID, FAR_DIGEST, NOW_MS, node};

/// A task with this argument exits with an error.
pub(super) const BROKEN: &str = "broken";

/// The simulated time that passes after each change. It is enough for a failure detection or a small rollout.
const SETTLE: Duration = Duration::from_secs(20);

/// The cores of the nodes that are up. The API under test belongs to node 1.
pub(super) struct Cores {
    cores: BTreeMap<NodeId, Cluster>,
    inputs: VecDeque<(NodeId, Input)>,
    now: Instant,
}

impl Cores {
    /// Returns the managers `node-a` and `node-b`, which run one task of `web` each. The manager `node-c` is down.
    pub(super) fn new() -> Self {
        let mut cores = Self { cores: BTreeMap::new(), inputs: VecDeque::new(), now: Instant::default() };
        for (number, name) in [(1, "node-a"), (2, "node-b"), (3, "node-c")] {
            cores.start(number, name);
        }
        cores.inputs.push_back((node(2), Input::Images([format!("far:1@{FAR_DIGEST}")].into())));
        cores.settle();
        assert_eq!(cores.own().intent().format(), FORMAT);

        cores.stop(node(3));

        let image = ImageRef { reference: "far:1".to_owned(), digest: Some(FAR_DIGEST.to_owned()) };
        let web = ServiceSpec::new(Name::new("web").unwrap(), 2, TaskSpec::new(image));
        cores.apply(Command::CreateService(web)).unwrap();
        cores
    }

    fn start(&mut self, number: u8, name: &str) {
        let id = node(number);
        let meta = NodeMeta {
            wire_version: FORMAT,
            plan_version: FORMAT,
            os: "linux".to_owned(),
            architecture: "amd64".to_owned(),
            nano_cpus: 2_000_000_000,
            memory_bytes: 4 << 30,
            ..NodeMeta::new(Name::new(name).unwrap(), address(number), Role::Manager)
        };
        let contacts = if number == 1 { Vec::new() } else { vec![(node(1), address(1))] };
        let config = Config::new(CLUSTER_ID, 1, meta, contacts, HashSigner::manager());
        let core = Cluster::restore(id, config, [number; 32], self.now(), std::iter::empty()).unwrap();

        self.inputs.push_back((id, Input::Task(TaskEvent::Recovered(Vec::new()))));
        for other in self.cores.keys() {
            self.inputs.push_back((id, Input::PeerConnected(*other)));
            self.inputs.push_back((*other, Input::PeerConnected(id)));
        }
        self.cores.insert(id, core);
    }

    /// Stops a node, and lets the others notice it.
    pub(super) fn stop(&mut self, id: NodeId) {
        self.cores.remove(&id);
        for other in self.cores.keys() {
            self.inputs.push_back((*other, Input::PeerLost(id)));
        }
        self.settle();
    }

    /// Runs a command on node 1, and lets the cluster act on it.
    pub(super) fn apply(&mut self, command: Command) -> Result<Applied, CommandError> {
        let now = self.now();
        let receipt = self.own().apply(now, command)?;
        let write = self.own().written();
        self.carry_out_actions(node(1));
        self.settle();

        let core = self.own();
        Ok(Applied {
            receipt,
            copies: core.copies(write),
            others_up: core.others_up_count(),
            others: core.others_count(),
            standing: core.reports().standing(&node(1)),
            keeps_destroyed: false,
        })
    }

    pub(super) fn views(&mut self) -> Arc<Views> {
        self.own().shared_views()
    }

    pub(super) fn preview(&mut self) -> Preview {
        let now = self.now();
        self.own().preview(now)
    }

    fn own(&mut self) -> &mut Cluster {
        self.cores.get_mut(&node(1)).unwrap()
    }

    fn now(&self) -> Now {
        Now { mono: self.now, wall_ms: NOW_MS + self.now.as_micros() / 1_000 }
    }

    fn settle(&mut self) {
        let end = self.now + SETTLE;
        loop {
            while let Some((id, input)) = self.inputs.pop_front() {
                let now = self.now();
                let Some(core) = self.cores.get_mut(&id) else { continue };
                core.handle(now, input);
                self.carry_out_actions(id);
            }

            let (due, id) = self.cores.iter().map(|(id, core)| (core.poll_timeout(), *id)).min().unwrap();
            if due > end {
                return;
            }
            self.now = self.now.max(due);
            self.inputs.push_back((id, Input::Timeout));
        }
    }

    fn carry_out_actions(&mut self, id: NodeId) {
        while let Some(action) = self.cores.get_mut(&id).and_then(Cluster::poll) {
            match action {
                Action::Send { to, message } => self.inputs.push_back((to, Input::Received { from: id, message })),
                Action::Task(command) => {
                    for event in execute(command) {
                        self.inputs.push_back((id, Input::Task(event)));
                    }
                }
                Action::Persist(_) | Action::Notify(_) => {}
            }
        }
    }
}

fn address(number: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, number], 7946))
}

/// Returns the events with which an executor responds to a command.
fn execute(command: TaskCommand) -> Vec<TaskEvent> {
    let ended = |id, code| TaskEvent::Ended { id, exit_code: Some(code), error: String::new() };
    match command {
        TaskCommand::Prepare(order) => vec![TaskEvent::Prepared(order.id)],
        TaskCommand::Start(order) if order.spec.args == [BROKEN] => {
            vec![TaskEvent::Starting(order.id), TaskEvent::Running(order.id), ended(order.id, 1)]
        }
        TaskCommand::Start(order) => vec![TaskEvent::Starting(order.id), TaskEvent::Running(order.id)],
        TaskCommand::Stop(id) | TaskCommand::Drain(id) => vec![ended(id, 0)],
        TaskCommand::Remove(_) => Vec::new(),
    }
}

//! Measures how long the core takes to create a service, depending on the number of existing services.
//!
//! `cargo bench -p shoal-cluster --bench services` prints the results as a table.

#![allow(clippy::disallowed_types, clippy::print_stdout, reason = "a benchmark measures time and prints")]
#![allow(clippy::unwrap_used, reason = "a panic fails the benchmark")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant as Wall};

use shoal_cluster::intent::model::service::{ImageRef, ServiceSpec, TaskSpec};
use shoal_cluster::limits::SERVICES_MAX;
use shoal_cluster::membership::member::{Member, MemberState, NodeMeta, Role};
use shoal_cluster::name::Name;
use shoal_cluster::record::Record;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::{Cluster, Command, Config, Input, Instant, NodeId, Now, TaskEvent, Views};

/// The numbers of existing services at which creations are measured.
const SIZES: [usize; 4] = [100, 1_000, 4_000, SERVICES_MAX - EACH];
const NODES: u8 = 50;
/// The number of creations measured at each size.
const EACH: usize = 20;

/// A node whose peers send nothing, with the copy of the views that the daemon would hold.
struct Node {
    core: Cluster,
    views: Views,
    now: Now,
    services: usize,
}

impl Node {
    /// Starts a node with `services` services on its disk.
    fn new(services: usize) -> Self {
        let now = Now { mono: Instant::from_micros(1_000_000), wall_ms: 1_700_000_000_000 };
        // The services are written by a core that computes no plan, which is much faster.
        let others = (2..=NODES).map(|number| Record::Member(member(number)).encode());
        let mut writer = start(now, false, others.collect());
        for number in 0..services {
            writer.apply(now, Command::CreateService(spec(number))).unwrap();
            while writer.poll().is_some() {}
        }

        let mut core = start(now, true, writer.snapshot());
        core.handle(now, Input::Task(TaskEvent::Recovered(Vec::new())));
        while core.poll().is_some() {}
        let views = core.views().clone();
        Self { core, views, now, services }
    }

    /// Creates a service, and returns how long the core and its views took.
    fn create(&mut self) -> [Duration; 2] {
        self.now.mono = self.now.mono + Duration::from_millis(10);
        let command = Command::CreateService(spec(self.services));
        self.services += 1;

        let begun = Wall::now();
        self.core.apply(self.now, command).unwrap();
        while self.core.poll().is_some() {}
        let applied = begun.elapsed();

        let begun = Wall::now();
        self.views = self.core.views().clone();
        [applied, begun.elapsed()]
    }
}

fn member(number: u8) -> Member {
    let name = Name::new(&format!("node-{number}")).unwrap();
    let meta = NodeMeta {
        nano_cpus: 64_000_000_000,
        memory_bytes: 1 << 38,
        ..NodeMeta::new(name, ([192, 0, 2, number], 7946).into(), Role::Manager)
    };
    Member { id: NodeId([number; 32]), incarnation: 1, state: MemberState::Alive, meta: meta.into() }
}

fn start(now: Now, plans: bool, records: Vec<Vec<u8>>) -> Cluster {
    let Member { id, meta, .. } = member(1);
    let mut config = Config::new([3; 32], 1, Arc::unwrap_or_clone(meta), Vec::new(), HashSigner::manager());
    config.plans = plans;
    Cluster::restore(id, config, [7; 32], now, records.into_iter()).unwrap()
}

fn spec(number: usize) -> ServiceSpec {
    let image = ImageRef { reference: "web:latest".to_owned(), digest: Some("sha256:00".to_owned()) };
    let mut spec = ServiceSpec::new(Name::new(&format!("service-{number}")).unwrap(), 1, TaskSpec::new(image));
    spec.labels = BTreeMap::from([("com.docker.stack.namespace".to_owned(), "shop".to_owned())]);
    spec
}

fn main() {
    println!("{:>9} {:>14} {:>14} {:>14}", "services", "creation, ms", "views, ms", "µs a service");
    for size in SIZES {
        let mut node = Node::new(size);
        // Other load on the machine can only slow a run down, so use the fastest run.
        let least = (0..EACH).map(|_| node.create()).min().unwrap();
        let [creation, views] = least.map(|time| time.as_secs_f64() * 1e3);
        println!("{size:>9} {creation:>14.2} {views:>14.2} {:>14.2}", (creation + views) * 1e3 / size as f64);
    }
}

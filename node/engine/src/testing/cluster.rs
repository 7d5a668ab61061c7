//! Fixed views of a cluster with three nodes and two services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;

use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::clock::Stamp;
use shoal_cluster::crdt::{Actor, Dot};
use shoal_cluster::intent::conflict::{Conflict, ConflictingWrite};
use shoal_cluster::intent::format::Upgrade;
use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::model::object::Encrypted;
use shoal_cluster::intent::model::service::{ImageRef, Service, ServiceSpec, TaskSpec};
use shoal_cluster::membership::member::{Member, MemberState, NodeMeta, Role};
use shoal_cluster::name::Name;
use shoal_cluster::plan::placement::{Amounts, NodeInput};
use shoal_cluster::plan::routes::Routes;
use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::view::{Agreement, PeerAgreement, TaskView};
use shoal_cluster::wire::extension::FORMAT;
use shoal_cluster::{NodeId, ServiceId, TaskId, Views};

/// Manifest digest of the image `far:1`, which only another node has.
pub const FAR_DIGEST: &str = "sha256:1111111111111111111111111111111111111111111111111111111111111111";
pub const CLUSTER_ID: [u8; 32] = [9; 32];
/// 2026-01-01.
pub const NOW_MS: u64 = 1_767_225_600_000;

pub fn new_service(id: ServiceId, spec: ServiceSpec) -> Service {
    Service {
        id,
        version: 1,
        index: 1,
        revision: 1,
        created_ms: NOW_MS,
        updated_ms: NOW_MS,
        author: node(1),
        rollout: None,
        history: Vec::new(),
        ports_ms: BTreeMap::new(),
        contents: BTreeMap::new(),
        scheduled: None,
        users: Default::default(),
        https_ms: Default::default(),
        reserved_before: None,
        kept_secrets: Default::default(),
        keeps_restrictions: None,
        changes: Default::default(),
        spec,
    }
}

pub fn node(number: u8) -> NodeId {
    NodeId([number; 32])
}

/// Returns the placement input of an active node.
pub fn node_input(number: u8, name: &str) -> NodeInput {
    NodeInput {
        id: node(number),
        hostname: name.to_owned(),
        manager: true,
        os: "linux".to_owned(),
        architecture: "amd64".to_owned(),
        labels: BTreeMap::new(),
        engine_labels: BTreeMap::new(),
        capacity: Amounts { nano_cpus: 2_000_000_000, memory_bytes: 4 << 30 },
        active: true,
    }
}

fn member(number: u8, name: &str, state: MemberState) -> Member {
    let gossip: SocketAddr = format!("192.0.2.{number}:7946").parse().expect("the fixture is valid");
    let meta = NodeMeta {
        software: env!("CARGO_PKG_VERSION").to_owned(),
        os: "linux".to_owned(),
        architecture: "amd64".to_owned(),
        nano_cpus: 2_000_000_000,
        memory_bytes: 4 << 30,
        ..NodeMeta::new(Name::new(name).expect("the fixture is valid"), gossip, Role::Manager)
    };

    Member { id: node(number), incarnation: 1, state, meta: meta.into() }
}

fn service(number: u8, name: &str, replicas: u32, label: &str) -> Service {
    let image = ImageRef { reference: format!("{name}:latest"), digest: Some(FAR_DIGEST.to_owned()) };
    let labels = BTreeMap::from([("tier".to_owned(), label.to_owned())]);
    let mut spec = ServiceSpec::new(Name::new(name).expect("the fixture is valid"), replicas, TaskSpec::new(image));
    spec.labels = labels;
    Service { version: 7, index: 7, revision: 2, ..new_service(ServiceId([number; 16]), spec) }
}

/// Returns a task of the service `web` on the node with the number `on`.
fn task(number: u8, slot: u32, revision: u64, on: u8, state: TaskState) -> TaskView {
    let failed = state == TaskState::Failed;
    let report = TaskReport {
        id: TaskId([number; 16]),
        service: ServiceId([21; 16]),
        slot,
        revision,
        addresses: Addresses { v4: None, v6: Ipv6Addr::LOCALHOST },
        state,
        since_ms: NOW_MS,
        error: String::new(),
        stable: None,
        proven: None,
        held: false,
        exit_code: failed.then_some(1),
        origin: None,
        reported_end: None,
        is_stand_in: false,
        stop_reason: None,
    };

    let reachable = on != 3;
    TaskView { node: node(on), report, reachable, desired: reachable && !failed }
}

/// Returns a conflict in which one node removed `web` while another node updated it.
fn conflict() -> Conflict {
    let stamp = |wall_ms| Stamp { wall_ms, logical: 0 };
    let concurrent_write = |number, value: Option<Vec<u8>>| ConflictingWrite {
        dot: Dot { actor: Actor { node: node(number), epoch: 1 }, counter: 1 },
        author: node(number),
        stamp: stamp(NOW_MS + u64::from(number)),
        value,
    };

    let key = Key::service(&Name::new("web").expect("the fixture is valid"));
    Conflict { key, versions: vec![concurrent_write(2, Some(b"not a service".to_vec())), concurrent_write(9, None)] }
}

/// Returns the views of `node-a`. `node-b` is suspect and `node-c` is down. The services are `db` and `web`.
pub fn views() -> Views {
    let members = vec![
        member(1, "node-a", MemberState::Alive),
        member(2, "node-b", MemberState::Suspect),
        member(3, "node-c", MemberState::Down),
    ];

    let blocks: BTreeMap<_, _> =
        members.iter().map(|member| (member.id, Block::derive(&CLUSTER_ID, &member.id, Some(3)))).collect();
    let peer = PeerAgreement { intent: [1; 32], plan: [8; 32], behind: 4, age_ms: 100 };
    let upgrade = Upgrade {
        in_force: FORMAT,
        stored: FORMAT,
        possible: FORMAT,
        members: members.iter().map(|member| (member.id, FORMAT)).collect(),
        ..Upgrade::default()
    };

    Views {
        pool: Default::default(),
        node_times: Arc::default(),
        settings: Default::default(),
        upgrade,
        settled: true,
        is_recovering: false,
        has_own_tasks: true,
        knowledge: shoal_cluster::knowledge::Knowledge::ALONE,
        majority: true,
        rollouts: BTreeMap::new(),
        unproven_creations: BTreeSet::new(),
        removed: BTreeMap::new(),
        nodes: BTreeMap::new(),
        assignments: Default::default(),
        completed: Default::default(),
        volumes: BTreeMap::new(),
        volume_affinities: BTreeMap::new(),
        slot_affinities: BTreeMap::new(),
        inputs: Arc::default(),
        routes: Routes { own: blocks[&node(1)], peers: BTreeMap::new() },
        blocks,
        members,
        services: vec![service(20, "db", 1, "middle"), service(21, "web", 3, "front")].into(),
        tasks: vec![
            task(1, 1, 1, 1, TaskState::Failed),
            task(2, 1, 2, 1, TaskState::Running),
            task(3, 2, 2, 2, TaskState::Running),
            task(4, 3, 2, 3, TaskState::Running),
        ]
        .into(),
        attempts: BTreeMap::new(),
        images: BTreeMap::from([(format!("far:1@{FAR_DIGEST}"), BTreeSet::from([node(2)]))]).into(),
        images_away: Default::default(),
        deployments: Default::default(),
        releases: Default::default(),
        image_tags: Default::default(),
        monitoring: Default::default(),
        certificates: Default::default(),
        listening: Default::default(),
        symptoms: Default::default(),
        waits: Default::default(),
        host_addresses: Default::default(),
        standing: Default::default(),
        failovers: Default::default(),
        containers: Vec::new(),
        plugins: Default::default(),
        plugin_volumes: Default::default(),
        backups: Default::default(),
        backed_up_volumes: Default::default(),
        homes: Default::default(),
        home_choices: Default::default(),
        created_volumes: Default::default(),
        conditions: BTreeMap::new(),
        start_errors: BTreeSet::new(),
        shares: BTreeMap::new(),
        usage: Arc::default(),
        names: Arc::default(),
        ports: BTreeMap::new(),
        https: Default::default(),
        networks: Arc::default(),
        secrets: Arc::default(),
        configs: Arc::default(),
        encrypted: Encrypted::default(),
        agreement: Agreement { intent: [1; 32], plan: [1; 32], peers: BTreeMap::from([(node(2), peer)]) },
        conflicts: vec![conflict()],
        revoked_writes: Vec::new(),
        trust: Default::default(),
        revoked: Default::default(),
    }
}

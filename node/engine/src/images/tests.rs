//! Tests source order, prefetching and pruning by computing the decisions of all nodes from the same views.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;
use std::sync::Arc;

use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::intent::model::history::{Ended, Kept};
use shoal_cluster::intent::model::object::Encrypted;
use shoal_cluster::intent::model::service::{ImageRef, Service, ServiceSpec, TaskSpec};
use shoal_cluster::intent::model::update::Verdict;
use shoal_cluster::membership::member::{Member, MemberState, NodeMeta, Role};
use shoal_cluster::name::Name;
use shoal_cluster::plan::names::Names;
use shoal_cluster::plan::placement::{Amounts, Inputs, NodeInput, Placement, ServiceInput};
use shoal_cluster::plan::routes::Routes;
use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::view::{Agreement, RolloutView, TaskView};
use shoal_cluster::{NodeId, ServiceId, TaskId, Views};
use shoal_images::{Digest, ImageHold, ImageStore};

use super::retention::{Need, Needs};
use super::{copies, prefetch, source_order, space};
use crate::testing::archive::named;

const FULL: space::Policy = space::Policy { high_water_percent: 0, keeps_old_images: false };
const ROOMY: space::Policy = space::Policy { high_water_percent: 101, ..FULL };

fn node(number: u8) -> NodeId {
    NodeId([number; 32])
}

pub(super) fn image() -> Digest {
    Digest::of(b"image")
}

fn member(number: u8) -> Member {
    let gossip = format!("192.0.2.{number}:7946").parse().unwrap();
    let meta = NodeMeta::new(Name::new(&format!("n{number}")).unwrap(), gossip, Role::Manager);
    Member { id: node(number), incarnation: 1, state: MemberState::Alive, meta: meta.into() }
}

fn input(number: u8) -> NodeInput {
    NodeInput {
        id: node(number),
        hostname: format!("n{number}"),
        manager: true,
        os: "linux".to_owned(),
        architecture: "amd64".to_owned(),
        labels: BTreeMap::new(),
        engine_labels: BTreeMap::new(),
        capacity: Amounts::default(),
        active: true,
    }
}

/// Returns a task of `service` in the state `Accepted`.
fn accepted(service: ServiceId, slot: u32, on: NodeId) -> TaskView {
    TaskView {
        node: on,
        report: TaskReport {
            id: TaskId([slot as u8; 16]),
            service,
            slot,
            revision: 1,
            addresses: Addresses { v4: None, v6: Ipv6Addr::LOCALHOST },
            state: TaskState::Accepted,
            since_ms: 0,
            error: String::new(),
            stable: None,
            proven: None,
            held: false,
            exit_code: None,
        },
        reachable: true,
        desired: true,
    }
}

/// Returns the views of a ten-node cluster with one service. The nodes in `holders` have the service's image.
pub(super) fn views(replicas: u32, holders: &[u8]) -> Views {
    let image_ref = ImageRef { reference: "web:1".to_owned(), digest: Some(image().to_string()) };
    let spec = ServiceSpec::new(Name::new("web").unwrap(), replicas, TaskSpec::new(image_ref));
    let id = ServiceId([7; 16]);
    let service = Service {
        id,
        version: 1,
        index: 0,
        revision: 1,
        created_ms: 0,
        updated_ms: 0,
        author: NodeId([0; 32]),
        rollout: None,
        history: Vec::new(),
        ports_ms: BTreeMap::new(),
        contents: BTreeMap::new(),
        scheduled: None,
        users: Default::default(),
        https_ms: Default::default(),
        reserved_before: None,
        kept_secrets: Default::default(),
        failed_labels: None,
        changes: Default::default(),
        spec,
    };

    let members: Vec<Member> = (1..=10).map(member).collect();
    let inputs = Inputs::new(vec![ServiceInput::plain(id, replicas)], (1..=10).map(input).collect());
    let placed = Placement::of(inputs.clone()).assignments();
    let nodes: BTreeSet<NodeId> = holders.iter().copied().map(node).collect();
    let images =
        if nodes.is_empty() { BTreeMap::new() } else { BTreeMap::from([(format!("web:1@{}", image()), nodes)]) };

    Views {
        pool: Default::default(),
        node_times: Default::default(),
        settings: Default::default(),
        upgrade: Default::default(),
        settled: true,
        is_recovering: false,
        knowledge: Default::default(),
        majority: true,
        members,
        blocks: BTreeMap::new(),
        services: vec![service].into(),
        rollouts: BTreeMap::new(),
        removed: BTreeMap::new(),
        nodes: BTreeMap::new(),
        assignments: placed.clone(),
        completed: Default::default(),
        volumes: BTreeMap::new(),
        volume_affinities: BTreeMap::new(),
        slot_affinities: BTreeMap::new(),
        inputs: Arc::new(inputs),
        attempts: BTreeMap::new(),
        tasks: placed.iter().map(|((_, slot), on)| accepted(id, slot, on)).collect(),
        images: Arc::new(images),
        images_away: Default::default(),
        deployments: Default::default(),
        image_tags: Default::default(),
        monitoring: Default::default(),
        certificates: Default::default(),
        listening: Default::default(),
        symptoms: Default::default(),
        start_failures: Default::default(),
        host_addresses: Default::default(),
        standing: Default::default(),
        failovers: Default::default(),
        containers: Vec::new(),
        plugins: Default::default(),
        plugin_volumes: Default::default(),
        backups: Default::default(),
        backed_up_volumes: Default::default(),
        created_volumes: Default::default(),
        conditions: BTreeMap::new(),
        shares: BTreeMap::new(),
        usage: Arc::default(),
        names: Names::default(),
        ports: BTreeMap::new(),
        https: Default::default(),
        networks: Arc::default(),
        secrets: Arc::default(),
        configs: Arc::default(),
        encrypted: Encrypted::default(),
        routes: Routes { own: Block::derive(&[9; 32], &node(1), None), peers: BTreeMap::new() },
        agreement: Agreement { intent: [0; 32], plan: [0; 32], peers: BTreeMap::new() },
        conflicts: Vec::new(),
        revoked_writes: Vec::new(),
        trust: Default::default(),
        revoked: Default::default(),
    }
}

/// The nodes that need an image form one chain per blob, so only one node asks the holder.
#[test]
fn only_the_first_node_asks_the_holder() {
    let views = views(10, &[1]);
    let mut firsts = BTreeSet::new();
    for blob in (0..20u8).map(|number| Digest::of(&[number])) {
        let orders: BTreeMap<u8, _> =
            (2..=10).map(|n| (n, source_order::source_order(&views, node(n), &image(), &blob))).collect();
        let mut lengths: Vec<usize> = orders.values().map(|source_order| source_order.ahead.len()).collect();
        lengths.sort_unstable();
        assert_eq!(lengths, (0..9).collect::<Vec<_>>(), "the nodes form a chain without cycles");

        for (own, source_order) in &orders {
            assert_eq!(source_order.holders, [node(1)]);
            // The nearest predecessor has the same remaining predecessors.
            if let Some(nearest) = source_order.ahead.first() {
                assert_eq!(orders[&nearest.0[0]].ahead, source_order.ahead[1..], "node {own}");
            }
        }
        firsts.extend(orders.iter().filter(|(_, source_order)| source_order.ahead.is_empty()).map(|(own, _)| *own));
    }
    assert!(firsts.len() > 3, "blobs travel along different chains: {firsts:?}");
}

/// The chain must be correct before any node has reported its task. During a rolling update, no node may wait for a
/// node whose slot has not been updated yet.
#[test]
fn chain_follows_plan_and_rollout() {
    let reported = views(10, &[1]);
    let mut planned = views(10, &[1]);
    planned.tasks.to_mut().clear();
    let chain = |views: &Views, own| source_order::source_order(views, node(own), &image(), &image());
    assert!((2..=10).all(|own| chain(&planned, own) == chain(&reported, own)));

    let mut updating = views(10, &[1]);
    updating.tasks.to_mut().truncate(2);
    let updated: BTreeSet<NodeId> = updating.tasks.iter().map(|task| task.node).collect();
    let rollout = RolloutView {
        verdict: Verdict::Progressing,
        task: None,
        ruled_ms: None,
        written_since: false,
        authority: Default::default(),
        slots: 10,
        arrived: 1,
        failed: 0,
        canary: None,
    };
    updating.rollouts.insert(updating.services[0].id, rollout);
    assert!((2..=10).all(|own| chain(&updating, own).ahead.iter().all(|ahead| updated.contains(ahead))));

    // Nodes that still run the old revision fetch nothing, so they must not be in the chain.
    updating.services[0].revision += 1;
    assert!((2..=10).all(|own| chain(&updating, own).ahead.is_empty()));
}

#[test]
fn requests_spread_over_holders() {
    let views = views(10, &[1, 2, 3]);
    let first = |own| source_order::source_order(&views, node(own), &image(), &image()).holders[0];
    assert!((4..=10).map(first).collect::<BTreeSet<_>>().len() > 1);

    let retaining_nodes = source_order::retaining_nodes(&views, &image());
    assert!(retaining_nodes.len() == 1 && retaining_nodes.is_subset(&[1, 2, 3].map(node).into()));
    assert_eq!(source_order::retaining_nodes(&views, &Digest::of(b"other")), BTreeSet::new());
    assert_eq!(Needs::of(&views).at_least(Need::Current), BTreeSet::from([image()]));
}

/// A failed update must not roll back to an image that was pruned.
#[test]
fn rollback_image_is_kept() {
    let mut views = views(2, &[1]);
    let before = Digest::of(b"before");
    let service = &mut views.services[0];
    let mut spec = service.spec.clone();
    spec.task.image.digest = Some(before.to_string());
    service.revision = 2;
    service.history =
        vec![Kept { version: 1, revision: 1, author: node(1), written_ms: 0, ended: Ended::Completed, spec }];
    let id = service.id;

    for (verdict, wanted) in [
        (Verdict::Progressing, BTreeSet::from([image(), before])),
        (Verdict::RollbackCompleted, BTreeSet::from([before])),
        (Verdict::Completed, BTreeSet::from([image()])),
    ] {
        let rollout = RolloutView {
            verdict,
            task: None,
            ruled_ms: None,
            written_since: false,
            authority: Default::default(),
            slots: 2,
            arrived: 0,
            failed: 0,
            canary: None,
        };
        views.rollouts.insert(id, rollout);
        assert_eq!(Needs::of(&views).at_least(Need::Current), wanted, "{verdict:?}");
        assert!(Needs::of(&views).at_least(Need::Previous).contains(&before), "{verdict:?}");
    }
}

/// Fails each node in turn and checks that every node with a slot afterwards had prefetched the image.
#[test]
fn failover_target_has_prefetched() {
    for replicas in [1, 3, 9] {
        let views = views(replicas, &[1]);
        let failover_images: BTreeSet<NodeId> =
            (1..=10).map(node).filter(|own| prefetch::failover_images(&views, *own).contains_key(&image())).collect();

        for lost in views.tasks.iter().map(|task| task.node) {
            let mut left = Inputs::clone(&views.inputs);
            left.nodes.retain(|node| node.id != lost);
            let left = Placement::of(left).assignments();
            assert!(left.iter().all(|(_, node)| failover_images.contains(&node)), "{replicas} replicas");
        }
        assert!(
            replicas > 1 || failover_images.len() <= 2,
            "one replica has one failover target: {}",
            failover_images.len()
        );
    }
}

#[test]
fn image_of_an_idle_job_is_prefetched() {
    let mut views = views(0, &[1]);
    let job = &mut views.services[0];
    job.spec.mode = shoal_cluster::intent::model::service::Mode::ReplicatedJob { concurrent: 1 };
    job.spec.replicas = 1;
    job.scheduled = Some(Default::default());

    let nodes = (1..=10).map(node).filter(|own| prefetch::failover_images(&views, *own).contains_key(&image()));
    assert_eq!(nodes.count(), 2, "the node of the next run and its failover target");
}

#[test]
fn pruning_keeps_needed_and_last_copies() {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::new(ImageStore::open(folder.path()).unwrap());
    let load = |name| store.load(&named(name)[..]).unwrap()[0].digest;
    let [alone, shared, wanted, runs] = ["alone:1", "shared:1", "wanted:1", "runs:1"].map(load);
    let _held = ImageHold::new(&store, runs);

    let mut views = views(1, &[]);
    views.services[0].spec.task.image.digest = Some(wanted.to_string());
    let both = BTreeSet::from([node(1), node(2)]);
    views.images = Arc::new([shared, wanted, runs].map(|image| (image.to_string(), both.clone())).into());

    let retaining_node = source_order::retaining_nodes(&views, &shared).pop_first().unwrap();
    Arc::make_mut(&mut views.images).insert(alone.to_string(), BTreeSet::from([retaining_node]));
    space::prune_unneeded(&store, &views, retaining_node, FULL).unwrap();
    assert!([alone, shared, wanted, runs].iter().all(|image| store.image(image).is_ok()));

    let other = if retaining_node == node(1) { node(2) } else { node(1) };
    Arc::make_mut(&mut views.images).insert(alone.to_string(), BTreeSet::from([other]));
    let pruned = space::prune_unneeded(&store, &views, other, FULL).unwrap();
    assert!([alone, wanted, runs].iter().all(|image| store.image(image).is_ok()));
    assert!(store.image(&shared).is_err() && pruned.bytes > 0);
}

#[test]
fn disk_usage_matches_df() {
    let folder = tempfile::tempdir().unwrap();
    let output = std::process::Command::new("df").arg("-P").arg(folder.path()).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let percent: u8 = text.split_whitespace().find_map(|word| word.strip_suffix('%')?.parse().ok()).unwrap();

    // `df` rounds up, and other processes may write in the meantime.
    assert!(percent.abs_diff(space::used_percent(folder.path())) <= 2, "{text}");
}

/// Loads an image and updates the first service to it.
fn deploy(store: &ImageStore, views: &mut Views, name: &str) {
    let digest = store.load(&named(name)[..]).unwrap()[0].digest;
    let service = &mut views.services[0];
    service.history = service.history_with(Ended::Completed, &service.spec);
    service.revision += 1;
    service.spec.task.image = ImageRef { reference: name.to_owned(), digest: Some(digest.to_string()) };
}

fn versions_in(store: &ImageStore) -> Vec<u32> {
    (1..=15).filter(|version| store.resolve(&format!("app:{version}")).is_some()).collect()
}

#[test]
fn images_expire_with_their_versions() {
    let folder = tempfile::tempdir().unwrap();
    let store = ImageStore::open(folder.path()).unwrap();
    let mut views = views(1, &[]);
    store.load(&named("app:next")[..]).unwrap();
    for version in 1..=15 {
        deploy(&store, &mut views, &format!("app:{version}"));
        space::prune_unneeded(&store, &views, node(1), space::Policy { keeps_old_images: true, ..FULL }).unwrap();
    }
    assert_eq!(versions_in(&store).len(), 15);

    drop(store);
    let store = ImageStore::open(folder.path()).unwrap();
    store.tag(&store.resolve("app:1").unwrap(), "app:stable".parse().unwrap()).unwrap();
    store.load(&named("app:2")[..]).unwrap();
    space::prune_unneeded(&store, &views, node(1), ROOMY).unwrap();
    assert_eq!(versions_in(&store), [1, 2].into_iter().chain(5..=15).collect::<Vec<_>>());

    space::prune_unneeded(&store, &views, node(1), FULL).unwrap();
    assert_eq!(versions_in(&store), [1, 2, 14, 15]);

    views.services = Default::default();
    space::prune_unneeded(&store, &views, node(1), FULL).unwrap();
    assert_eq!(versions_in(&store), [1, 2, 14, 15], "a removed service may be deployed again");
    assert!(store.resolve("app:next").is_some());
}

#[test]
fn nodes_take_turns_to_make_the_second_copy() {
    for (holders, expected) in [(&[][..], 0..0), (&[1], 0..9), (&[1, 2], 0..0)] {
        let views = views(1, holders);
        let mut turns: Vec<u32> =
            (1..=10).filter_map(|own| copies::turns(&views, node(own)).remove(&image())).collect();
        turns.sort_unstable();
        assert_eq!(turns, expected.collect::<Vec<_>>(), "{holders:?}");
    }
}

//! Tests source order, prefetching and pruning by computing the decisions of all nodes from the same views.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Duration;

use proptest::arbitrary::any;
use proptest::collection::vec;
use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::clock::Stamp;
use shoal_cluster::crdt::{Actor, Dot};
use shoal_cluster::intent::conflict::{Conflict, ConflictingWrite};
use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::model::history::{Ended, Kept};
use shoal_cluster::intent::model::node::{Availability, NodeIntent, NodeSpec};
use shoal_cluster::intent::model::object::Encrypted;
use shoal_cluster::intent::model::service::{ImageRef, Service, ServiceSpec, TaskSpec};
use shoal_cluster::intent::model::stored::StoredService;
use shoal_cluster::intent::model::update::Verdict;
use shoal_cluster::knowledge::{Coverage, Knowledge};
use shoal_cluster::limits::IMAGES_PER_NODE_MAX;
use shoal_cluster::membership::member::{Member, MemberState, NodeMeta, Role};
use shoal_cluster::name::Name;
use shoal_cluster::plan::placement::{Amounts, Inputs, NodeInput, Placement, ServiceInput};
use shoal_cluster::plan::routes::Routes;
use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::view::{Agreement, RolloutView, TaskView};
use shoal_cluster::wire::extension;
use shoal_cluster::{NodeId, ServiceId, TaskId, Views};
use shoal_images::{Digest, ImageHold, ImageStore, Pruned};

use super::retention::{Need, Needs};
use super::{copies, list_of, prefetch, source_order, space};
use crate::testing::archive::named;

const FULL: space::Policy = space::Policy { high_water_percent: 0, keeps_old_images: false };
const ROOMY: space::Policy = space::Policy { high_water_percent: 101, ..FULL };

const DAY: Duration = Duration::from_hours(24);

fn prune(store: &ImageStore, views: &Views, own: NodeId, policy: space::Policy) -> Pruned {
    space::prune_unneeded(store, &mut Needs::default(), views, own, policy, Duration::ZERO).unwrap()
}

fn pass_days(store: &ImageStore, views: &Views, days: u32) {
    for _ in 0..days {
        space::prune_unneeded(store, &mut Needs::default(), views, node(1), ROOMY, DAY).unwrap();
    }
}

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
            origin: None,
            reported_end: None,
            is_stand_in: false,
            stop_reason: None,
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
        created_ms: 0,
        updated_ms: 0,
        author: NodeId([0; 32]),
        ..crate::testing::cluster::new_service(id, spec)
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
        has_own_tasks: true,
        knowledge: Knowledge::ALONE,
        majority: true,
        members,
        blocks: BTreeMap::new(),
        services: vec![service].into(),
        rollouts: BTreeMap::new(),
        unproven_creations: BTreeSet::new(),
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
        start_errors: Default::default(),
        shares: BTreeMap::new(),
        usage: Arc::default(),
        names: Arc::default(),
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
        has_worked: false,
        blocked: 0,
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

    for (verdict, wanted) in
        [(Verdict::Progressing, BTreeSet::from([image(), before])), (Verdict::Completed, BTreeSet::from([image()]))]
    {
        let rollout = RolloutView {
            verdict,
            has_worked: verdict.is_completed(),
            blocked: 0,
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
    prune(&store, &views, retaining_node, FULL);
    assert!([alone, shared, wanted, runs].iter().all(|image| store.image(image).is_ok()));

    let other = if retaining_node == node(1) { node(2) } else { node(1) };
    Arc::make_mut(&mut views.images).insert(alone.to_string(), BTreeSet::from([other]));
    let pruned = prune(&store, &views, other, FULL);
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
        prune(&store, &views, node(1), space::Policy { keeps_old_images: true, ..FULL });
    }
    assert_eq!(versions_in(&store).len(), 15);

    drop(store);
    let store = ImageStore::open(folder.path()).unwrap();
    store.tag(&store.resolve("app:1").unwrap(), "app:stable".parse().unwrap()).unwrap();
    store.load(&named("app:2")[..]).unwrap();
    prune(&store, &views, node(1), ROOMY);
    assert_eq!(versions_in(&store), [1, 2].into_iter().chain(5..=15).collect::<Vec<_>>());

    prune(&store, &views, node(1), FULL);
    assert_eq!(versions_in(&store), [1, 2, 14, 15]);

    views.services = Default::default();
    prune(&store, &views, node(1), FULL);
    assert_eq!(versions_in(&store), [1, 2, 14, 15], "a removed service may be deployed again");
    assert!(store.resolve("app:next").is_some());
}

#[test]
fn nodes_take_turns_to_make_the_second_copy() {
    for (holders, expected) in [(&[][..], 0..0), (&[1], 0..9), (&[1, 2], 0..0)] {
        let views = views(1, holders);
        let mut turns: Vec<u32> =
            (1..=10).filter_map(|own| copies::turns(&Needs::of(&views), &views, node(own)).remove(&image())).collect();
        turns.sort_unstable();
        assert_eq!(turns, expected.collect::<Vec<_>>(), "{holders:?}");
    }
}

/// Returns a store and views in which the versions 1 to 3 have been deployed, and the service as it was at version 1.
fn three_releases(folder: &tempfile::TempDir) -> (ImageStore, Views, Service) {
    let store = ImageStore::open(folder.path()).unwrap();
    let mut views = views(1, &[]);
    deploy(&store, &mut views, "app:1");
    let stale = views.services[0].clone();
    deploy(&store, &mut views, "app:2");
    deploy(&store, &mut views, "app:3");
    prune(&store, &views, node(1), ROOMY);
    (store, views, stale)
}

#[test]
fn versions_that_a_merge_drops_keep_their_images_for_a_week() {
    let folder = tempfile::tempdir().unwrap();
    let (store, mut views, stale) = three_releases(&folder);
    views.services[0] = stale;
    pass_days(&store, &views, 7);
    assert_eq!(versions_in(&store), [1, 2, 3]);

    drop(store);
    let store = ImageStore::open(folder.path()).unwrap();
    pass_days(&store, &views, 1);
    assert_eq!(versions_in(&store), [1], "a restart keeps the counted time");
}

#[test]
fn losing_and_revoked_writes_keep_their_images() {
    let folder = tempfile::tempdir().unwrap();
    let (store, mut views, stale) = three_releases(&folder);
    let lost = std::mem::replace(&mut views.services[0], stale);
    let write = ConflictingWrite {
        dot: Dot { actor: Actor { node: node(2), epoch: 1 }, counter: 1 },
        author: node(2),
        stamp: Stamp { wall_ms: 1, logical: 0 },
        value: Some(extension::encode(&StoredService::from(&lost))),
    };

    views.revoked_writes = vec![Conflict { key: Key::service(&lost.spec.name), versions: vec![write] }];
    pass_days(&store, &views, 9);
    views.conflicts = std::mem::take(&mut views.revoked_writes);
    pass_days(&store, &views, 9);
    assert_eq!(versions_in(&store), [1, 2, 3]);

    prune(&store, &views, node(1), FULL);
    assert_eq!(versions_in(&store), [1, 3]);
}

#[test]
fn images_of_a_removed_service_expire_after_a_month_without_use() {
    let folder = tempfile::tempdir().unwrap();
    let (store, mut views, _) = three_releases(&folder);
    store.load(&named("app:4")[..]).unwrap();
    let services = std::mem::take(&mut views.services);
    pass_days(&store, &views, 20);
    prune(&store, &Views { services, ..views.clone() }, node(1), ROOMY);

    pass_days(&store, &views, 30);
    assert_eq!(versions_in(&store), [1, 2, 3, 4]);
    pass_days(&store, &views, 1);
    assert_eq!(versions_in(&store), [4], "no service has used this tag");
}

#[test]
fn node_in_doubt_removes_only_spare_copies() {
    let folder = tempfile::tempdir().unwrap();
    let store = ImageStore::open(folder.path()).unwrap();
    let mut views = views(1, &[]);
    views.knowledge.state = Coverage::Partial;
    for version in 1..=13 {
        deploy(&store, &mut views, &format!("app:{version}"));
        prune(&store, &views, node(1), FULL);
    }
    views.images = Arc::new([(store.resolve("app:5").unwrap().to_string(), [node(2)].into())].into());
    prune(&store, &views, node(1), FULL);
    assert_eq!(versions_in(&store), (1..=4).chain(6..=13).collect::<Vec<_>>());

    views.knowledge.state = Coverage::Managers;
    prune(&store, &views, node(1), FULL);
    assert_eq!(versions_in(&store), [12, 13]);
}

#[test]
fn full_list_has_the_needed_images_and_the_newest_names() {
    let folder = tempfile::tempdir().unwrap();
    let (store, views, _) = three_releases(&folder);
    drop(store);

    // Adding this many tags one by one would take seconds.
    let path = folder.path().join("index.json");
    let mut index: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    let names: Vec<String> = (0..IMAGES_PER_NODE_MAX).map(|number| format!("pr:{number}")).collect();
    let images = index["images"].as_array_mut().unwrap();
    let current = images.iter_mut().find(|image| image["references"].to_string().contains("app:3")).unwrap();
    current["references"] = names.clone().into();
    index["recent"] = names.into();
    std::fs::write(path, index.to_string()).unwrap();

    ImageStore::open(folder.path()).unwrap().load(&named("shop:1")[..]).unwrap();
    let list = list_of(&ImageStore::open(folder.path()).unwrap(), &views);
    let has = |name| list.iter().any(|entry| entry.starts_with(name));
    assert_eq!(list.len(), IMAGES_PER_NODE_MAX);
    assert_eq!(["shop:1@", "app:2@", "app:1@"].map(has), [true, true, false]);
}

fn drain(views: &mut Views, number: u8) {
    let spec = NodeSpec { availability: Availability::Drain, labels: BTreeMap::new() };
    views.nodes.insert(node(number), NodeIntent { node: node(number), version: 1, index: 1, removed: false, spec });
}

fn copiers(views: &Views, digest: &Digest) -> Vec<u8> {
    (1..=10).filter(|own| copies::turns(&Needs::of(views), views, node(*own)).contains_key(digest)).collect()
}

#[test]
fn last_copies_move_off_drained_nodes() {
    let mut views = views(1, &[1, 2]);
    drain(&mut views, 1);
    assert!(copies::moving(&views, &node(1)).is_empty() && copiers(&views, &image()).is_empty());

    for number in 2..=9 {
        drain(&mut views, number);
    }
    assert_eq!(copiers(&views, &image()), [10]);
    assert_eq!(copies::moving(&views, &node(1)), [format!("web:1 ({:.12})", image().hex())]);
}

#[test]
fn leaving_node_hands_over_older_versions() {
    let folder = tempfile::tempdir().unwrap();
    let (store, mut views, _) = three_releases(&folder);
    let oldest = store.resolve("app:1").unwrap();
    views.images = Arc::new([(oldest.to_string(), [node(1), node(2)].into())].into());
    let held = copies::held_by(&views, &node(1));

    Arc::make_mut(&mut views.members[0].meta).leaving = true;
    assert!(copiers(&views, &oldest).is_empty());
    assert!(copies::lost_with(&views, &node(1), &held, Need::Stored).is_empty());
    assert!(source_order::retaining_nodes(&views, &oldest).contains(&node(2)));

    Arc::make_mut(&mut views.members[1].meta).leaving = true;
    assert_eq!(copiers(&views, &oldest).len(), 8);
    assert!(copies::lost_with(&views, &node(1), &held, Need::Stored)[0].starts_with("app:1 "));
    assert!(copies::lost_with(&views, &node(1), &held, Need::Previous).is_empty());
}

/// Returns a spec of one of four services with one of four images, under one of two names.
fn spec_with(service: u8, image: u8) -> ServiceSpec {
    let digest = format!("sha256:{}", (image % 4).to_string().repeat(64));
    let image = ImageRef { reference: format!("app:{}", image / 4 % 2), digest: Some(digest) };
    ServiceSpec::new(Name::new(&format!("s{}", service % 4)).unwrap(), 1, TaskSpec::new(image))
}

/// Makes a change that the three numbers select. Two of the services have the same id.
fn change_needs(views: &mut Views, (kind, number, value): (u8, u8, u8)) {
    let id = ServiceId([number % 4 % 3; 16]);
    let mut service = crate::testing::cluster::new_service(id, spec_with(number, value));
    let mut services: BTreeMap<String, Service> =
        views.services.iter().map(|known| (known.spec.name.to_string(), known.clone())).collect();

    let write = ConflictingWrite {
        dot: Dot { actor: Actor { node: node(1), epoch: 1 }, counter: 1 },
        author: node(1),
        stamp: Stamp { wall_ms: 0, logical: 0 },
        value: Some(extension::encode(&StoredService::from(&service))),
    };
    let lost = Vec::from_iter(
        (value < 192).then(|| Conflict { key: Key::service(&service.spec.name), versions: vec![write] }),
    );

    match kind % 8 {
        0 => drop(services.remove(service.spec.name.as_str())),
        1 => views.conflicts = lost,
        2 => views.revoked_writes = lost,
        3 => {
            let verdicts = [Verdict::Progressing, Verdict::RollbackCompleted, Verdict::Completed];
            let rollout = RolloutView {
                verdict: verdicts[usize::from(value % 3)],
                has_worked: verdicts[usize::from(value % 3)].is_completed(),
                blocked: 0,
                task: None,
                ruled_ms: None,
                written_since: false,
                authority: Default::default(),
                slots: 1,
                arrived: 0,
                failed: 0,
                canary: None,
            };
            views.rollouts.insert(id, rollout);
        }
        _ => {
            if let Some(Service { version, revision, spec, history, .. }) = services.remove(service.spec.name.as_str())
            {
                let replaced =
                    Kept { version, revision, author: node(1), written_ms: 0, ended: Ended::Completed, spec };
                service.history = std::iter::once(replaced).chain(history).take(3).collect();
                service.version = version + 1;
                service.revision = revision + 1;
            }
            services.insert(service.spec.name.to_string(), service);
        }
    }
    views.services = Vec::from_iter(services.into_values()).into();
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config::with_cases(64))]

    /// A reader can skip views, so each step makes several changes.
    #[test]
    fn followed_needs_equal_rebuilt_needs(
        steps in vec(vec(any::<(u8, u8, u8)>(), 1..4), 1..16),
    ) {
        let mut views = views(1, &[]);
        let mut needs = Needs::default();
        for changes in steps {
            for change in changes {
                change_needs(&mut views, change);
            }
            needs.follow(&views);
            assert_eq!(needs, Needs::of(&views));
        }
    }
}

#[test]
fn failover_images_are_kept_only_if_they_are_equal() {
    let changes: [fn(&mut Views); 4] = [
        |views| views.services[0].spec.labels.extend([("tier".to_owned(), "front".to_owned())]),
        |views| views.services[0].spec.task.image = spec_with(0, 1).task.image,
        |views| views.services.retain(|_| false),
        |views| views.inputs = Arc::default(),
    ];
    for change in changes {
        let before = views(10, &[]);
        let mut now = before.clone();
        change(&mut now);
        let differ = prefetch::failover_images(&before, node(1)) != prefetch::failover_images(&now, node(1));
        assert_eq!(prefetch::may_need_other_images(&before, &now), differ);
    }
}

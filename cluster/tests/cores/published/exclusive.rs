//! Tests shared host-mode ports, generic resources, shared devices, long port ranges and the host network.

use std::assert_matches;

use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::plan::placement::Obstacles;

use super::*;

fn on_hosts(name: &str, replicas: u32) -> ServiceSpec {
    let mut spec = spec(name, replicas);
    spec.endpoint.ports = vec![port(443, PublishMode::Host)];
    spec
}

fn with_gpus(name: &str, replicas: u32, gpus: u64) -> ServiceSpec {
    let mut spec = spec(name, replicas);
    spec.task.container.generic_resources = [("gpu".to_owned(), gpus)].into();
    spec
}

/// Returns a cluster in which the first node has three GPUs and the second node has one.
fn gpu_world() -> World {
    let mut world = World::tuned(3, |config| {
        let gpus = [("node-0", "a,b,c"), ("node-1", "d")].into_iter();
        let own = gpus.filter(|(node, _)| *node == config.meta.name.as_str());
        config.meta.labels = own.map(|(_, gpus)| ("shoal.resource.gpu".to_owned(), gpus.to_owned())).collect();
    });
    world.run_until("all agree", World::agreed);
    world
}

/// Returns the number of running tasks, after checking that no node reports tasks of two services.
fn running_apart(world: &mut World) -> usize {
    let views = world.views(0);
    let live: Vec<_> = views.tasks.iter().filter(|task| !task.report.state.is_final()).collect();
    let nodes: BTreeSet<_> = live.iter().map(|task| task.node).collect();
    assert_eq!(nodes.len(), live.len(), "{live:#?}");
    views.names.services.values().flatten().count()
}

/// Returns the GPUs of all live tasks, after checking that no two tasks have the same.
fn gpus_in_use(world: &mut World) -> Vec<String> {
    let mut gpus = Vec::new();
    for number in 0..3 {
        let live: Vec<_> =
            world.views(number).tasks.iter().filter(|task| !task.report.state.is_final()).cloned().collect();
        for order in live.iter().filter_map(|task| world.nodes[number].containers.get(&task.report.id)) {
            gpus.extend(order.resources["gpu"].to_string().split(',').map(str::to_owned));
        }
    }

    gpus.sort();
    assert!(gpus.is_sorted_by(|one, next| one < next), "{gpus:?}");
    gpus
}

fn obstacles(world: &mut World, service: &ServiceId) -> String {
    let views = world.views(0);
    Obstacles::of(&views.inputs, &views.assignments, service).unwrap().to_string()
}

fn task_ids(world: &World) -> BTreeSet<shoal_cluster::TaskId> {
    world.nodes.iter().flat_map(|node| node.containers.keys().copied()).collect()
}

#[test]
fn host_port_is_shared_between_nodes() {
    let mut world = World::settled(3);
    let first = create(&mut world, 0, on_hosts("first", 2)).unwrap();
    world.run_until("the first service runs", |world| running_apart(world) == 2);
    let before = task_ids(&world);

    let second = create(&mut world, 0, on_hosts("second", 2)).unwrap();
    world.run_until("the free node is used", |world| running_apart(world) == 3);
    assert!(task_ids(&world).is_superset(&before), "the running tasks stay");
    assert!(obstacles(&mut world, &second).contains("host-mode port already in use on 2 nodes"));

    assert!(create(&mut world, 0, publishing("ingress", 443)).is_err());
    assert!(update(&mut world, 0, first, |spec| spec.endpoint.ports[0].mode = PublishMode::Ingress).is_err());

    update(&mut world, 0, first, |spec| spec.replicas = 1).unwrap();
    world.run_until("the waiting slot runs", |world| {
        running_apart(world) == 3 && world.views(0).names.services["second"].len() == 2
    });
}

#[test]
fn services_with_one_port_can_trade_nodes() {
    let on = |node: usize| vec![Constraint::parse(&format!("node.hostname==node-{node}")).unwrap()];
    let mut world = World::settled(3);
    let ids = [0, 1].map(|node| {
        let mut spec = on_hosts(&format!("web{node}"), 1);
        spec.placement.constraints = on(node);
        create(&mut world, 0, spec).unwrap()
    });
    world.run_until("both run", |world| running_apart(world) == 2);

    for node in [0, 1] {
        update(&mut world, 0, ids[node], |spec| spec.placement.constraints = on(1 - node)).unwrap();
    }
    world.run_until("they have traded", |world| {
        running_apart(world) == 2
            && world.views(0).tasks.iter().all(|task| task.desired || task.report.state.is_final())
    });
}

#[test]
fn services_with_resources_can_trade_nodes() {
    let on = |node: usize| vec![Constraint::parse(&format!("node.hostname==node-{node}")).unwrap()];
    let mut world = gpu_world();
    relabel(&mut world, 0, "shoal.resource.gpu", "a");
    let ids = [0, 1].map(|node| {
        let mut spec = with_gpus(&format!("web{node}"), 1, 1);
        spec.placement.constraints = on(node);
        create(&mut world, 0, spec).unwrap()
    });
    world.run_until("both run", |world| gpus_in_use(world).len() == 2);

    for node in [0, 1] {
        update(&mut world, 0, ids[node], |spec| spec.placement.constraints = on(1 - node)).unwrap();
    }
    world.run_until("they have traded", |world| {
        [0, 1].iter().all(|node| world.nodes[1 - node].containers.values().any(|order| order.service == ids[*node]))
    });
}

#[test]
fn named_resource_goes_to_one_task() {
    let mut world = gpu_world();
    let large = create(&mut world, 0, with_gpus("large", 2, 2)).unwrap();
    world.run_until("one task fits", |world| gpus_in_use(world) == ["a", "b"]);
    assert!(obstacles(&mut world, &large).contains("insufficient resources on 3 nodes"));

    // The restarted daemon must remember the resources of the task that it adopts.
    world.crash(0);
    world.start(0);
    world.run_until("all agree", World::agreed);
    create(&mut world, 0, with_gpus("small", 3, 1)).unwrap();
    world.run_until("the other GPUs are used", |world| gpus_in_use(world) == ["a", "b", "c", "d"]);
}

#[test]
fn start_first_update_reuses_the_only_resource() {
    let mut world = gpu_world();
    let mut spec = with_gpus("web", 4, 1);
    spec.update.order = shoal_cluster::intent::model::update::UpdateOrder::StartFirst;
    spec.update.monitor_ms = 100;
    let web = create(&mut world, 0, spec).unwrap();
    world.run_until("all run", |world| gpus_in_use(world).len() == 4);

    update(&mut world, 0, web, |spec| spec.task.force_update += 1).unwrap();
    world.run_until("the update completes", |world| {
        gpus_in_use(world).len() == 4 && !world.views(0).verdict(&web).is_open()
    });
}

#[test]
fn update_keeps_the_old_resources_until_it_ends() {
    let has_gpus = |world: &World| world.all_containers().any(|order| !order.resources.is_empty());
    let mut world = gpu_world();
    let mut spec = with_gpus("old", 1, 3);
    spec.update.monitor_ms = 30_000;
    let old = create(&mut world, 0, spec).unwrap();
    world.run(Duration::from_mins(1));

    update(&mut world, 0, old, |spec| spec.task.container.generic_resources.clear()).unwrap();
    world.run_until("the old task has stopped", |world| !has_gpus(world));
    create(&mut world, 0, with_gpus("new", 1, 3)).unwrap();
    world.run(Duration::from_secs(15));
    assert!(world.views(0).verdict(&old).is_open() && !has_gpus(&world), "a rollback would stop the new service");

    world.run_until("the new service runs", |world| has_gpus(world));
    assert!(!world.views(0).verdict(&old).is_open());
}

fn relabel(world: &mut World, node: usize, key: &str, value: &str) {
    world.apply(node, Command::Relabel([(key.to_owned(), value.to_owned())].into())).unwrap();
}

fn sharing(name: &str, replicas: u32, device: &str) -> ServiceSpec {
    let mut spec = spec(name, replicas);
    spec.task.labels.insert("shoal.devices".to_owned(), format!("/dev/fuse,{device}"));
    spec
}

/// Returns the number of running tasks on each node, as node 0 sees them.
fn tasks_by_node(world: &mut World) -> [usize; 3] {
    let tasks = &world.views(0).tasks;
    [0, 1, 2].map(|number| {
        let on_node = tasks.iter().filter(|task| task.node == crate::support::node_id(number));
        on_node.filter(|task| task.reachable && !task.report.state.is_final()).count()
    })
}

#[test]
fn waiting_task_gets_a_resource_that_appears_later() {
    let mut world = gpu_world();
    create(&mut world, 0, with_gpus("web", 5, 1)).unwrap();
    world.run_until("four tasks fit", |world| gpus_in_use(world).len() == 4);

    relabel(&mut world, 2, "shoal.resource.gpu", "e");
    world.run_until("the fifth runs", |world| gpus_in_use(world) == ["a", "b", "c", "d", "e"]);
}

const GPUS: &str = "shoal.resource.gpu";

/// Returns a cluster in which only the first node has GPUs, and the ids of the services, which start in this order.
fn with_services<const N: usize>(gpus: &str, specs: [ServiceSpec; N]) -> (World, [ServiceId; N]) {
    let mut world = World::settled(3);
    relabel(&mut world, 0, GPUS, gpus);
    let ids = specs.map(|spec| {
        let id = create(&mut world, 0, spec).unwrap();
        world.run(Duration::from_secs(2));
        id
    });
    (world, ids)
}

fn on_first_node(name: &str) -> ServiceSpec {
    let mut spec = spec(name, 1);
    spec.placement.constraints = vec![Constraint::parse("node.hostname==node-0").unwrap()];
    spec
}

fn set_gpus(world: &mut World, id: ServiceId, count: u64) -> Result<(), CommandError> {
    update(world, 0, id, |spec| {
        spec.task.container.generic_resources = (count > 0).then(|| ("gpu".to_owned(), count)).into_iter().collect();
    })
}

fn assert_displaces<T: std::fmt::Debug>(result: &Result<T, CommandError>, name: &str) {
    assert_matches!(result, Err(CommandError::TakesRoom { displaced, .. }) if displaced == name);
}

#[test]
fn update_cannot_take_the_gpu_of_a_running_task() {
    let (mut world, [old, _]) = with_services("a,b", [on_first_node("old"), with_gpus("new", 1, 1)]);
    assert_displaces(&set_gpus(&mut world, old, 2), "new");

    set_gpus(&mut world, old, 1).unwrap();
    world.run(Duration::from_secs(20));
    assert_eq!(gpus_in_use(&mut world), ["a", "b"]);
    assert_displaces(&set_gpus(&mut world, old, 2), "new");

    // Further replicas wait, so they take nothing away.
    let before = task_ids(&world);
    update(&mut world, 0, old, |spec| spec.replicas = 2).unwrap();
    world.run(Duration::from_secs(20));
    assert_eq!(task_ids(&world), before);
}

#[test]
fn rollback_cannot_take_the_gpu_of_a_running_task() {
    let mut old = on_first_node("old");
    old.task = with_gpus("old", 1, 1).task;
    let (mut world, [old, _]) = with_services("a", [old, with_gpus("new", 1, 1)]);
    set_gpus(&mut world, old, 0).unwrap();
    world.run(Duration::from_secs(20));

    let version = world.views(0).services.iter().find(|service| service.id == old).unwrap().index;
    assert_displaces(&world.apply(0, Command::RollbackService { id: old, version, to: None }), "new");
}

/// Returns the task on the first node that was given this GPU.
fn holder(world: &World, gpu: &str) -> shoal_cluster::TaskId {
    let mut orders = world.nodes[0].containers.values();
    orders.find(|order| order.resources["gpu"].to_string() == gpu).unwrap().id
}

#[test]
fn only_the_task_on_a_withdrawn_gpu_moves() {
    for (kept, lost) in [("a", "b"), ("b", "a")] {
        for has_spare in [false, true] {
            let (mut world, _) = with_services("a,b", [with_gpus("old", 1, 1), with_gpus("new", 1, 1)]);
            let healthy = holder(&world, kept);
            let broken = holder(&world, lost);
            let mut expected = vec![kept];
            if has_spare {
                relabel(&mut world, 1, GPUS, "d");
                expected.push("d");
            }

            relabel(&mut world, 0, GPUS, kept);
            world.run(Duration::from_secs(20));
            assert_eq!(gpus_in_use(&mut world), expected);
            assert_eq!(holder(&world, kept), healthy);

            let stopped = world.views(2).tasks.iter().find(|task| task.report.id == broken).unwrap();
            assert!(stopped.report.error.contains("no longer offers"), "{stopped:?}");
        }
    }
}

#[test]
fn task_that_failed_before_the_withdrawal_takes_no_other_gpu() {
    let mut old = with_gpus("old", 1, 1);
    old.task.restart.delay_ms = 10_000;
    let (mut world, _) = with_services("a,b", [old, with_gpus("new", 1, 1)]);
    let healthy = holder(&world, "b");

    let id = holder(&world, "a");
    world.nodes[0].containers.remove(&id);
    let ended = shoal_cluster::io::TaskEvent::Ended { id, exit_code: Some(1), error: String::new() };
    world.input(0, shoal_cluster::io::Input::Task(ended));

    relabel(&mut world, 0, GPUS, "b");
    world.run(Duration::from_secs(20));
    assert_eq!(task_ids(&world), BTreeSet::from([healthy]));
}

#[test]
fn task_on_a_withdrawn_gpu_gets_a_spare_gpu_of_its_node() {
    let (mut world, _) = with_services("a,b,c", [with_gpus("web", 2, 1)]);
    let healthy = holder(&world, "b");

    relabel(&mut world, 1, GPUS, "d");
    relabel(&mut world, 0, GPUS, "b,c");
    world.run(Duration::from_secs(20));
    assert_eq!(gpus_in_use(&mut world), ["b", "c"]);
    assert_eq!(holder(&world, "b"), healthy);
}

#[test]
fn daemon_that_starts_without_a_gpu_moves_only_its_task() {
    // The first node has the GPUs a, b and c again after its restart.
    let mut world = gpu_world();
    relabel(&mut world, 0, GPUS, "x,a,b,c");
    relabel(&mut world, 1, GPUS, "0");
    world.run(Duration::from_secs(2));
    for (name, replicas) in [("old", 1), ("new", 3)] {
        create(&mut world, 0, with_gpus(name, replicas, 1)).unwrap();
        world.run(Duration::from_secs(2));
    }
    let healthy = ["a", "b", "c"].map(|gpu| holder(&world, gpu));

    relabel(&mut world, 1, GPUS, "d");
    world.crash(0);
    world.start(0);
    world.run(Duration::from_secs(20));
    assert_eq!(gpus_in_use(&mut world), ["a", "b", "c", "d"]);
    assert_eq!(["a", "b", "c"].map(|gpu| holder(&world, gpu)), healthy);
}

#[test]
fn services_share_a_device_and_follow_it() {
    let mut world = World::settled(3);
    let first = create(&mut world, 0, sharing("first", 2, "a.com/gpu=0")).unwrap();
    create(&mut world, 0, sharing("second", 1, "gpu=all")).unwrap();
    create(&mut world, 0, spec("plain", 3)).unwrap();
    world.run_until("only the plain service runs", |world| tasks_by_node(world) == [1, 1, 1]);
    assert_eq!(obstacles(&mut world, &first), "no suitable node (no device a.com/gpu=0 on 3 nodes)");

    let plain = world.views(0).services.iter().find(|service| service.spec.name.as_str() == "plain").unwrap().id;
    update(&mut world, 0, plain, |spec| spec.replicas = 0).unwrap();
    relabel(&mut world, 1, "shoal.device.a.com/gpu", "0");
    world.run_until("all tasks share the device", |world| tasks_by_node(world) == [0, 3, 0]);

    relabel(&mut world, 2, "shoal.device.a.com/gpu", "0,1");
    world.crash(1);
    world.run_until("the tasks fail over", |world| tasks_by_node(world) == [0, 0, 3]);
}

#[test]
fn tasks_get_only_the_gpus_of_their_vendor() {
    let of_vendor = |mut spec: ServiceSpec| {
        spec.task.labels.insert("shoal.gpu-vendor".to_owned(), "b".to_owned());
        spec
    };
    let mut world = gpu_world();
    relabel(&mut world, 0, GPUS, "a.com/gpu=0,a.com/gpu=1,b.com/gpu=0");
    relabel(&mut world, 1, GPUS, "b.com/gpu=1");
    let id = create(&mut world, 0, of_vendor(with_gpus("reserves", 3, 1))).unwrap();
    world.run_until("two tasks fit", |world| gpus_in_use(world) == ["b.com/gpu=0", "b.com/gpu=1"]);
    assert!(obstacles(&mut world, &id).contains("insufficient resources"));

    update(&mut world, 0, id, |spec| spec.replicas = 0).unwrap();
    relabel(&mut world, 0, "shoal.device.a.com/gpu", "0");
    relabel(&mut world, 2, "shoal.device.b.com/gpu", "0");
    create(&mut world, 0, of_vendor(sharing("shares", 2, "gpu=all"))).unwrap();
    world.run_until("the tasks share the vendor's GPU", |world| tasks_by_node(world) == [0, 0, 2]);
}

#[test]
fn long_port_range_reaches_all_nodes() {
    let mut world = World::settled(3);
    let web = create(&mut world, 0, publishing("web", 8080)).unwrap();
    let range = (10_000..=20_000).map(|number| Port { target: number, ..port(number, PublishMode::Ingress) });
    world.run(Duration::from_secs(1));
    update(&mut world, 0, web, |spec| spec.endpoint.ports.extend(range.clone())).unwrap();
    world.run_until("all agree", World::agreed);

    let ports = world.views(2).ports.clone();
    let since_ms = |number| ports[&(Protocol::Tcp, number)][0].since_ms;
    assert_eq!(ports.len(), 10_002);
    assert!(since_ms(8080) < since_ms(15_000));
    assert!(create(&mut world, 2, publishing("other", 15_000)).is_err());
}

#[test]
fn tasks_on_the_host_network_have_no_names() {
    let mut world = World::settled(3);
    let web = create(&mut world, 0, spec("web", 2)).unwrap();
    world.run_until("both run", |world| world.views(0).names.services["web"].len() == 2);

    update(&mut world, 0, web, |spec| spec.task.container.host_network = true).unwrap();
    assert!(!world.views(0).names.networks.contains_key("web"), "the old tasks stay on the default network");
    world.run_until("the update completes", |world| !world.views(0).verdict(&web).is_open());

    let names = &world.views(0).names;
    assert!(names.services["web"].is_empty() && names.networks["web"].is_empty());
}

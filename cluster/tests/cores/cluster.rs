//! Tests small clusters of cores that join, converge and recover from their disks.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::support::{World, node_id, spec};
use shoal_cluster::membership::member::{Member, MemberState};
use shoal_cluster::record::Record;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::reports::usage::Usage;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::{
    Action, Cluster, Command, CommandError, Config, Event, Input, NodeId, Now, Receipt, TaskCommand, TaskEvent, TaskId,
};

fn joined() -> World {
    let mut world = World::new(3);
    world.run_until("all know all", |world| (0..3).all(|number| world.views(number).members.len() == 3));
    world.run_until("all agree", World::agreed);
    world
}

fn create(world: &mut World, number: usize, name: &str) -> shoal_cluster::ServiceId {
    match world.apply(number, Command::CreateService(spec(name, 3))) {
        Ok(Receipt::Service { id, version: 1 }) => id,
        other => panic!("{other:?}"),
    }
}

#[test]
fn single_node_settles_immediately() {
    let mut world = World::new(1);
    assert!(world.nodes[0].events.contains(&Event::Settled));
    create(&mut world, 0, "web");
    assert_eq!(world.services(0), [("web".to_string(), 1, 3)]);
}

#[test]
fn new_service_reaches_all_nodes() {
    let mut world = joined();
    create(&mut world, 1, "web");
    let took = world.run_until("all have it", |world| (0..3).all(|number| world.services(number).len() == 1));
    assert!(took < Duration::from_secs(1), "a push is faster than an anti-entropy round: {took:?}");
    world.run_until("all agree", World::agreed);
}

#[test]
fn task_usage_reaches_all_nodes() {
    let mut world = joined();
    let usage = BTreeMap::from([(TaskId([7; 16]), Usage { millicpus: 250, memory_mib: 64 })]);
    world.input(1, Input::Usage(usage.clone()));
    world.run_until("all know it", |world| (0..3).all(|number| *world.views(number).usage == usage));
}

#[test]
fn images_of_a_down_node_stay_known() {
    let mut world = joined();
    world.input(2, Input::Images(["app".to_string()].into()));
    let held = Some(BTreeSet::from([node_id(2)]));
    world.run_until("all know it", |world| (0..3).all(|number| world.views(number).images.get("app") == held.as_ref()));

    world.crash(2);
    world.run_until("the other nodes list the image as away", |world| {
        (0..2).all(|number| world.views(number).images_away.get("app") == held.as_ref())
    });
    assert!((0..2).all(|number| !world.views(number).images.contains_key("app")));
}

#[test]
fn services_spread_despite_50_percent_loss() {
    let mut world = joined();
    world.loss_permille = 500;
    for name in ["a", "b", "c", "d"] {
        create(&mut world, 2, name);
    }

    world.run(Duration::from_secs(10));
    world.loss_permille = 0;
    world.run_until("all have them", |world| (0..3).all(|number| world.services(number).len() == 4));
    world.run_until("all agree", World::agreed);
}

/// Both sides of a partition write version 2. An update is accepted only if the client has read both writes.
#[test]
fn update_does_not_replace_unseen_writes() {
    let mut world = joined();
    let id = create(&mut world, 0, "web");
    world.run_until("all agree", World::agreed);
    let read = |world: &mut World, node| world.views(node).services[0].index;

    world.crash(0);
    world.crash(1);
    let version = read(&mut world, 2);
    world.apply(2, Command::UpdateService { id, version, spec: spec("web", 5) }).unwrap();
    world.crash(2);
    world.run(Duration::from_secs(1));

    world.start(0);
    world.start(1);
    world.apply(0, Command::UpdateService { id, version, spec: spec("web", 4) }).unwrap();
    let version = read(&mut world, 0);

    world.start(2);
    world.run_until("all agree", World::agreed);
    assert_eq!((world.views(0).conflicts.len(), world.views(0).services[0].spec.replicas), (1, 4));

    let refused = world.apply(0, Command::UpdateService { id, version, spec: spec("web", 6) }).unwrap_err();
    assert_matches!(&refused, CommandError::OutOfSequence { .. });
    assert_eq!(world.views(0).conflicts.len(), 1, "the conflict is still shown");

    let version = read(&mut world, 0);
    world.apply(0, Command::UpdateService { id, version, spec: spec("web", 6) }).unwrap();
    assert!(world.views(0).conflicts.is_empty(), "a client that has read the conflict can resolve it");
}

#[test]
fn invalid_commands_return_specific_errors() {
    let mut world = World::new(1);
    let id = create(&mut world, 0, "web");
    let taken = world.apply(0, Command::CreateService(spec("WEB", 1)));
    assert_matches!(taken, Err(CommandError::NameTaken(name)) if name.as_str() == "web");

    let version = world.views(0).services[0].index;
    let renamed = world.apply(0, Command::UpdateService { id, version, spec: spec("other", 1) });
    assert_matches!(renamed, Err(CommandError::Rename { .. }));

    let updated = world.apply(0, Command::UpdateService { id, version, spec: spec("web", 5) });
    assert_eq!(updated, Ok(Receipt::Service { id, version: 2 }));
    // An earlier release used 2 to identify the current version.
    for version in [version, 2] {
        let stale = world.apply(0, Command::UpdateService { id, version, spec: spec("web", 6) });
        let text = stale.map_err(|error| error.to_string());
        assert!(text.is_err_and(|text| text.ends_with("update out of sequence")));
    }

    let service = world.views(0).services[0].clone();
    assert_eq!(
        (service.revision, service.spec.replicas),
        (spec("web", 3).task.revision(), 5),
        "scaling does not change the revision"
    );

    let mut forced = spec("web", 5);
    forced.task.force_update = 1;
    assert!(world.apply(0, Command::UpdateService { id, version: service.index, spec: forced }).is_ok());
    assert_ne!(world.views(0).services[0].revision, service.revision);

    assert_eq!(world.apply(0, Command::RemoveService(id)), Ok(Receipt::Done));
    assert_eq!(world.apply(0, Command::RemoveService(id)), Err(CommandError::NoSuchService(id)));

    let again = create(&mut world, 0, "web");
    assert_ne!(again, id, "a new service under an old name has a new id");
}

#[test]
fn concurrent_creates_yield_one_service() {
    let mut world = joined();
    let first = create(&mut world, 0, "web");
    let second = create(&mut world, 1, "web");
    world.run_until("all agree", World::agreed);

    let served: Vec<_> = (0..3).map(|number| world.views(number).services[0].id).collect();
    assert_eq!(served, [served[0]; 3]);
    assert!(served[0] == first || served[0] == second);

    // The next write overwrites both versions.
    let version = world.views(2).services[0].index;
    world.apply(2, Command::UpdateService { id: served[0], version, spec: spec("web", 9) }).unwrap();
    world.run_until("all see it", |world| (0..3).all(|number| world.services(number)[0].2 == 9));
}

#[test]
fn returning_node_resurrects_nothing() {
    let mut world = joined();
    let gone = create(&mut world, 2, "gone");
    world.run_until("all have it", |world| (0..3).all(|number| world.services(number).len() == 1));

    world.crash(2);
    world.apply(0, Command::RemoveService(gone)).unwrap();
    create(&mut world, 0, "new");
    world.run(Duration::from_secs(30));

    world.start(2);
    world.run_until("all have the new one only", |world| {
        (0..3).all(|number| world.services(number) == [("new".to_string(), 1, 3)])
    });
    world.run_until("all agree", World::agreed);
}

#[test]
fn cluster_recovers_after_all_nodes_crash() {
    for compacted in [false, true] {
        let mut world = joined();
        for (number, name) in ["a", "b", "c"].into_iter().enumerate() {
            create(&mut world, number, name);
        }
        world.run_until("all have them", |world| (0..3).all(|number| world.services(number).len() == 3));
        world.run_until("all agree", World::agreed);

        let before = world.views(0).agreement.intent;
        for number in 0..3 {
            if compacted {
                world.compact(number);
            }
            world.crash(number);
        }

        for number in 0..3 {
            world.start(number);
            assert_eq!(world.services(number).len(), 3, "a node recovers from its own disk");
        }
        world.run_until("all agree", World::agreed);
        assert_eq!(world.views(0).services.len(), 3);
        let blocks_moved = world.views(0).agreement.intent != before;
        assert!(!blocks_moved, "a restart writes nothing");

        // The next write must reach all nodes, which shows that no dot is used twice.
        create(&mut world, 0, "d");
        world.run_until("all have it", |world| (0..3).all(|number| world.services(number).len() == 4));
    }
}

#[test]
fn crash_loses_no_acknowledged_write() {
    for victim in 0..2 {
        for boundary in 1.. {
            let mut world = joined();
            world.nodes[victim].crash_after_persists = Some(boundary);
            let mut acknowledged = Vec::new();
            for name in ["a", "b", "c"] {
                let writer = if name == "b" { 1 } else { 0 };
                if world.nodes[writer].core.is_some() {
                    create(&mut world, writer, name);
                    if world.nodes[writer].core.is_some() {
                        acknowledged.push(name.to_string());
                    }
                }
                world.run(Duration::from_millis(100));
            }
            world.run(Duration::from_secs(3));

            let crashed = world.nodes[victim].core.is_none();
            if crashed {
                world.start(victim);
            }
            world.nodes[victim].crash_after_persists = None;
            world.run_until("all agree", World::agreed);

            for number in 0..3 {
                let names: Vec<String> = world.services(number).into_iter().map(|(name, ..)| name).collect();
                assert!(acknowledged.iter().all(|name| names.contains(name)), "{victim} {boundary}: {names:?}");
            }
            if !crashed {
                break;
            }
        }
    }
}

#[test]
fn node_waits_for_peers_until_timeout() {
    let mut world = World::new(3);
    assert!(!world.nodes[1].events.contains(&Event::Settled));
    world.run_until("it has settled", |world| world.nodes[1].events.contains(&Event::Settled));

    world.run_until("all agree", World::agreed);
    for number in 0..3 {
        world.crash(number);
    }
    world.nodes[1].events.clear();
    world.start(1);
    assert!(!world.views(1).settled);

    // The only node that is up accepts commands immediately, but settles only after the timeout.
    create(&mut world, 1, "web");
    let took = world.run_until("the node has stopped waiting", |world| world.views(1).settled);
    assert!(took > Duration::from_secs(3), "{took:?}");
    assert_eq!(world.nodes[1].events.iter().filter(|event| **event == Event::Settled).count(), 1);
}

/// Returns how many tasks of the only service run on nodes that are up, as node `number` sees it.
fn running(world: &mut World, number: usize) -> usize {
    let counts = |task: &&shoal_cluster::view::TaskView| task.reachable && task.report.state == TaskState::Running;
    world.views(number).tasks.iter().filter(counts).count()
}

#[test]
fn replicas_and_names_leave_a_dead_node() {
    let mut world = joined();
    create(&mut world, 0, "web");
    let all = |world: &mut World| {
        let live: Vec<usize> = (0..3).filter(|number| world.nodes[*number].core.is_some()).collect();
        live.iter().all(|number| running(world, *number) == 3 && world.views(*number).names.services["web"].len() == 3)
    };
    let took = world.run_until("three run", all);
    assert!(took < Duration::from_secs(2), "{took:?}");
    world.run_until("all agree", World::agreed);

    let victim = (0..3).find(|number| !world.nodes[*number].containers.is_empty()).unwrap();
    world.crash(victim);
    let id = world.nodes[victim].id;
    let took = world.run_until("three run elsewhere", |world| {
        let survivors = [(victim + 1) % 3, (victim + 2) % 3];
        survivors.into_iter().all(|number| !world.views(number).member(&id).unwrap().state.is_up()) && all(world)
    });
    assert!(took < Duration::from_secs(10), "{took:?}");

    world.start(victim);
    world.run_until("three run, and no more containers than that", |world| {
        let containers: usize = world.nodes.iter().map(|node| node.containers.len()).sum();
        world.agreed() && all(world) && containers == 3
    });
}

#[test]
fn node_restored_from_backup_can_write() {
    let mut world = joined();
    let old = world.nodes[0].disk.clone();
    for name in ["a", "b", "c"] {
        create(&mut world, 0, name);
    }
    world.run_until("all have them", |world| (0..3).all(|number| world.services(number).len() == 3));

    // The backup restores the old epoch, so the other nodes know writes of this node that it has lost.
    world.crash(0);
    world.restore_disk(0, old);
    world.start(0);
    create(&mut world, 0, "d");
    world.run_until("all have everything", |world| (0..3).all(|number| world.services(number).len() == 4));
    world.run_until("all agree", World::agreed);

    create(&mut world, 0, "e");
    world.run_until("all have the next one", |world| (0..3).all(|number| world.services(number).len() == 5));
}

#[test]
fn idle_cluster_sends_little_traffic() {
    let mut world = joined();
    world.run(Duration::from_secs(10));

    let before = world.sent_bytes.clone();
    world.run(Duration::from_mins(1));
    for (sent, before) in world.sent_bytes.iter().zip(before) {
        let rate = (sent - before) / 60;
        println!("{rate} bytes per second");
        assert!(rate < 1_000, "{rate} bytes per second");
    }
}

#[test]
fn same_seed_gives_same_messages() {
    let play = || {
        let mut world = joined();
        create(&mut world, 0, "web");
        world.run(Duration::from_secs(5));
        world.crash(1);
        world.run(Duration::from_secs(5));
        world.messages
    };
    assert!(play() == play());
}

#[test]
fn peers_notice_a_graceful_leave() {
    let mut world = joined();
    world.apply(2, Command::Leave).unwrap();
    world.run_until("the others know", |world| {
        let member = world.views(0).member(&node_id(2)).unwrap().clone();
        !member.state.is_up()
    });
}

#[test]
fn handover_keeps_every_slot_running() {
    let mut world = World::new(3);
    world.run(Duration::from_secs(5));
    world.apply(0, Command::CreateService(spec("web", 6))).unwrap();
    world.run_until("all run", |world| slots_running(world, 0) == 6);

    world.apply(2, Command::HandOver).unwrap();
    let leaving = node_id(2);
    world.run_until("nothing runs on the node that leaves", |world| {
        assert!(slots_running(world, 0) >= 6, "a slot was without a task");
        let tasks = &world.views(2).tasks;
        tasks.iter().all(|task| task.node != leaving || task.report.state.is_final())
    });

    world.apply(2, Command::Leave).unwrap();
    world.run_until("six run on the others", |world| slots_running(world, 0) == 6);

    // After a restart, the node gets its share of the tasks again.
    world.crash(2);
    world.start(2);
    world.run_until("it runs some", |world| {
        let tasks = &world.views(0).tasks;
        tasks.iter().any(|task| task.node == leaving && task.report.state == TaskState::Running)
    });
}

/// Returns how many slots of all services have a running task, as `node` sees it.
fn slots_running(world: &mut World, node: usize) -> usize {
    let running =
        world.views(node).tasks.iter().filter(|task| task.reachable && task.report.state == TaskState::Running);
    running.map(|task| (task.report.service, task.report.slot)).collect::<BTreeSet<_>>().len()
}

/// The rebooted node is seen as up, but its new report does not arrive.
#[test]
fn rebooted_node_has_no_stale_dns_names() {
    let mut world = joined();
    create(&mut world, 0, "web");
    let answers = |world: &mut World| world.views(0).names.services["web"].clone();
    world.run_until("three answer", |world| answers(world).len() == 3);

    let dead: Vec<_> = world.nodes[2].containers.values().map(|order| order.addresses).collect();
    assert!(!dead.is_empty());
    world.crash(2);
    world.nodes[2].containers.clear();
    world.run_until("its slot has moved", |world| {
        let answers = answers(world);
        answers.len() == 3 && answers.iter().all(|answer| !dead.contains(answer))
    });

    // Drop all messages except membership.
    world.lost_kinds = (2..=13).collect();
    world.start(2);
    let down = |world: &mut World| world.views(0).members.iter().any(|member| !member.state.is_up());
    world.run_until("it is seen", |world| !down(world));

    for _ in 0..100 {
        assert!(answers(&mut world).iter().all(|answer| !dead.contains(answer)), "a dead task has a name");
        world.run(Duration::from_millis(20));
    }
}

/// A large cluster computes plans only at intervals. A task whose monitor period ends between two plans must not make
/// the node's timer fire continuously until the next plan.
#[test]
fn delayed_plan_causes_no_busy_loop() {
    let config = Config::new([3; 32], 1, crate::support::meta(0), Vec::new(), HashSigner::manager());
    let member = |number| Member {
        id: NodeId([number; 32]),
        incarnation: 1,
        state: MemberState::Alive,
        meta: crate::support::meta(1).into(),
    };
    let known = (1..=200).map(|number| Record::Member(member(number)).encode());

    let mut mono = shoal_cluster::Instant::from_micros(1_000_000);
    let now = |mono| Now { mono, wall_ms: 1_700_000_000_000 };
    let mut core = Cluster::restore(NodeId([0; 32]), config, [1; 32], now(mono), known).unwrap();
    core.handle(now(mono), Input::Task(TaskEvent::Recovered(Vec::new())));

    let mut web = spec("web", 3);
    let Ok(Receipt::Service { id, .. }) = core.apply(now(mono), Command::CreateService(web.clone())) else {
        panic!("the service name should be free");
    };
    web.task.env.push("NEW=1".to_owned());

    let mut started = 0;
    for step in 0..60_000 {
        mono = mono + Duration::from_millis(1);
        if step == 40_000 {
            let version = core.intent().service(&id).unwrap().index;
            core.apply(now(mono), Command::UpdateService { id, version, spec: web.clone() }).unwrap();
        }
        core.handle(now(mono), Input::Images(BTreeSet::from([format!("image-{step}")])));
        core.handle(now(mono), Input::Timeout);
        while let Some(action) = core.poll() {
            let Action::Task(command) = action else { continue };
            let event = match command {
                TaskCommand::Start(order) => TaskEvent::Running(order.id),
                TaskCommand::Stop(id) | TaskCommand::Drain(id) => {
                    TaskEvent::Ended { id, exit_code: None, error: String::new() }
                }
                TaskCommand::Prepare(order) => TaskEvent::Prepared(order.id),
                TaskCommand::Remove(_) => continue,
            };
            started += usize::from(matches!(event, TaskEvent::Running(_)));
            core.handle(now(mono), Input::Task(event));
        }
        assert!(core.poll_timeout() > mono, "the timer is due again immediately at step {step}");
    }

    assert_eq!(started, 6, "three tasks were replaced");
}

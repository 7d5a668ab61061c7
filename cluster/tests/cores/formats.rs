//! Tests how nodes of different releases read each other's writes, and when a newer format is activated.

use std::time::Duration;

use crate::support::{World, meta, node_id, spec};
use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::model::constraint::Spread;
use shoal_cluster::intent::model::image_tag::ImageTag;
use shoal_cluster::intent::model::service::container::{Mount, VolumeName, VolumeOptions};
use shoal_cluster::intent::model::service::volume_template::VolumeTemplate;
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::name::Name;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::wire::extension::{FORMAT, FORMAT_FIRST};
use shoal_cluster::{Cluster, Command, CommandError, Config, Event, RestoreError, wire};

/// A service that uses a field which format 1 does not have.
fn with_nfs(name: &str) -> ServiceSpec {
    let mut spec = spec(name, 2);
    let volume = VolumeName::new("films").unwrap();
    spec.task.container.mounts = vec![Mount::volume(volume.clone())];
    let options = VolumeOptions { kind: "nfs".into(), device: ":/films".into(), options: "addr=192.0.2.9".into() };
    spec.task.container.volume_options = [(volume, options)].into();
    spec
}

/// Runs the first release on each node until the node restarts.
fn replaced_at_restart(config: &mut Config) {
    config.meta.wire_version = if config.epoch == 1 { FORMAT_FIRST } else { FORMAT };
}

fn newest(config: &mut Config) {
    config.meta.wire_version = FORMAT;
}

fn replace(world: &mut World, number: usize) {
    world.crash(number);
    world.run(Duration::from_secs(1));
    world.start(number);
    world.run_until("the node has settled", |world| world.views(number).settled);
}

fn in_force(world: &mut World) -> Vec<u16> {
    let up: Vec<usize> = (0..world.nodes.len()).filter(|number| world.nodes[*number].core.is_some()).collect();
    up.into_iter().map(|number| world.views(number).upgrade.in_force).collect()
}

#[test]
fn format_upgrade_waits_for_every_member() {
    let mut world = World::tuned(3, replaced_at_restart);
    world.run_until("all agree", World::agreed);

    replace(&mut world, 0);
    replace(&mut world, 1);
    world.run(Duration::from_secs(10));
    assert_eq!(in_force(&mut world), [FORMAT_FIRST; 3]);

    let error = world.apply(0, Command::CreateService(with_nfs("films"))).unwrap_err();
    assert!(matches!(&error, CommandError::FormatBehind { behind, .. } if behind == "node-2"), "{error}");
    world.apply(0, Command::CreateService(spec("web", 2))).unwrap();

    world.crash(2);
    world.run(Duration::from_secs(30));
    assert_eq!(in_force(&mut world), [FORMAT_FIRST; 2], "a down node may return with its old release");

    world.apply(0, Command::RemoveNode { node: node_id(2), force: false }).unwrap();
    world.run_until("the upgrade ignores the removed node", |world| in_force(world) == [FORMAT; 2]);
    let raised = (0..2).filter(|number| world.nodes[*number].events.contains(&Event::FormatRaised(FORMAT)));
    assert_eq!(raised.count(), 1, "exactly one node raises the format");

    world.apply(1, Command::CreateService(with_nfs("films"))).unwrap();
    let runs = |world: &mut World| world.views(0).names.services.get("films").is_some_and(|tasks| tasks.len() == 2);
    world.run_until("it runs", runs);
}

#[test]
fn image_tags_need_format_15_and_survive_restarts() {
    let tag = |digest: &str| {
        Command::TagImage(ImageTag { reference: "web:1".into(), digest: digest.into(), in_registry: None })
    };
    let digest = |world: &mut World, number| Some(world.views(number).image_tags.get("web:1")?.tag.digest.clone());

    let mut world = World::tuned(2, replaced_at_restart);
    world.run_until("all agree", World::agreed);
    replace(&mut world, 0);
    assert!(matches!(world.apply(0, tag("old")), Err(CommandError::FormatBehind { .. })));
    replace(&mut world, 1);
    world.run_until("the format is raised", |world| in_force(world) == [FORMAT; 2]);

    for (author, wanted) in [(0, "old"), (1, "new"), (0, "old")] {
        world.apply(author, tag(wanted)).unwrap();
        world.run_until("the tag arrives", |world| digest(world, 1 - author).as_deref() == Some(wanted));
    }

    world.crash(0);
    replace(&mut world, 1);
    assert_eq!(digest(&mut world, 1).as_deref(), Some("old"));
}

#[test]
fn alerts_and_users_need_format_8_but_logins_do_not() {
    use shoal_cluster::intent::model::monitoring::Login;
    use shoal_cluster::intent::model::object::ObjectName;
    use shoal_cluster::io::NewReceiver;
    use shoal_cluster::signer::vault::Plain;
    use shoal_cluster::{MonitoringCommand, ObjectId};

    let id = ObjectId([1; 16]);
    let name = ObjectName::new("hook").unwrap();
    let url = Plain(b"http://example.com".to_vec());
    let receiver = NewReceiver { id, name: name.clone(), format: "json".into(), host: "a".into(), url, delay_ms: 1 };
    let add_receiver = Command::Monitoring(MonitoringCommand::AddReceiver(receiver));
    let create = |name: &str| {
        let mut spec = with_nfs(name);
        spec.task.container = Default::default();
        Command::ByUser { user: "ada".into(), command: Box::new(Command::CreateService(spec)) }
    };

    let mut world = World::tuned(2, |config| config.meta.wire_version = if config.epoch == 1 { 5 } else { FORMAT });
    world.run_until("the format is 5", |world| in_force(world) == [5; 2]);
    assert!(matches!(world.apply(0, add_receiver.clone()), Err(CommandError::FormatBehind { .. })));
    let login = Login { id, user: "ada".into(), is_read_only: false, until_ms: u64::MAX, grant: None };
    world.apply(0, Command::Monitoring(MonitoringCommand::AddLogin(login))).unwrap();
    world.apply(0, create("early")).unwrap();

    replace(&mut world, 0);
    replace(&mut world, 1);
    world.run_until("the format is raised", |world| in_force(world) == [FORMAT; 2]);
    world.apply(0, create("late")).unwrap();
    world.apply(0, add_receiver).unwrap();
    let failure = MonitoringCommand::RecordDelivery { receiver: id, error: Some("refused".into()), retry_after_ms: 7 };
    world.apply(0, Command::Monitoring(failure)).unwrap();
    world.run_until("the records arrive", |world| world.views(1).monitoring.deliveries.len() == 1 && world.agreed());

    world.crash(0);
    replace(&mut world, 1);
    let views = world.views(1).clone();
    assert_eq!(views.services.iter().map(|service| service.users.len()).collect::<Vec<_>>(), [0, 1]);
    assert_eq!([views.monitoring.logins.len(), views.monitoring.receivers.len()], [1, 1]);
    assert_eq!(views.monitoring.deliveries.get(&id.to_string()).unwrap().retry_after_ms, 7);

    world.apply(1, Command::Monitoring(MonitoringCommand::RemoveReceiver(name))).unwrap();
    assert!(world.views(1).monitoring.deliveries.is_empty());
}

#[test]
fn tasks_report_their_end_from_format_18() {
    use shoal_cluster::reports::task::End;

    let earlier: fn(&mut Config) = |config| config.meta.wire_version = 17;
    for (tune, reported) in [(earlier, None), (newest, Some(End::Exited))] {
        let mut world = World::tuned(2, tune);
        world.run(Duration::from_secs(20));
        world.apply(0, Command::CreateService(spec("web", 2))).unwrap();
        world.run(Duration::from_secs(5));

        let id = *world.nodes[0].containers.keys().next().unwrap();
        let ended = shoal_cluster::TaskEvent::Ended { id, exit_code: Some(127), error: String::new() };
        world.input(0, shoal_cluster::Input::Task(ended));
        world.run(Duration::from_secs(1));
        let report = &world.views(1).task(&id).unwrap().report;
        assert_eq!((report.reported_end, report.end()), (reported, Some(End::Exited)));
    }
}

#[test]
fn operator_can_hold_the_format() {
    let mut world = World::tuned(2, replaced_at_restart);
    world.run_until("all agree", World::agreed);

    replace(&mut world, 0);
    world.apply(0, Command::HoldFormat(true)).unwrap();
    replace(&mut world, 1);
    world.run(Duration::from_secs(10));
    assert_eq!(in_force(&mut world), [FORMAT_FIRST; 2]);

    let error = world.apply(1, Command::CreateService(with_nfs("films"))).unwrap_err();
    assert!(matches!(&error, CommandError::FormatBehind { behind, .. } if behind.is_empty()), "{error}");

    world.apply(1, Command::HoldFormat(false)).unwrap();
    world.run_until("the format is raised", |world| in_force(world) == [FORMAT; 2]);
}

#[test]
fn volume_templates_need_format_15() {
    let mut world = World::tuned(2, |config| config.meta.wire_version = if config.epoch == 1 { 5 } else { FORMAT });
    world.run_until("format 5 is in force", |world| in_force(world) == [5; 2]);

    let mut db = spec("db", 2);
    let template = VolumeTemplate::per_slot("data-");
    let name = template.stand_in().unwrap();
    db.task.container.mounts = vec![Mount::volume(name.clone())];
    db.task.container.volume_templates = [(name, template)].into();
    let create = Command::CreateService(db);
    assert!(matches!(world.apply(0, create.clone()), Err(CommandError::FormatBehind { needs: 15, .. })));

    for number in 0..2 {
        replace(&mut world, number);
    }
    world.run_until("the format is raised", |world| in_force(world) == [FORMAT; 2]);
    world.apply(0, create).unwrap();
    world.run_until("each slot has claimed a volume", |world| world.views(0).volumes.len() == 2);
}

#[test]
fn runtime_options_and_templates_need_format_15() {
    use shoal_cluster::intent::model::object::{DataKind, ObjectName};
    use shoal_cluster::signer::vault::Plain;
    use shoal_cluster::{NewObject, ObjectId};

    let mut world = World::tuned(2, |config| config.meta.wire_version = if config.epoch == 1 { 5 } else { FORMAT });
    world.run_until("format 5 is in force", |world| in_force(world) == [5; 2]);

    let mut web = spec("web", 1);
    web.task.container.oom_score_adj = 5;
    let kind = DataKind::Config;
    let id = ObjectId([1; 16]);
    let new = NewObject { id, name: ObjectName::new("page").unwrap(), labels: Default::default() };
    let template = Command::CreateData { kind, new, plain: Plain(vec![1]), is_template: true };
    let commands = [Command::CreateService(web), template];
    for command in commands.clone() {
        assert!(matches!(world.apply(0, command), Err(CommandError::FormatBehind { needs: 15, .. })));
    }

    for number in 0..2 {
        replace(&mut world, number);
    }
    world.run_until("the format is raised", |world| in_force(world) == [FORMAT; 2]);
    for command in commands {
        world.apply(0, command).unwrap();
    }

    world.apply(0, Command::UpdateData { kind, id, plain: Plain(vec![1, 2]) }).unwrap();
    world.run_until("the updated config is still a template", |world| {
        world.views(1).configs.values().any(|config| config.spec.bytes == 2 && config.spec.is_template)
    });
}

#[test]
fn settings_and_spread_labels_need_format_5() {
    let mut world = World::tuned(2, replaced_at_restart);
    world.run_until("all agree", World::agreed);

    let mut spread = spec("web", 2);
    spread.placement.spread = vec![Spread::parse("node.labels.rack:row").unwrap()];
    let settings = Command::UpdateSettings { version: 1, verbatim: [("Name".into(), "1".into())].into() };
    let commands = [Command::CreateService(spread), settings.clone()];
    for command in commands.clone() {
        assert!(matches!(world.apply(0, command), Err(CommandError::FormatBehind { needs: 5, .. })));
    }

    for number in 0..2 {
        replace(&mut world, number);
    }
    world.run_until("the format is raised", |world| in_force(world) == [FORMAT; 2]);
    for command in commands {
        world.apply(0, command).unwrap();
    }

    world.run_until("the other knows", |world| world.views(1).settings.version == 1);
    assert!(matches!(world.apply(1, settings), Err(CommandError::OutOfSequence { .. })));
    assert_eq!(world.views(0).node_times.clone(), world.views(1).node_times);
}

/// Encodes a service as a later release would, with a field that this release does not know.
fn encode_with_unknown_field(service: &Service) -> Vec<u8> {
    [wire::encode(service), wire::encode(&(FORMAT + 3, vec![(900_u16, vec![1_u8])]))].concat()
}

#[test]
fn service_of_newer_format_is_frozen() {
    let mut world = World::tuned(2, newest);
    world.apply(0, Command::CreateService(spec("web", 4))).unwrap();
    world.run_until("they run", |world| world.views(0).names.services["web"].len() == 4);
    let before = (world.nodes[0].containers.clone(), world.nodes[1].containers.clone());

    let mut service = world.views(0).services[0].clone();
    service.version += 1;
    service.spec.replicas = 1;
    service.spec.task.args = vec!["something else".into()];

    let mut intent = world.core(0).intent().clone();
    let value = encode_with_unknown_field(&service);
    let entry = intent.write(2_000_000_000_000, Key::service(&service.spec.name), Some(value));
    let push = shoal_cluster::gossip::message::Push { hops: 1, entries: vec![entry], reports: Vec::new() };
    // Deliver the entry as a push from node 0.
    let message = shoal_cluster::gossip::message::Message::Push(push).encode();
    world.input(1, shoal_cluster::Input::Received { from: node_id(0), message });
    world.run(Duration::from_secs(30));

    let id = service.id;
    for number in 0..2 {
        assert_eq!(world.views(number).upgrade.frozen.get(&id), Some(&(FORMAT + 3)), "on node {number}");
    }
    assert_eq!((&world.nodes[0].containers, &world.nodes[1].containers), (&before.0, &before.1));

    let update = Command::UpdateService { id, version: world.views(1).services[0].index, spec: spec("web", 2) };
    assert!(matches!(world.apply(1, update), Err(CommandError::FormatNewer { needs, .. }) if needs == FORMAT + 3));

    world.apply(1, Command::RemoveService(id)).unwrap();
    world.run_until("the tasks have stopped", |world| world.nodes.iter().all(|node| node.containers.is_empty()));
}

#[test]
fn unreadable_service_keeps_its_tasks() {
    let mut world = World::tuned(1, newest);
    world.apply(0, Command::CreateService(spec("web", 2))).unwrap();
    world.run_until("they run", |world| world.nodes[0].containers.len() == 2);

    let stranger = shoal_cluster::crdt::Actor { node: node_id(7), epoch: 1 };
    let mut other = shoal_cluster::intent::Intent::new(stranger, HashSigner::manager());
    for entry in world.core(0).intent().entries() {
        other.learn(entry);
    }

    let entry = other.write(2_000_000_000_000, Key::service(&Name::new("web").unwrap()), Some(vec![0xff; 9]));
    let push = shoal_cluster::gossip::message::Push { hops: 1, entries: vec![entry], reports: Vec::new() };
    let message = shoal_cluster::gossip::message::Message::Push(push).encode();
    world.input(0, shoal_cluster::Input::Received { from: node_id(7), message });
    world.run(Duration::from_secs(30));

    assert!(world.views(0).services.is_empty());
    assert_eq!(world.nodes[0].containers.len(), 2);
}

#[test]
fn restore_rejects_a_newer_format() {
    let mut world = World::tuned(1, newest);
    world.run(Duration::from_secs(1));
    assert_eq!(in_force(&mut world), [FORMAT]);

    let mut intent = world.core(0).intent().clone();
    let later = shoal_cluster::record::Record::Entry(intent.raise_format(2_000_000_000_000, FORMAT + 1)).encode();
    let now = world.now();
    let restore = |disk: Vec<Vec<u8>>| {
        let config = Config::new([3; 32], 9, meta(0), Vec::new(), HashSigner::manager());
        Cluster::restore(node_id(0), config, [1; 32], now, disk.into_iter()).map(drop)
    };

    let disk = world.core(0).snapshot();
    assert_eq!(restore(disk.clone()), Ok(()));
    let found = restore([disk, vec![later]].concat());
    assert_eq!(found, Err(RestoreError::Format { needs: FORMAT + 1 }));
}

#[test]
fn certificates_wait_for_their_format() {
    use shoal_cluster::CertificateCommand;
    use shoal_cluster::intent::model::certificates::AcmeSettings;

    let settings = AcmeSettings { is_enabled: false, ..AcmeSettings::default() };
    let configure = || Command::Certificate(CertificateCommand::Configure(settings.clone()));
    let mut world = World::tuned(2, replaced_at_restart);
    world.run_until("all agree", World::agreed);

    replace(&mut world, 0);
    assert!(matches!(world.apply(0, configure()), Err(CommandError::FormatBehind { needs: 15, .. })));

    replace(&mut world, 1);
    world.run(Duration::from_secs(10));
    world.apply(0, configure()).unwrap();
    world.run_until("the settings arrive", |world| world.views(1).certificates.acme() == settings);
}

#[test]
fn completion_is_not_marked_as_unproven_before_format_18() {
    let mut world = World::tuned(1, |config| config.meta.wire_version = 17);
    world.run(Duration::from_secs(1));
    world.apply(0, Command::CreateService(spec("web", 0))).unwrap();
    world.update(0, |spec| spec.task.force_update += 1);
    world.run(Duration::from_secs(1));

    let (ruling, _) = world.core(0).intent().ruling(&world.only_service(0)).unwrap();
    assert!(!ruling.verdict.is_open() && !ruling.is_unproven);
}

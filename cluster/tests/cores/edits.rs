//! Tests that a command on a manager that is cut off changes only what it names, and that conflicts are shown.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_cluster::intent::key::Kind;
use shoal_cluster::intent::model::backups::{BackupSchedule, BackupSpec, Retention};
use shoal_cluster::intent::model::certificates::AcmeSettings;
use shoal_cluster::intent::model::certificates::zones::{Zone, ZoneMethod};
use shoal_cluster::intent::model::image_tag::{ImageTag, Origin};
use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::intent::model::object::{Data, DataKind, NetworkSpec, ObjectName};
use shoal_cluster::intent::model::service::file::FileMount;
use shoal_cluster::intent::model::service::network::Attachment;
use shoal_cluster::io::{BackupCommand, CertificateCommand};
use shoal_cluster::membership::member::MemberState;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, NewObject, ObjectId};

use crate::support::{World, node_id, spec};

/// The manager that is cut off. Its commands come last, so they have the later stamps.
const STALE: usize = 2;
const SECRET: ObjectId = ObjectId([7; 16]);
const NETWORK: ObjectId = ObjectId([8; 16]);
const KEEP_ALL: u32 = 0;

fn name(text: &str) -> ObjectName {
    ObjectName::new(text).unwrap()
}

fn pairs(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn apply(world: &mut World, node: usize, command: Command) {
    world.apply(node, command).unwrap();
    world.run(Duration::from_secs(1));
}

fn cluster() -> World {
    let mut world = World::settled(3);
    world.run(Duration::from_secs(10));
    world
}

fn cut_off(world: &mut World) {
    world.heal();
    world.side.insert(STALE);
    world.run(Duration::from_secs(20));
}

fn conflicts(world: &World) -> Vec<Kind> {
    world.core(0).conflicts().iter().filter_map(|conflict| conflict.key.kind()).collect()
}

fn write_target(world: &mut World, node: usize, location: &str) {
    let command =
        BackupCommand::WriteTarget { name: name("a"), location: location.into(), credentials: Plain(vec![1]) };
    apply(world, node, Command::Backup(command));
}

fn write_schedule(world: &mut World, node: usize, cron: &str, last: u32) {
    let keep = Retention { last, ..Retention::default() };
    let spec = BackupSpec {
        target: name("a"),
        volume: None,
        cron: cron.into(),
        timezone: None,
        keep,
        pause_ms: None,
        verify_ms: None,
        coverage: Default::default(),
    };
    apply(world, node, Command::Backup(BackupCommand::WriteSchedule { spec, credentials: Plain(vec![2]) }));
}

fn schedule(world: &mut World) -> Option<BackupSchedule> {
    world.views(0).backups.schedules.iter().next().cloned()
}

/// Returns a partitioned cluster whose daily schedule keeps the last backup.
fn scheduled() -> (World, ObjectId) {
    let mut world = cluster();
    write_target(&mut world, 0, "/a");
    write_schedule(&mut world, 0, "@daily", 1);
    cut_off(&mut world);
    let id = schedule(&mut world).unwrap().id;
    (world, id)
}

#[test]
fn stale_request_for_a_backup_keeps_the_schedule() {
    let (mut world, id) = scheduled();
    write_schedule(&mut world, 0, "@hourly", KEEP_ALL);
    let changed = schedule(&mut world).unwrap();
    for _ in 0..2 {
        apply(&mut world, STALE, Command::Backup(BackupCommand::Run(id)));
    }
    world.heal();

    assert_eq!(schedule(&mut world), Some(BackupSchedule { requests: 3, ..changed }));
    assert_eq!(conflicts(&world), []);
}

#[test]
fn conflicting_retentions_keep_the_most_backups() {
    let (mut world, _) = scheduled();
    write_schedule(&mut world, 0, "@daily", 9);
    write_schedule(&mut world, STALE, "@daily", 2);
    world.heal();
    assert_eq!(schedule(&mut world).unwrap().spec.keep.last, 9);
    assert_eq!(conflicts(&world), [Kind::BackupSchedule]);

    write_schedule(&mut world, 0, "@daily", 2);
    assert_eq!(schedule(&mut world).unwrap().spec.keep.last, 2);
    assert_eq!(conflicts(&world), []);
}

#[test]
fn stale_request_from_format_16_is_a_conflict_and_keeps_the_backups() {
    let mut world = World::upgraded(include_str!("../recorded/format-16-backup-conflict.txt"));

    assert_eq!(schedule(&mut world).unwrap().spec.keep, Retention::default());
    assert_eq!(conflicts(&world), [Kind::BackupSchedule]);
}

#[test]
fn stale_request_for_a_backup_does_not_bring_back_a_schedule() {
    let (mut world, id) = scheduled();
    apply(&mut world, 0, Command::Backup(BackupCommand::RemoveSchedule(id)));
    apply(&mut world, STALE, Command::Backup(BackupCommand::Run(id)));
    world.heal();

    world.run_until("the schedule is gone", |world| schedule(world).is_none());
    assert_eq!(conflicts(&world), []);
}

fn update_node(world: &mut World, on: usize, change: impl FnOnce(&mut NodeSpec)) {
    let node = node_id(1);
    let current = world.views(on).nodes.get(&node).map(|current| (current.index, current.spec.clone()));
    let (version, mut spec) = current.unwrap_or_default();
    change(&mut spec);
    apply(world, on, Command::UpdateNode { node, version, spec });
}

#[test]
fn stale_label_does_not_end_a_drain() {
    let mut world = cluster();
    update_node(&mut world, 0, |spec| spec.labels = pairs(&[("old", "1")]));
    cut_off(&mut world);
    update_node(&mut world, 0, |spec| *spec = NodeSpec { availability: Availability::Drain, labels: pairs(&[]) });
    update_node(&mut world, STALE, |spec| spec.labels.extend(pairs(&[("disk", "fast")])));
    world.heal();

    let merged = NodeSpec { availability: Availability::Drain, labels: pairs(&[("disk", "fast")]) };
    assert_eq!(world.views(STALE).nodes[&node_id(1)].spec, merged);
    assert_eq!(conflicts(&world), []);

    cut_off(&mut world);
    update_node(&mut world, 0, |spec| spec.availability = Availability::Active);
    update_node(&mut world, STALE, |spec| spec.availability = Availability::Pause);
    update_node(&mut world, 0, |spec| spec.labels.clear());
    world.heal();
    assert_eq!(world.views(0).nodes[&node_id(1)].spec.availability, Availability::Pause);
    assert_eq!(world.core(0).conflicts()[0].versions[0].author, node_id(STALE), "the winner is listed first");
}

#[test]
fn cluster_and_acme_settings_are_merged() {
    let mut world = cluster();
    cut_off(&mut world);
    let email = Some("a@example.com".to_owned());
    for (node, field, acme) in [
        (0, "one", AcmeSettings { is_enabled: false, ..AcmeSettings::default() }),
        (STALE, "two", AcmeSettings { email: email.clone(), ..AcmeSettings::default() }),
    ] {
        let version = world.views(node).settings.index;
        apply(&mut world, node, Command::UpdateSettings { version, verbatim: pairs(&[(field, "1")]) });
        apply(&mut world, node, Command::Certificate(CertificateCommand::Configure(acme)));
    }
    world.heal();

    assert_eq!(world.views(0).settings.verbatim, pairs(&[("one", "1"), ("two", "1")]));
    assert_eq!(world.views(0).certificates.acme(), AcmeSettings { is_enabled: false, email, ..Default::default() });
    assert_eq!(conflicts(&world), []);
}

#[test]
fn records_that_operators_write_as_a_whole_show_their_conflicts() {
    let mut world = cluster();
    let zone = Zone { name: "example.com".into(), method: ZoneMethod::InternalCa };
    let write_zone = Command::Certificate(CertificateCommand::WriteZone(zone.clone()));
    apply(&mut world, 0, write_zone.clone());
    cut_off(&mut world);

    write_target(&mut world, 0, "/a");
    write_target(&mut world, STALE, "/b");
    apply(&mut world, 0, Command::Certificate(CertificateCommand::RemoveZone(zone.name)));
    apply(&mut world, STALE, write_zone);
    world.heal();
    assert_eq!(conflicts(&world), [Kind::CertificateZone, Kind::BackupTarget]);
}

fn create_secret(world: &mut World, id: ObjectId) {
    let new = NewObject { id, name: name("key"), labels: pairs(&[("owner", "shop")]) };
    apply(world, 0, Command::CreateData { kind: DataKind::Secret, new, plain: Plain(vec![1]), is_template: true });
}

fn secret(world: &mut World, node: usize) -> Option<Data> {
    world.views(node).secrets.get(&name("key")).cloned()
}

fn update_secret(world: &mut World, node: usize, bytes: &[u8]) {
    apply(world, node, Command::UpdateData { kind: DataKind::Secret, id: SECRET, plain: Plain(bytes.to_vec()) });
}

fn label_secret(world: &mut World, node: usize) {
    let version = secret(world, node).unwrap().index;
    let labels = pairs(&[("owner", "blog")]);
    apply(world, node, Command::LabelData { kind: DataKind::Secret, id: SECRET, version, labels });
}

fn remove_secret(world: &mut World, node: usize) {
    apply(world, node, Command::RemoveData { kind: DataKind::Secret, id: SECRET });
}

#[test]
fn labels_and_contents_of_a_secret_are_merged() {
    let mut world = cluster();
    create_secret(&mut world, SECRET);
    cut_off(&mut world);
    label_secret(&mut world, 0);
    update_secret(&mut world, STALE, b"new");
    world.heal();

    let merged = secret(&mut world, 0).unwrap();
    assert_eq!((merged.labels, merged.spec.bytes), (pairs(&[("owner", "blog")]), 3));
    assert_eq!(conflicts(&world), []);

    cut_off(&mut world);
    update_secret(&mut world, 0, b"one");
    update_secret(&mut world, STALE, b"two");
    world.heal();
    assert_eq!(conflicts(&world), [Kind::Secret], "contents of the same size differ too");
}

#[test]
fn stale_label_does_not_bring_back_an_earlier_secret_with_the_name() {
    let mut world = cluster();
    create_secret(&mut world, SECRET);
    cut_off(&mut world);
    remove_secret(&mut world, 0);
    create_secret(&mut world, ObjectId([9; 16]));
    label_secret(&mut world, STALE);
    world.heal();

    assert_eq!(secret(&mut world, STALE).unwrap().id, ObjectId([9; 16]));
    assert_eq!(conflicts(&world), [Kind::Secret]);
}

#[test]
fn objects_survive_a_removal_that_has_not_seen_their_service() {
    for (user, remover) in [(0, STALE), (STALE, 0)] {
        let mut world = cluster();
        create_secret(&mut world, SECRET);
        let new = NewObject { id: NETWORK, name: name("back"), labels: BTreeMap::new() };
        let internal = NetworkSpec { internal: true, ..NetworkSpec::default() };
        apply(&mut world, 0, Command::CreateNetwork { new, spec: internal.clone() });
        cut_off(&mut world);

        let mut web = spec("web", 1);
        web.networks = vec![Attachment::new(name("back"), Vec::new())];
        let kind = DataKind::Secret;
        let file = FileMount { kind, id: SECRET, name: name("key"), target: "key".into(), uid: 0, gid: 0, mode: 0o444 };
        web.task.container.files = vec![file];
        apply(&mut world, user, Command::CreateService(web));
        remove_secret(&mut world, remover);
        apply(&mut world, remover, Command::RemoveNetwork(NETWORK));
        world.heal();
        world.run(Duration::from_secs(15));

        let restored = secret(&mut world, remover).unwrap();
        assert_eq!((restored.id, restored.spec.is_template, restored.labels.len()), (SECRET, true, 1));
        let views = world.views(remover);
        assert_eq!(views.encrypted.open(&SECRET, &node_id(remover), &HashSigner::Manager), Some(Plain(vec![1])));
        assert_eq!(views.networks[&name("back")].spec, internal);
    }
}

#[test]
fn manager_that_only_suspects_its_peers_keeps_the_contents() {
    let mut world = cluster();
    create_secret(&mut world, SECRET);
    world.heal();
    world.side.insert(STALE);
    world.run_until("a peer is suspected", |world| {
        world.views(STALE).members.iter().any(|member| member.state == MemberState::Suspect)
    });

    remove_secret(&mut world, STALE);
    assert!(world.views(STALE).encrypted.has(&SECRET));
}

#[test]
fn unused_secret_is_deleted_after_all_managers_have_returned() {
    let mut world = cluster();
    create_secret(&mut world, SECRET);
    cut_off(&mut world);
    remove_secret(&mut world, 0);
    world.heal();
    world.run(Duration::from_secs(630));

    assert_eq!(secret(&mut world, 0), None);
    assert!(!world.views(0).encrypted.has(&SECRET) && world.core(0).intent().removed_objects().is_empty());
}

#[test]
fn own_image_wins_over_a_later_concurrent_pull() {
    let tag = |digest: &str, origin| Command::TagImage(ImageTag::new("web:1".into(), digest.into(), origin));
    let recorded = |world: &mut World| world.views(0).image_tags.get("web:1").unwrap().tag.digest.clone();
    let mut world = cluster();

    cut_off(&mut world);
    apply(&mut world, 0, tag("built", Origin::Cluster));
    world.run(Duration::from_secs(1));
    apply(&mut world, STALE, tag("pulled", Origin::Registry));
    world.heal();
    world.run(Duration::from_mins(1));
    assert_eq!(recorded(&mut world), "built");

    apply(&mut world, 0, tag("pulled", Origin::Registry));
    assert_eq!(recorded(&mut world), "pulled");
}

#[test]
fn different_images_under_one_tag_are_a_conflict() {
    let tag = |digest: &str, in_registry: Option<&str>| {
        let in_registry = in_registry.map(str::to_owned);
        Command::TagImage(ImageTag { reference: "web:1".into(), digest: digest.into(), in_registry })
    };
    let mut world = cluster();
    for (stale, expected) in [(tag("a", Some("c")), Vec::new()), (tag("b", None), vec!["web:1".to_owned()])] {
        cut_off(&mut world);
        apply(&mut world, 0, tag("a", None));
        apply(&mut world, STALE, stale);
        world.heal();
        world.run(Duration::from_mins(1));
        assert_eq!(Vec::from_iter(world.core(0).conflicts().iter().map(|conflict| conflict.name())), expected);
    }

    apply(&mut world, 0, tag("a", None));
    assert_eq!(conflicts(&world), []);
}

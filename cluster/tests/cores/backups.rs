//! Tests who runs a backup schedule, who gets its credentials, and who can record its results.

use std::time::Duration;

use shoal_cluster::intent::model::backups::{BackupResult, BackupSpec, Findings, Retention};
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::io::BackupCommand;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, CommandError, NodeId, ObjectId, TrustCommand};

use crate::support::{World, node_id};

fn target() -> ObjectName {
    ObjectName::new("offsite").unwrap()
}

fn add_target() -> Command {
    Command::Backup(BackupCommand::WriteTarget { name: target(), location: "/a".into(), credentials: Plain(vec![1]) })
}

fn apply(world: &mut World, number: usize, command: Command) {
    world.apply(number, command).unwrap();
    world.run(Duration::from_secs(10));
}

fn place(world: &mut World, number: usize) {
    apply(world, 0, Command::PlaceVolume { name: VolumeName::new("data").unwrap(), node: node_id(number) });
}

/// Returns a manager and two workers, and the schedule of a volume on the first worker.
fn scheduled() -> (World, ObjectId) {
    let mut world = World::new(3);
    world.run(Duration::from_secs(10));
    for worker in [1, 2] {
        apply(&mut world, 0, Command::Trust(TrustCommand::Demote(node_id(worker))));
    }
    place(&mut world, 1);
    let id = add_schedule(&mut world, VolumeName::new("data").ok());
    (world, id)
}

fn add_schedule(world: &mut World, volume: Option<VolumeName>) -> ObjectId {
    apply(world, 0, add_target());

    let spec = BackupSpec {
        target: target(),
        volume,
        cron: "@daily".into(),
        timezone: None,
        keep: Retention::default(),
        pause_ms: None,
        verify_ms: None,
        coverage: Default::default(),
    };
    apply(world, 0, Command::Backup(BackupCommand::WriteSchedule { spec, credentials: Plain(vec![2]) }));
    world.views(0).backups.schedules.iter().next().unwrap().id
}

/// Returns the runner of the only schedule, as each node sees it.
fn runners(world: &mut World) -> [Option<NodeId>; 3] {
    [0, 1, 2].map(|number| {
        let views = world.views(number);
        views.backup_status(views.backups.schedules.iter().next().unwrap(), 0).runner()
    })
}

fn readers(world: &mut World, id: ObjectId) -> [bool; 3] {
    [0, 1, 2].map(|number| world.views(number).encrypted.open(&id, &node_id(number), &HashSigner::Manager).is_some())
}

#[test]
fn only_a_new_schedule_requests_a_backup() {
    let (mut world, _) = scheduled();
    let spec = world.views(0).backups.schedules.iter().next().unwrap().spec.clone();
    let spec = BackupSpec { verify_ms: Some(0), ..spec };
    apply(&mut world, 0, Command::Backup(BackupCommand::WriteSchedule { spec, credentials: Plain(vec![3]) }));
    assert!(world.views(0).backups.schedules.iter().map(|schedule| schedule.requests).eq([1]));
}

#[test]
fn credentials_follow_the_volume() {
    let (mut world, id) = scheduled();
    assert_eq!(readers(&mut world, id), [true, true, false]);

    place(&mut world, 2);
    assert_eq!(readers(&mut world, id), [true, false, true]);

    apply(&mut world, 0, Command::Backup(BackupCommand::RemoveTarget(target())));
    assert_eq!(readers(&mut world, id), [false; 3]);
}

#[test]
fn worker_records_its_own_results_without_a_manager() {
    let (mut world, id) = scheduled();
    world.crash(0);
    assert_eq!(world.apply(1, Command::Backup(BackupCommand::RemoveSchedule(id))), Err(CommandError::NotManager));

    let findings = Findings { sequence: 1, branches: 2, ..Findings::default() };
    apply(&mut world, 1, Command::Backup(BackupCommand::RecordFindings(id, findings.clone())));
    let result = BackupResult { run: 1, ..BackupResult::empty(id, node_id(2)) };
    apply(&mut world, 1, Command::Backup(BackupCommand::Record(result)));
    world.run_until("the result arrives", |world| !world.views(2).backups.results.is_empty());
    assert!(world.views(2).backups.results.iter().map(|result| result.node).eq([node_id(1)]));
    assert!(world.views(1).backups.results.iter().all(|result| result.findings == findings && result.run == 1));
}

#[test]
fn only_the_majority_backs_up_the_state_in_a_partition() {
    let mut world = World::settled(3);
    add_schedule(&mut world, None);
    let first = Some(node_id(0));
    let second = Some(node_id(1));
    assert_eq!(runners(&mut world), [first; 3]);

    world.side.insert(0);
    world.run_until("the majority takes over", |world| runners(world) == [None, second, second]);

    world.heal();
    world.run_until("the first manager is the runner again", |world| runners(world) == [first; 3]);
}

#[test]
fn isolated_node_still_backs_up_its_volume() {
    let (mut world, _) = scheduled();
    world.side.insert(1);
    world.run_until("the node is isolated", |world| world.views(1).standing.is_isolated());
    assert_eq!(runners(&mut world), [Some(node_id(1)); 3]);
}

//! Tests the archive on a real directory.

use std::net::Ipv6Addr;
use std::time::{Duration, UNIX_EPOCH};

use shoal_cluster::reports::task::TaskState;

use super::*;

/// This has room for four small tasks.
const RETENTION: Retention = Retention { age_max: Duration::from_mins(1), bytes_max: 50 << 10 };

fn add_failure(archive: &LogArchive, number: u8, service: u8) {
    let log = tempfile::tempdir().unwrap();
    let line = format!("{{\"log\":\"text\",\"stream\":\"stdout\",\"time\":\"{number}\"}}\n");
    fs::write(stored::path(log.path()), line).unwrap();

    let task = ArchivedTask {
        id: TaskId([number; 16]),
        service: ServiceId([service; 16]),
        service_name: service.to_string(),
        slot: 1,
        revision: 1,
        image: "web:1".to_owned(),
        addresses: Addresses { v4: None, v6: Ipv6Addr::LOCALHOST },
        tty: false,
        outcome: TaskOutcome {
            state: TaskState::Failed,
            since_ms: number.into(),
            exit_code: Some(1),
            end: None,
            error: String::new(),
        },
        is_first_failure: false,
        origin: None,
        logged: None,
    };
    archive.add(task, Some(log.path())).unwrap();
}

fn numbers(archive: &LogArchive, selection: &Selection) -> Vec<u8> {
    archive.list(selection).iter().map(|task| task.id.0[0]).collect()
}

#[test]
fn id_prefix_selects_exactly_its_range() {
    let ids = [0, 1, 2, 100, 254, 255].map(|number| TaskId([number; 16]));
    let mut prefixes = ["z", "F", "ä", "-", &"0".repeat(26)].map(str::to_owned).to_vec();
    for id in ids {
        prefixes.extend((0..=ID_TEXT_LENGTH).map(|length| id.to_string()[..length].to_owned()));
    }

    for prefix in prefixes {
        let range = Selection { id_prefix: Some(prefix.clone()), ..Selection::default() }.ids();
        for id in ids {
            let is_selected = range.as_ref().is_some_and(|range| range.contains(&id));
            assert_eq!(is_selected, id.to_string().starts_with(&prefix), "{id} and {prefix:?}");
        }
    }
}

#[test]
fn crash_loop_keeps_its_first_crash_and_spares_other_services() {
    let top = tempfile::tempdir().unwrap();
    let archive = LogArchive::open(top.path().to_owned(), RETENTION);
    add_failure(&archive, 0, 1);
    for number in 1..=9 {
        add_failure(&archive, number, 2);
        archive.sweep(&[], Some(UNIX_EPOCH));
    }
    assert_eq!(numbers(&archive, &Selection::default()), [9, 8, 1, 0]);
    assert_eq!(fs::read_dir(top.path()).unwrap().count(), 4);

    archive.sweep(&[], Some(UNIX_EPOCH + 2 * RETENTION.age_max));
    assert_eq!(fs::read_dir(top.path()).unwrap().count(), 0);
}

#[test]
fn archive_opens_after_a_move_and_a_torn_record() {
    let top = tempfile::tempdir().unwrap();
    let archive = LogArchive::open(top.path().join("before"), RETENTION);
    for number in 1..=5 {
        add_failure(&archive, number, 1);
    }
    fs::write(archive.directory_of(&TaskId([5; 16])).join(RECORD), "{").unwrap();
    fs::rename(top.path().join("before"), top.path().join("after")).unwrap();

    let archive = LogArchive::open(top.path().join("after"), RETENTION);
    let range = TimeRange { since: Some("2".to_owned()), until: Some("4".to_owned()) };
    assert_eq!(numbers(&archive, &Selection { lines: Some(range), ..Selection::default() }), [3, 2]);
    assert_eq!(numbers(&archive, &Selection { per_slot: Some(1), ..Selection::default() }), [5]);
    assert!(stored::path(&archive.directory_of(&TaskId([4; 16]))).exists());
    assert!(stored::path(&archive.directory_of(&TaskId([5; 16]))).exists());
}

#[test]
fn log_without_a_record_stays_with_its_service_until_it_expires() {
    let top = tempfile::tempdir().unwrap();
    let archive = LogArchive::open(top.path().to_owned(), RETENTION);
    for number in [1, 2] {
        add_failure(&archive, number, 7);
        fs::remove_file(archive.directory_of(&TaskId([number; 16])).join(RECORD)).unwrap();
    }

    let archive = LogArchive::open(top.path().to_owned(), RETENTION);
    let task = archive.find(&TaskId([1; 16])).unwrap();
    assert_eq!((task.service, task.slot, task.logged.is_some()), (ServiceId([7; 16]), 1, true));

    add_failure(&archive, 2, 7);
    assert_eq!(archive.find(&TaskId([2; 16])).unwrap().outcome.exit_code, Some(1));

    archive.sweep(&[], Some(std::time::SystemTime::now() + 2 * RETENTION.age_max));
    assert_eq!(fs::read_dir(top.path()).unwrap().count(), 0);
}

//! Tests of the store on a real directory, covering restarts, crashes, full disks and damage.

use std::assert_matches;

use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::*;

const OWNER: [u8; 32] = [3; 32];

/// A small tmpfs that is unmounted on drop.
pub(crate) struct SmallDisk(PathBuf);

impl SmallDisk {
    pub(crate) fn mount(at: &Path, megabytes: usize) -> Self {
        let options = format!("size={megabytes}m");
        mount(Some("shoal"), at, Some("tmpfs"), MsFlags::empty(), Some(options.as_str())).expect("a tmpfs");
        Self(at.to_owned())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        umount2(&self.0, MntFlags::MNT_DETACH).expect("it is mounted");
    }
}

type Opened = Result<(Store, Vec<Vec<u8>>), StoreError>;

fn reopen(path: &Path) -> (DataDirectory, Opened) {
    let directory = DataDirectory::open(path).expect("the directory is free");
    let opened = Store::open(&directory, OWNER);
    (directory, opened)
}

fn filled(path: &Path) -> Vec<Vec<u8>> {
    let (_directory, opened) = reopen(path);
    let (mut store, records) = opened.expect("a new store opens");
    assert!(records.is_empty());

    store.append(&["one", "two"]).expect("append");
    store.append(&["three"]).expect("append");
    store.append(&["", "five"]).expect("append");
    ["one", "two", "three", "", "five"].map(|text| text.as_bytes().to_vec()).to_vec()
}

#[test]
fn records_survive_restart_in_order() {
    let folder = tempfile::tempdir().expect("tempdir");
    let written = filled(folder.path());

    let (_directory, opened) = reopen(folder.path());
    let (mut store, records) = opened.expect("opens again");
    assert_eq!(records, written);

    store.append(&["six"]).expect("append");
    drop((store, _directory));
    assert_eq!(reopen(folder.path()).1.expect("opens").1.len(), 6);
}

#[test]
fn truncated_log_opens_and_accepts_writes() {
    let folder = tempfile::tempdir().expect("tempdir");
    let written = filled(folder.path());
    let log = folder.path().join("state/log");
    let whole = fs::read(&log).expect("read");

    for length in log::HEADER_BYTES..whole.len() {
        // The length of a torn write was never recorded.
        fs::remove_file(log.with_file_name(super::length::FILE)).expect("remove");
        fs::write(&log, &whole[..length]).expect("write");
        let (directory, opened) = reopen(folder.path());
        let (mut store, records) = opened.expect("a torn log opens");
        assert!(written.starts_with(&records), "cut at {length}");

        store.append(&["after"]).expect("append");
        drop((store, directory));

        let (_, again) = reopen(folder.path());
        let mut expected = records;
        expected.push(b"after".to_vec());
        assert_eq!(again.expect("opens").1, expected, "cut at {length}");
    }
}

#[test]
fn damaged_log_is_kept_until_the_node_has_recovered() {
    type Damage = fn(&mut Vec<u8>);
    let damages: [(Damage, usize); 7] = [
        (
            |bytes| {
                bytes[log::VERSION_AT] = b'3';
                bytes[log::HEADER_BYTES + 30] ^= 4;
            },
            3,
        ),
        (|bytes| bytes[0] ^= 4, 5),
        (|bytes| bytes[log::MAGIC.len()] ^= 4, 0),
        (|bytes| bytes[log::HEADER_BYTES + 30] ^= 4, 3),
        (|bytes| *bytes.last_mut().unwrap() ^= 4, 3),
        (|bytes| bytes.truncate(bytes.len() - 1), 3),
        (Vec::clear, 0),
    ];

    for (damage, readable) in damages {
        let folder = tempfile::tempdir().unwrap();
        filled(folder.path());
        reopen(folder.path()).1.unwrap().0.record_epoch(1 << 40).unwrap();
        let log = folder.path().join("state/log");
        let mut bytes = fs::read(&log).unwrap();
        damage(&mut bytes);
        fs::write(&log, &bytes).unwrap();

        assert!(reopen(folder.path()).1.unwrap().1.is_empty());
        let (mut store, _) = reopen(folder.path()).1.unwrap();
        assert_eq!(store.damaged_log().unwrap().unwrap().records.len(), readable);
        assert!(store.bump_epoch().unwrap() > 1 << 40);

        store.end_recovery().unwrap();
        assert_eq!(reopen(folder.path()).1.unwrap().0.damaged_log().unwrap(), None);
        assert_eq!(fs::read(log.with_file_name(SET_ASIDE)).unwrap(), bytes);
    }
}

#[test]
fn erasure_during_a_recovery_deletes_the_damaged_log_afterwards() {
    let folder = tempfile::tempdir().unwrap();
    filled(folder.path());
    let log = folder.path().join("state/log");
    fs::write(&log, "damaged").unwrap();
    let (mut store, _) = reopen(folder.path()).1.unwrap();

    store.erase_damaged_log();
    assert!(store.damaged_log().unwrap().is_some());
    store.end_recovery().unwrap();
    assert!(!log.with_file_name(SET_ASIDE).exists() && !log.with_file_name(RECOVERING).exists());
}

#[test]
fn newer_log_version_is_rejected() {
    // The checksums of another version differ, as they do with another salt. It may keep the old frames.
    for (keeps_old_frames, new_frames) in [(false, 0), (false, 2), (true, 2)] {
        let folder = tempfile::tempdir().unwrap();
        filled(folder.path());
        let log = folder.path().join("state/log");
        let mut bytes = fs::read(&log).unwrap();
        bytes[log::VERSION_AT] = b'2';
        if !keeps_old_frames {
            bytes.truncate(log::HEADER_BYTES);
        }
        for _ in 0..new_frames {
            log::encode_frame(&mut bytes, 0, &[2; log::SALT_BYTES], &["newer"]);
        }
        fs::write(&log, &bytes).unwrap();

        let error = reopen(folder.path()).1.expect_err("the version is unknown");
        assert!(error.to_string().contains("is a log of version 2, and shoal"), "{error}");
        assert_eq!(fs::read(&log).unwrap(), bytes);
    }
}

#[test]
fn damaged_version_digit_loses_nothing_and_is_repaired() {
    for bit in 0..8 {
        let folder = tempfile::tempdir().unwrap();
        let written = filled(folder.path());
        let log = folder.path().join("state/log");
        let mut bytes = fs::read(&log).unwrap();
        bytes[log::VERSION_AT] ^= 1 << bit;
        fs::write(&log, &bytes).unwrap();

        let (mut store, records) = reopen(folder.path()).1.unwrap();
        assert_eq!(records, written);
        assert_eq!(fs::read(&log).unwrap(), bytes, "the core may still reject the records");

        assert!(store.should_rewrite() && store.rewrite(&records).unwrap() && !store.should_rewrite());
        assert!(fs::read(&log).unwrap().starts_with(log::MAGIC));
    }
}

#[test]
fn state_of_another_cluster_is_rejected() {
    let folder = tempfile::tempdir().expect("tempdir");
    filled(folder.path());
    let directory = DataDirectory::open(folder.path()).expect("free");
    assert_matches!(Store::open(&directory, [4; 32]), Err(StoreError::OtherCluster { .. }));
}

#[test]
fn directory_cannot_be_opened_twice() {
    let folder = tempfile::tempdir().expect("tempdir");
    let held = DataDirectory::open(folder.path()).expect("free");
    let error = DataDirectory::open(folder.path()).expect_err("held");
    assert_matches!(error, StoreError::Locked { .. });
    drop(held);
    DataDirectory::open(folder.path()).expect("free again");
}

#[test]
fn open_waits_for_previous_holder() {
    let folder = tempfile::tempdir().expect("tempdir");
    let mut holder = std::process::Command::new("sleep").arg("60").spawn().expect("sleep");
    let started = fs::read_to_string(format!("/proc/{}/stat", holder.id())).expect("it runs");
    let started = started.split(' ').nth(21).expect("proc(5)").to_owned();

    // The holder has released the lock but may still have its ports.
    fs::write(folder.path().join("lock"), format!("{} {started}", holder.id())).expect("write");
    assert_matches!(DataDirectory::open(folder.path()), Err(StoreError::Locked { .. }), "its holder is alive");

    holder.kill().expect("it runs");
    // The child has not been reaped, so it is a zombie that holds no resources.
    DataDirectory::open(folder.path()).expect("free");
    holder.wait().expect("the holder has exited");

    fs::write(folder.path().join("lock"), format!("{} 1", std::process::id() + 1)).expect("write");
    DataDirectory::open(folder.path()).expect("the pid now belongs to another process");
}

#[test]
fn crash_during_rewrite_keeps_old_records() {
    let folder = tempfile::tempdir().expect("tempdir");
    let written = filled(folder.path());
    let unfinished = folder.path().join("state/log.new");
    fs::write(&unfinished, b"half a snapshot").expect("write");

    let (_directory, opened) = reopen(folder.path());
    let (mut store, records) = opened.expect("opens");
    assert_eq!(records, written);
    assert!(!unfinished.exists());
    store.rewrite(&["snapshot"]).expect("rewrite");
}

#[test]
fn large_log_is_rewritten() {
    let folder = tempfile::tempdir().expect("tempdir");
    {
        let (_directory, opened) = reopen(folder.path());
        let (mut store, _) = opened.expect("opens");
        assert!(!store.should_rewrite());

        store.append(&[vec![7; 2 << 20]]).expect("append");
        assert!(store.should_rewrite());

        let snapshot: Vec<Vec<u8>> = (0..5u8).map(|byte| vec![byte; 600 << 10]).collect();
        store.rewrite(&snapshot).expect("rewrite");
        assert!(!store.should_rewrite());
        store.append(&["after"]).expect("append");
    }

    let (_directory, opened) = reopen(folder.path());
    let records = opened.expect("opens").1;
    assert_eq!(records.len(), 6);
    assert_eq!(records[4], vec![4; 600 << 10]);
    assert_eq!(records[5], b"after");
}

#[test]
fn restarts_do_not_postpone_the_rewrite() {
    let folder = tempfile::tempdir().unwrap();
    let state = [vec![7; REWRITE_BYTES_MIN / 4]];

    for start in 0..12 {
        let (mut store, _) = reopen(folder.path()).1.unwrap();
        store.append(&state).unwrap();
        if store.should_rewrite() {
            store.rewrite(&state).unwrap();
        }
        assert!(store.length <= REWRITE_BYTES_MIN, "{} bytes after start {start}", store.length);
    }
}

#[test]
fn failed_write_blocks_later_writes() {
    let folder = tempfile::tempdir().expect("tempdir");
    let written = filled(folder.path());

    {
        let (_directory, opened) = reopen(folder.path());
        let (mut store, _) = opened.expect("opens");
        store.file = OpenOptions::new().write(true).open("/dev/full").expect("/dev/full");

        let error = store.append(&["lost"]).expect_err("the disk is full");
        assert_matches!(error, StoreError::Write { .. });
        assert_matches!(store.append(&["later"]), Err(StoreError::Failed { .. }));
        assert_matches!(store.rewrite(&["later"]), Err(StoreError::Failed { .. }));
    }

    assert_eq!(reopen(folder.path()).1.expect("opens").1, written);
}

#[test]
#[ignore = "needs root"]
fn full_disk_uses_reserved_space() {
    let folder = tempfile::tempdir().expect("tempdir");
    let _disk = SmallDisk::mount(folder.path(), 32);
    let mut records = filled(folder.path());

    let filler = folder.path().join("filler");
    let mut file = File::create(&filler).expect("create");
    while file.write_all(&[1; 4096]).is_ok() {}

    let large = vec![7; 6 << 20];
    {
        let (_directory, opened) = reopen(folder.path());
        let (mut store, _) = opened.expect("opens");
        assert_eq!(store.bump_epoch().expect("the epoch is overwritten in place"), 1);
        store.append(&[&large]).expect("space was reserved");
        assert!(store.is_full && store.should_rewrite());
        assert!(!store.rewrite(&["a snapshot"]).expect("the old log stays in use"));
        assert!(!store.should_rewrite(), "a failed rewrite is not retried at once");

        store.append(&[&large]).expect("space was reserved");
        let error = store.append(&[&large]).expect_err("the reserved space is used up");
        assert!(error.to_string().contains("No space left"), "{error}");
    }

    drop(file);
    fs::remove_file(&filler).expect("remove");

    let (_directory, opened) = reopen(folder.path());
    let (mut store, found) = opened.expect("opens");
    records.extend([large.clone(), large]);
    assert!(found == records, "{} records", found.len());
    assert_eq!(store.bump_epoch().expect("epoch"), 2);
    store.append(&["there is room again"]).expect("append");
    assert!(!store.is_full);
}

#[test]
fn oversized_record_leaves_store_usable() {
    let folder = tempfile::tempdir().expect("tempdir");
    let (_directory, opened) = reopen(folder.path());
    let (mut store, _) = opened.expect("opens");
    let error = store.append(&[vec![0; RECORD_BYTES_MAX + 1]]).expect_err("too long");
    assert_matches!(error, StoreError::TooLong { .. });
    store.append(&["fits"]).expect("append");
}

#[test]
fn epoch_increases_with_every_start() {
    let folder = tempfile::tempdir().expect("tempdir");
    for expected in 1..=3 {
        let (_directory, opened) = reopen(folder.path());
        assert_eq!(opened.expect("opens").0.bump_epoch().expect("epoch"), expected);
    }

    fs::write(folder.path().join("state/epoch"), "?").expect("write");
    assert!(reopen(folder.path()).1.expect("opens").0.bump_epoch().expect("epoch") > 3);
}

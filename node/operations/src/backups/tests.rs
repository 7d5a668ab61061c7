//! Tests the branches of a repository through whole histories: backups, copies that go back, choices and upgrades.

use shoal_api::backups::Retention;
use shoal_api::timestamp::rfc3339;
use shoal_cluster::intent::model::backups::BackupMark;
use shoal_cluster::intent::model::volume::Identity;
use shoal_cluster::knowledge::{Coverage, Knowledge};
use shoal_engine::volumes::Marks;

use super::catalog::{ARCHIVE, Backup, Catalog, MANIFEST, Origin, Snapshot};
use super::choice::{CHOICE, Choice, Fork, HOST};
use super::lineage::{Descent, Memory, WithoutMarks, descent, random_name};
use super::retention::{self, Policy};

const DAY_MS: u64 = 86_400_000;

/// A repository whose archives have IDs such as `monday__`.
#[derive(Default)]
struct Repository {
    snapshots: Vec<Snapshot>,
    /// The archives that the storage does not deliver.
    hidden: Vec<String>,
    day: u64,
}

fn origin(cluster: &str, moves: u64) -> Origin {
    Origin {
        cluster: cluster.to_owned(),
        node: "a".to_owned(),
        volume: Identity { since_ms: 5, moves },
        follows_change: false,
    }
}

fn id(name: &str) -> String {
    format!("{name:_<8}")
}

fn name(backup: &Backup) -> String {
    backup.archive.trim_end_matches('_').to_owned()
}

impl Repository {
    fn catalog(&self) -> Catalog {
        let readable = self.snapshots.iter().filter(|snapshot| !self.hidden.contains(&snapshot.id));
        Catalog::new(readable.cloned().collect(), self.hidden.clone())
    }

    fn store(&mut self, id: String, host: &str, path: &str, tags: &str) {
        let tags = Some(tags.split(',').map(str::to_owned).collect());
        let time = rfc3339(self.day * DAY_MS);
        let paths = vec![path.to_owned()];
        self.snapshots.push(Snapshot { id, original: None, time, hostname: host.to_owned(), paths, tags });
    }

    fn store_backup(&mut self, name: &str, cluster: &str, tags: &str) {
        self.day += 1;
        self.store(id(name), cluster, ARCHIVE, tags);
        let tags = match self.snapshots.last().unwrap().tag("token") {
            Some(token) => Backup::manifest_tags(&id(name), 1, token),
            None => format!("completes={},bytes=1", id(name)),
        };
        self.store(format!("manifest of {name}"), cluster, MANIFEST, &tags);
    }

    /// Makes a backup as release 0.3.0 did.
    fn back_up_unmarked(&mut self, name: &str, moves: u64) {
        self.store_backup(name, "own", &format!("created=5,moves={moves},node=a"));
    }

    /// Makes a backup that keeps only the last one, and returns what the data remembers afterwards.
    fn back_up(&mut self, name: &str, memory: &Memory) -> Memory {
        self.back_up_as(name, memory, &origin("own", 0))
    }

    fn back_up_as(&mut self, name: &str, memory: &Memory, origin: &Origin) -> Memory {
        let mut position = memory.next(&self.catalog(), origin, random_name());
        position.mark.token = format!("capture-{name}");
        self.store_backup(name, "own", &Backup::archive_tags(origin, &position));

        let catalog = self.catalog();
        if catalog.check_complete().is_ok() {
            let policy = Policy { keep: Retention { last: 1, ..Retention::default() }, now_ms: 0, has_next: false };
            for expired in retention::expired(&catalog, &position.mark.branch, "own", policy) {
                self.snapshots.retain(|snapshot| snapshot.id != expired.archive && snapshot.id != expired.manifest);
            }
        }
        Memory { own: Some(position.mark), ..memory.clone() }
    }

    fn choose(&mut self, name: &str, successor: Option<&str>) {
        let catalog = self.catalog();
        let restored = catalog.find(&id(name)).unwrap();
        let choice = Choice::new(&catalog, restored, successor.map(|branch| Fork { branch, restored }));
        self.store(random_name(), HOST, CHOICE, &choice.tags());
    }

    /// Returns all backups, and the one that a restore takes.
    fn state(&self) -> (String, Option<String>) {
        let catalog = self.catalog();
        let mut names: Vec<String> = catalog.backups().map(name).collect();
        names.sort();
        (names.join(" "), catalog.newest(None).ok().flatten().map(name))
    }

    #[track_caller]
    fn assert_has(&self, all: &str, newest: Option<&str>) {
        assert_eq!(self.state(), (all.to_owned(), newest.map(str::to_owned)));
    }
}

#[test]
fn archive_without_a_manifest_is_no_backup() {
    let mut repository = Repository::default();
    for name in ["a", "b", "c"] {
        repository.back_up_unmarked(name, 0);
    }
    repository.store(id("other"), "other", ARCHIVE, "created=5,moves=0,node=a");
    repository.snapshots.retain(|snapshot| snapshot.id != id("a") && snapshot.id != "manifest of c");

    repository.assert_has("b", Some("b"));
    assert_eq!(repository.catalog().unpaired().count(), 3);
}

#[test]
fn changes_displace_no_other_backup() {
    let mut repository = Repository::default();
    let mut memory = repository.back_up("night", &Memory::default());
    for name in ["a", "b", "c"] {
        memory = repository.back_up_as(name, &memory, &Origin { follows_change: true, ..origin("own", 0) });
    }
    repository.assert_has("c night", Some("c"));
}

#[test]
fn backups_survive_new_ids() {
    let mut repository = Repository::default();
    repository.back_up_unmarked("a", 0);
    repository.back_up("b", &Memory::default());

    // restic records the previous ID when it copies or tags a snapshot. A later repair overwrites that record.
    for (prefix, expected) in [("x", "xa xb"), ("y", "yxb")] {
        for snapshot in &mut repository.snapshots {
            snapshot.original = Some(snapshot.id.clone());
            snapshot.id.insert_str(0, prefix);
        }
        assert_eq!(repository.state().0, expected);
        assert!(repository.catalog().find(&id("b")).is_ok());
    }
}

#[test]
fn only_the_untouched_archive_of_the_failed_run_is_interrupted() {
    let mut repository = Repository::default();
    let lost = repository.back_up("a", &Memory::default()).own.unwrap();
    let failed = repository.back_up("b", &Memory::default()).own.unwrap();
    assert!(repository.catalog().interrupted(&failed).is_none());

    repository.snapshots.retain(|snapshot| snapshot.paths == [ARCHIVE]);
    repository.snapshots[0].original = Some(id("earlier"));
    assert_eq!(repository.catalog().interrupted(&failed).unwrap().id, id("b"));
    assert!(repository.catalog().interrupted(&lost).is_none());
}

#[test]
fn numbers_of_two_targets_are_not_compared() {
    let start =
        Memory { own: Some(BackupMark { branch: "same".to_owned(), ..Default::default() }), ..Memory::default() };
    let [mut near, mut far] = [Repository::default(), Repository::default()];
    let sunday = near.back_up("sunday", &start);
    let monday = near.back_up("monday", &sunday).own.unwrap();
    let friday = far.back_up("friday", &start).own.unwrap();

    let [near, far] = [near, far].map(|repository| repository.catalog().tips().next().unwrap().clone());
    let of_monday = Marks::from([("near".to_owned(), monday.clone()), ("far".to_owned(), start.own.unwrap())]);
    let of_friday = Marks::from([("near".to_owned(), monday), ("far".to_owned(), friday)]);
    assert_eq!(descent(&near, &of_monday, &far, "far"), None);
    assert_eq!(descent(&far, &of_friday, &near, "near"), Some(Descent::Named));
}

#[test]
fn restore_from_another_target_replaces_the_newest_backup() {
    let [mut near, mut far] = [Repository::default(), Repository::default()];
    near.back_up("good", &Memory::default());
    far.back_up("bad", &Memory::default());
    let [restored, tip] = [&near, &far].map(|repository| repository.catalog().tips().next().unwrap().clone());

    let choice = Choice::new(&far.catalog(), &tip, Some(Fork { branch: "next", restored: &restored }));
    far.store(random_name(), HOST, CHOICE, &choice.tags());
    assert!(far.catalog().is_replaced(&tip));
}

#[test]
fn later_backup_beats_a_later_time() {
    let mut repository = Repository { day: 9_000, ..Repository::default() };
    let memory = repository.back_up("a", &Memory::default());
    repository.day = 0;
    repository.back_up("b", &memory);
    repository.assert_has("b", Some("b"));
}

#[test]
fn older_or_empty_copy_starts_a_branch() {
    let mut repository = Repository::default();
    let old = repository.back_up("a", &Memory::default());
    repository.back_up("b", &old);

    let catalog = repository.catalog();
    let next = old.next(&catalog, &origin("own", 0), random_name());
    assert_eq!(old.left_behind(&catalog, "own", &next).map(name).as_deref(), Some("b"));
    assert_eq!(old.left_behind(&catalog, "original of a copy", &next), None);

    let old = repository.back_up("c", &old);
    repository.back_up("d", &old);
    repository.assert_has("b d", None);

    repository.back_up("e", &Memory::default());
    repository.assert_has("b d e", None);
}

#[test]
fn failed_upload_starts_no_branch() {
    let mut repository = Repository::default();
    let mut memory = repository.back_up("a", &Memory::default());
    for _ in 0..3 {
        memory.own = Some(memory.next(&repository.catalog(), &origin("own", 0), random_name()).mark);
    }
    repository.back_up("b", &memory);
    repository.assert_has("b", Some("b"));
}

#[test]
fn choice_lasts_until_another_branch_grows() {
    let mut repository = Repository::default();
    let one = repository.back_up("a", &Memory::default());
    let other = repository.back_up("b", &Memory::default());
    repository.choose("b", None);
    repository.back_up("c", &other);
    repository.assert_has("a c", Some("c"));

    repository.back_up("d", &one);
    repository.assert_has("c d", None);
    repository.choose("d", None);
    repository.assert_has("c d", Some("d"));
}

#[test]
fn restored_older_backup_continues_in_its_successor() {
    let mut repository = Repository::default();
    repository.back_up_unmarked("a", 0);
    repository.back_up_unmarked("b", 0);
    repository.choose("a", Some("next"));
    repository.assert_has("a b", Some("a"));

    let mark = BackupMark { branch: "next".to_owned(), ..BackupMark::default() };
    repository.back_up("c", &Memory { own: Some(mark), ..Memory::default() });
    repository.assert_has("a b c", Some("c"));

    repository.back_up("empty", &Memory::default());
    repository.assert_has("a b c empty", None);
}

#[test]
fn unreadable_backup_is_neither_removed_nor_passed_over() {
    let mut repository = Repository::default();
    let memory = repository.back_up("a", &Memory::default());
    repository.hidden.push(id("a"));
    let memory = repository.back_up("b", &memory);
    repository.assert_has("b", None);

    repository.hidden.clear();
    repository.assert_has("a b", Some("b"));
    repository.back_up("c", &memory);
    repository.assert_has("c", Some("c"));
}

#[test]
fn older_copy_that_could_not_see_the_newest_backup_does_not_replace_it() {
    let mut repository = Repository { hidden: vec![id("x")], ..Repository::default() };
    let old = repository.back_up("a", &Memory::default());
    repository.back_up("b", &old);
    repository.hidden = vec![id("b")];
    let old = repository.back_up("c", &old);

    repository.hidden.clear();
    let old = repository.back_up("d", &old);
    repository.back_up("e", &old);
    repository.assert_has("a b c e", None);
}

#[test]
fn upgraded_volume_continues_its_unmarked_backups() {
    let mut repository = Repository::default();
    repository.back_up_unmarked("a", 0);
    repository.back_up_unmarked("b", 0);
    let memory = repository.back_up("c", &Memory { without_marks: WithoutMarks::SinceMove(0), ..Memory::default() });
    repository.assert_has("b c", Some("c"));

    // The node is downgraded for a day.
    repository.back_up_unmarked("d", 0);
    repository.assert_has("b c d", None);
    repository.back_up("e", &memory);
    repository.assert_has("d e", Some("e"));
}

#[test]
fn moved_volume_continues_only_its_own_unmarked_backups() {
    let mut repository = Repository::default();
    repository.back_up_unmarked("a", 1);
    for (since_move, is_adopted) in [(1, true), (2, false)] {
        let memory = Memory { without_marks: WithoutMarks::SinceMove(since_move), ..Memory::default() };
        let next = memory.next(&repository.catalog(), &origin("own", 2), random_name());
        assert_eq!(next.adopted.is_empty(), !is_adopted);
    }
}

#[test]
fn empty_replacement_does_not_continue_unmarked_backups() {
    let mut repository = Repository::default();
    repository.back_up_unmarked("a", 1);
    repository.back_up("b", &Memory { without_marks: WithoutMarks::SinceMove(0), ..Memory::default() });
    repository.assert_has("a b", None);
}

#[test]
fn later_location_stops_only_a_node_in_doubt() {
    let mut repository = Repository::default();
    repository.back_up_unmarked("a", 1);

    let catalog = repository.catalog();
    let in_doubt = Knowledge { state: Coverage::Partial, ..Knowledge::ALONE };
    assert!(catalog.successor_of(&origin("own", 0), in_doubt).is_some());
    assert!(catalog.successor_of(&origin("own", 0), Knowledge::ALONE).is_none());
    assert!(catalog.successor_of(&origin("own", 1), in_doubt).is_none());
    assert!(catalog.successor_of(&origin("new", 0), in_doubt).is_none());

    repository.back_up("b", &Memory::default());
    repository.choose("b", None);
    assert!(repository.catalog().successor_of(&origin("own", 0), in_doubt).is_none());
}

#[test]
fn restore_of_one_cluster_takes_no_volume_of_another() {
    let mut repository = Repository::default();
    repository.back_up_unmarked("a", 0);
    repository.store_backup("staging", "other", "created=6,moves=0,node=a");
    repository.assert_has("a staging", None);
    assert_eq!(repository.catalog().newest(Some("own")).unwrap().map(name).as_deref(), Some("a"));

    repository.choose("staging", None);
    assert!(repository.catalog().newest(Some("own")).is_err());
    assert!(repository.catalog().newest_for("own").is_err());
    assert_eq!(repository.catalog().newest_for("new").unwrap().map(name).as_deref(), Some("staging"));
}

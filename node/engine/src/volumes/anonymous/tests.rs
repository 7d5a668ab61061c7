use shoal_cluster::ServiceId;
use shoal_cluster::name::Name;

use super::inheritance::{Sources, path_below};
use super::recovery::{FoundTask, SlotMount};
use super::*;
use crate::testing::cluster::{node, views};
use crate::volumes::copies::COPY_OF_LABEL;

const SERVICE: ServiceId = ServiceId([7; 16]);
const OLD: TaskId = TaskId([1; 16]);
const NEW: TaskId = TaskId([2; 16]);

fn at(target: &str) -> VolumeName {
    anonymous::volume_name(&Name::new("db").unwrap(), &SERVICE, 1, target)
}

fn labels() -> BTreeMap<String, String> {
    [(SLOT_VOLUME_LABEL.to_owned(), String::new())].into()
}

fn open(top: &tempfile::TempDir) -> Volumes {
    Volumes::open(top.path().to_owned()).unwrap()
}

fn data(volumes: &Volumes) -> PathBuf {
    volumes.path(at("/data").as_str())
}

fn is_reported(volumes: &Volumes) -> bool {
    volumes.anonymous.changed.borrow().contains(&at("/data"))
}

/// Starts a task whose image has one file, if the volume is ready.
fn start(volumes: &Volumes, task: TaskId, file: &str) -> Readiness {
    let readiness = volumes.open_anonymous(&at("/data"), task, &labels(), &views()).unwrap();
    if readiness == Readiness::Ready {
        if !volumes.has_contents(&at("/data")) {
            fs::write(data(volumes).join(file), "image").unwrap();
        }
        volumes.seal_anonymous(&at("/data")).unwrap();
    }
    readiness
}

fn exit(volumes: &Volumes, task: TaskId) {
    volumes.close_anonymous(&at("/data"), task, &views()).unwrap();
}

fn found(id: TaskId, is_running: bool, since_ms: u64) -> FoundTask {
    let mount = SlotMount { number: 0, name: at("/data"), target: "/data".to_owned(), labels: labels() };
    FoundTask { id, slot: (SERVICE, 1), is_running, since_ms, layers: Vec::new(), mounts: vec![mount] }
}

#[test]
fn unchanged_volume_is_hidden_and_filled_again() {
    let top = tempfile::tempdir().unwrap();
    let volumes = open(&top);
    assert_eq!(start(&volumes, OLD, "one"), Readiness::Ready);
    assert!(volumes.list().is_empty());
    exit(&volumes, OLD);
    assert_eq!(volumes.find(&at("/data")), None);

    assert_eq!(start(&volumes, NEW, "two"), Readiness::Ready);
    assert!(data(&volumes).join("two").exists() && !data(&volumes).join("one").exists());
    assert!(!is_reported(&volumes));
}

#[test]
fn changed_volume_waits_for_its_task_and_stays_changed() {
    let top = tempfile::tempdir().unwrap();
    let volumes = open(&top);
    assert_eq!(start(&volumes, OLD, "one"), Readiness::Ready);
    fs::write(data(&volumes).join("rows"), "1").unwrap();
    assert_eq!(start(&volumes, NEW, "two"), Readiness::InUse);
    assert!(is_reported(&volumes));

    exit(&volumes, OLD);
    assert_eq!(start(&volumes, NEW, "two"), Readiness::Ready);
    fs::remove_file(data(&volumes).join("rows")).unwrap();

    let restarted = open(&top);
    restarted.recover_anonymous(Vec::new(), &views());
    assert!(is_reported(&restarted));
    restarted.remove(&at("/data")).unwrap();
    assert!(!is_reported(&restarted));
}

#[test]
fn change_before_a_power_cut_is_found() {
    let top = tempfile::tempdir().unwrap();
    for is_written in [false, true] {
        let volumes = open(&top);
        assert_eq!(start(&volumes, OLD, "one"), Readiness::Ready);
        if is_written {
            fs::write(data(&volumes).join("rows"), "1").unwrap();
        }

        let restarted = open(&top);
        restarted.recover_anonymous(vec![found(OLD, false, 1)], &views());
        assert_eq!((is_reported(&restarted), data(&restarted).exists()), (is_written, is_written));
    }
}

#[test]
fn predecessor_gets_its_volume_back_after_a_failed_update() {
    for is_restarted in [false, true] {
        let top = tempfile::tempdir().unwrap();
        let mut volumes = open(&top);
        assert_eq!(start(&volumes, OLD, "one"), Readiness::Ready);
        assert_eq!(start(&volumes, NEW, "two"), Readiness::Ready);
        assert!(!data(&volumes).join("one").exists());

        if is_restarted {
            volumes = open(&top);
            volumes.recover_anonymous(vec![found(OLD, true, 1), found(NEW, false, 2)], &views());
        } else {
            exit(&volumes, NEW);
        }
        assert!(data(&volumes).join("one").exists());

        fs::write(data(&volumes).join("rows"), "1").unwrap();
        exit(&volumes, OLD);
        assert!(is_reported(&volumes));
    }
}

/// Returns the file `rows` of each old copy.
fn rows_of_copies(volumes: &Volumes) -> Vec<String> {
    let copies = volumes.list().into_iter().filter(|volume| volume.about.labels.contains_key(COPY_OF_LABEL));
    copies.map(|copy| fs::read_to_string(copy.data.join("rows")).unwrap()).collect()
}

#[test]
fn writes_of_a_detached_predecessor_are_kept() {
    let ends: [fn(&Volumes); 3] = [
        |volumes| exit(volumes, OLD),
        |volumes| volumes.remove_of_task(&OLD).unwrap(),
        |volumes| volumes.retain_of_tasks(&[NEW]),
    ];
    for end in ends {
        for is_written in [false, true] {
            let top = tempfile::tempdir().unwrap();
            let volumes = open(&top);
            assert_eq!(start(&volumes, OLD, "one"), Readiness::Ready);
            assert_eq!(start(&volumes, NEW, "two"), Readiness::Ready);
            if is_written {
                fs::write(volumes.detached_path(&at("/data"), OLD).join(DATA).join("rows"), "old").unwrap();
            }

            end(&volumes);
            assert_eq!(rows_of_copies(&volumes), is_written.then_some("old").as_slice());
            assert!(data(&volumes).join("two").exists());
        }
    }
}

#[test]
fn only_a_running_predecessor_displaces_a_changed_volume() {
    let views = views();
    let running = views.tasks.iter().find(|task| task.report.state == TaskState::Running).unwrap().report.id;
    for (old, is_displaced) in [(running, true), (TaskId([201; 16]), false)] {
        let top = tempfile::tempdir().unwrap();
        let volumes = open(&top);
        let new = TaskId([202; 16]);
        assert_eq!(start(&volumes, old, "one"), Readiness::Ready);
        assert_eq!(start(&volumes, new, "two"), Readiness::Ready);
        fs::write(data(&volumes).join("rows"), "new").unwrap();

        exit(&volumes, new);
        assert_eq!(rows_of_copies(&volumes), is_displaced.then_some("new").as_slice());
        assert_eq!(data(&volumes).join("one").exists(), is_displaced);
        assert_eq!(volumes.anonymous.is_unchanged(&at("/data")), is_displaced);
    }
}

#[test]
fn predecessor_gets_its_volume_back_after_an_error() {
    let top = tempfile::tempdir().unwrap();
    let volumes = open(&top);
    assert_eq!(start(&volumes, OLD, "one"), Readiness::Ready);

    let oversized = [("a".to_owned(), "b".repeat(100_000))].into();
    assert!(volumes.open_anonymous(&at("/data"), NEW, &oversized, &views()).is_err());
    exit(&volumes, NEW);
    assert!(data(&volumes).join("one").exists());

    // A file in the place of the task's directory has the effect of a full disk.
    let third = TaskId([3; 16]);
    assert_eq!(start(&volumes, third, "three"), Readiness::Ready);
    fs::write(file::parent(&volumes.detached_path(&at("/data"), third)), "").unwrap();
    exit(&volumes, third);
    assert!(data(&volumes).join("one").exists());
}

#[test]
fn task_from_a_downgrade_displaces_an_older_volume() {
    for (is_running, since_ms, is_adopted) in [(true, 1, true), (false, u64::MAX, true), (false, 1, false)] {
        let top = tempfile::tempdir().unwrap();
        let volumes = open(&top);
        fs::write(volumes.ensure(&at("/data"), &labels()).unwrap().data.join("rows"), "slot").unwrap();
        fs::write(volumes.ensure_of_task(&NEW, 0).unwrap().join("rows"), "task").unwrap();

        volumes.recover_anonymous(vec![found(NEW, is_running, since_ms)], &views());
        assert_eq!(fs::read_to_string(data(&volumes).join("rows")).unwrap(), if is_adopted { "task" } else { "slot" });
        assert_eq!(rows_of_copies(&volumes), is_adopted.then_some("slot").as_slice());
    }
}

#[test]
fn claimed_or_imported_volume_has_changed() {
    let top = tempfile::tempdir().unwrap();
    let volumes = open(&top);
    volumes.exchange(&at("/data"), &volumes.incoming().unwrap()).unwrap();
    assert!(is_reported(&volumes));
    volumes.remove(&at("/data")).unwrap();

    assert_eq!(start(&volumes, OLD, "one"), Readiness::Ready);
    let mut claimed = views();
    claimed.volumes.insert(at("/data"), node(1));
    volumes.close_anonymous(&at("/data"), OLD, &claimed).unwrap();
    assert!(is_reported(&volumes) && data(&volumes).join("one").exists());
}

#[test]
fn newest_task_of_an_earlier_release_gives_its_volume_to_the_slot() {
    let top = tempfile::tempdir().unwrap();
    let volumes = open(&top);
    for (task, text) in [(OLD, "old"), (NEW, "new")] {
        fs::write(volumes.ensure_of_task(&task, 0).unwrap().join("rows"), text).unwrap();
    }

    volumes.recover_anonymous(vec![found(NEW, true, 2), found(OLD, false, 1)], &views());
    assert!(is_reported(&volumes));
    assert_eq!(Volumes::name_at(&volumes.path_of_task(&NEW, 0)), Some(at("/data")));
    assert_eq!(start(&volumes, TaskId([3; 16]), "one"), Readiness::InUse);

    volumes.retain_of_tasks(&[]);
    assert_eq!(fs::read_to_string(data(&volumes).join("rows")).unwrap(), "new");
}

#[test]
fn empty_volume_of_an_earlier_release_is_unchanged() {
    let top = tempfile::tempdir().unwrap();
    let volumes = open(&top);
    volumes.ensure_of_task(&OLD, 0).unwrap();
    volumes.recover_anonymous(vec![found(OLD, true, 1)], &views());
    assert!(volumes.anonymous.is_unchanged(&at("/data")));
}

#[test]
fn path_is_decoded_from_the_name() {
    assert_eq!(path_below(&at("/var/lib"), &at("/var/lib/")), Some(PathBuf::new()));
    assert_eq!(path_below(&at("/var/lib/my.sql_é"), &at("/var")), Some("lib/my.sql_é".into()));
    assert_eq!(path_below(&at("/variable"), &at("/var")), None);
    assert_eq!(path_below(&at("/var/../etc"), &at("/var")), None);
}

#[tokio::test]
async fn new_named_volume_inherits_once() {
    let top = tempfile::tempdir().unwrap();
    let volumes = open(&top);
    let sources: Sources = [(PathBuf::new(), at("/data")), ("in/side".into(), at("/data/in/side"))].into();
    for source in sources.values() {
        fs::write(volumes.ensure(source, &labels()).unwrap().data.join("rows"), source.as_str()).unwrap();
    }

    let name = VolumeName::new("named").unwrap();
    let named = volumes.ensure(&name, &BTreeMap::new()).unwrap().data;
    volumes.inherit(&name, &sources).await.unwrap();
    for (path, source) in &sources {
        assert_eq!(fs::read_to_string(named.join(path).join("rows")).unwrap(), source.as_str());
        assert!(volumes.has_contents(source));
    }

    fs::remove_file(named.join("rows")).unwrap();
    fs::remove_dir_all(named.join("in")).unwrap();
    assert!(!volumes.may_inherit(&name));
}

#[tokio::test]
async fn inheritance_follows_no_link() {
    let top = tempfile::tempdir().unwrap();
    let outside = tempfile::tempdir().unwrap();
    let volumes = open(&top);
    let sources: Sources = [(PathBuf::new(), at("/data")), ("in/side".into(), at("/data/in/side"))].into();
    for source in sources.values() {
        volumes.ensure(source, &labels()).unwrap();
    }
    std::os::unix::fs::symlink(outside.path(), data(&volumes).join("in")).unwrap();

    let name = VolumeName::new("named").unwrap();
    volumes.ensure(&name, &BTreeMap::new()).unwrap();
    assert!(volumes.inherit(&name, &sources).await.is_err());
    assert!(!outside.path().join("side").exists() && volumes.may_inherit(&name));
}

#[tokio::test]
async fn copy_is_refused_after_a_task_has_used_the_original() {
    let top = tempfile::tempdir().unwrap();
    let volumes = open(&top);
    let source = at("/data");
    let name = VolumeName::new("named").unwrap();
    fs::write(volumes.ensure(&source, &labels()).unwrap().data.join("rows"), "1").unwrap();

    for removed in [&name, &source] {
        volumes.ensure(&name, &BTreeMap::new()).unwrap();
        volumes.inherit(&name, &[(PathBuf::new(), source.clone())].into()).await.unwrap();
        volumes.check_heir(&name, &source).unwrap();

        assert_eq!(start(&volumes, OLD, "one"), Readiness::Ready);
        exit(&volumes, OLD);
        assert!(volumes.check_heir(&name, &source).unwrap_err().to_string().contains("a task has used since"));

        volumes.remove(removed).unwrap();
        volumes.check_heir(&name, &source).unwrap();
    }
}

//! Checks host paths: for the core while it chooses their homes, and for a task that is about to mount them.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::intent::model::home::{Home, HomeKind};
use shoal_cluster::intent::model::service::container::ContainerOptions;
use shoal_cluster::intent::model::service::mounts::MountClass;
use shoal_cluster::plan::host_paths::PathCheck;
use shoal_cluster::reports::condition::NodeCondition;
use shoal_cluster::reports::host_paths::{PathFinding, PathKey, PathState};
use shoal_cluster::{TaskEvent, TaskId, TaskOrder};
use shoal_sys::{host_path, supervisor};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Executor, template};

/// The time between two checks of a path.
const INTERVAL: Duration = Duration::from_secs(2);
/// A path that has not changed for this long is checked less often.
const STEADY_AFTER: Duration = Duration::from_mins(1);
const STEADY_INTERVAL: Duration = Duration::from_secs(10);
/// A socket or a device never gets a home, so its check stays open.
const OBJECT_INTERVAL: Duration = Duration::from_secs(30);

type Findings = BTreeMap<PathKey, PathFinding>;

/// Starts to check the paths that have no home yet, and returns the findings.
pub fn watch(executor: &Arc<Executor>) -> watch::Receiver<Findings> {
    let (sender, findings) = watch::channel(Findings::new());
    supervisor::spawn("host-paths", follow(Arc::clone(executor), sender));
    findings
}

/// Runs one task for each open check, so that a hung path delays no other path.
async fn follow(executor: Arc<Executor>, findings: watch::Sender<Findings>) {
    let mut views = executor.views.clone();
    let mut open: BTreeMap<PathKey, DropGuard> = BTreeMap::new();
    loop {
        let checks = views.borrow_and_update().home_choices.checks.clone();
        open.retain(|key, _| checks.contains_key(key));
        findings.send_if_modified(|found| found.extract_if(.., |key, _| !checks.contains_key(key)).count() > 0);

        for (key, check) in checks {
            open.entry(key).or_insert_with(|| {
                let closed = CancellationToken::new();
                let checking = repeat(Arc::clone(&executor), key, check, findings.clone(), closed.clone());
                tokio::spawn(closed.clone().run_until_cancelled_owned(checking));
                closed.drop_guard()
            });
        }

        if views.changed().await.is_err() {
            return;
        }
    }
}

async fn repeat(
    executor: Arc<Executor>,
    key: PathKey,
    check: PathCheck,
    findings: watch::Sender<Findings>,
    closed: CancellationToken,
) {
    let mut changed_at = Instant::now();
    loop {
        let finding = find(&executor, &check).await;
        // The finding of a check that has just been closed must not come back.
        if findings.send_if_modified(|found| !closed.is_cancelled() && found.insert(key, finding) != Some(finding)) {
            changed_at = Instant::now();
        }

        let interval = if finding.state == PathState::Object {
            OBJECT_INTERVAL
        } else if changed_at.elapsed() >= STEADY_AFTER {
            STEADY_INTERVAL
        } else {
            INTERVAL
        };
        sleep(interval).await;
    }
}

async fn find(executor: &Executor, check: &PathCheck) -> PathFinding {
    let views = Arc::clone(&executor.views.borrow());
    let service = views.service(&check.service);
    let context = template::Context { node: executor.node, node_name: &executor.node_name, service };
    let Some(path) = template::expand_for_slot(&check.path, check.slot, context) else { return host_path::MISSING };
    drop(views);

    host_path::inspect(Path::new(&path), host_path::HUNG_AFTER).await.unwrap_or(host_path::MISSING)
}

/// The reason why a path does not have the data that its home stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unmounted {
    Share,
    Disk,
}

fn unmounted(home: &Home, finding: PathFinding) -> Option<Unmounted> {
    if home.kind == HomeKind::Shared {
        return matches!(finding.state, PathState::Empty | PathState::Filled).then_some(Unmounted::Share);
    }

    home.lacks_disk(finding.state == PathState::Empty, finding.file_system).then_some(Unmounted::Disk)
}

/// Reports a node condition for as long as a task waits for a disk.
struct Waiting<'a> {
    executor: &'a Executor,
    task: TaskId,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.executor.missing_disks.lock().remove(&self.task);
    }
}

/// Waits while the disk of one of a task's homes is not mounted. A task that failed instead would use up its restart
/// attempts. `unexpanded` has the task's mounts with their templates, by which homes are named.
///
/// # Errors
/// Fails if a share is not mounted, or if a path does not respond.
pub(super) async fn wait_for_mounts(
    executor: &Executor,
    order: &TaskOrder,
    unexpanded: &ContainerOptions,
) -> Result<(), String> {
    for ((_, class), (_, expanded)) in unexpanded.classified().zip(order.spec.container.classified()) {
        let (MountClass::HostPath(path) | MountClass::HostFiles(path)) = expanded else { continue };

        let waiting = Waiting { executor, task: order.id };
        while let Some(text) = missing_disk(executor, order, class, path).await? {
            executor.missing_disks.lock().insert(waiting.task, NodeCondition { text, blocks: [order.service].into() });
            sleep(INTERVAL).await;
        }
    }
    Ok(())
}

/// Returns the message for operators if the disk of a path is not mounted.
async fn missing_disk(
    executor: &Executor,
    order: &TaskOrder,
    class: MountClass<'_>,
    path: &str,
) -> Result<Option<String>, String> {
    let views = Arc::clone(&executor.views.borrow());
    let service = views.service(&order.service).filter(|service| service.spec.stays_with_data());
    let found = service.and_then(|service| views.claims().home(&service.spec, order.slot, class));
    let Some((name, holder, home)) = found else { return Ok(None) };
    if home.kind != HomeKind::Shared && holder != executor.node {
        return Ok(None);
    }

    let finding = host_path::inspect(Path::new(path), host_path::START_TIMEOUT).await;
    let finding = finding.map_err(|hung| hung.to_string())?;
    let node = &executor.node_name;
    match unmounted(home, finding) {
        None => {
            // The files may have been copied to this node or to a larger disk, which must be mounted from now on.
            if let Some(id) = finding.file_system.filter(|id| home.file_system != Some(*id))
                && matches!(finding.state, PathState::Empty | PathState::Filled)
            {
                executor.emit(TaskEvent::FoundFileSystem { home: name.clone(), id });
            }
            Ok(None)
        }
        Some(Unmounted::Disk) => Ok(Some(format!(
            "the data in {path} is missing, because the path is empty and on another file system (mount its disk, or \
             start empty with `shoal volume place --force {name} {node}`)"
        ))),
        Some(Unmounted::Share) => Err(format!(
            "the share at {path} is not mounted on node {node}: mount it, or run `shoal volume rm --force {name}` if \
             the data is local now"
        )),
    }
}

#[cfg(test)]
mod tests {
    use shoal_cluster::name::Name;

    use super::*;

    #[test]
    fn only_a_path_without_its_data_is_unmounted() {
        for (kind, recorded, state, expected) in [
            (HomeKind::Written, Some(1), PathState::Empty, Some(Unmounted::Disk)),
            (HomeKind::Read, Some(1), PathState::Empty, Some(Unmounted::Disk)),
            (HomeKind::Written, Some(1), PathState::Filled, None),
            (HomeKind::Written, Some(2), PathState::Empty, None),
            (HomeKind::Written, None, PathState::Empty, None),
            (HomeKind::Shared, Some(1), PathState::Filled, Some(Unmounted::Share)),
            (HomeKind::Shared, Some(1), PathState::Shared, None),
        ] {
            let service = Name::new("db").unwrap();
            let home = Home { service, slot: Some(1), path: "/srv".to_owned(), kind, file_system: recorded };
            let finding = PathFinding { state, file_system: Some(2) };
            assert_eq!(unmounted(&home, finding), expected, "{kind:?} {recorded:?} {state:?}");
        }
    }
}

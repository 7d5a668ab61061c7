//! The list of tasks in the views. Successive views share the tasks of each service that has not changed.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::{Index, IndexMut};

use itertools::{EitherOrBoth, Itertools};

use super::TaskView;
use crate::id::{ServiceId, TaskId};

/// A copy-on-write list of tasks, sorted by service.
///
/// The list is stored in chunks, and all tasks of a service are in one chunk. The core makes a chunk for each service.
#[derive(Clone, Debug, Default)]
pub struct Tasks {
    chunks: Vec<Chunk>,
    /// The location of each task, sorted. Only the lists of the core have this index, until they are edited.
    locations: Option<Arc<Vec<Location>>>,
}

type Chunk = Arc<Vec<TaskView>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Location {
    task: TaskId,
    service: ServiceId,
    slot: u32,
}

fn location(task: &TaskView) -> Location {
    Location { task: task.report.id, service: task.report.service, slot: task.report.slot }
}

fn last_service(chunk: &Chunk) -> Option<ServiceId> {
    chunk.last().map(|task| task.report.service)
}

impl Tasks {
    pub fn len(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &TaskView> + Clone {
        self.chunks.iter().flat_map(|chunk| chunk.iter())
    }

    /// Returns the tasks as a vector that can be edited. They are no longer shared afterwards.
    pub fn to_mut(&mut self) -> &mut Vec<TaskView> {
        if self.chunks.len() != 1 {
            *self = self.iter().cloned().collect();
        }
        self.locations = None;
        Arc::make_mut(&mut self.chunks[0])
    }

    pub(super) fn get(&self, id: &TaskId) -> Option<&TaskView> {
        let Some(locations) = &self.locations else { return self.iter().find(|task| task.report.id == *id) };

        let index = locations.partition_point(|location| location.task < *id);
        let location = locations.get(index).filter(|location| location.task == *id)?;
        let tasks = self.of(&location.service);
        tasks[tasks.partition_point(|task| task.report.slot < location.slot)..]
            .iter()
            .find(|task| task.report.id == *id)
    }

    pub(super) fn of(&self, service: &ServiceId) -> &[TaskView] {
        let index = self.chunks.partition_point(|chunk| last_service(chunk) < Some(*service));
        let Some(chunk) = self.chunks.get(index) else { return &[] };

        let start = chunk.partition_point(|task| task.report.service < *service);
        let end = chunk.partition_point(|task| task.report.service <= *service);
        &chunk[start..end]
    }

    /// Replaces the tasks of some services, in a list that has a chunk for each service. The tasks of a service must
    /// be sorted by slot.
    pub(super) fn replace(&mut self, services: BTreeMap<ServiceId, Vec<TaskView>>) {
        self.update_locations(&services);

        for (service, mut tasks) in services {
            tasks.shrink_to_fit();
            match self.chunks.binary_search_by_key(&Some(service), last_service) {
                Ok(index) if tasks.is_empty() => drop(self.chunks.remove(index)),
                Ok(index) if *self.chunks[index] != tasks => self.chunks[index] = Arc::new(tasks),
                Err(index) if !tasks.is_empty() => self.chunks.insert(index, Arc::new(tasks)),
                Ok(_) | Err(_) => {}
            }
        }
    }

    fn update_locations(&mut self, services: &BTreeMap<ServiceId, Vec<TaskView>>) {
        // Most changes are new states of known tasks, which leave the index as it is.
        let mut outdated = BTreeSet::new();
        let mut added = Vec::new();
        for (service, tasks) in services {
            if !self.of(service).iter().map(location).eq(tasks.iter().map(location)) {
                outdated.insert(*service);
                added.extend(tasks.iter().map(location));
            }
        }
        if outdated.is_empty() {
            return;
        }

        added.sort_unstable();
        let known = self.locations.take().unwrap_or_default();
        let kept = known.iter().copied().filter(|location| !outdated.contains(&location.service));
        self.locations = Some(Arc::new(kept.merge(added).collect()));
    }

    /// Returns the services whose tasks may differ in the two lists.
    pub(super) fn changed_services(&self, earlier: &Self) -> BTreeSet<ServiceId> {
        let mut changed = BTreeSet::new();
        for pair in
            self.chunks.iter().merge_join_by(&earlier.chunks, |one, other| last_service(one).cmp(&last_service(other)))
        {
            if !matches!(pair, EitherOrBoth::Both(one, other) if one == other) {
                let (one, other) = pair.left_and_right();
                let tasks = one.into_iter().chain(other).flat_map(|chunk| chunk.iter());
                changed.extend(tasks.map(|task| task.report.service));
            }
        }
        changed
    }
}

impl PartialEq for Tasks {
    fn eq(&self, other: &Self) -> bool {
        // Shared chunks are compared by address.
        if self.chunks.len() == other.chunks.len() { self.chunks == other.chunks } else { self.iter().eq(other.iter()) }
    }
}

impl Eq for Tasks {}

impl Index<usize> for Tasks {
    type Output = TaskView;

    fn index(&self, index: usize) -> &TaskView {
        self.iter().nth(index).expect("the index is less than the number of tasks")
    }
}

impl IndexMut<usize> for Tasks {
    fn index_mut(&mut self, index: usize) -> &mut TaskView {
        &mut self.to_mut()[index]
    }
}

impl From<Vec<TaskView>> for Tasks {
    fn from(tasks: Vec<TaskView>) -> Self {
        Self { chunks: alloc::vec![Arc::new(tasks)], locations: None }
    }
}

impl FromIterator<TaskView> for Tasks {
    fn from_iter<T: IntoIterator<Item = TaskView>>(tasks: T) -> Self {
        Vec::from_iter(tasks).into()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, btree_set};
    use proptest::prelude::*;

    use super::*;
    use crate::address::Block;
    use crate::plan::tests::{id, task};
    use crate::reports::task::TaskState;

    proptest! {
        /// Each step replaces the tasks of some services, given as slots and ids. Ids may repeat, as if a node lied.
        #[test]
        fn index_agrees_with_a_linear_search(
            steps in proptest::collection::vec(
                btree_map(0_u8..4, btree_set((0_u32..3, 0_u8..12), 0..4), 0..3),
                0..12,
            ),
        ) {
            let addresses = Block::derive(&[1; 32], &id(1), Some(1)).host(2);
            let mut tasks = Tasks::default();
            for step in steps {
                let mut services = BTreeMap::new();
                for (service, slots) in step {
                    let reports = slots.iter().map(|it| task(it.1, service, it.0, TaskState::Running, addresses));
                    let views = reports.map(|report| TaskView { node: id(1), report, reachable: true, desired: true });
                    services.insert(ServiceId([service; 16]), views.collect::<Vec<_>>());
                }
                tasks.replace(services);

                for id in (0..12).map(|number| TaskId([number; 16])) {
                    prop_assert_eq!(tasks.get(&id), tasks.iter().find(|task| task.report.id == id));
                }
            }
        }
    }
}

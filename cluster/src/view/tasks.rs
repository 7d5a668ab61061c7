//! The list of tasks in the views. Successive views share the tasks of each service that has not changed.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::{Index, IndexMut};

use itertools::{EitherOrBoth, Itertools};

use super::TaskView;
use crate::id::ServiceId;

/// A copy-on-write list of tasks, sorted by service.
///
/// The list is stored in chunks, and all tasks of a service are in one chunk. The core makes a chunk for each service.
#[derive(Clone, Debug, Default)]
pub struct Tasks(Vec<Chunk>);

type Chunk = Arc<Vec<TaskView>>;

fn last_service(chunk: &Chunk) -> Option<ServiceId> {
    chunk.last().map(|task| task.report.service)
}

impl Tasks {
    pub fn len(&self) -> usize {
        self.0.iter().map(|chunk| chunk.len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &TaskView> + Clone {
        self.0.iter().flat_map(|chunk| chunk.iter())
    }

    /// Returns the tasks as a vector that can be edited. They are no longer shared afterwards.
    pub fn to_mut(&mut self) -> &mut Vec<TaskView> {
        if self.0.len() != 1 {
            *self = self.iter().cloned().collect();
        }
        Arc::make_mut(&mut self.0[0])
    }

    pub(super) fn of(&self, service: &ServiceId) -> &[TaskView] {
        let index = self.0.partition_point(|chunk| last_service(chunk) < Some(*service));
        let Some(chunk) = self.0.get(index) else { return &[] };

        let start = chunk.partition_point(|task| task.report.service < *service);
        let end = chunk.partition_point(|task| task.report.service <= *service);
        &chunk[start..end]
    }

    /// Replaces the tasks of some services, in a list that has a chunk for each service.
    pub(super) fn replace(&mut self, services: BTreeMap<ServiceId, Vec<TaskView>>) {
        for (service, mut tasks) in services {
            tasks.shrink_to_fit();
            match self.0.binary_search_by_key(&Some(service), last_service) {
                Ok(index) if tasks.is_empty() => drop(self.0.remove(index)),
                Ok(index) if *self.0[index] != tasks => self.0[index] = Arc::new(tasks),
                Err(index) if !tasks.is_empty() => self.0.insert(index, Arc::new(tasks)),
                Ok(_) | Err(_) => {}
            }
        }
    }

    /// Returns the services whose tasks may differ in the two lists.
    pub(super) fn changed_services(&self, earlier: &Self) -> BTreeSet<ServiceId> {
        let mut changed = BTreeSet::new();
        for pair in self.0.iter().merge_join_by(&earlier.0, |one, other| last_service(one).cmp(&last_service(other))) {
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
        if self.0.len() == other.0.len() { self.0 == other.0 } else { self.iter().eq(other.iter()) }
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
        Self(alloc::vec![Arc::new(tasks)])
    }
}

impl FromIterator<TaskView> for Tasks {
    fn from_iter<T: IntoIterator<Item = TaskView>>(tasks: T) -> Self {
        Vec::from_iter(tasks).into()
    }
}

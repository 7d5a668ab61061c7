//! A model of each host's files, from which the world answers the core's questions about data.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::intent::model::service::anonymous;
use shoal_cluster::intent::model::service::container::{MountSource, VolumeName};
use shoal_cluster::plan::host_paths::HomeChoices;
use shoal_cluster::reports::host_paths::{PathFinding, PathKey, PathState};
use shoal_cluster::{Input, TaskEvent, TaskId, TaskOrder};

use super::World;

#[derive(Default)]
pub struct Files {
    /// What the host has at each path. All other paths are empty directories.
    paths: BTreeMap<String, PathState>,
    /// The anonymous volumes to which tasks have written.
    changed_volumes: BTreeSet<VolumeName>,
    /// The tasks with a `VOLUME /data`, and whether each writes there when it is stopped.
    writes_at_stop: BTreeMap<TaskId, bool>,
    /// The findings that the running core has been sent.
    findings: BTreeMap<PathKey, PathFinding>,
}

impl Files {
    fn state(&self, path: &str, slot: u32) -> PathState {
        self.paths.get(&path.replace("{{.Task.Slot}}", &slot.to_string())).copied().unwrap_or(PathState::Empty)
    }

    /// Returns `true` if the source of one of a task's bind mounts does not exist.
    pub(super) fn lacks_source(&self, order: &TaskOrder) -> bool {
        order.spec.container.mounts.iter().any(|mount| {
            matches!(&mount.source, MountSource::Bind(path) if self.state(path, order.slot) == PathState::Missing)
        })
    }
}

impl World {
    /// Changes what a node's host has at a path.
    pub fn set_path(&mut self, number: usize, path: &str, state: PathState) {
        self.nodes[number].files.paths.insert(path.to_owned(), state);
    }

    /// Changes what all hosts have at a path.
    pub fn set_path_everywhere(&mut self, path: &str, state: PathState) {
        for number in 0..self.nodes.len() {
            self.set_path(number, path, state);
        }
    }

    /// Makes the selected tasks write to a `VOLUME /data` of their image.
    pub fn write_to_image_volumes(&mut self, writes: impl Fn(&TaskOrder) -> bool) {
        for number in 0..self.nodes.len() {
            let node = &mut self.nodes[number];
            for order in node.containers.values().filter(|order| writes(order)) {
                let name = anonymous::volume_name(&order.service_name, &order.service, order.slot, "/data");
                node.files.changed_volumes.insert(name);
            }
            self.report_changed_volumes(number);
        }
    }

    /// Gives a node's running tasks a `VOLUME /data`, which they change at most when they are stopped.
    pub fn add_image_volumes(&mut self, number: usize, writes_at_stop: bool) {
        for id in Vec::from_iter(self.nodes[number].containers.keys().copied()) {
            self.nodes[number].files.writes_at_stop.insert(id, writes_at_stop);
            self.input(number, Input::Task(TaskEvent::HasAnonymousVolume(id)));
        }
    }

    /// Lets a task that is being stopped write its last files.
    pub(super) fn write_at_stop(&mut self, number: usize, id: &TaskId) {
        let node = &mut self.nodes[number];
        if let Some(order) = node.containers.get(id)
            && node.files.writes_at_stop.remove(id) == Some(true)
        {
            let name = anonymous::volume_name(&order.service_name, &order.service, order.slot, "/data");
            node.files.changed_volumes.insert(name);
            let changed = node.files.changed_volumes.clone();
            self.later(number, Input::ChangedVolumes(changed));
        }
    }

    pub(super) fn report_changed_volumes(&mut self, number: usize) {
        self.input(number, Input::ChangedVolumes(self.nodes[number].files.changed_volumes.clone()));
    }

    /// Forgets the findings that a node's previous core has been sent.
    pub(super) fn forget_findings(&mut self, number: usize) {
        self.nodes[number].files.findings.clear();
    }

    /// Checks the paths that a node's core asks for, and sends the findings if they have changed.
    pub(super) fn check_host_paths(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        let Some(core) = &node.core else { return };

        let mut findings = BTreeMap::new();
        for (key, check) in HomeChoices::of(core.state()).checks {
            let state = node.files.state(&check.path, check.slot);
            let file_system = (state != PathState::Missing).then_some(number as u64);
            findings.insert(key, PathFinding { state, file_system });
        }

        if findings != node.files.findings {
            node.files.findings.clone_from(&findings);
            self.later(number, Input::HostPaths(findings));
        }
    }
}

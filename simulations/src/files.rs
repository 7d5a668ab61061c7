//! The files that tasks leave on one machine. They outlive its containers, its daemon and a power loss.
//!
//! Every host path exists on every machine, and is empty until a task writes to it.

use std::collections::BTreeSet;

use shoal_cluster::TaskOrder;
use shoal_cluster::intent::model::service::container::{MountSource, VolumeName};
use shoal_cluster::intent::model::service::mounts::MountClass;
use shoal_cluster::intent::model::service::{TaskSpec, anonymous};
use shoal_cluster::reports::host_paths::PathState;

/// The host path that is on a network file system, in worlds with [`shares`](crate::options::Options::shares).
pub(crate) const SHARED_DIRECTORY: &str = "/srv/share";

/// The start of an environment variable that names a `VOLUME` of the image, to which the task writes.
const WRITTEN_VOLUME: &str = "SIMULATED_VOLUME=";

#[derive(Clone, Debug, Default)]
pub(crate) struct Files {
    /// The host paths that have contents.
    pub(crate) filled_paths: BTreeSet<String>,
    /// The anonymous volumes whose contents differ from their image.
    pub(crate) changed_volumes: BTreeSet<VolumeName>,
}

impl Files {
    /// Returns the files to which a task writes.
    pub(crate) fn of(order: &TaskOrder) -> Self {
        let mut files = Self { changed_volumes: written_volumes(order).collect(), ..Self::default() };
        for (_, class) in order.spec.container.classified() {
            if let MountClass::HostPath(path) = class
                && path != SHARED_DIRECTORY
            {
                files.filled_paths.insert(path.to_owned());
            }
        }
        files
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.filled_paths.is_empty() && self.changed_volumes.is_empty()
    }

    pub(crate) fn add(&mut self, written: Self) {
        self.filled_paths.extend(written.filled_paths);
        self.changed_volumes.extend(written.changed_volumes);
    }

    /// Returns the state of a path on the machine's own disk.
    pub(crate) fn state(&self, path: &str) -> PathState {
        if self.filled_paths.contains(path) { PathState::Filled } else { PathState::Empty }
    }
}

/// Makes the tasks write to a `VOLUME` of their image. Other tasks never touch their anonymous volumes.
pub(crate) fn write_to_volume(task: &mut TaskSpec, target: &str) {
    task.env.push(format!("{WRITTEN_VOLUME}{target}"));
}

/// Returns the anonymous volumes to which a task writes. Another kind of mount at the same path hides such a volume.
pub(crate) fn written_volumes(order: &TaskOrder) -> impl Iterator<Item = VolumeName> {
    let is_hidden = |target: &str| {
        let mut mounts = order.spec.container.mounts.iter();
        mounts.any(|mount| mount.target == target && !matches!(mount.source, MountSource::Volume { name: None, .. }))
    };

    let targets = order.spec.env.iter().filter_map(|variable| variable.strip_prefix(WRITTEN_VOLUME));
    targets
        .filter(move |target| !is_hidden(target))
        .map(|target| anonymous::volume_name(&order.service_name, &order.service, order.slot, target))
}

//! Keeps tasks from starting on an outdated copy of a volume.
//!
//! A node still has the directory of a volume that was given up or restored elsewhere while the node was down. The
//! node marks such a copy as outdated. If the volume is later removed from the cluster, the node renames the copy, so
//! that a new volume with the same name starts empty. A copy is never deleted here.
//!
//! A local volume is not a copy of anything, until the cluster assigns its name to this node.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::service::anonymous;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{NodeId, Views};
use shoal_sys::file;

use super::holds::Holds;
use super::missing::MISSING_INTERVAL;
use super::{Volume, VolumeError, Volumes, users};

/// The label of a renamed copy. Its value is the name of the original volume.
pub const COPY_OF_LABEL: &str = "shoal.copy-of";
/// The file with a copy's state, next to the volume's metadata.
const STATE: &str = "state";
const OUTDATED: &str = "outdated";
/// How often the copies are checked while no volume changes its node. This finds directories that were created since.
const INTERVAL: Duration = Duration::from_secs(30);
/// The maximum number of renamed copies of one volume.
const RENAMED_MAX: usize = 1_000;
/// The length to which a name is truncated to leave room for the suffix of a renamed copy.
const STEM_CHARS_MAX: usize = 110;

/// The relation between a volume's directory on this node and the volume in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyState {
    /// The volume has not been assigned to a node, or an earlier release created the directory.
    #[default]
    Unknown,
    /// The directory had the volume's current data while this machine had this node id.
    Current(String),
    /// The volume has been assigned to another node since this directory was written.
    Outdated,
}

impl CopyState {
    /// Returns `true` if the directory has the data of the node `holder`, because this machine was that node before it
    /// joined the cluster again.
    pub fn is_data_of(&self, holder: &NodeId, views: &Views) -> bool {
        match self {
            Self::Unknown => views.removed.contains_key(holder),
            Self::Current(id) => *id == holder.to_string(),
            Self::Outdated => false,
        }
    }

    fn next(&self, name: &VolumeName, own: NodeId, views: &Views) -> Self {
        match views.volumes.get(name) {
            Some(holder) if *holder == own => Self::Current(own.to_string()),
            Some(holder) if !self.is_data_of(holder, views) => Self::Outdated,
            Some(_) | None => self.clone(),
        }
    }
}

impl Volumes {
    pub fn copy_state(&self, name: &VolumeName) -> CopyState {
        let text = fs::read_to_string(self.directory.join(name.as_str()).join(STATE)).unwrap_or_default();
        match text.trim() {
            "" => CopyState::Unknown,
            OUTDATED => CopyState::Outdated,
            id => CopyState::Current(id.to_owned()),
        }
    }

    fn set_copy_state(&self, name: &VolumeName, state: &CopyState) -> io::Result<()> {
        let text = match state {
            CopyState::Unknown => "",
            CopyState::Current(id) => id,
            CopyState::Outdated => OUTDATED,
        };

        let path = self.directory.join(name.as_str()).join(STATE);
        if file::replace(&path, text.as_bytes(), file::PUBLIC_MODE).is_err() {
            // A full disk has no room for a second file.
            fs::write(&path, text)?;
            fs::File::open(path)?.sync_all()?;
        }
        self.refresh_changed(name);
        Ok(())
    }

    /// Renames an outdated copy to `NAME.old`, or to `NAME.old-2` and so on. Does nothing with other volumes.
    /// Fails if a container refers to the copy.
    pub fn set_aside(&self, name: &VolumeName, views: &Views) -> Result<(), VolumeError> {
        let failed = |source| VolumeError::Io { doing: "rename", name: name.to_string(), source };
        let _one_at_a_time = self.changes.lock();
        if self.copy_state(name) != CopyState::Outdated {
            return Ok(());
        }
        self.references.check_unused(name)?;
        if !self.has_contents(name) {
            return self.set_copy_state(name, &CopyState::Unknown).map_err(failed);
        }

        let is_free = |new: &VolumeName| {
            !views.volumes.contains_key(new)
                && !views.shares.contains_key(new)
                && users::services(views, new).is_empty()
        };
        self.keep_as_copy(&self.directory.join(name.as_str()), name, is_free)
    }

    /// Turns the directory `top` into an old copy of the volume `name`. The caller holds the lock for changes.
    pub(super) fn keep_as_copy(
        &self,
        top: &Path,
        name: &VolumeName,
        is_free: impl Fn(&VolumeName) -> bool,
    ) -> Result<(), VolumeError> {
        let failed = |source| VolumeError::Io { doing: "rename", name: name.to_string(), source };
        let new = names_for_copy(name).find(|new| !self.directory.join(new.as_str()).exists() && is_free(new));
        let new = new.ok_or_else(|| failed(io::ErrorKind::AlreadyExists.into()))?;
        file::rename(top, &self.directory.join(new.as_str())).map_err(failed)?;
        tracing::info!(volume = %name, copy = %new, "kept an old copy of a volume under a new name");

        let mut about = self.about(new.as_str());
        about.labels.insert(COPY_OF_LABEL.to_owned(), name.to_string());
        self.write_about(&new, &about)?;
        self.set_copy_state(&new, &CopyState::Unknown).map_err(failed)
    }

    /// Makes a local volume part of the cluster if its name is assigned to this node. Returns `true` if it did so.
    fn adopt(&self, volume: &Volume, own: NodeId, views: &Views) -> bool {
        if !views.settled || views.volumes.get(&volume.name) != Some(&own) || volume.about.options.is_some() {
            return false;
        }

        let adopted = self.change_about(&volume.name, |about| {
            about.is_local = false;
            about.owner = None;
        });
        adopted.inspect_err(|error| tracing::warn!(%error, "cannot make a local volume part of the cluster")).is_ok()
    }

    /// Updates the state of every copy, and returns the volumes whose copy on this node is outdated.
    fn review_copies(&self, own: NodeId, views: &Views) -> BTreeSet<VolumeName> {
        let mut outdated = BTreeSet::new();
        for volume in self.list() {
            if volume.about.is_local && !self.adopt(&volume, own, views) {
                continue;
            }

            let name = volume.name;
            let before = self.copy_state(&name);
            // Until the node has caught up, it may not know where the volume is.
            let state = if views.settled { before.next(&name, own, views) } else { before.clone() };
            if state == CopyState::Outdated && users::global_service(views, &name).is_some() {
                continue;
            }

            if state != before
                && let Err(error) = self.set_copy_state(&name, &state)
            {
                tracing::debug!(volume = %name, %error, "cannot record the state of a volume");
            }
            if state != CopyState::Outdated {
                continue;
            }

            if views.settled && !views.volumes.contains_key(&name) {
                match self.set_aside(&name, views) {
                    Ok(()) => continue,
                    Err(error) => tracing::warn!(%error, "tasks cannot use the volume until its old copy is removed"),
                }
            }
            outdated.insert(name);
        }
        outdated
    }
}

fn names_for_copy(name: &VolumeName) -> impl Iterator<Item = VolumeName> {
    let mut stem: String = name.as_str().chars().take(STEM_CHARS_MAX).collect();
    if anonymous::owner(name).is_some() {
        // With its dots, the name would be that of another anonymous volume of the slot.
        stem = stem.replace('.', "_");
    }
    (1..=RENAMED_MAX).filter_map(move |number| {
        let text = if number == 1 { format!("{stem}.old") } else { format!("{stem}.old-{number}") };
        VolumeName::new(&text).ok()
    })
}

/// Reviews this node's directories whenever a volume is created or changes its node, until the driver stops.
pub async fn watch(volumes: Arc<Volumes>, holds: Holds) {
    let mut updates = holds.views.clone();
    loop {
        let views = Arc::clone(&updates.borrow_and_update());
        let was_settled = views.settled;
        let holders = views.volumes.clone();
        let created = Arc::clone(&views.created_volumes);
        let interval = review(Arc::clone(&volumes), &holds, views).await;

        let changed = updates.wait_for(|views| {
            views.settled != was_settled || views.volumes != holders || views.created_volumes != created
        });
        tokio::select! {
            changed = changed => if changed.is_err() { return },
            () = volumes.review_due.notified() => {}
            () = tokio::time::sleep(interval) => {}
        }
    }
}

/// Holds the outdated and missing volumes, and records new directories. Returns the time until the next review.
async fn review(volumes: Arc<Volumes>, holds: &Holds, views: Arc<Views>) -> Duration {
    let own = holds.own;
    let found = tokio::task::spawn_blocking(move || {
        (volumes.review_copies(own, &views), volumes.missing(own, &views), volumes.unrecorded(own, &views))
    });
    let Ok((mut unusable, missing, unrecorded)) = found.await else { return INTERVAL };

    unusable.extend(missing.iter().map(|(name, _)| name.clone()));
    holds.set_unusable(unusable).await;
    holds.record(unrecorded).await;
    if missing.is_empty() { INTERVAL } else { MISSING_INTERVAL }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::testing::cluster::{node, views};

    fn name(text: &str) -> VolumeName {
        VolumeName::new(text).unwrap()
    }

    /// Returns a directory with the volume `data`, which has one file.
    fn with_data() -> (tempfile::TempDir, Volumes) {
        let top = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(top.path().to_owned()).unwrap();
        fill(&volumes);
        (top, volumes)
    }

    fn fill(volumes: &Volumes) {
        let created = volumes.ensure(&name("data"), &BTreeMap::new()).unwrap();
        fs::write(created.data.join("orders"), "1").unwrap();
    }

    /// Reviews the copies of the node `own` while `data` is on the node `holder`. Returns `true` if `data` is held.
    fn review(volumes: &Volumes, own: u8, holder: Option<u8>) -> bool {
        let mut views = views();
        views.volumes.extend(holder.map(|holder| (name("data"), node(holder))));
        volumes.review_copies(node(own), &views).contains(&name("data"))
    }

    #[test]
    fn outdated_copy_is_renamed_when_the_volume_is_removed() {
        let (_top, volumes) = with_data();
        for renamed in ["data.old", "data.old-2"] {
            assert!(!review(&volumes, 1, Some(1)));
            assert!(review(&volumes, 1, Some(2)));
            assert!(!review(&volumes, 1, None));

            assert_eq!(volumes.find(&name("data")), None);
            let copy = volumes.find(&name(renamed)).unwrap();
            assert!(copy.data.join("orders").exists());
            assert_eq!(copy.about.labels[COPY_OF_LABEL], "data");
            fill(&volumes);
        }
    }

    #[test]
    fn outdated_anonymous_volume_is_not_reported() {
        let (_top, volumes) = with_data();
        let mut views = views();
        let db = &views.services[0];
        let slot = anonymous::volume_name(&db.spec.name, &db.id, 1, "/data");
        volumes.exchange(&slot, &volumes.path("data")).unwrap();
        let changed = volumes.anonymous.watch_changed();
        assert_eq!(changed.borrow().len(), 1);

        views.volumes.insert(slot.clone(), node(2));
        assert!(volumes.review_copies(node(1), &views).contains(&slot));
        assert!(changed.borrow().is_empty());

        views.volumes.remove(&slot);
        volumes.review_copies(node(1), &views);
        assert!(changed.borrow().is_empty());
        assert!(volumes.has_contents(&name(&format!("{}.old", slot.as_str().replace('.', "_")))));
    }

    #[test]
    fn local_volume_is_no_copy_until_it_is_assigned_here() {
        let (_top, volumes) = with_data();
        volumes.change_about(&name("data"), |about| about.is_local = true).unwrap();
        assert!(!review(&volumes, 1, Some(2)));
        assert!(!review(&volumes, 1, None));
        assert!(volumes.is_local(&name("data")));

        review(&volumes, 1, Some(1));
        assert!(review(&volumes, 1, Some(2)));
    }

    #[test]
    fn copy_of_a_container_is_not_renamed() {
        let (_top, volumes) = with_data();
        volumes.references.add("container", &name("data")).unwrap();
        review(&volumes, 1, Some(2));

        assert!(review(&volumes, 1, None));
        assert!(volumes.has_contents(&name("data")));
        assert!(volumes.check_current(&name("data"), None).is_err());
    }

    #[test]
    fn placing_the_volume_makes_a_copy_current() {
        let (_top, volumes) = with_data();
        assert!(review(&volumes, 1, Some(2)));
        assert!(!review(&volumes, 1, Some(1)));
        assert!(!review(&volumes, 1, None));
        assert!(volumes.has_contents(&name("data")));
    }

    #[test]
    fn rejoined_machine_keeps_its_current_data() {
        let (_top, volumes) = with_data();
        review(&volumes, 1, Some(1));
        assert!(!review(&volumes, 9, Some(1)));
        assert!(volumes.copy_state(&name("data")).is_data_of(&node(1), &views()));
    }

    #[test]
    fn nothing_is_renamed_before_the_node_has_caught_up() {
        let (_top, volumes) = with_data();
        review(&volumes, 1, Some(2));

        let views = Views { settled: false, ..views() };
        assert!(volumes.review_copies(node(1), &views).contains(&name("data")));
        assert!(volumes.has_contents(&name("data")));
    }
}

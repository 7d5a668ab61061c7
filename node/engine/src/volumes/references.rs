//! Records which standalone containers use each volume.
//!
//! The cluster does not know these containers, so the volume's own node protects their data. The references are kept
//! in memory, and a starting daemon restores them from the containers' records.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use shoal_cluster::intent::model::service::container::VolumeName;

use super::VolumeError;

/// The maximum number of containers that an error message lists.
const LISTED_MAX: usize = 10;

/// The volumes of all standalone containers, including stopped containers.
#[derive(Debug, Default)]
pub struct References {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The IDs of the containers that refer to each volume. No set is empty.
    containers: BTreeMap<VolumeName, BTreeSet<String>>,
    /// The containers whose volumes are mounted.
    mounted: BTreeSet<String>,
    /// The volumes that no container may start to use, once for each reservation.
    reserved: Vec<VolumeName>,
}

/// Keeps new containers away from a volume until it is dropped.
#[derive(Debug)]
pub struct Reservation<'a> {
    references: &'a References,
    name: VolumeName,
}

impl References {
    /// Adds a reference, unless the volume is reserved.
    pub fn add(&self, container: &str, name: &VolumeName) -> Result<(), VolumeError> {
        let mut state = self.state.lock();
        if state.reserved.contains(name) {
            return Err(VolumeError::Conflict(format!("volume {name} is being moved or removed: try again later")));
        }

        state.containers.entry(name.clone()).or_default().insert(container.to_owned());
        Ok(())
    }

    /// Removes all references of a container.
    pub fn remove(&self, container: &str) {
        let mut state = self.state.lock();
        state.mounted.remove(container);
        state.containers.retain(|_, containers| {
            containers.remove(container);
            !containers.is_empty()
        });
    }

    /// Records whether a container's volumes are mounted. Returns `true` if this is a change.
    pub fn set_mounted(&self, container: &str, is_mounted: bool) -> bool {
        let mut state = self.state.lock();
        if is_mounted { state.mounted.insert(container.to_owned()) } else { state.mounted.remove(container) }
    }

    /// Returns the volumes that have a reference.
    pub fn volumes(&self) -> Vec<VolumeName> {
        self.state.lock().containers.keys().cloned().collect()
    }

    /// Returns the number of containers that refer to a volume.
    pub fn count(&self, name: &VolumeName) -> usize {
        self.state.lock().containers.get(name).map_or(0, BTreeSet::len)
    }

    /// Returns an error if a container refers to a volume.
    pub fn check_unused(&self, name: &VolumeName) -> Result<(), VolumeError> {
        self.state.lock().check_unused(name)
    }

    /// Reserves a volume, unless a container refers to it.
    pub fn reserve(&self, name: &VolumeName) -> Result<Reservation<'_>, VolumeError> {
        let mut state = self.state.lock();
        state.check_unused(name)?;
        state.reserved.push(name.clone());
        Ok(Reservation { references: self, name: name.clone() })
    }

    /// Runs `work` unless a container has mounted the volume. No container starts meanwhile, so `work` must be quick.
    pub fn while_unmounted<T>(&self, name: &VolumeName, work: impl FnOnce() -> T) -> Result<T, VolumeError> {
        let state = self.state.lock();
        let mounted = state.containers.get(name).into_iter().flatten().filter(|id| state.mounted.contains(*id));
        check_none(name, mounted, "stop")?;
        Ok(work())
    }
}

impl State {
    fn check_unused(&self, name: &VolumeName) -> Result<(), VolumeError> {
        check_none(name, self.containers.get(name).into_iter().flatten(), "remove")
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut state = self.references.state.lock();
        if let Some(index) = state.reserved.iter().position(|name| *name == self.name) {
            state.reserved.swap_remove(index);
        }
    }
}

fn check_none<'a>(
    name: &VolumeName,
    containers: impl Iterator<Item = &'a String>,
    remedy: &str,
) -> Result<(), VolumeError> {
    let listed: Vec<&str> = containers.take(LISTED_MAX).map(String::as_str).collect();
    if listed.is_empty() {
        return Ok(());
    }

    // Clients look for the words "volume is in use".
    let listed = listed.join(", ");
    Err(VolumeError::Conflict(format!("{name}: volume is in use: {remedy} these containers first: {listed}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_and_reservations_exclude_each_other() {
        let references = References::default();
        let name = VolumeName::new("data").unwrap();

        let first = references.reserve(&name).unwrap();
        drop(references.reserve(&name).unwrap());
        assert!(references.add("one", &name).is_err());
        drop(first);

        references.add("one", &name).unwrap();
        assert!(references.reserve(&name).is_err());
        assert!(references.while_unmounted(&name, || ()).is_ok());
        references.set_mounted("one", true);
        assert!(references.while_unmounted(&name, || ()).is_err());

        references.remove("one");
        assert!(references.volumes().is_empty());
        assert!(references.reserve(&name).is_ok());
    }
}

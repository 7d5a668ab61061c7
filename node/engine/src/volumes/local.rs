//! Finds or creates the volumes of standalone containers and Compose projects.
//!
//! A new volume is *local*: it is not recorded in intent, so other nodes can have their own volume with the same name.
//! See `docs/internals/storage.md#local-volumes`.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{NodeId, Views};
use shoal_sys::random::random;

use super::copies::CopyState;
use super::driver::Driver;
use super::{About, VolumeError, Volumes};

/// The label with which Docker marks a volume that was created without a name.
pub const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";

/// A volume that a client asks for. An existing volume keeps its options and labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    pub name: VolumeName,
    /// `None` accepts an existing volume with any driver.
    pub driver: Option<Driver>,
    pub labels: BTreeMap<String, String>,
    /// The ID of the container, if this is one of its anonymous volumes.
    pub owner: Option<String>,
}

/// A volume that a container on this node can mount.
#[derive(Debug)]
pub struct Provided {
    pub driver: Driver,
    pub is_new: bool,
}

/// The volumes of the cluster, as this node knows them.
#[derive(Clone, Debug)]
pub struct Placement {
    own: NodeId,
    views: Arc<Views>,
}

impl Placement {
    /// Returns `None` if the node was removed, because its views are then out of date.
    pub fn new(own: NodeId, views: Arc<Views>) -> Option<Self> {
        (!views.removed.contains_key(&own)).then_some(Self { own, views })
    }

    /// Returns the driver of a share or a plugin's volume that was created on a manager, or that a service mounts.
    fn driver(&self, name: &VolumeName) -> Option<Driver> {
        let views = &self.views;
        let containers = || views.specs_in_use().map(|spec| &spec.task.container);

        let share = views.shares.get(name).or_else(|| containers().find_map(|it| it.volume_options.get(name)));
        let plugin = views.plugin_volumes.get(name).or_else(|| containers().find_map(|it| it.driver_of(name)));
        share.cloned().map(Driver::FileSystem).or_else(|| plugin.cloned().map(Driver::Plugin))
    }
}

/// Returns a random name in Docker's format for anonymous volumes.
pub fn anonymous_name() -> VolumeName {
    let text = format!("{:032x}{:032x}", u128::from_be_bytes(random()), u128::from_be_bytes(random()));
    VolumeName::new(&text).expect("64 hexadecimal digits are a valid name")
}

impl Volumes {
    /// Returns `true` if this node has a directory for a volume that is not part of the cluster.
    pub fn is_local(&self, name: &VolumeName) -> bool {
        self.find(name).is_some_and(|volume| volume.about.is_local)
    }

    /// Finds a volume of this node or of the cluster, or else creates a local volume.
    pub async fn provide(
        self: &Arc<Self>,
        wanted: &Wanted,
        placement: Option<Placement>,
    ) -> Result<Provided, VolumeError> {
        let volumes = Arc::clone(self);
        let request = wanted.clone();
        let done = tokio::task::spawn_blocking(move || volumes.provide_on_disk(request, placement.as_ref())).await;
        let provided = done.map_err(|error| VolumeError::Io {
            doing: "create",
            name: wanted.name.to_string(),
            source: io::Error::other(error),
        })??;

        if let Driver::Plugin(driver) = &provided.driver {
            self.plugins.create(&wanted.name, driver, &wanted.labels).await?;
        }
        Ok(provided)
    }

    /// Returns an error if a container on this node would get an empty or older copy of a cluster's volume.
    pub fn check_current(&self, name: &VolumeName, placement: Option<&Placement>) -> Result<(), VolumeError> {
        let found = self.find(name);
        if found.as_ref().is_some_and(|volume| volume.about.is_local) {
            return Ok(());
        }

        let state = self.copy_state(name);
        if let Some(Placement { own, views }) = placement
            && let Some(holder) = views.volumes.get(name)
        {
            if holder == own || (found.is_some() && state.is_data_of(holder, views)) {
                return self.check_present(name, *own, views);
            }

            let holder = views.member(holder).map_or_else(|| holder.to_string(), |member| member.meta.name.to_string());
            return Err(VolumeError::Conflict(format!(
                "volume {name} lives on node {holder}: run the container there, use another name, or move the volume \
                 with `shoal volume move {name} NODE`"
            )));
        }

        if state == CopyState::Outdated {
            return Err(VolumeError::Conflict(format!(
                "this node has an outdated copy of volume {name}: remove it with `shoal volume rm {name}`, or mount {} \
                 to use it anyway",
                self.path(name.as_str()).display()
            )));
        }
        Ok(())
    }

    /// Keeps an anonymous volume after the removal of the container for which it was created.
    pub fn disown(&self, name: &VolumeName) -> Result<(), VolumeError> {
        self.change_about(name, |about| about.owner = None)
    }

    /// Removes the anonymous volumes of containers whose creation was interrupted. All references must be known.
    ///
    /// A volume with contents is kept, because its container may only be missing from a restored backup.
    pub fn remove_abandoned(&self) {
        for volume in self.list() {
            let name = &volume.name;
            if volume.about.owner.is_some()
                && self.references.count(name) == 0
                && !self.has_contents(name)
                && let Err(error) = self.remove(name)
            {
                tracing::warn!(%error, "cannot remove an abandoned anonymous volume");
            }
        }
    }

    /// Chooses the driver, and creates the volume unless it belongs to a plugin.
    fn provide_on_disk(&self, wanted: Wanted, placement: Option<&Placement>) -> Result<Provided, VolumeError> {
        let name = &wanted.name;
        let _one_at_a_time = self.changes.lock();
        self.check_current(name, placement)?;

        let is_assigned = placement.is_some_and(|placement| placement.views.volumes.contains_key(name));
        let existing = self.driver_of(name, placement).or(is_assigned.then_some(Driver::Directory));
        if let (Some(existing), Some(asked)) = (&existing, &wanted.driver)
            && existing.plugin() != asked.plugin()
        {
            return Err(VolumeError::Conflict(format!(
                "volume {name} exists with the driver {}, not {}: use another name, or remove the volume first",
                existing.name(),
                asked.name()
            )));
        }

        let is_new = existing.is_none();
        let driver = existing.or(wanted.driver).unwrap_or(Driver::Directory);
        let options = match &driver {
            Driver::Directory => None,
            Driver::FileSystem(options) if is_new => Some(options.clone()),
            Driver::FileSystem(_) | Driver::Plugin(_) => return Ok(Provided { driver, is_new }),
        };

        match self.find(name) {
            None => {
                let about = About { is_local: !is_assigned, options, owner: wanted.owner, ..About::new(wanted.labels) };
                self.create(name, about)?;
            }
            // The volume was created outside a cluster. It must not become an outdated copy when the node joins one.
            Some(volume) if !volume.about.is_local && !is_assigned && self.copy_state(name) == CopyState::Unknown => {
                self.write_about(name, &About { is_local: true, ..volume.about })?;
            }
            Some(_) => {}
        }
        Ok(Provided { driver, is_new })
    }

    /// Returns the driver of an existing volume. This node's own volumes take precedence over those of the cluster.
    fn driver_of(&self, name: &VolumeName, placement: Option<&Placement>) -> Option<Driver> {
        let about = self.find(name).map(|volume| volume.about);
        if let Some(About { is_local: true, options, .. }) = about {
            return Some(options.map_or(Driver::Directory, Driver::FileSystem));
        }

        let plugin = self.plugins.find(name).map(|volume| Driver::Plugin(volume.driver));
        let declared = || placement.filter(|_| !self.has_contents(name))?.driver(name);
        plugin.or_else(declared).or(about.map(|_| Driver::Directory))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::cluster::{node, views};

    fn wanted(name: &str) -> Wanted {
        Wanted { name: VolumeName::new(name).unwrap(), driver: None, labels: BTreeMap::new(), owner: None }
    }

    #[test]
    fn only_a_local_volume_hides_a_volume_of_another_node() {
        let top = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(top.path().to_owned()).unwrap();
        let data = wanted("data");
        let mut views = views();
        views.volumes.insert(data.name.clone(), node(2));
        let placement = Placement::new(node(1), Arc::new(views));

        let error = volumes.provide_on_disk(data.clone(), placement.as_ref()).unwrap_err();
        assert!(error.to_string().contains("lives on node node-b"), "{error}");
        assert!(volumes.list().is_empty());

        volumes.ensure(&data.name, &BTreeMap::new()).unwrap();
        assert!(volumes.provide_on_disk(data.clone(), placement.as_ref()).is_err());

        volumes.provide_on_disk(data.clone(), None).unwrap();
        assert!(!volumes.provide_on_disk(data, placement.as_ref()).unwrap().is_new);
    }

    #[test]
    fn only_empty_volumes_are_abandoned() {
        let top = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(top.path().to_owned()).unwrap();
        for name in ["abandoned", "filled", "kept", "used"] {
            volumes.provide_on_disk(Wanted { owner: Some(name.to_owned()), ..wanted(name) }, None).unwrap();
        }
        std::fs::write(volumes.path("filled").join("file"), "").unwrap();
        volumes.disown(&wanted("kept").name).unwrap();
        volumes.references.add("used", &wanted("used").name).unwrap();

        volumes.remove_abandoned();
        let names: Vec<String> = volumes.list().iter().map(|volume| volume.name.to_string()).collect();
        assert_eq!(names, ["filled", "kept", "used"]);
    }
}

//! Converts the volume drivers and propagation modes of mounts between Docker's format and shoal's.

use std::collections::{BTreeMap, HashMap};

use bollard::models::{
    Mount as DockerMount, MountBindOptionsPropagationEnum as DockerPropagation, MountVolumeOptionsDriverConfig,
};
use shoal_cluster::intent::model::service::container::{ContainerOptions, MountSource, VolumeName};
use shoal_cluster::intent::model::service::driver::{Propagation, VolumeDriver};

use super::accept::{map, sample};
use crate::http::spec_error::AcceptError;

const OPTIONS: &str = "DriverConfig.Options";

const MODES: [(DockerPropagation, Propagation); 4] = [
    (DockerPropagation::PRIVATE, Propagation::Private),
    (DockerPropagation::SLAVE, Propagation::Slave),
    (DockerPropagation::SHARED, Propagation::Shared),
    (DockerPropagation::RSHARED, Propagation::RecursivelyShared),
];

/// Returns `true` if a driver name refers to a plugin and not to the built-in driver.
pub(crate) fn names_plugin(name: Option<&str>) -> bool {
    !matches!(name.unwrap_or_default(), "" | "local")
}

/// Validates the name and the options of a plugin's driver.
pub(crate) fn accept_driver(
    name: Option<String>,
    options: Option<HashMap<String, String>>,
) -> Result<VolumeDriver, AcceptError> {
    let driver = VolumeDriver { name: name.unwrap_or_default(), options: map(OPTIONS, options)? };
    driver.check()?;
    for value in driver.options.values() {
        sample(OPTIONS, value)?;
    }
    Ok(driver)
}

/// Returns the drivers of the mounts that name a plugin, by target.
pub(super) fn drivers(mounts: &[DockerMount]) -> Result<BTreeMap<String, VolumeDriver>, AcceptError> {
    let mut drivers = BTreeMap::new();
    for mount in mounts {
        let config = mount.volume_options.as_ref().and_then(|options| options.driver_config.clone());
        if let Some(config) = config.filter(|config| names_plugin(config.name.as_deref())) {
            drivers.insert(mount.target.clone().unwrap_or_default(), accept_driver(config.name, config.options)?);
        }
    }
    Ok(drivers)
}

/// Returns the propagation modes that a mount's source cannot express, by target.
pub(super) fn propagation(mounts: &[DockerMount]) -> BTreeMap<String, Propagation> {
    let modes = mounts.iter().filter_map(|mount| {
        let given = mount.bind_options.as_ref()?.propagation?;
        let (_, mode) = MODES.into_iter().find(|(docker, _)| *docker == given)?;
        Some((mount.target.clone()?, mode))
    });
    modes.collect()
}

/// Gives a mount without a driver the driver that its volume already has, so that it does not become a local volume.
pub(super) fn inherit(container: &mut ContainerOptions, known: &BTreeMap<VolumeName, VolumeDriver>) {
    for mount in &container.mounts {
        if let MountSource::Volume { name: Some(name), .. } = &mount.source
            && !container.volume_drivers.contains_key(&mount.target)
            && !container.volume_options.contains_key(name)
            && let Some(driver) = container.driver_of(name).or(known.get(name)).cloned()
        {
            container.volume_drivers.insert(mount.target.clone(), driver);
        }
    }
}

/// Adds the driver or the propagation mode to a mount in Docker's format.
pub(super) fn show(container: &ContainerOptions, mut mount: DockerMount) -> DockerMount {
    let target = mount.target.clone().unwrap_or_default();
    if let Some(VolumeDriver { name, options }) = container.volume_drivers.get(&target).cloned() {
        let options = (!options.is_empty()).then(|| options.into_iter().collect());
        mount.volume_options.get_or_insert_default().driver_config =
            Some(MountVolumeOptionsDriverConfig { name: Some(name), options });
    }

    if let Some((docker, _)) = MODES.into_iter().find(|(_, mode)| container.propagation.get(&target) == Some(mode)) {
        mount.bind_options.get_or_insert_default().propagation = Some(docker);
    }
    mount
}

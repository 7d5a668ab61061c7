//! Describes the storage behind a volume, and parses Docker's driver names and options.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::service::container::{VolumeName, VolumeOptions};
use shoal_cluster::intent::model::service::driver::VolumeDriver;

/// The name of the built-in driver.
pub const BUILT_IN: &str = "local";

/// The storage behind a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Driver {
    /// A directory in the node's data directory.
    Directory,
    /// A file system that is mounted for each container, such as an NFS export.
    FileSystem(VolumeOptions),
    Plugin(VolumeDriver),
}

impl Driver {
    /// Validates a driver's name and options. Returns `None` if the client has given neither.
    pub fn parse(volume: &VolumeName, name: &str, options: BTreeMap<String, String>) -> Result<Option<Self>, String> {
        if !matches!(name, "" | BUILT_IN) {
            let driver = VolumeDriver { name: name.to_owned(), options };
            driver.check().map_err(|error| error.to_string())?;
            return Ok(Some(Self::Plugin(driver)));
        }

        let Some(options) = mount_options(options)? else { return Ok((name == BUILT_IN).then_some(Self::Directory)) };
        options.check(volume).map_err(|error| error.to_string())?;
        Ok(Some(Self::FileSystem(options)))
    }

    /// Returns the name that the API shows.
    pub fn name(&self) -> &str {
        match self {
            Self::Directory | Self::FileSystem(_) => BUILT_IN,
            Self::Plugin(driver) => &driver.name,
        }
    }

    /// Returns the name of the plugin, without a repository and a tag.
    pub fn plugin(&self) -> Option<&str> {
        match self {
            Self::Directory | Self::FileSystem(_) => None,
            Self::Plugin(driver) => Some(driver.plugin()),
        }
    }
}

/// Parses the options of the built-in driver. Returns `None` if there are no options.
pub fn mount_options(given: BTreeMap<String, String>) -> Result<Option<VolumeOptions>, String> {
    let mut parsed: Option<VolumeOptions> = None;
    for (option, value) in given {
        let options = parsed.get_or_insert_default();
        match option.as_str() {
            "type" => options.kind = value,
            "device" => options.device = value,
            "o" => options.options = value,
            _ => return Err(format!("unknown option {:?}, expected type, device or o", format!("{option:.64}"))),
        }
    }
    Ok(parsed)
}

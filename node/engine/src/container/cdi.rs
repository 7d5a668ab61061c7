//! Gives GPUs and other devices to containers through the Container Device Interface (CDI).
//!
//! A vendor's tool describes its devices in spec files. They are read at every start of a container, because they can
//! appear late at boot, and change with the driver. See `docs/internals/engine.md#gpus-and-other-cdi-devices`.

mod catalog;
mod edits;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;

use shoal_api::devices::{DeviceRequest, NVIDIA};
use shoal_containers::ContainerSpec;

pub use self::catalog::Catalog;
use super::config::HostConfig;

/// The standard directories of spec files. A device in a later directory replaces one with the same name.
pub const DIRECTORIES: [&str; 2] = ["/etc/cdi", "/run/cdi"];

/// The directories with this node's spec files.
#[derive(Clone, Debug, Default)]
pub struct Cdi {
    directories: Arc<[PathBuf]>,
}

impl Cdi {
    pub fn new(directories: &[PathBuf]) -> Self {
        Self { directories: directories.into() }
    }

    pub fn directories(&self) -> &[PathBuf] {
        &self.directories
    }

    /// Reads the devices that the spec files describe now.
    pub async fn read(&self) -> Catalog {
        let cdi = self.clone();
        // The task is cancelled only when the daemon exits.
        tokio::task::spawn_blocking(move || cdi.read_blocking()).await.unwrap_or_default()
    }

    pub fn read_blocking(&self) -> Catalog {
        Catalog::read(&self.directories)
    }

    /// Adds the devices that a container requests to its spec. The spec must already have all other mounts.
    pub(crate) async fn inject(&self, host: &HostConfig, spec: &mut ContainerSpec) -> Result<(), String> {
        let mut requests = host.device_requests.clone().unwrap_or_default();
        if requests.is_empty() && host.runtime == NVIDIA {
            requests.extend(DeviceRequest::of_nvidia_runtime(&spec.env));
        }
        if requests.is_empty() { Ok(()) } else { self.read().await.inject(&requests, spec) }
    }
}

//! Describes a container for `docker inspect`, `docker ps`, filters and events.
//!
//! The responses are bollard's models. Those omit unset fields, so the fields that Docker sends as `null` are declared
//! here.

mod inspect;
mod network;
mod summary;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bollard::models::MountPoint;
use shoal_api::timestamp::rfc3339;

pub use self::inspect::Inspection;
pub use self::network::{EndpointAddresses, EndpointSettings, NetworkSettings};
pub use self::summary::Summary;
use super::config::{MountType, Propagation};
use super::{Settings, State};

/// Docker's placeholder for a time that is not set.
const NEVER: &str = "0001-01-01T00:00:00Z";

/// A snapshot of a task's container or of a standalone container.
#[derive(Clone, Debug, Default)]
pub struct Description {
    pub id: String,
    /// Milliseconds since the Unix epoch.
    pub created_ms: u64,
    pub settings: Settings,
    pub state: State,
    pub mounts: Vec<MountPoint>,
    pub network: NetworkSettings,
    /// The further names that `--link` has given to the container.
    pub link_names: Vec<String>,
    pub is_task: bool,
    /// Whether the container's task is being shut down.
    pub is_stopping: bool,
    /// `None` if the container is on another node.
    pub writable_layer: Option<PathBuf>,
    /// The directory of the generated files in `/etc`, if the container has started on this node.
    pub etc_directory: Option<PathBuf>,
    /// `None` unless the client has asked for the sizes.
    pub size: Option<Size>,
}

impl Description {
    /// Removes the values that often contain passwords.
    pub fn hide_confidential(&mut self) {
        let Settings { config, host, .. } = &mut self.settings;
        config.env = None;
        config.entrypoint = None;
        config.cmd = None;
        config.healthcheck = None;
        host.log_config = Default::default();
        for mount in host.mounts.iter_mut().flatten() {
            mount.volume_options = None;
        }
        // The error of a failed start can quote the command.
        self.state.error.clear();
        if let Some(health) = &mut self.state.health {
            health.probes.clear();
        }
    }

    /// Removes the short ID from the aliases. Since API 1.45, it is listed only among the DNS names.
    pub fn remove_id_alias(&mut self) {
        let short_id = format!("{:.12}", self.id);
        for endpoint in self.network.networks.values_mut() {
            if let Some(aliases) = &mut endpoint.aliases {
                aliases.retain(|alias| *alias != short_id);
            }
            endpoint.aliases.take_if(|aliases| aliases.is_empty());
        }
    }
}

/// The disk usage of a container.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    pub written_bytes: i64,
    /// The size of the writable layer and the image.
    pub total_bytes: i64,
}

/// Formats milliseconds since the Unix epoch, where 0 means "never".
pub fn time(ms: u64) -> String {
    if ms == 0 { NEVER.to_owned() } else { rfc3339(ms) }
}

/// Returns the attributes that every event of a container has.
pub fn event_attributes(mut labels: BTreeMap<String, String>, name: &str, image: &str) -> BTreeMap<String, String> {
    labels.insert("name".to_owned(), name.to_owned());
    labels.insert("image".to_owned(), image.to_owned());
    labels
}

/// The source of a mount, as far as `docker inspect` shows it.
#[derive(Clone, Copy, Debug)]
pub enum ShownSource<'a> {
    Bind {
        path: &'a Path,
        propagation: Propagation,
    },
    /// The anonymous volumes of tasks have no name.
    Volume {
        path: &'a Path,
        name: Option<&'a str>,
        driver: &'a str,
    },
    Tmpfs,
}

/// Returns an entry of a container's `Mounts`.
pub fn mount_point(source: ShownSource<'_>, target: &str, mode: &str, is_read_only: bool) -> MountPoint {
    let mut shown = MountPoint {
        source: Some(String::new()),
        destination: Some(target.to_owned()),
        mode: Some(mode.to_owned()),
        rw: Some(!is_read_only),
        propagation: Some(String::new()),
        ..MountPoint::default()
    };

    let kind = match source {
        ShownSource::Bind { path, propagation } => {
            shown.source = Some(path.display().to_string());
            shown.propagation = Some(propagation.to_string());
            MountType::Bind
        }
        ShownSource::Volume { path, name, driver } => {
            shown.source = Some(path.display().to_string());
            shown.name = name.map(str::to_owned);
            shown.driver = Some(driver.to_owned());
            MountType::Volume
        }
        ShownSource::Tmpfs => MountType::Tmpfs,
    };
    MountPoint { typ: Some(kind.to_string()), ..shown }
}

//! The configuration and state of a standalone container, as they are stored in `container.json`.

use serde::{Deserialize, Serialize};
use shoal_cluster::TaskOrder;

use super::Error;
use super::mounts::MountPoint;
use crate::container::config::{ContainerConfig, HostConfig};
use crate::container::logs::LogOptions;
use crate::container::signal::signal_or_default;
use crate::container::{Settings, State};

/// The name of the record in a container's directory. The container exists once this file does.
pub(super) const FILE: &str = "container.json";
/// The name of a marker that permits deleting the container without a readable record, because it
/// [is disposable](Record::is_disposable) or is being removed.
pub(super) const DISPOSABLE: &str = "disposable";
/// The directory with the writable layer and the log.
pub(super) const STORAGE: &str = "storage";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Record {
    /// The name without a leading slash.
    pub name: String,
    /// Milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The digest of the image's configuration.
    pub image_id: String,
    /// The client's configuration, merged with the image's.
    pub config: ContainerConfig,
    pub host: HostConfig,
    pub mounts: Vec<MountPoint>,
    /// Names the secrets and configs of a container that was created with `shoal run --like`.
    pub like: Option<TaskOrder>,
    pub state: State,
}

impl Record {
    pub(super) fn settings(&self) -> Settings {
        Settings {
            name: self.name.clone(),
            image_name: self.config.image.clone(),
            image_id: self.image_id.clone(),
            config: self.config.clone(),
            host: self.host.clone(),
        }
    }

    /// Returns `true` if the container's creation and removal need no sync, because a power cut may lose its record.
    ///
    /// A container with `--rm` is removed at the next boot, so the result is the same whether its record is intact,
    /// damaged or missing. Anonymous volumes are the exception: only the record says that they must be removed too.
    pub(super) fn is_disposable(&self) -> bool {
        self.host.auto_remove && !self.mounts.iter().any(MountPoint::is_anonymous_volume)
    }

    pub fn log_options(&self) -> Result<LogOptions, Error> {
        LogOptions::of_config(&self.host.log_config).map_err(Error::Invalid)
    }

    pub(super) fn stop_signal(&self) -> i32 {
        signal_or_default(Some(&self.config.stop_signal))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::container::description::Description;

    /// Files in the format of release 0.2.0, each with the `Config` and `HostConfig` that `docker inspect` showed.
    const FILES: [(&str, &str); 2] = [
        (include_str!("testdata/bare-container.json"), include_str!("testdata/bare-inspect.json")),
        (include_str!("testdata/full-container.json"), include_str!("testdata/full-inspect.json")),
    ];

    fn assert_contains(whole: &Value, part: &Value, path: &str) {
        let Some(fields) = part.as_object().filter(|fields| !fields.is_empty()) else {
            return assert_eq!(whole, part, "{path}");
        };
        for (name, value) in fields {
            assert_contains(&whole[name], value, &format!("{path}/{name}"));
        }
    }

    #[test]
    fn stored_fields_are_written_back() {
        for (file, _) in FILES {
            let record: Record = serde_json::from_str(file).unwrap();
            assert_contains(&json!(record), &serde_json::from_str(file).unwrap(), "");
        }
    }

    #[test]
    fn stored_containers_are_shown_as_before() {
        for (file, expected) in FILES {
            let record: Record = serde_json::from_str(file).unwrap();
            let description = Description { settings: record.settings(), ..Description::default() };
            let shown = json!(description.into_inspection(Vec::new()));

            let expected: Value = serde_json::from_str(expected).unwrap();
            assert_eq!(shown["Config"], expected["Config"]);
            assert_eq!(shown["HostConfig"], expected["HostConfig"]);
        }
    }
}

//! The container model that tasks and standalone containers share.
//!
//! An owner (the executor or the standalone engine) writes a container's options as [`Settings`], completes them with
//! [`ContainerConfig::merge_image`], and converts them to the runtime's spec. The API shows them through a
//! [`description::Description`]. Each owner adds its own mounts and networks, and has its own restart rules.
//!
//! Other intended differences between the owners are arguments: `spec::Defaults` and `health::Schedule`.

pub mod cdi;
pub mod config;
pub mod description;
pub mod docker_paths;
pub mod health;
mod image;
pub mod logs;
pub mod oom;
pub(crate) mod resolver;
pub(crate) mod resources;
pub(crate) mod security;
pub mod signal;
pub(crate) mod spec;
mod state;
pub(crate) mod template;

use serde::{Deserialize, Serialize};

use self::config::{ContainerConfig, HostConfig};
pub use self::state::{State, Status};

/// The resolved configuration of a container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Settings {
    /// The name without a leading slash.
    pub name: String,
    /// The image's name in lists and logs. For a task, it omits the digest to which the service is pinned.
    pub image_name: String,
    /// The digest of the image's configuration.
    pub image_id: String,
    pub config: ContainerConfig,
    pub host: HostConfig,
}

/// A container cannot run with its settings.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Unsupported(String),
}

/// Returns a text field of Docker's API, in which an empty string means that the field is not set.
pub(crate) fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

/// Sets a text field, unless it is already set.
pub(crate) fn set_default(field: &mut String, default: Option<&str>) {
    if field.is_empty() {
        field.push_str(default.unwrap_or_default());
    }
}

/// Returns `true` if a list is missing or empty.
pub(crate) fn is_empty<T>(list: &Option<Vec<T>>) -> bool {
    list.as_ref().is_none_or(Vec::is_empty)
}

/// Returns a number if it is set. In Docker's API, zero and negative numbers mean "no limit" or "the default".
pub(crate) fn positive(number: i64) -> Option<u64> {
    (number > 0).then_some(number.unsigned_abs())
}

/// Converts a size, a count or a duration to the number type of Docker's API.
pub fn signed(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

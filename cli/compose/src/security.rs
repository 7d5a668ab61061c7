//! Writes seccomp and AppArmor profiles into a container's spec, for the service flags and for Compose files.

use std::io;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bollard::models::{
    TaskSpecContainerSpec, TaskSpecContainerSpecPrivilegesAppArmor as AppArmor,
    TaskSpecContainerSpecPrivilegesAppArmorModeEnum as AppArmorMode, TaskSpecContainerSpecPrivilegesSeccomp as Seccomp,
    TaskSpecContainerSpecPrivilegesSeccompModeEnum as SeccompMode,
};
use shoal_api::services::APPARMOR;

/// The size limit of a profile's file. The profile is stored without its whitespace.
pub const PROFILE_BYTES_MAX: usize = 1024 * 1024;

/// Selects the seccomp filter: `default`, `unconfined`, or the path of a profile that `read` can read.
pub fn set_seccomp(
    container: &mut TaskSpecContainerSpec,
    value: &str,
    read: impl FnOnce(&Path, usize) -> io::Result<Vec<u8>>,
) -> Result<(), String> {
    container.privileges.get_or_insert_default().seccomp = match value {
        "default" | "builtin" => None,
        "unconfined" => Some(Seccomp { mode: Some(SeccompMode::UNCONFINED), profile: None }),
        path => {
            let bytes = read(Path::new(path), PROFILE_BYTES_MAX);
            let bytes = bytes.map_err(|error| format!("cannot read the seccomp profile {path}: {error}"))?;
            let profile: serde_json::Value = serde_json::from_slice(&bytes)
                .map_err(|error| format!("the seccomp profile {path} is not JSON: {error}"))?;
            Some(Seccomp { mode: Some(SeccompMode::CUSTOM), profile: Some(STANDARD.encode(profile.to_string())) })
        }
    };
    Ok(())
}

/// Selects the AppArmor profile: `default`, `unconfined`, or the name of a profile on the nodes.
pub fn set_apparmor(container: &mut TaskSpecContainerSpec, value: &str) {
    let is_default = matches!(value, "default" | "docker-default");
    container.privileges.get_or_insert_default().app_armor =
        is_default.then_some(AppArmor { mode: Some(AppArmorMode::DEFAULT) });

    let labels = container.labels.get_or_insert_default();
    labels.remove(APPARMOR);
    if !is_default && !matches!(value, "unconfined" | "disabled") {
        labels.insert(APPARMOR.to_owned(), value.to_owned());
    }
}

//! Converts a container's seccomp and AppArmor profiles between Docker's format and shoal's.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bollard::models::{
    TaskSpecContainerSpec, TaskSpecContainerSpecPrivileges as Privileges,
    TaskSpecContainerSpecPrivilegesAppArmor as DockerAppArmor,
    TaskSpecContainerSpecPrivilegesAppArmorModeEnum as AppArmorMode, TaskSpecContainerSpecPrivilegesSeccomp as Seccomp,
    TaskSpecContainerSpecPrivilegesSeccompModeEnum as SeccompMode,
};
use shoal_api::services::APPARMOR;
use shoal_cluster::intent::model::service::container::ContainerOptions;
use shoal_cluster::intent::model::service::runtime::AppArmor;

use crate::http::spec_error::AcceptError;

pub(super) fn is_unfiltered(privileges: &Privileges) -> bool {
    privileges.seccomp.as_ref().is_some_and(|seccomp| seccomp.mode == Some(SeccompMode::UNCONFINED))
}

/// Returns the custom seccomp profile. The runtime validates its contents.
pub(super) fn seccomp(privileges: &Privileges) -> Result<Option<String>, AcceptError> {
    let invalid = |reason: &str| AcceptError::Invalid { field: "Privileges.Seccomp", reason: reason.to_owned() };
    let Some(seccomp) = &privileges.seccomp else { return Ok(None) };
    let profile = seccomp.profile.as_deref().filter(|profile| !profile.is_empty());

    match (seccomp.mode == Some(SeccompMode::CUSTOM), profile) {
        (false, None) => Ok(None),
        (false, Some(_)) => Err(invalid("a Profile needs the Mode custom")),
        (true, None) => Err(invalid("the Mode custom needs a Profile")),
        (true, Some(encoded)) => {
            let text = BASE64_STANDARD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            text.map(Some).ok_or_else(|| invalid("the Profile must be JSON in base64"))
        }
    }
}

/// Returns the AppArmor confinement, and removes its label from `spec`.
pub(super) fn apparmor(
    spec: &mut TaskSpecContainerSpec,
    privileges: &Privileges,
) -> Result<Option<AppArmor>, AcceptError> {
    let label = spec.labels.as_mut().and_then(|labels| labels.remove(APPARMOR));
    match (label, privileges.app_armor.as_ref().and_then(|apparmor| apparmor.mode)) {
        (Some(_), Some(AppArmorMode::DISABLED)) => {
            let reason = format!("the label {APPARMOR} contradicts the AppArmor mode disabled");
            Err(AcceptError::Invalid { field: "ContainerSpec.Labels", reason })
        }
        (Some(name), _) => Ok(Some(AppArmor::Profile(name))),
        (None, Some(AppArmorMode::DEFAULT)) => Ok(Some(AppArmor::Default)),
        (None, Some(AppArmorMode::DISABLED)) => Ok(Some(AppArmor::Disabled)),
        (None, Some(AppArmorMode::EMPTY) | None) => Ok(None),
    }
}

/// Writes a container's profiles into Docker's spec.
pub(super) fn show(options: &ContainerOptions, shown: &mut TaskSpecContainerSpec) {
    let privileges = shown.privileges.get_or_insert_default();
    let profile = options.seccomp_profile.as_ref().map(|text| BASE64_STANDARD.encode(text));
    if options.unfiltered || profile.is_some() {
        let mode = if options.unfiltered { SeccompMode::UNCONFINED } else { SeccompMode::CUSTOM };
        privileges.seccomp = Some(Seccomp { mode: Some(mode), profile });
    }

    match &options.apparmor {
        None => {}
        Some(AppArmor::Default) => privileges.app_armor = Some(DockerAppArmor { mode: Some(AppArmorMode::DEFAULT) }),
        Some(AppArmor::Disabled) => privileges.app_armor = Some(DockerAppArmor { mode: Some(AppArmorMode::DISABLED) }),
        Some(AppArmor::Profile(name)) => {
            shown.labels.get_or_insert_default().insert(APPARMOR.to_owned(), name.clone());
        }
    }
}

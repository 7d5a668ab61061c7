//! Converts the options that change a container's isolation: privileges, devices and shared namespaces.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use shoal_containers::{AppArmor, ContainerSpec, Device, Namespace, Privileges};

use super::config::{CgroupnsMode, HostConfig};
use super::{SettingsError, non_empty};

/// How deep `--device DIRECTORY` looks for devices.
const DEVICE_DEPTH_MAX: usize = 4;

/// Applies all options except the namespaces of other containers, whose PIDs are known only at the start.
pub(super) fn apply(host: &HostConfig, apparmor: &AppArmor, spec: &mut ContainerSpec) -> Result<(), SettingsError> {
    spec.privileged = host.privileged;
    spec.unmasked = host.masked_paths.as_ref().is_some_and(Vec::is_empty);
    spec.privileges = Privileges {
        cap_add: host.cap_add.clone().unwrap_or_default(),
        cap_drop: host.cap_drop.clone().unwrap_or_default(),
        new_privileges: true,
        apparmor: if spec.privileged { AppArmor::Inherited } else { apparmor.clone() },
        ..Privileges::default()
    };
    for option in host.security_opt.iter().flatten() {
        apply_option(option, spec)?;
    }

    spec.device_rules = host.device_cgroup_rules.clone().unwrap_or_default();
    for mapping in host.devices.iter().flatten() {
        let source = mapping.path_on_host.as_str();
        let target = non_empty(&mapping.path_in_container).unwrap_or(source).to_owned();
        let access = non_empty(&mapping.cgroup_permissions).unwrap_or("rwm").to_owned();
        add_devices(Device { host: source.into(), target, access }, DEVICE_DEPTH_MAX, &mut spec.devices);
    }

    spec.namespaces.pid = namespace("PID", &host.pid_mode, &["container:"])?;
    spec.namespaces.ipc = namespace("IPC", &host.ipc_mode, &["container:", "private", "shareable", "none"])?;
    spec.namespaces.uts = namespace("UTS", &host.uts_mode, &[])?;
    if host.cgroupns_mode == CgroupnsMode::Host {
        spec.namespaces.cgroup = Namespace::Host;
    }
    Ok(())
}

/// Returns the container that a mode such as `container:ID` names.
pub(crate) fn joined(mode: &str) -> Option<&str> {
    mode.strip_prefix("container:")
}

fn namespace(kind: &str, mode: &str, others: &[&str]) -> Result<Namespace, SettingsError> {
    match mode.split_inclusive(':').next() {
        Some("host") => Ok(Namespace::Host),
        Some(mode) if !others.contains(&mode) => {
            Err(SettingsError::Invalid(format!("invalid {kind} mode: {mode:.200}")))
        }
        Some(_) | None => Ok(Namespace::Private),
    }
}

fn apply_option(option: &str, spec: &mut ContainerSpec) -> Result<(), SettingsError> {
    let privileges = &mut spec.privileges;
    match option.split_once(['=', ':']).unwrap_or((option, "")) {
        ("no-new-privileges", "" | "true" | "1") => privileges.new_privileges = false,
        ("no-new-privileges", "false" | "0") => privileges.new_privileges = true,
        ("seccomp", "unconfined") => privileges.unfiltered = true,
        ("seccomp", "builtin") | ("label", "disable") => {}
        ("seccomp", profile) => privileges.seccomp_profile = Some(profile.to_owned()),
        ("apparmor", "unconfined") => privileges.apparmor = AppArmor::Inherited,
        ("apparmor", "docker-default") => privileges.apparmor = AppArmor::BuiltIn,
        ("apparmor", profile) => privileges.apparmor = AppArmor::Named(profile.to_owned()),
        ("systempaths", "unconfined") => spec.unmasked = true,
        ("label", _) => {
            return Err(SettingsError::Unsupported(
                "shoal does not support SELinux labels: remove the option".to_owned(),
            ));
        }
        _ => return Err(SettingsError::Invalid(format!("invalid --security-opt: {option:.200}"))),
    }
    Ok(())
}

/// Adds a device, or all devices in a directory such as `/dev/dri`.
fn add_devices(device: Device, depth: usize, devices: &mut Vec<Device>) {
    if !(device.host.starts_with("/dev") && device.host.is_dir()) {
        devices.push(device);
        return;
    }

    for entry in fs::read_dir(&device.host).into_iter().flatten().flatten() {
        let Ok(kind) = entry.file_type() else { continue };
        if kind.is_char_device() || kind.is_block_device() || kind.is_dir() && depth > 1 {
            let target = Path::new(&device.target).join(entry.file_name()).display().to_string();
            add_devices(Device { host: entry.path(), target, access: device.access.clone() }, depth - 1, devices);
        }
    }
}

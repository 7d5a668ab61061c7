//! The `containerEdits` of a CDI spec file, and their effect on a container's spec.

use std::path::PathBuf;

use serde::Deserialize;
use shoal_containers::{ContainerSpec, Device, DeviceFile, Hook, HookStage, Mount, MountSource};

/// The changes that give a container access to a device.
///
/// An unknown kind of change, such as `netDevices`, is an error, because the device would not work without it.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(super) struct Edits {
    env: Vec<String>,
    device_nodes: Vec<DeviceNode>,
    mounts: Vec<BindMount>,
    hooks: Vec<NamedHook>,
    additional_gids: Vec<u32>,
}

/// The type and the numbers are taken from the host's node, because the numbers can change at every boot.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct DeviceNode {
    path: String,
    host_path: Option<String>,
    permissions: Option<String>,
    /// Without an owner in the file, the node belongs to the container's user, as in CDI's reference library.
    uid: Option<u32>,
    gid: Option<u32>,
    file_mode: Option<u32>,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct BindMount {
    host_path: PathBuf,
    container_path: String,
    #[serde(default, rename = "type")]
    kind: String,
    #[serde(default)]
    options: Vec<String>,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct NamedHook {
    hook_name: String,
    path: PathBuf,
    #[serde(default)]
    args: Vec<String>,
    #[serde(default)]
    env: Vec<String>,
    timeout: Option<u32>,
}

impl Edits {
    pub(super) fn node_count(&self) -> usize {
        self.device_nodes.len()
    }

    /// Returns `true` if these edits give access to the hardware of `other`.
    pub(super) fn includes(&self, other: &Self) -> bool {
        if other.device_nodes.is_empty() {
            return self == other;
        }
        other.device_nodes.iter().all(|node| self.device_nodes.contains(node))
    }

    /// Applies the edits. They replace the container's own variables, devices and mounts with the same name or path.
    pub(super) fn apply(&self, spec: &mut ContainerSpec) -> Result<(), String> {
        spec.env.extend(self.env.iter().cloned());
        // The specification excludes root's group.
        spec.groups.extend(self.additional_gids.iter().filter(|gid| **gid != 0).map(u32::to_string));

        for node in &self.device_nodes {
            let access = node.permissions.clone().filter(|text| !text.is_empty()).unwrap_or_else(|| "rwm".to_owned());
            spec.devices.retain(|device| device.target != node.path);
            spec.devices.push(Device { host: node.on_host().into(), target: node.path.clone(), access });
            let file = DeviceFile { mode: node.file_mode, uid: node.uid, gid: node.gid };
            spec.device_files.insert(node.path.clone(), file);
            if node.uid.is_none() {
                spec.user_devices.push(node.path.clone());
            }
        }
        for mount in &self.mounts {
            mount.apply(spec)?;
        }
        for hook in &self.hooks {
            // A card that is requested under two names runs its hooks once.
            let hook = hook.convert()?;
            if !spec.hooks.contains(&hook) {
                spec.hooks.push(hook);
            }
        }
        Ok(())
    }
}

impl DeviceNode {
    fn on_host(&self) -> &str {
        self.host_path.as_deref().filter(|path| !path.is_empty()).unwrap_or(&self.path)
    }
}

impl PartialEq for DeviceNode {
    fn eq(&self, other: &Self) -> bool {
        self.path == other.path && self.on_host() == other.on_host()
    }
}

impl BindMount {
    fn apply(&self, spec: &mut ContainerSpec) -> Result<(), String> {
        let target = &self.container_path;
        if !matches!(self.kind.as_str(), "" | "none" | "bind") {
            return Err(format!("the mount at {target} has the type {}, but only bind mounts work", self.kind));
        }

        let mut source = MountSource::Bind(self.host_path.clone());
        let mut readonly = false;
        let mut flags = Vec::new();
        for option in &self.options {
            match option.as_str() {
                "bind" | "rbind" | "private" | "rprivate" | "rw" => {}
                "ro" | "rro" => readonly = true,
                "slave" | "rslave" => source = MountSource::BindSlave(self.host_path.clone()),
                "nosuid" | "nodev" | "noexec" | "noatime" | "relatime" => flags.push(option.clone()),
                _ => return Err(format!("the mount at {target} has the unsupported option {option}")),
            }
        }

        spec.mounts.retain(|mount| mount.target != *target);
        spec.shared_mounts.retain(|shared| shared != target);
        spec.subpaths.remove(target);
        spec.mounts.push(Mount { target: target.clone(), readonly, source });
        spec.bind_flags.insert(target.clone(), flags);
        Ok(())
    }
}

impl NamedHook {
    fn convert(&self) -> Result<Hook, String> {
        let stage = match self.hook_name.as_str() {
            "prestart" => HookStage::Prestart,
            "createRuntime" => HookStage::CreateRuntime,
            "createContainer" => HookStage::CreateContainer,
            "startContainer" => HookStage::StartContainer,
            "poststart" => HookStage::Poststart,
            other => return Err(format!("shoal does not support {other} hooks")),
        };

        let Self { path, args, env, timeout, hook_name: _ } = self;
        Ok(Hook { stage, path: path.clone(), args: args.clone(), env: env.clone(), timeout_s: *timeout })
    }
}

//! Reads the top-level `volumes` section and the mounts of services.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bollard::models::{
    Mount, MountBindOptions, MountBindOptionsPropagationEnum, MountTmpfsOptions, MountType, MountVolumeOptions,
    MountVolumeOptionsDriverConfig,
};

use super::ReadContext;
use super::external::Naming;
use super::tree::{ComposeError, Located, invalid};

/// The mount options for SELinux labels, which tasks never get, and for the file sharing of Docker Desktop.
const HARMLESS_OPTIONS: [&str; 6] = ["z", "Z", "cached", "delegated", "consistent", "consistency"];

/// A volume that the file declares.
#[derive(Debug)]
struct Volume {
    name: String,
    options: MountVolumeOptions,
}

/// The volumes of a file, by their names in the file.
#[derive(Debug)]
pub(super) struct Volumes(BTreeMap<String, Volume>);

impl Volumes {
    /// Reads the `volumes` section. An invalid entry gets a placeholder, so that references to it do not cause further
    /// errors.
    pub(super) fn read(
        section: Vec<(&str, Located<'_>)>,
        context: &ReadContext<'_>,
        errors: &mut Vec<ComposeError>,
    ) -> Self {
        let mut volumes = BTreeMap::new();
        for (name, at) in section {
            let volume = match volume(name, &at, context) {
                Ok(volume) => volume,
                Err(error) => {
                    errors.push(error);
                    Volume { name: name.to_owned(), options: MountVolumeOptions::default() }
                }
            };
            volumes.insert(name.to_owned(), volume);
        }
        Self(volumes)
    }

    /// Reads one item of a service's `volumes`.
    pub(super) fn mount(
        &self,
        at: &Located<'_>,
        context: &ReadContext<'_>,
        warnings: &mut Vec<String>,
        harmless: &mut BTreeSet<String>,
    ) -> Result<Mount, ComposeError> {
        let mut ignored = Vec::new();
        let mount = if at.is_map() { long(at, &mut ignored)? } else { short(at, &mut ignored)? };
        for option in ignored {
            // An unknown option may be a restriction, such as `noexec` or a misspelt `ro`.
            if !HARMLESS_OPTIONS.contains(&option.as_str()) && propagation(&option).is_none() {
                return Err(invalid(
                    at,
                    format!("the option {option:?} is not supported: remove it, or use ro or nocopy"),
                ));
            }
            harmless.insert(format!("the mount option `{option}`"));
        }

        if mount.typ == Some(MountType::BIND) {
            let is_in_project = project_path(at, context).is_some();
            let source = mount.source.as_deref().map(|source| on_node(source, context));
            let options = mount.bind_options.unwrap_or_default();
            if options.create_mountpoint == Some(true) && !is_in_project {
                let path = source.as_deref().unwrap_or_default();
                warnings.push(format!(
                    "bind mount {path}: `create_host_path` is ignored: the path must exist on each node"
                ));
            }
            // A node omits the default propagation. Do the same, so that an unchanged file does not cause an update.
            let propagation = options.propagation.filter(|kind| *kind != MountBindOptionsPropagationEnum::RPRIVATE);
            return Ok(Mount { source, bind_options: propagation.map(bind), ..mount });
        }

        let Some(MountType::VOLUME) = mount.typ else { return Ok(mount) };
        let Some(source) = mount.source.as_deref() else { return Ok(mount) };
        let Some(volume) = self.0.get(source) else {
            return Err(invalid(at, format!("the volume {source:?} is not declared in the section `volumes`")));
        };
        let given = mount.volume_options.unwrap_or_default();
        let options = MountVolumeOptions { no_copy: given.no_copy, subpath: given.subpath, ..volume.options.clone() };
        Ok(Mount { source: Some(volume.name.clone()), volume_options: Some(options), ..mount })
    }
}

/// Makes the source of a bind mount absolute. As in Docker, a relative path starts at the Compose file's directory,
/// and `~` is the home directory of the user who deploys.
fn on_node(source: &str, context: &ReadContext<'_>) -> String {
    let home = source.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with('/'));
    let home = home.and_then(|rest| Some(format!("{}{rest}", (context.variables)("HOME")?)));

    let path = home.as_deref().unwrap_or(source);
    // Docker sends an absolute path as it is written.
    if path.starts_with('/') && !path.split('/').any(|part| matches!(part, "." | "..")) {
        return path.to_owned();
    }
    shoal_api::paths::clean(&context.folder.join(path).display().to_string())
}

/// Returns the mount target of an item of a service's `volumes`, or `None` if the item is invalid.
pub(super) fn target(at: &Located<'_>) -> Option<String> {
    let read = if at.is_map() { long } else { short };
    read(at, &mut Vec::new()).ok()?.target
}

/// Returns the absolute source of an item of a service's `volumes`, if the item has a relative path.
pub(super) fn project_path(at: &Located<'_>, context: &ReadContext<'_>) -> Option<String> {
    let read = if at.is_map() { long } else { short };
    let mount = read(at, &mut Vec::new()).ok()?;
    let source = mount.source.filter(|source| mount.typ == Some(MountType::BIND) && !source.starts_with(['/', '~']))?;
    Some(on_node(&source, context))
}

/// Keeps only the last of several mounts at one target, as Compose does.
pub(super) fn last_per_target(mut mounts: Vec<Mount>, warnings: &mut Vec<String>) -> Vec<Mount> {
    let mut targets = BTreeSet::new();
    mounts.reverse();
    mounts.retain(|mount| {
        let target = shoal_api::paths::clean(mount.target.as_deref().unwrap_or_default());
        let is_last = targets.insert(target.clone());
        if !is_last {
            warnings.push(format!("mount {target}: the target is listed twice, so only its last mount is used"));
        }
        is_last
    });
    mounts.reverse();
    mounts
}

/// Returns `true` if a service's `volumes` has a mount at `/dev/shm`.
pub(super) fn covers_shared_memory(service: &Located<'_>) -> bool {
    let Some(Ok(volumes)) = service.get("volumes").map(|at| at.items()) else { return false };
    volumes.iter().filter_map(target).any(|path| shoal_api::paths::clean(&path) == "/dev/shm")
}

/// Returns the `/dev/shm` mount for `shm_size`.
pub(super) fn shared_memory(bytes: i64) -> Mount {
    Mount {
        target: Some("/dev/shm".to_owned()),
        typ: Some(MountType::TMPFS),
        tmpfs_options: Some(MountTmpfsOptions { size_bytes: Some(bytes), ..MountTmpfsOptions::default() }),
        ..Mount::default()
    }
}

/// Reads one item of a service's `tmpfs`.
pub(super) fn tmpfs(at: &Located<'_>) -> Result<Mount, ComposeError> {
    let text = at.text()?;
    let (target, options) = text.split_once(':').unwrap_or((&text, ""));
    let mut tmpfs = MountTmpfsOptions::default();
    let mut read_only = None;
    let mut owner = [0_u32; 2];
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option.split_once('=') {
            // These options are the defaults.
            None if ["rw", "noexec", "nosuid", "nodev"].contains(&option) => {}
            None if option == "ro" => read_only = Some(true),
            Some(("size", size)) => {
                let bytes = shoal_api::units::parse_memory(size).map_err(|reason| invalid(at, reason))?;
                tmpfs.size_bytes = Some(bytes);
            }
            Some(("mode", mode)) => {
                let mode =
                    i64::from_str_radix(mode, 8).map_err(|_| invalid(at, "expected a file mode such as 1777"))?;
                tmpfs.mode = Some(mode);
            }
            Some((name @ ("uid" | "gid"), id)) => {
                let id = id.parse().map_err(|_| invalid(at, format!("expected a number after {name}=")))?;
                owner[usize::from(name == "gid")] = id;
            }
            Some(_) | None => {
                let reason = format!("the option {option:?} is not supported: use size, mode, uid, gid or ro");
                return Err(invalid(at, reason));
            }
        }
    }

    // A node returns both IDs or neither. Do the same, so that an unchanged file does not cause an update.
    if owner != [0, 0] {
        let options = ["uid", "gid"].into_iter().zip(owner).map(|(name, id)| vec![name.to_owned(), id.to_string()]);
        tmpfs.options = Some(options.collect());
    }

    Ok(Mount {
        target: Some(target.to_owned()),
        typ: Some(MountType::TMPFS),
        read_only,
        tmpfs_options: Some(tmpfs),
        ..Mount::default()
    })
}

/// Reads the short syntax, `[SOURCE:]TARGET[:OPTIONS]`. Options that are not applied are added to `ignored`.
fn short(at: &Located<'_>, ignored: &mut Vec<String>) -> Result<Mount, ComposeError> {
    let text = at.text()?;
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts[..] {
        [target] => (None, target, ""),
        [source, target] => (Some(source), target, ""),
        [source, target, options] => (Some(source), target, options),
        _ => return Err(invalid(at, "expected [SOURCE:]TARGET[:ro]")),
    };
    if !target.starts_with('/') {
        return Err(invalid(at, format!("the target {target:?} is not an absolute path")));
    }

    let is_path = source.is_some_and(|source| source.starts_with(['/', '.', '~']));
    let mut mount = Mount {
        target: Some(target.to_owned()),
        source: source.map(str::to_owned),
        typ: Some(if is_path { MountType::BIND } else { MountType::VOLUME }),
        ..Mount::default()
    };

    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => mount.read_only = Some(true),
            "rw" => mount.read_only = None,
            "nocopy" => {
                mount.volume_options =
                    Some(MountVolumeOptions { no_copy: Some(true), ..MountVolumeOptions::default() });
            }
            other => match propagation(other) {
                Some(propagation) if is_path => mount.bind_options = Some(bind(propagation)),
                Some(_) | None => ignored.push(other.to_owned()),
            },
        }
    }
    Ok(mount)
}

fn long(at: &Located<'_>, ignored: &mut Vec<String>) -> Result<Mount, ComposeError> {
    let mut mount = Mount::default();
    for (key, at) in at.entries()? {
        match key {
            "type" => {
                mount.typ = Some(match at.text()?.as_str() {
                    "volume" => MountType::VOLUME,
                    "bind" => MountType::BIND,
                    "tmpfs" => MountType::TMPFS,
                    other => {
                        return Err(invalid(&at, format!("{other:?} is not supported: use volume, bind or tmpfs")));
                    }
                });
            }
            "source" => mount.source = Some(at.text()?),
            "target" => mount.target = Some(at.text()?),
            "read_only" => mount.read_only = Some(at.boolean()?),
            "consistency" => ignored.push(key.to_owned()),
            "bind" => mount.bind_options = Some(bind_options(&at)?),
            "volume" => mount.volume_options = Some(volume_options(&at)?),
            "tmpfs" => mount.tmpfs_options = Some(tmpfs_options(&at)?),
            _ => return Err(at.unknown()),
        }
    }

    if mount.typ.is_none() {
        return Err(invalid(at, "expected a key `type`"));
    }
    if mount.target.is_none() {
        return Err(invalid(at, "expected a key `target`"));
    }
    Ok(mount)
}

fn bind_options(at: &Located<'_>) -> Result<MountBindOptions, ComposeError> {
    let mut options = MountBindOptions::default();
    for (key, at) in at.entries()? {
        match key {
            "propagation" => {
                let word = at.text()?;
                let known = propagation(&word);
                options.propagation = Some(known.ok_or_else(|| {
                    invalid(&at, format!("{word:?} is not supported: use rprivate, rslave or rshared"))
                })?);
            }
            "create_host_path" => options.create_mountpoint = Some(at.boolean()?),
            _ => return Err(at.unknown()),
        }
    }
    Ok(options)
}

fn volume_options(at: &Located<'_>) -> Result<MountVolumeOptions, ComposeError> {
    let mut options = MountVolumeOptions::default();
    for (key, at) in at.entries()? {
        match key {
            "nocopy" => options.no_copy = Some(at.boolean()?),
            "subpath" => options.subpath = Some(at.text()?),
            _ => return Err(at.unknown()),
        }
    }
    Ok(options)
}

fn tmpfs_options(at: &Located<'_>) -> Result<MountTmpfsOptions, ComposeError> {
    let mut options = MountTmpfsOptions::default();
    for (key, at) in at.entries()? {
        match key {
            "size" => options.size_bytes = Some(at.bytes()?),
            "mode" => options.mode = Some(i64::from(at.mode()?)),
            _ => return Err(at.unknown()),
        }
    }
    Ok(options)
}

fn bind(propagation: MountBindOptionsPropagationEnum) -> MountBindOptions {
    MountBindOptions { propagation: Some(propagation), ..MountBindOptions::default() }
}

fn propagation(word: &str) -> Option<MountBindOptionsPropagationEnum> {
    match word {
        "private" => Some(MountBindOptionsPropagationEnum::PRIVATE),
        "rprivate" => Some(MountBindOptionsPropagationEnum::RPRIVATE),
        "shared" => Some(MountBindOptionsPropagationEnum::SHARED),
        "rshared" => Some(MountBindOptionsPropagationEnum::RSHARED),
        "slave" => Some(MountBindOptionsPropagationEnum::SLAVE),
        "rslave" => Some(MountBindOptionsPropagationEnum::RSLAVE),
        _ => None,
    }
}

fn volume(name: &str, at: &Located<'_>, context: &ReadContext<'_>) -> Result<Volume, ComposeError> {
    let mut naming = Naming::default();
    let mut labels = HashMap::new();
    let mut plugin = None;
    let mut driver_options: HashMap<String, String> = HashMap::new();
    for (key, at) in at.entries()? {
        match key {
            "driver" => plugin = Some(at.text()?).filter(|name| !["local", ""].contains(&name.as_str())),
            "driver_opts" => driver_options = at.labels()?,
            "labels" => labels = at.labels()?,
            _ if naming.read_key(key, &at)? => {}
            _ => return Err(at.unknown()),
        }
    }

    if let Some(device) = driver_options.get_mut("device").filter(|path| plugin.is_none() && path.starts_with('.')) {
        *device = on_node(device, context);
    }

    let driver_options = Some(driver_options).filter(|options| !options.is_empty());
    let driver = plugin.or_else(|| driver_options.is_some().then(|| "local".to_owned()));
    let options = MountVolumeOptions {
        labels: (!naming.external).then(|| context.labelled(labels)),
        driver_config: driver.map(|name| MountVolumeOptionsDriverConfig { name: Some(name), options: driver_options }),
        ..MountVolumeOptions::default()
    };
    Ok(Volume { name: naming.resolve(name, context), options })
}

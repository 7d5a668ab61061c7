//! Validates the mounts of a create request, and decides which mount applies at each target. It has no side effects.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use shoal_cluster::intent::model::service::container::VolumeName;

use super::point::{Bind, MountPoint, Source, Volume};
use super::tmpfs;
use crate::container::config::{
    BindOptions, ContainerConfig, DriverConfig, HostConfig, Mount, MountType, Propagation, TmpfsOptions, VolumeOptions,
};
use crate::standalone::Error;
use crate::volumes::driver::Driver;
use crate::volumes::local::{ANONYMOUS_LABEL, Wanted, anonymous_name};

/// The maximum number of mounts of one container.
const MOUNTS_MAX: usize = 1_000;
const PATH_BYTES_MAX: usize = 4_095;

/// A mount, and the volume that must be found or created for it.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) point: MountPoint,
    pub(super) wanted: Option<Wanted>,
}

impl From<MountPoint> for Request {
    fn from(point: MountPoint) -> Self {
        Self { point, wanted: None }
    }
}

/// Returns a container's mounts, sorted by target.
///
/// Explicit mounts replace inherited mounts, and both replace the anonymous volumes in `config`.
pub(super) fn requests(
    config: &ContainerConfig,
    host: &HostConfig,
    inherited: Vec<(Vec<MountPoint>, Option<bool>)>,
) -> Result<Vec<Request>, Error> {
    let driver = host.volume_driver.as_str();
    let binds = host.binds.iter().flatten().map(|text| short(text, driver).map_err(invalid(text)));
    let mounts = host.mounts.iter().flatten().map(|mount| {
        check_supported(mount)?;
        long(mount).map_err(invalid(&mount.target))
    });
    let in_memory = host.tmpfs.iter().flatten().map(|(path, options)| {
        target(path).and_then(|target| tmpfs::parse(target, options, false)).map(Request::from).map_err(invalid(path))
    });

    let mut by_target = BTreeMap::new();
    for request in binds.chain(mounts).chain(in_memory) {
        let request = request?;
        if by_target.contains_key(&request.point.target) {
            return Err(Error::Invalid(format!("Duplicate mount point: {}", request.point.target)));
        }
        add(&mut by_target, request)?;
    }

    for (points, is_read_only) in inherited.into_iter().rev() {
        for mut point in points.into_iter().filter(MountPoint::is_listed) {
            point.is_read_only |= is_read_only == Some(true);
            point.mode.clear();
            if let Source::Volume(volume) = &mut point.source {
                volume.copies = false;
            }
            add(&mut by_target, point.into())?;
        }
    }

    for path in config.volumes.keys() {
        // Some images declare volumes with relative paths.
        let request = target(&format!("/{path}")).and_then(|target| volume(target, "", with_driver(driver)));
        add(&mut by_target, request.map_err(invalid(path))?)?;
    }
    Ok(by_target.into_values().collect())
}

/// Adds a mount unless its target is taken.
fn add(by_target: &mut BTreeMap<String, Request>, request: Request) -> Result<(), Error> {
    by_target.entry(request.point.target.clone()).or_insert(request);
    if by_target.len() > MOUNTS_MAX {
        return Err(Error::Invalid(format!("a container can have at most {MOUNTS_MAX} mounts")));
    }
    Ok(())
}

fn invalid(text: &str) -> impl FnOnce(String) -> Error {
    move |reason| Error::Invalid(format!("invalid mount config {}: {reason}", quote(text)))
}

fn quote(text: &str) -> String {
    format!("{:?}", format!("{text:.200}"))
}

/// Parses the syntax of `--volume`: `[SOURCE:]TARGET[:OPTIONS]`.
fn short(text: &str, driver: &str) -> Result<Request, String> {
    let parts: Vec<&str> = text.splitn(4, ':').collect();
    let (source, path, mode) = match parts[..] {
        [path] => ("", path, ""),
        [source, path] if !source.is_empty() => (source, path, ""),
        [source, path, mode] if !source.is_empty() => (source, path, mode),
        _ => return Err("expected [SOURCE:]TARGET[:OPTIONS]".to_owned()),
    };

    let is_bind = source.starts_with('/');
    let mut chosen = BTreeMap::new();
    for option in mode.split(',').filter(|_| !mode.is_empty()) {
        let group = match option {
            "ro" | "rw" => "access",
            "z" | "Z" => "label",
            "consistent" | "cached" | "delegated" => "consistency",
            "nocopy" if !is_bind => "copy",
            "private" | "rprivate" | "slave" | "rslave" | "shared" | "rshared" if is_bind => "propagation",
            _ => return Err(format!("invalid mode: {} is not an option of this type of mount", quote(option))),
        };
        if let Some(earlier) = chosen.insert(group, option) {
            return Err(format!("invalid mode: {option} cannot be combined with {earlier}"));
        }
    }

    let mut request = if is_bind {
        let propagation = chosen.get("propagation").and_then(|&text| serde_json::from_value(text.into()).ok());
        let options = BindOptions { propagation, create_mountpoint: Some(true), ..Default::default() };
        bind(target(path)?, source, &options)?
    } else {
        let options = VolumeOptions { no_copy: Some(chosen.contains_key("copy")), ..with_driver(driver) };
        volume(target(path)?, source, options)?
    };

    request.point.is_read_only = chosen.get("access") == Some(&"ro");
    if !mode.is_empty() {
        request.point.mode = mode.to_owned();
    }
    Ok(request)
}

fn check_supported(mount: &Mount) -> Result<(), Error> {
    let bind = mount.bind_options.clone().unwrap_or_default();
    let feature = match mount.kind {
        Some(kind @ (MountType::Cluster | MountType::Image | MountType::Npipe)) => format!("the mount type {kind}"),
        _ if bind.non_recursive == Some(true) => "BindOptions.NonRecursive".to_owned(),
        _ if bind.read_only_non_recursive == Some(true) => "BindOptions.ReadOnlyNonRecursive".to_owned(),
        _ => return Ok(()),
    };
    Err(Error::Unsupported(format!("{feature} is not supported")))
}

/// Parses the structure that `--mount` sends.
fn long(mount: &Mount) -> Result<Request, String> {
    let kind = mount.kind.ok_or("Type must be bind, volume or tmpfs")?;
    for (field, is_set, owner) in [
        ("BindOptions", mount.bind_options.is_some(), MountType::Bind),
        ("VolumeOptions", mount.volume_options.is_some(), MountType::Volume),
        ("TmpfsOptions", mount.tmpfs_options.is_some(), MountType::Tmpfs),
        ("ImageOptions", mount.image_options.is_some(), MountType::Image),
    ] {
        if is_set && kind != owner {
            return Err(format!("a {kind} mount cannot have {field}"));
        }
    }

    let target = target(&mount.target)?;
    let source = mount.source.as_deref().unwrap_or_default();
    let mut request = match kind {
        MountType::Bind => bind(target, source, &mount.bind_options.clone().unwrap_or_default())?,
        MountType::Volume => volume(target, source, mount.volume_options.clone().unwrap_or_default())?,
        _ if !source.is_empty() => return Err("a tmpfs mount cannot have a Source".to_owned()),
        _ => tmpfs::parse(target, &tmpfs_text(mount.tmpfs_options.clone().unwrap_or_default()), true)?.into(),
    };

    request.point.is_read_only |= mount.read_only == Some(true);
    Ok(request)
}

/// Converts the options of `--mount type=tmpfs` to the syntax of `--tmpfs`.
fn tmpfs_text(options: TmpfsOptions) -> String {
    /// Go clients can express the sticky bit with this bit of `os.FileMode`.
    const GO_STICKY: i64 = 1 << 20;

    let unix_mode = |mode: i64| if mode & GO_STICKY == 0 { mode } else { (mode ^ GO_STICKY) | 0o1000 };
    let size = options.size_bytes.filter(|size| *size != 0).map(|size| format!("size={size}"));
    let mode = options.mode.filter(|mode| *mode != 0).map(|mode| format!("mode={:o}", unix_mode(mode)));
    let others = options.options.into_iter().flatten().map(|pair| pair.join("="));
    others.chain(size).chain(mode).collect::<Vec<String>>().join(",")
}

fn bind(target: String, source: &str, options: &BindOptions) -> Result<Request, String> {
    let source = Source::Bind(Bind {
        path: normalize("source", source)?.into(),
        propagation: options.propagation.filter(|mode| *mode != Propagation::Unset).unwrap_or(Propagation::Rprivate),
        creates_source: options.create_mountpoint == Some(true),
    });
    Ok(MountPoint { target, is_read_only: false, mode: String::new(), source }.into())
}

fn with_driver(name: &str) -> VolumeOptions {
    let driver = DriverConfig { name: Some(name.to_owned()), options: None };
    VolumeOptions { driver_config: Some(driver), ..Default::default() }
}

/// Returns the mount of a volume, which is anonymous if `source` is empty. Its driver and path are filled in later.
fn volume(target: String, source: &str, options: VolumeOptions) -> Result<Request, String> {
    let is_anonymous = source.is_empty();
    let mut labels: BTreeMap<String, String> = options.labels.unwrap_or_default();
    let name = if is_anonymous {
        labels.insert(ANONYMOUS_LABEL.to_owned(), String::new());
        anonymous_name()
    } else {
        VolumeName::new(source).map_err(|error| error.to_string())?
    };

    let subpath = options.subpath.filter(|subpath| !subpath.is_empty());
    if subpath.as_deref().is_some_and(|subpath| is_anonymous || !stays_inside(subpath)) {
        return Err("a subpath must be a relative path inside a named volume".to_owned());
    }

    let config = options.driver_config.unwrap_or_default();
    let driver = Driver::parse(&name, &config.name.unwrap_or_default(), config.options.unwrap_or_default())?;
    let wanted = Wanted { name: name.clone(), driver, labels, owner: None };

    let copies = options.no_copy != Some(true);
    let volume = Volume { name, driver: Driver::Directory, path: PathBuf::new(), is_anonymous, copies, subpath };
    // Docker shows this mode for a named volume without options.
    let mode = if is_anonymous { "" } else { "z" }.to_owned();
    let point = MountPoint { target, is_read_only: false, mode, source: Source::Volume(volume) };
    Ok(Request { point, wanted: Some(wanted) })
}

fn stays_inside(subpath: &str) -> bool {
    let is_plain = |part| matches!(part, Component::Normal(_) | Component::CurDir);
    subpath.len() <= PATH_BYTES_MAX && !subpath.contains('\0') && Path::new(subpath).components().all(is_plain)
}

fn target(path: &str) -> Result<String, String> {
    let target = normalize("target", path)?;
    if target == "/" || Path::new(&target).starts_with("/proc") {
        return Err("the target cannot be / or a path in /proc".to_owned());
    }
    Ok(target)
}

/// Removes `.`, `..` and extra slashes from an absolute path, without following links.
fn normalize(what: &str, path: &str) -> Result<String, String> {
    if !path.starts_with('/') {
        return Err(format!("the {what} {} is not an absolute path", quote(path)));
    }
    if path.len() > PATH_BYTES_MAX || path.contains('\0') {
        return Err(format!("the {what} is longer than {PATH_BYTES_MAX} bytes or contains a NUL byte"));
    }

    Ok(shoal_api::paths::clean(path))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn points(volumes: &[&str], host: Value, inherited: Vec<MountPoint>) -> Result<Vec<MountPoint>, Error> {
        let volumes = volumes.iter().map(|path| (path.to_string(), Default::default())).collect();
        let config = ContainerConfig { volumes, ..Default::default() };
        let requests = requests(&config, &serde_json::from_value(host).unwrap(), vec![(inherited, Some(true))])?;
        Ok(requests.into_iter().map(|request| request.point).collect())
    }

    #[test]
    fn explicit_mounts_take_precedence() {
        let host = json!({ "Binds": ["one:/a", "two:/b"], "Tmpfs": { "/t": "" } });
        let inherited = points(&[], host, Vec::new()).unwrap();
        let points = points(&["/a/", "/b", "c"], json!({ "Binds": ["/srv/:/x/../a:rslave"] }), inherited).unwrap();

        assert_eq!(points.iter().map(|point| point.target.as_str()).collect::<Vec<_>>(), ["/a", "/b", "/c"]);
        assert!(points[0].show().source.unwrap() == "/srv" && points[0].show().propagation.unwrap() == "rslave");
        assert!(points[1].show().name.unwrap() == "two" && points[1].is_read_only);
        assert!(points[2].volume().unwrap().is_anonymous);
        assert_eq!(serde_json::from_value::<Vec<MountPoint>>(json!(points)).unwrap(), points);
    }

    #[test]
    fn invalid_mounts_are_rejected() {
        let many: Vec<String> = (0..=MOUNTS_MAX).map(|number| format!("/a:/{number}")).collect();
        let subpath = json!({ "Type": "volume", "Source": "vv", "Target": "/a", "VolumeOptions": { "Subpath": ".." } });
        for (host, expected) in [
            (json!({ "Binds": [":/a"] }), "expected [SOURCE:]"),
            (json!({ "Binds": ["/a:/b:ro:z"] }), "expected [SOURCE:]"),
            (json!({ "Binds": ["/a:ro"] }), "not an absolute path"),
            (json!({ "Binds": ["/a:/b/.."] }), "cannot be /"),
            (json!({ "Binds": ["../a:/b"] }), "not a valid name"),
            (json!({ "Binds": ["/a:/b:ro,rw"] }), "cannot be combined"),
            (json!({ "Binds": ["/a:/b:nocopy"] }), "invalid mode"),
            (json!({ "Binds": ["/a:/b"], "Tmpfs": { "/b/": "" } }), "Duplicate mount point"),
            (json!({ "Binds": many }), "at most"),
            (json!({ "Tmpfs": { "/a": "bind" } }), "invalid tmpfs option"),
            (json!({ "Tmpfs": { "/a": "mode=9" } }), "invalid tmpfs option"),
            (json!({ "Mounts": [{ "Type": "tmpfs", "Target": "/a", "BindOptions": {} }] }), "cannot have BindOptions"),
            (json!({ "Mounts": [{ "Type": "npipe", "Target": "/a" }] }), "npipe is not supported"),
            (json!({ "Mounts": [subpath] }), "inside a named volume"),
        ] {
            let error = points(&[], host, Vec::new()).unwrap_err().to_string();
            assert!(error.contains(expected), "{expected}: {error}");
        }
    }
}

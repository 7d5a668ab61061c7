//! Parses the value of `--mount`.

use bollard::models::{
    Mount, MountBindOptions, MountBindOptionsPropagationEnum as Propagation, MountTmpfsOptions, MountType,
    MountVolumeOptions, MountVolumeOptionsDriverConfig,
};
use shoal_api::units::parse_memory;

use super::fields::Fields;
use super::options::labels;

/// Parses Docker's `type=…,source=…,target=…` syntax. Options that shoal does not support are passed on, so that the
/// node returns an error that names them.
pub(in crate::commands) fn parse(text: &str) -> anyhow::Result<Mount> {
    let mut mount = Mount { typ: Some(MountType::VOLUME), ..Mount::default() };
    let fields = Fields::new("--mount", text)?;
    for field in fields.iter() {
        let value = || field.value();
        let invalid = || field.invalid();
        match field.key.as_str() {
            "type" => mount.typ = Some(kind(value()?).ok_or_else(invalid)?),
            "source" | "src" => mount.source = Some(value()?.to_owned()),
            "target" | "dst" | "destination" => mount.target = Some(value()?.to_owned()),
            "readonly" | "ro" => mount.read_only = Some(field.flag()?),
            "consistency" => mount.consistency = Some(value()?.to_owned()),
            "bind-propagation" => {
                bind(&mut mount).propagation = Some(value()?.parse::<Propagation>().map_err(|_| invalid())?)
            }
            "bind-nonrecursive" => bind(&mut mount).non_recursive = Some(field.flag()?),
            "bind-recursive" => match value()? {
                "enabled" => {}
                "disabled" => bind(&mut mount).non_recursive = Some(true),
                "writable" => bind(&mut mount).read_only_non_recursive = Some(true),
                "readonly" => bind(&mut mount).read_only_force_recursive = Some(true),
                _ => return Err(invalid()),
            },
            "volume-nocopy" => volume(&mut mount).no_copy = Some(field.flag()?),
            "volume-subpath" => volume(&mut mount).subpath = Some(value()?.to_owned()),
            "volume-label" => volume(&mut mount).labels.get_or_insert_default().extend(labels(&[value()?.to_owned()])),
            "volume-driver" => driver(&mut mount).name = Some(value()?.to_owned()),
            "volume-opt" => driver(&mut mount).options.get_or_insert_default().extend(labels(&[value()?.to_owned()])),
            "tmpfs-size" => tmpfs(&mut mount).size_bytes = Some(parse_memory(value()?).map_err(anyhow::Error::msg)?),
            "tmpfs-mode" => tmpfs(&mut mount).mode = Some(i64::from_str_radix(value()?, 8).map_err(|_| invalid())?),
            _ => return Err(field.unknown()),
        }
    }

    anyhow::ensure!(mount.target.is_some(), fields.invalid("the target is missing, add target=/PATH"));
    Ok(mount)
}

fn kind(text: &str) -> Option<MountType> {
    match text.to_ascii_lowercase().as_str() {
        "bind" => Some(MountType::BIND),
        "volume" => Some(MountType::VOLUME),
        "tmpfs" => Some(MountType::TMPFS),
        "npipe" => Some(MountType::NPIPE),
        "cluster" => Some(MountType::CLUSTER),
        "image" => Some(MountType::IMAGE),
        _ => None,
    }
}

fn bind(mount: &mut Mount) -> &mut MountBindOptions {
    mount.bind_options.get_or_insert_default()
}

fn volume(mount: &mut Mount) -> &mut MountVolumeOptions {
    mount.volume_options.get_or_insert_default()
}

fn driver(mount: &mut Mount) -> &mut MountVolumeOptionsDriverConfig {
    volume(mount).driver_config.get_or_insert_default()
}

fn tmpfs(mount: &mut Mount) -> &mut MountTmpfsOptions {
    mount.tmpfs_options.get_or_insert_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_parse_like_docker() {
        let read = parse("type=bind,\"source=/a,b\",target=/x,readonly").unwrap();
        assert_eq!((read.source.as_deref(), read.target.as_deref()), (Some("/a,b"), Some("/x")));
        assert_eq!((read.typ, read.read_only), (Some(MountType::BIND), Some(true)));

        let read = parse("src=data,dst=/data,volume-nocopy=true,volume-label=a=b").unwrap();
        assert_eq!((read.typ, read.volume_options.as_ref().unwrap().no_copy), (Some(MountType::VOLUME), Some(true)));
        assert_eq!(read.volume_options.unwrap().labels.unwrap()["a"], "b");

        let read = parse("type=tmpfs,target=/t,tmpfs-size=1m,tmpfs-mode=0700").unwrap().tmpfs_options.unwrap();
        assert_eq!((read.size_bytes, read.mode), (Some(1 << 20), Some(0o700)));

        for bad in ["type=bind", "type=x,target=/a", "target=/a,nope=1", "target", "target=/a,\"b"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}

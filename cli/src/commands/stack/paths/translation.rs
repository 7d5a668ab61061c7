//! Rewrites the mounts of one path of the project as secrets or as a volume.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use anyhow::ensure;
use bollard::models::{Mount, MountTmpfsOptions, MountType, MountVolumeOptions, ServiceSpec};
use shoal_cluster::hash;
use shoal_cluster::limits::ATTACHMENTS_MAX;
use shoal_compose::{FileReference, NAMESPACE_LABEL, SecretOrConfig, Stack};

use super::super::specs::{container_mut, mounts, target};
use super::ProjectPath;
use super::decision::Choice;
use super::local::{Contents, File};

/// How much of a path appears in a name. With the name of the stack and a hash, the name stays within its limit.
const SLUG_CHARS_MAX: usize = 48;

/// Returns the name of the volume for a relative path. Changing it would move services off their data.
pub(super) fn volume_name(stack: &str, path: &str) -> String {
    let plain = path.strip_prefix("./").unwrap_or(path);
    let is_plain = plain.len() <= SLUG_CHARS_MAX && plain.chars().all(|letter| is_kept(letter) || letter == '/');
    if is_plain { format!("{stack}_dir-{}", plain.replace('/', ".")) } else { hashed_name(stack, "dir", path) }
}

fn hashed_name(stack: &str, kind: &str, path: &str) -> String {
    let slug = path.trim_start_matches(['.', '/']).chars().map(|letter| if is_kept(letter) { letter } else { '.' });
    let slug: String = slug.take(SLUG_CHARS_MAX).collect();
    format!("{stack}_{kind}-{slug}-{:08x}", hash::rank64("project path", &[path.as_bytes()]) >> 32)
}

fn is_kept(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '-' || letter == '_'
}

/// Applies a choice to all services. Returns the path of each sent file, by the name of its secret.
pub(super) fn apply(
    stack: &mut Stack,
    name: &str,
    path: &ProjectPath,
    choice: &Choice,
) -> anyhow::Result<BTreeMap<String, String>> {
    let labels = HashMap::from([(NAMESPACE_LABEL.to_owned(), name.to_owned())]);
    let all_mounts = stack.services.iter_mut().flat_map(|spec| container_mut(spec).mounts.iter_mut().flatten());
    let own_mounts = all_mounts.filter(|mount| path.is_source_of(mount));

    match choice {
        Choice::Unchanged => {}
        Choice::Bind(source) => own_mounts.for_each(|mount| mount.source = Some(source.clone())),
        Choice::Volume => {
            for mount in own_mounts {
                // A writer's volume gets the owner of the image's directory, because no user can prepare it.
                let no_copy = (mount.read_only == Some(true)).then_some(true);
                let options = MountVolumeOptions { labels: Some(labels.clone()), no_copy, ..Default::default() };
                mount.typ = Some(MountType::VOLUME);
                mount.source = Some(volume_name(name, &path.relative));
                mount.bind_options = None;
                mount.volume_options = Some(options);
            }
        }
        Choice::Send(contents) => {
            drop(own_mounts);
            return send(stack, name, path, contents, &labels);
        }
    }
    Ok(BTreeMap::new())
}

/// A file of the project and its secret.
struct Sent<'a> {
    secret: String,
    /// Its path inside the mounted directory, or an empty string if the file itself is mounted.
    inside: &'a str,
    file: &'a File,
}

fn send(
    stack: &mut Stack,
    name: &str,
    path: &ProjectPath,
    contents: &Contents,
    labels: &HashMap<String, String>,
) -> anyhow::Result<BTreeMap<String, String>> {
    let files: Vec<(&str, &File)> = match contents {
        Contents::File(file) => vec![("", file)],
        Contents::Folder(files) => files.iter().map(|(inside, file)| (inside.as_str(), file)).collect(),
    };

    let mut sent = Vec::new();
    let mut paths = BTreeMap::new();
    for (inside, file) in files {
        let shown = joined(&path.relative, inside);
        let secret = hashed_name(name, "file", &shown);
        // One file can be mounted by itself and as a part of its directory.
        if stack.secrets.iter().all(|other| other.name != secret) {
            let data = Some(file.bytes.clone());
            stack.secrets.push(SecretOrConfig {
                name: secret.clone(),
                data,
                labels: labels.clone(),
                template_driver: None,
            });
        }
        paths.insert(secret.clone(), shown);
        sent.push(Sent { secret, inside, file });
    }

    for spec in &mut stack.services {
        while let Some(index) = mounts(spec).iter().position(|mount| path.is_source_of(mount)) {
            replace_mount(spec, index, &sent, matches!(contents, Contents::Folder(_)));
        }

        let container = container_mut(spec);
        let count = container.secrets.iter().flatten().count() + container.configs.iter().flatten().count();
        ensure!(
            count <= ATTACHMENTS_MAX,
            "with {}, {} would get more than {ATTACHMENTS_MAX} files, secrets and configs: copy the directory into the \
             image instead",
            path.relative,
            spec.name.as_deref().unwrap_or_default()
        );
    }
    Ok(paths)
}

fn replace_mount(spec: &mut ServiceSpec, index: usize, sent: &[Sent<'_>], is_folder: bool) {
    let container = container_mut(spec);
    let mounts = container.mounts.get_or_insert_default();
    let folder = target(&mounts.remove(index));

    // As on one machine, a mount inside the directory hides the directory's own files at that place.
    let secrets = container.secrets.iter().flatten().filter_map(|secret| secret.file.as_ref()?.name.clone());
    let configs = container.configs.iter().flatten().filter_map(|config| config.file.as_ref()?.name.clone());
    let targets = mounts.iter().map(target).chain(secrets).chain(configs);
    let inner: Vec<String> = targets.filter(|other| Path::new(other).starts_with(&folder)).collect();

    if is_folder {
        // The image's own files must not show through.
        mounts.push(Mount {
            target: Some(folder.clone()),
            typ: Some(MountType::TMPFS),
            read_only: Some(true),
            tmpfs_options: Some(MountTmpfsOptions { mode: Some(0o755), ..MountTmpfsOptions::default() }),
            ..Mount::default()
        });
    }

    for Sent { secret, inside, file } in sent {
        let target = joined(&folder, inside);
        if !inner.iter().any(|other| Path::new(&target).starts_with(other)) {
            let mode = if file.is_executable { 0o555 } else { FileReference::MODE };
            let root = || "0".to_owned();
            let reference = FileReference { id: None, name: secret.clone(), target, uid: root(), gid: root(), mode };
            container.secrets.get_or_insert_default().push(reference.secret());
        }
    }
}

fn joined(folder: &str, inside: &str) -> String {
    if inside.is_empty() { folder.to_owned() } else { format!("{folder}/{inside}") }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use shoal_cluster::intent::model::service::container::VolumeName;

    use super::*;

    #[test]
    fn each_path_has_its_own_valid_volume() {
        assert_eq!(volume_name("shop", "./data"), "shop_dir-data");
        assert_eq!(volume_name("shop", "./data/db"), "shop_dir-data.db");

        let long = format!("./{}", "a".repeat(300));
        let paths = ["./data/db", "./data.db", "./data-db", "./data db", "../data/db", "./.data/db", ".", "./é", &long];
        let names: BTreeSet<String> = paths.iter().map(|path| volume_name(&"s".repeat(61), path)).collect();
        assert_eq!(names.len(), paths.len());
        assert!(names.iter().all(|name| VolumeName::new(name).is_ok()), "{names:?}");
    }
}

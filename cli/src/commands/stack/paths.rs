//! Makes the relative bind mounts of a project work on every node, as sent files or as volumes.
//!
//! See `docs/reference/compose-files.md#paths-of-the-project`.

mod decision;
mod local;
mod translation;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path};

use anyhow::{Context, ensure};
use bollard::models::{Mount, MountType, ServiceSpec};
use shoal_api::paths::clean;
use shoal_api::plan_table;
use shoal_api::storage::ClusterVolume;
use shoal_api::volumes::HOME_DRIVER;
use shoal_client::Client;
use shoal_client::options::Filters;
use shoal_cluster::reports::host_paths::PathState;
use shoal_compose::Stack;

use self::decision::{Choice, Deployed, Facts};
use super::existing::stack_of;
use super::specs::{container, mounts, namesake, same_mount, target};

/// What has become of the project's paths.
#[derive(Debug, Default)]
pub(super) struct Translated {
    /// One line of the plan for each path.
    pub(super) lines: Vec<String>,
    /// The path of each sent file, by the name of its secret.
    pub(super) files: BTreeMap<String, String>,
}

/// A path that the files name relative to the project's directory.
#[derive(Debug)]
struct ProjectPath {
    absolute: String,
    /// The same on every machine that has the project, such as `./site` or `../shared`.
    relative: String,
}

impl ProjectPath {
    fn new(absolute: &str, folder: &Path) -> Self {
        let folder = clean(&folder.to_string_lossy());
        let mut relative = String::from(".");
        for (steps, ancestor) in Path::new(&folder).ancestors().enumerate() {
            if let Ok(rest) = Path::new(absolute).strip_prefix(ancestor) {
                let start = if steps == 0 { "./".to_owned() } else { "../".repeat(steps) };
                relative = format!("{start}{}", rest.display()).trim_end_matches('/').to_owned();
                break;
            }
        }
        Self { absolute: absolute.to_owned(), relative }
    }

    fn is_source_of(&self, mount: &Mount) -> bool {
        mount.typ == Some(MountType::BIND) && mount.source.as_ref() == Some(&self.absolute)
    }

    fn is_written_by(&self, mount: &Mount) -> bool {
        self.is_source_of(mount) && mount.read_only != Some(true)
    }

    /// Like [`Self::may_be`], for a host path at any target. It does not count while the files still name it in full.
    fn may_succeed(&self, source: &str, services: &[ServiceSpec]) -> bool {
        let has_name = Path::new(&self.relative).file_name().is_some();
        has_name
            && self.may_be(source)
            && services.iter().flat_map(mounts).all(|it| it.source.as_deref() != Some(source))
    }

    /// Returns `true` if a host path is this path in a copy of the project, wherever that copy is.
    fn may_be(&self, source: &str) -> bool {
        let names = Path::new(&self.relative).components().filter(|part| matches!(part, Component::Normal(_)));
        Path::new(source).ends_with(names.collect::<std::path::PathBuf>())
    }
}

/// Replaces the mounts of the project's paths in `stack`. `deployed` has the stack's existing services.
pub(super) async fn translate(
    stack: &mut Stack,
    name: &str,
    folder: &Path,
    deployed: &[ServiceSpec],
    client: &Client,
) -> anyhow::Result<Translated> {
    let mut paths: Vec<ProjectPath> = stack.project_paths.iter().map(|path| ProjectPath::new(path, folder)).collect();
    // A later mount at the same target can have replaced a path.
    paths.retain(|path| stack.services.iter().flat_map(mounts).any(|mount| path.is_source_of(mount)));
    if paths.is_empty() {
        return Ok(Translated::default());
    }
    let listed = client.unmeasured_volumes().await?.volumes;
    let volumes: BTreeSet<String> = listed.iter().map(|volume| volume.name.clone()).collect();
    let mut others = client.services(&Filters::none()).await?;
    others.retain(|service| service.spec.as_ref().is_some_and(|spec| stack_of(spec.labels.as_ref()) != Some(name)));

    let mut choices = Vec::new();
    let mut errors = Vec::new();
    for path in &paths {
        let volume = translation::volume_name(name, &path.relative);
        let mut facts = facts(path, &volume, &stack.services, deployed);
        facts.has_volume |= volumes.contains(&volume);
        facts.left_behind = left_behind(path, &stack.services, &listed);
        facts.is_taken = others.iter().flat_map(|it| &it.spec).flat_map(mounts).any(|it| path.is_written_by(it));
        facts.local = local::read(&path.relative, Path::new(&clean(&folder.to_string_lossy())));
        facts.on_node = on_node(&path.absolute, client).await?;

        match decision::decide(facts) {
            Ok(choice) => choices.push((path, choice)),
            Err(refusal) => errors.push(refusal.message(&path.relative)),
        }
    }
    errors.extend(overlaps(&choices));
    ensure!(errors.is_empty(), "{}", errors.join("\n"));

    let mut translated = Translated::default();
    for (path, choice) in &choices {
        translated.lines.push(line(name, path, choice, &volumes));
        translated.files.extend(translation::apply(stack, name, path, choice)?);
    }
    Ok(translated)
}

/// Collects what the specs say about a path.
fn facts(path: &ProjectPath, volume: &str, services: &[ServiceSpec], deployed: &[ServiceSpec]) -> Facts {
    let mut facts = Facts::default();
    for mount in deployed.iter().flat_map(mounts) {
        facts.has_volume |= mount.typ == Some(MountType::VOLUME) && mount.source.as_deref() == Some(volume);
    }

    let mut is_in_place = false;
    for service in services {
        for mount in mounts(service).iter().filter(|mount| path.is_source_of(mount)) {
            if mount.read_only != Some(true) {
                facts.written_targets.push(target(mount));
            }
            let earlier = deployed_in_place_of(path, volume, service, mount, deployed);
            is_in_place |= earlier.is_some();
            facts.deployed.extend(earlier);
        }
    }

    // The service may have been renamed, or may have its data at another target now.
    if !is_in_place && !facts.has_volume {
        for mount in deployed.iter().flat_map(mounts).filter(|mount| mount.typ == Some(MountType::BIND)) {
            let source = mount.source.clone().unwrap_or_default();
            if path.is_source_of(mount) || (mount.read_only != Some(true) && path.may_succeed(&source, services)) {
                facts.deployed.push(Deployed::Bind(source));
            }
        }
    }
    facts
}

/// Returns the host path to which one of the path's services has written before it was removed.
fn left_behind(path: &ProjectPath, services: &[ServiceSpec], volumes: &[ClusterVolume]) -> Option<String> {
    let writers = services.iter().filter(|service| mounts(service).iter().any(|mount| path.is_written_by(mount)));
    let names: BTreeSet<String> =
        writers.filter_map(|service| Some(service.name.as_ref()?.to_ascii_lowercase())).collect();

    // The name of a home starts with its service.
    let homes = volumes.iter().filter(|volume| volume.driver == HOME_DRIVER);
    let mut own = homes.filter(|home| home.name.split('.').next().is_some_and(|service| names.contains(service)));
    let found = own.find(|home| home.mountpoint == path.absolute || path.may_succeed(&home.mountpoint, services));
    found.map(|home| home.mountpoint.clone())
}

/// Returns what the deployed service has at the target of a mount.
fn deployed_in_place_of(
    path: &ProjectPath,
    volume: &str,
    service: &ServiceSpec,
    mount: &Mount,
    deployed: &[ServiceSpec],
) -> Option<Deployed> {
    let Some(current) = same_mount(deployed, service, mount) else {
        let secrets = container(namesake(deployed, service)?)?.secrets.iter().flatten();
        let mut targets = secrets.filter_map(|secret| secret.file.as_ref()?.name.as_deref());
        return targets.any(|file| file == target(mount)).then_some(Deployed::Sent);
    };

    let source = current.source.clone().unwrap_or_default();
    let is_read_only = current.read_only == Some(true);
    match current.typ {
        Some(MountType::TMPFS) => is_read_only.then_some(Deployed::Sent),
        Some(MountType::BIND) if path.may_be(&source) && !is_read_only && mount.read_only == Some(true) => {
            Some(Deployed::WrittenBind(source))
        }
        Some(MountType::BIND) if path.may_be(&source) => Some(Deployed::Bind(source)),
        // A new volume gets the contents of an anonymous volume at its target.
        _ if is_read_only || source == volume || source.is_empty() => None,
        _ => Some(Deployed::OtherData { service: service.name.clone()?, source }),
    }
}

async fn on_node(path: &str, client: &Client) -> anyhow::Result<Option<PathState>> {
    match client.host_path(path).await {
        Ok(PathState::Missing) => Ok(None),
        Ok(state) => Ok(Some(state)),
        // Only an administrator can give a service a new bind mount.
        Err(error) if error.is_status(403) => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot check whether the node has {path}")),
    }
}

/// Describes the paths that share files on one machine, and would no longer share them.
fn overlaps(choices: &[(&ProjectPath, Choice)]) -> Vec<String> {
    let mut errors = Vec::new();
    for (volume, _) in choices.iter().filter(|(_, choice)| matches!(choice, Choice::Volume)) {
        for (other, _) in choices.iter().filter(|(other, _)| other.absolute != volume.absolute) {
            let (inner, outer) =
                if other.absolute.len() > volume.absolute.len() { (other, volume) } else { (volume, other) };
            if Path::new(&inner.absolute).starts_with(&outer.absolute) {
                errors.push(format!(
                    "{} is inside {}, but {} becomes a volume, so they would not share their files: move one of them",
                    inner.relative, outer.relative, volume.relative
                ));
            }
        }
    }
    errors
}

fn line(stack: &str, path: &ProjectPath, choice: &Choice, volumes: &BTreeSet<String>) -> String {
    let relative = &path.relative;
    match choice {
        Choice::Send(contents) => plan_table::line("send", "path", relative, &format!("{contents}, read-only")),
        Choice::Unchanged => plan_table::line("keep", "path", relative, &format!("{} on its node", path.absolute)),
        Choice::Bind(source) if *source != path.absolute => {
            plan_table::line("keep", "path", relative, &format!("{source} on its node, instead of the files here"))
        }
        Choice::Bind(source) => plan_table::line("keep", "path", relative, &format!("{source} on its node")),
        Choice::Volume => {
            let name = translation::volume_name(stack, relative);
            let action = if volumes.contains(&name) { "keep" } else { "create" };
            plan_table::line(action, "volume", &name, &format!("for {relative}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn path_has_the_same_name_in_every_copy_of_the_project() {
        for (absolute, expected) in
            [("/srv/shop/data/db", "./data/db"), ("/srv/shop", "."), ("/srv/shared", "../shared"), ("/srv", "..")]
        {
            assert_eq!(ProjectPath::new(absolute, Path::new("/srv/shop/deploy/../.")).relative, expected);
        }
    }

    #[test]
    fn deployed_mount_is_found_from_another_copy_of_the_project() {
        let service = |mount: serde_json::Value| -> ServiceSpec {
            let spec = json!({ "Name": "shop_db", "TaskTemplate": { "ContainerSpec": { "Mounts": [mount] } } });
            serde_json::from_value(spec).unwrap()
        };
        let mount = |kind: &str, source: &str| json!({ "Type": kind, "Source": source, "Target": "/db/" });
        let other =
            |source: &str| vec![Deployed::OtherData { service: "shop_db".to_owned(), source: source.to_owned() }];

        let path = ProjectPath::new("/home/ada/shop/data", Path::new("/home/ada/shop"));
        let services = [service(mount("bind", &path.absolute))];
        for (current, expected, has_volume) in [
            (mount("bind", "/srv/shop/data"), vec![Deployed::Bind("/srv/shop/data".to_owned())], false),
            (mount("bind", "/srv/shop/metadata"), other("/srv/shop/metadata"), false),
            (mount("volume", "shop_dir-old"), other("shop_dir-old"), false),
            (mount("volume", "shop_dir-data"), vec![], true),
            (json!({ "Type": "tmpfs", "Target": "/db", "ReadOnly": true }), vec![Deployed::Sent], false),
        ] {
            let facts = facts(&path, "shop_dir-data", &services, &[service(current)]);
            assert_eq!((facts.deployed, facts.has_volume), (expected, has_volume));
            assert_eq!(facts.written_targets, ["/db"]);
        }

        let renamed = ServiceSpec { name: Some("shop_old".to_owned()), ..service(mount("bind", "/srv/shop/data")) };
        let deployed =
            |services: &[ServiceSpec]| facts(&path, "none", services, std::slice::from_ref(&renamed)).deployed;
        assert_eq!(deployed(&services), [Deployed::Bind("/srv/shop/data".to_owned())]);
        assert_eq!(deployed(&[services[0].clone(), renamed.clone()]), [], "the other service keeps its own path");
    }
}

//! Reads the `secrets` and `configs` sections, and the references to them in services.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;

use bollard::models::{
    TaskSpecContainerSpecConfigs, TaskSpecContainerSpecFile, TaskSpecContainerSpecFile1, TaskSpecContainerSpecSecrets,
};

use serde_json::Value;
use shoal_cluster::intent::model::object::DataKind;

use super::ReadContext;
use super::external::Naming;
use super::tree::{self, ComposeError, Located, invalid};

/// A secret or config of the stack.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretOrConfig {
    /// The name in the cluster.
    pub name: String,
    /// The contents, or `None` for an external object.
    pub data: Option<Vec<u8>>,
    pub labels: HashMap<String, String>,
    pub template_driver: Option<String>,
}

impl std::fmt::Debug for SecretOrConfig {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the contents, because they may be a secret.
        formatter.debug_struct("SecretOrConfig").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The secrets or the configs of a file, by their names in the file, and the names that services use.
#[derive(Debug)]
pub(super) struct DataSection {
    kind: DataKind,
    declared: BTreeMap<String, SecretOrConfig>,
    used: BTreeSet<String>,
    used_by_builds: BTreeSet<String>,
}

/// A service's reference to a secret or config, and the file that it becomes in the container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileReference {
    /// The ID of the secret or config, if it is known.
    pub id: Option<String>,
    /// The name of the secret or config in the cluster.
    pub name: String,
    /// The path of the file, or its name in the secrets directory.
    pub target: String,
    pub uid: String,
    pub gid: String,
    pub mode: u32,
}

impl FileReference {
    /// The default file mode, which lets every user in the container read the file.
    pub const MODE: u32 = 0o444;

    /// Converts the reference to a secret reference of the API.
    pub fn secret(self) -> TaskSpecContainerSpecSecrets {
        let Self { id, name, target, uid, gid, mode } = self;
        TaskSpecContainerSpecSecrets {
            file: Some(TaskSpecContainerSpecFile {
                name: Some(target),
                uid: Some(uid),
                gid: Some(gid),
                mode: Some(mode),
            }),
            secret_id: id,
            secret_name: Some(name),
        }
    }

    /// Converts the reference to a config reference of the API.
    pub fn config(self) -> TaskSpecContainerSpecConfigs {
        let Self { id, name, target, uid, gid, mode } = self;
        TaskSpecContainerSpecConfigs {
            file: Some(TaskSpecContainerSpecFile1 {
                name: Some(target),
                uid: Some(uid),
                gid: Some(gid),
                mode: Some(mode),
            }),
            config_id: id,
            config_name: Some(name),
            ..TaskSpecContainerSpecConfigs::default()
        }
    }
}

impl DataSection {
    /// Reads the `secrets` or `configs` section. An invalid entry gets a placeholder, so that references to it do not
    /// cause further errors.
    pub(super) fn read(
        kind: DataKind,
        entries: Vec<(&str, Located<'_>)>,
        context: &ReadContext<'_>,
        errors: &mut Vec<ComposeError>,
    ) -> Self {
        let mut declared = BTreeMap::new();
        for (name, at) in entries {
            let blob = match blob(name, &at, context, kind.bytes_max()) {
                Ok(blob) => blob,
                Err(error) => {
                    errors.push(error);
                    SecretOrConfig { name: name.to_owned(), data: None, labels: HashMap::new(), template_driver: None }
                }
            };
            declared.insert(name.to_owned(), blob);
        }
        Self { kind, declared, used: BTreeSet::new(), used_by_builds: BTreeSet::new() }
    }

    /// Reads the `secrets` key of a service.
    pub(super) fn secrets(&mut self, at: &Located<'_>) -> Result<Vec<TaskSpecContainerSpecSecrets>, ComposeError> {
        Ok(self.references(at)?.into_iter().map(FileReference::secret).collect())
    }

    /// Reads the `configs` key of a service.
    pub(super) fn configs(&mut self, at: &Located<'_>) -> Result<Vec<TaskSpecContainerSpecConfigs>, ComposeError> {
        Ok(self.references(at)?.into_iter().map(FileReference::config).collect())
    }

    /// Reads the `secrets` key of a build, and returns the contents for each ID.
    pub(super) fn for_build(&mut self, at: &Located<'_>) -> Result<BTreeMap<String, Vec<u8>>, ComposeError> {
        let mut secrets = BTreeMap::new();
        for at in at.items()? {
            let (source, reference) = self.parse_reference(&at)?;
            if reference.uid != "0" || reference.gid != "0" || reference.mode != FileReference::MODE {
                return Err(invalid(&at, "set the owner and the mode in the Dockerfile's RUN --mount instead"));
            }
            let Some(data) = self.declared.get(&source).and_then(|secret| secret.data.clone()) else {
                return Err(invalid(
                    &at,
                    "a build needs the secret's contents: declare it with `file` or `environment`",
                ));
            };

            secrets.insert(reference.target, data);
            self.used_by_builds.insert(source);
        }
        Ok(secrets)
    }

    fn references(&mut self, at: &Located<'_>) -> Result<Vec<FileReference>, ComposeError> {
        let mut references = tree::collect_all(at.items()?.iter().map(|at| self.reference(at)))?;
        // The Docker CLI sorts them in the same way.
        references.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(references)
    }

    fn reference(&mut self, at: &Located<'_>) -> Result<FileReference, ComposeError> {
        let (source, reference) = self.parse_reference(at)?;
        self.used.insert(source);
        Ok(reference)
    }

    /// Returns a reference, and the name that its object has in the file.
    fn parse_reference(&self, at: &Located<'_>) -> Result<(String, FileReference), ComposeError> {
        let mut source = None;
        let mut target = None;
        let mut uid = None;
        let mut gid = None;
        let mut mode = FileReference::MODE;
        if at.is_map() {
            for (key, at) in at.entries()? {
                match key {
                    "source" => source = Some(at.text()?),
                    "target" => target = Some(at.text()?),
                    "uid" => uid = Some(at.text()?),
                    "gid" => gid = Some(at.text()?),
                    "mode" => mode = at.mode()?,
                    _ => return Err(at.unknown()),
                }
            }
        } else {
            source = Some(at.text()?);
        }

        let source = source.ok_or_else(|| invalid(at, "expected a key `source`"))?;
        let Some(blob) = self.declared.get(&source) else {
            return Err(invalid(at, format!("{source:?} is not declared in the section `{}s`", self.kind.word())));
        };

        let name = blob.name.clone();
        let target = target.unwrap_or_else(|| source.clone());
        let uid = uid.unwrap_or_else(|| "0".to_owned());
        let gid = gid.unwrap_or_else(|| "0".to_owned());
        Ok((source, FileReference { id: None, name, target, uid, gid, mode }))
    }

    /// Returns the stack's own objects and the external objects that services use. Unused objects of the stack are
    /// included because tools may look them up by label. A secret that only builds use is not stored in the cluster.
    pub(super) fn needed(self) -> Vec<SecretOrConfig> {
        let Self { declared, used, used_by_builds, .. } = self;
        declared
            .into_iter()
            .filter(|(name, blob)| used.contains(name) || blob.data.is_some() && !used_by_builds.contains(name))
            .map(|(_, blob)| blob)
            .collect()
    }
}

/// Returns the names that services and their builds list under `secrets`, `configs`, `volumes` or `networks`.
pub(super) fn names_in<'a>(services: impl Iterator<Item = &'a Value>, key: &str) -> BTreeSet<&'a str> {
    listed_names(services.flat_map(|service| [&service[key], &service["build"][key]]))
}

/// Returns the names under `key` that builds use, but no service.
pub(super) fn only_in_builds<'a>(services: &[&'a Value], key: &str) -> BTreeSet<&'a str> {
    &names_in(services.iter().copied(), key) - &listed_names(services.iter().map(|service| &service[key]))
}

fn listed_names<'a>(lists: impl Iterator<Item = &'a Value>) -> BTreeSet<&'a str> {
    let mut names = BTreeSet::new();
    for listed in lists {
        names.extend(listed.as_object().into_iter().flatten().map(|(name, _)| name.as_str()));

        let items = listed.as_array().into_iter().flatten();
        let sources = items.filter_map(|item| item.get("source").unwrap_or(item).as_str());
        // The short syntax of a mount continues after a colon.
        names.extend(sources.filter_map(|source| source.split(':').next()));
    }
    names
}

/// Returns the names under `key` that only the services outside `selected` use. `services` is the whole section.
pub(super) fn only_in_skipped<'a>(services: &'a Value, selected: &[&'a Value], key: &str) -> BTreeSet<&'a str> {
    let all = services.as_object().into_iter().flat_map(|services| services.values());
    &names_in(all, key) - &names_in(selected.iter().copied(), key)
}

fn blob(
    name: &str,
    at: &Located<'_>,
    context: &ReadContext<'_>,
    bytes_max: usize,
) -> Result<SecretOrConfig, ComposeError> {
    let mut naming = Naming::default();
    let mut data = None;
    let mut labels = HashMap::new();
    let mut template_driver = None;
    for (key, at) in at.entries()? {
        match key {
            "file" => {
                let path = at.text()?;
                let read = (context.read)(Path::new(&path), bytes_max);
                data = Some(read.map_err(|error| invalid(&at, format!("cannot read {path}: {error}")))?);
            }
            "content" => data = Some(at.text()?.into_bytes()),
            "environment" => {
                let variable = at.text()?;
                let value = (context.variables)(&variable);
                let value = value.ok_or_else(|| invalid(&at, format!("the variable {variable} is not set")))?;
                data = Some(value.into_bytes());
            }
            "labels" => labels = at.labels()?,
            "template_driver" => match at.text()? {
                driver if driver == "golang" => template_driver = Some(driver),
                _ => return Err(invalid(&at, "is not a template driver: use `golang`")),
            },
            _ if naming.read_key(key, &at)? => {}
            _ => return Err(at.unknown()),
        }
    }

    match (&data, naming.external) {
        (Some(_), true) => Err(invalid(at, "is external, so the file cannot define its contents")),
        (None, false) => Err(invalid(at, "expected `file`, `content`, `environment` or `external: true`")),
        (Some(data), _) if data.is_empty() => Err(invalid(at, "is empty")),
        (Some(data), _) if data.len() > bytes_max => {
            Err(invalid(at, format!("has {} bytes, at most {bytes_max} are allowed", data.len())))
        }
        (Some(_) | None, _) => Ok(SecretOrConfig {
            name: naming.resolve(name, context),
            data,
            labels: context.labelled(labels),
            template_driver,
        }),
    }
}

//! Compose files: from what people have written to what the Docker API is asked for.
//!
//! Input: the text of a Compose file, the variables it may use, and a way to read the files it names. Output: a
//! [`Stack`], the very bodies of Docker's API, so that a stack deployed by us and one deployed by Docker's client go
//! the same way and are accepted or refused by the same rules. Pure but for that way to read files. Every key is
//! taken, refused by name, or told in a warning; none is ignored silently. See `docs/stacks.md`.

mod deploy;
mod environment;
mod external;
mod files;
mod health;
mod ignored;
mod interpolate;
mod merge;
mod mounts;
mod networks;
pub mod ports;
mod service;
mod tree;
mod words;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::Path;

use bollard::models::ServiceSpec;
use serde_json::Value;
use shoal_cluster::intent::model::object::DataKind;

pub use environment::{ENV_FILE_BYTES_MAX, env_file};
pub use files::{FileUse, SecretOrConfig};
pub use networks::Network;
pub use tree::ComposeError;

use tree::{At, wrong};

/// The label that says to which stack something belongs, as Docker's client sets it.
pub const NAMESPACE_LABEL: &str = "com.docker.stack.namespace";
/// The label that keeps the image's name as it was written.
pub const IMAGE_LABEL: &str = "com.docker.stack.image";
/// The label that lets set-uid programs of a container raise privileges; see `docs/containers.md`.
pub const NEW_PRIVILEGES: &str = "shoal.new-privileges";
/// Longest Compose file in bytes.
pub const FILE_BYTES_MAX: usize = 4 << 20;

/// Everything that a Compose file declares, by the names it has in the shoal.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Stack {
    /// The services, in order of name.
    pub services: Vec<ServiceSpec>,
    /// The networks that services use.
    pub networks: Vec<Network>,
    /// The secrets: its own, and the external ones that services use.
    pub secrets: Vec<SecretOrConfig>,
    /// The configs, likewise.
    pub configs: Vec<SecretOrConfig>,
    /// What was left out, and why, a sentence each.
    pub warnings: Vec<String>,
}

/// What a Compose file may look at beyond its own text.
pub struct Surroundings<'a> {
    /// The stack's name, which precedes the name of everything in it.
    pub stack: &'a str,
    /// The absolute path of the Compose file's folder, from which relative paths on a node are looked for.
    pub folder: &'a Path,
    /// Variables for `${NAME}`, and for environment entries without a value.
    pub variables: &'a dyn Fn(&str) -> Option<String>,
    /// Reads a file that the Compose file names, relative to its folder, of so many bytes at most.
    pub read: &'a dyn Fn(&Path, usize) -> io::Result<Vec<u8>>,
    /// Says why no node would take a service.
    pub check: &'a dyn Fn(&ServiceSpec) -> Result<(), String>,
}

impl Surroundings<'_> {
    /// Returns the name that something of the stack has in the shoal.
    fn scoped(&self, name: &str) -> String {
        format!("{}_{name}", self.stack)
    }

    /// Returns `labels` with the one that says to which stack the labelled belongs.
    fn labelled(&self, mut labels: HashMap<String, String>) -> HashMap<String, String> {
        labels.insert(NAMESPACE_LABEL.to_owned(), self.stack.to_owned());
        labels
    }
}

/// Reads Compose files as one, each over those before it, and returns what they declare.
///
/// # Errors
/// Each place in the file that is wrong, and why.
pub fn read(texts: &[String], surroundings: &Surroundings<'_>) -> Result<Stack, ComposeError> {
    let (mut file, mut warnings) = (Value::Object(serde_json::Map::new()), Vec::new());
    let mut variables = interpolate::Variables::new(surroundings.variables);
    for text in texts {
        let mut next = tree::parse(text, &mut warnings)?;
        interpolate::values(&mut next, "", &mut variables)?;
        merge::merge(&mut file, next, "");
    }
    warnings.extend(variables.warnings());
    let (root, mut refused) = (At::root(&file), Vec::new());
    let mut sections: BTreeMap<&str, Vec<(&str, At<'_>)>> = BTreeMap::new();
    tree::each(&root, &mut refused, |key, at| match key {
        "services" | "networks" | "volumes" | "secrets" | "configs" => {
            at.entries().map(|all| drop(sections.insert(key, all)))
        }
        // Says nothing any more; the stack's name is given beside the file, as Docker has it.
        "version" | "name" => Ok(()),
        "include" => Err(wrong(&at, "is not supported: give each file with -c")),
        _ => Err(at.unknown()),
    });
    let mut section = |name: &str| sections.remove(name).unwrap_or_default();
    let mut networks = networks::Networks::read(section("networks"), surroundings, &mut warnings, &mut refused);
    let volumes = mounts::Volumes::read(section("volumes"), surroundings, &mut refused);
    let mut secrets = files::Blobs::read(DataKind::Secret, section("secrets"), surroundings, &mut refused);
    let mut configs = files::Blobs::read(DataKind::Config, section("configs"), surroundings, &mut refused);
    let mut around = service::Around {
        surroundings,
        networks: &mut networks,
        volumes: &volumes,
        secrets: &mut secrets,
        configs: &mut configs,
        warnings: &mut warnings,
    };
    let services = section("services").into_iter().map(|(name, at)| service::read(name, &at, &mut around));
    let services = tree::all(refused.into_iter().map(Err).chain(services))?;
    if services.is_empty() {
        return Err(wrong(&root, "declares no services: expected a section `services`"));
    }
    Ok(Stack { services, networks: networks.used(), secrets: secrets.needed(), configs: configs.needed(), warnings })
}

#[cfg(test)]
mod tests;

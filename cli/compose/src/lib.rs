//! Converts Compose files to the request bodies of the Docker Engine API.
//!
//! [`read`] returns a [`Stack`] of the same bodies that the Docker CLI would send, so a node validates a stack by the
//! same rules whichever client deploys it. This crate does no I/O: it reads variables and files through callbacks.
//!
//! Every key is either applied or rejected with an error that names it, unless it is known that ignoring it is
//! harmless. See `docs/reference/compose-files.md`.

mod aliases;
mod budget;
mod build;
pub mod capabilities;
mod dependencies;
mod deploy;
pub mod devices;
pub mod dotenv;
mod environment;
mod external;
mod files;
mod generic;
mod health;
mod ignored;
mod interpolate;
mod load;
mod merge;
mod mounts;
mod network_mode;
mod networks;
mod paths;
pub mod ports;
mod readings;
pub mod security;
mod service;
mod tags;
mod tree;
mod unresolved;
mod words;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::path::Path;

use bollard::models::ServiceSpec;
use serde_json::Value;
use shoal_cluster::intent::model::object::DataKind;

pub use build::{Build, BuildSecrets, Dockerfile};
pub use dependencies::{Condition, Dependencies, Dependency, is_scheduled};
pub use environment::{ENV_FILE_BYTES_MAX, env_file};
pub use files::{FileReference, SecretOrConfig};
pub use networks::{Network, merge_duplicates};
pub use readings::DockerReadings;
pub use tree::ComposeError;

use budget::Budget;
use tree::{Located, invalid};
use unresolved::Unresolved;

/// The label that names the stack of an object. The Docker CLI sets the same label.
pub const NAMESPACE_LABEL: &str = "com.docker.stack.namespace";
/// The label that stores the image name as it is written in the file.
pub const IMAGE_LABEL: &str = "com.docker.stack.image";
/// The container label that lets setuid programs gain privileges. See `docs/guides/containers.md`.
pub const NEW_PRIVILEGES: &str = "shoal.new-privileges";
/// As in Compose, this variable chooses the name of the stack, and then has that name as its value.
pub const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";
/// Maximum size of a Compose file.
pub const FILE_BYTES_MAX: usize = 4 << 20;

/// The objects that a Compose file declares, with the names that they have in the cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Stack {
    /// The services, sorted by name.
    pub services: Vec<ServiceSpec>,
    /// The networks that services use.
    pub networks: Vec<Network>,
    /// The stack's own secrets, and the external secrets that its services use.
    pub secrets: Vec<SecretOrConfig>,
    /// The stack's own configs, and the external configs that its services use.
    pub configs: Vec<SecretOrConfig>,
    /// The images to build, by name. This is empty unless [`ReadContext::build`] is set.
    pub builds: BTreeMap<String, Build>,
    /// The images that a service has a `build` key for, whether or not that key was read.
    pub buildable: BTreeSet<String>,
    /// The sources of the bind mounts that the files name by a relative path, and so mean as a part of the project.
    pub project_paths: BTreeSet<String>,
    /// The images that are never pulled, because of `pull_policy` or because they are named after their service.
    pub unpulled: BTreeSet<String>,
    /// Whether the files refer to [`NAME_VARIABLE`].
    pub uses_project_name: bool,
    /// The order in which the services are deployed.
    pub dependencies: Dependencies,
    /// The values that `docker stack deploy` reads differently.
    pub docker_readings: DockerReadings,
    /// The services that are left out, because none of their profiles is selected.
    pub skipped: Vec<String>,
    /// One message for each setting that was ignored, with the reason. The last message lists the harmless settings.
    pub warnings: Vec<String>,
}

impl Stack {
    /// Returns `true` if another service waits for this service to meet the condition.
    pub fn is_awaited(&self, service: &str, condition: Condition) -> bool {
        let mut all = self.dependencies.values().flatten();
        all.any(|dependency| dependency.service == service && dependency.condition == condition)
    }
}

/// Everything besides the text of a Compose file that is needed to read it.
pub struct ReadContext<'a> {
    /// The stack name, which prefixes the names of the stack's objects.
    pub stack: &'a str,
    /// The absolute path of the Compose file's directory. Relative bind mount sources are resolved against it.
    pub folder: &'a Path,
    /// Whether the `build` keys are read. Otherwise they only name the images.
    pub build: bool,
    /// The selected profiles. `*` selects all.
    pub profiles: &'a [String],
    /// Looks up a variable for `${NAME}` or for an environment entry without a value. See [`dotenv::FileVariables`].
    pub variables: &'a dyn Fn(&str) -> Option<String>,
    /// Reads a file relative to the Compose file's directory, with a size limit in bytes.
    pub read: &'a dyn Fn(&Path, usize) -> io::Result<Vec<u8>>,
    /// Validates a service, and returns the reason if a node would reject it.
    pub check: &'a dyn Fn(&ServiceSpec) -> Result<(), String>,
}

impl ReadContext<'_> {
    /// Prefixes a name with the stack name.
    fn scoped(&self, name: &str) -> String {
        format!("{}_{name}", self.stack)
    }

    /// Returns `true` if a service has no profiles, or if one of them is selected.
    fn selects(&self, service: &Located<'_>) -> Result<bool, ComposeError> {
        let Some(at) = service.get("profiles") else { return Ok(true) };
        let own = at.texts()?;
        // As in Compose, `profiles: ["${PROFILE:-}"]` is deployed while the variable is empty and nothing is selected.
        let is_default = self.profiles.is_empty() && own.iter().any(String::is_empty);
        Ok(own.is_empty() || is_default || self.profiles.iter().any(|profile| profile == "*" || own.contains(profile)))
    }

    /// Adds the stack's namespace label to `labels`.
    fn labelled(&self, mut labels: HashMap<String, String>) -> HashMap<String, String> {
        labels.insert(NAMESPACE_LABEL.to_owned(), self.stack.to_owned());
        labels
    }
}

/// Merges Compose files, with later files overriding earlier files, and returns the objects that they declare.
///
/// # Errors
/// The error lists the variables that the stack uses but that are not set, or else the invalid keys, each with its
/// path in the file.
pub fn read(texts: &[String], context: &ReadContext<'_>) -> Result<Stack, ComposeError> {
    let (stack, unresolved) = read_with_gaps(texts, context);
    // The other errors are often only the result of an empty value.
    tree::combine(unresolved)?;
    stack
}

/// Like [`read`], for a stack that is only shown. A variable that is not set is empty and causes a warning.
///
/// # Errors
/// The error lists the invalid keys, after the variables that are not set.
pub fn preview(texts: &[String], context: &ReadContext<'_>) -> Result<Stack, ComposeError> {
    match read_with_gaps(texts, context) {
        (Ok(mut stack), unresolved) => {
            stack.warnings.splice(..0, unresolved.iter().map(|error| format!("a deployment would fail: {error}")));
            Ok(stack)
        }
        (Err(error), mut errors) => {
            errors.push(error.clone());
            Err(tree::combine(errors).err().unwrap_or(error))
        }
    }
}

/// Returns the top-level `name` of the last file that has one.
///
/// # Errors
/// Fails if a file is not valid YAML, or if the name needs a variable that is not set.
pub fn project_name(
    texts: &[String],
    variables: &dyn Fn(&str) -> Option<String>,
) -> Result<Option<String>, ComposeError> {
    for text in texts.iter().rev() {
        let mut name = tree::parse(text)?["name"].clone();
        if name.is_null() {
            continue;
        }

        let mut unresolved = Unresolved::default();
        interpolate::values(&mut name, "name", variables)?;
        unresolved.take(&mut name);
        tree::combine(unresolved.errors())?;
        return Located::root(&name).text().map(Some);
    }
    Ok(None)
}

/// Reads a stack with an empty string for each unset variable. Also returns the errors about such values.
fn read_with_gaps(texts: &[String], context: &ReadContext<'_>) -> (Result<Stack, ComposeError>, Vec<ComposeError>) {
    // Once the budget is spent, variables and files are empty, so that the rest of the work is small.
    let budget = Budget::default();
    let uses_project_name = Cell::new(false);
    let variables = |name: &str| {
        uses_project_name.update(|uses| uses || name == NAME_VARIABLE);
        let value = (context.variables)(name)?;
        Some(if budget.spend(value.len()).is_ok() { value } else { String::new() })
    };
    let read = |path: &Path, bytes_max| {
        budget.check().map_err(io::Error::other)?;
        (context.read)(path, bytes_max).inspect(|bytes| drop(budget.spend_on_file(bytes.len())))
    };

    let (stack, unresolved) =
        read_within(texts, &ReadContext { variables: &variables, read: &read, ..*context }, &budget);
    if let Err(error) = budget.check() {
        return (Err(error), Vec::new());
    }
    (stack.map(|stack| Stack { uses_project_name: uses_project_name.get(), ..stack }), unresolved)
}

fn read_within(
    texts: &[String],
    context: &ReadContext<'_>,
    budget: &Budget,
) -> (Result<Stack, ComposeError>, Vec<ComposeError>) {
    let mut loader = load::Loader::new(context, budget);
    let file = loader.load(texts);
    let unresolved = RefCell::new(loader.unresolved);

    // Only the parts that are deployed look up variables from here on.
    let variables = |name: &str| {
        let mut value = (context.variables)(name)?;
        unresolved.borrow_mut().take_from_text(&mut value);
        Some(value)
    };
    let context = ReadContext { variables: &variables, ..*context };
    let stack = file.and_then(|file| convert(&file, loader.docker_readings, &context, &unresolved));
    (stack, unresolved.take().errors())
}

/// Converts the merged file.
fn convert(
    file: &Value,
    mut docker_readings: DockerReadings,
    context: &ReadContext<'_>,
    unresolved: &RefCell<Unresolved>,
) -> Result<Stack, ComposeError> {
    let mut warnings = Vec::new();
    let mut harmless = BTreeSet::new();

    let root = Located::root(file);
    let mut errors = Vec::new();
    let mut sections: BTreeMap<&str, Vec<(&str, Located<'_>)>> = BTreeMap::new();
    tree::each(&root, &mut errors, |key, at| match key {
        "services" | "networks" | "volumes" | "secrets" | "configs" => {
            sections.insert(key, at.entries()?);
            Ok(())
        }
        // `version` is obsolete, and the caller has chosen the stack's name.
        "version" | "name" => Ok(()),
        _ => Err(at.unknown()),
    });

    for (name, service) in file["services"].as_object().into_iter().flatten() {
        // Compose runs such a service, although its name suggests a template.
        let has_image = service.get("image").or(service.get("build")).is_some();
        if name.starts_with("x-") && has_image && context.selects(&Located::root(service))? {
            let reason =
                "`x-` marks an extension: rename the service, or move it out of `services` if it is a template";
            errors.push(ComposeError::Value { path: format!("services.{name}"), reason: reason.to_owned() });
        }
    }

    let mut section = |name: &str| sections.remove(name).unwrap_or_default();
    let mut entries = Vec::new();
    let mut skipped = Vec::new();
    for (name, at) in section("services") {
        if context.selects(&at)? {
            entries.push((name, at));
        } else {
            skipped.push(context.scoped(name));
        }
    }

    // The file of an object that only skipped services use may be missing.
    let selected: Vec<&Value> = entries.iter().map(|(_, at)| at.value()).collect();
    let mut objects = |kind: &str| {
        let mut declared = section(kind);
        let mut left_out = files::only_in_skipped(&file["services"], &selected, kind);
        if !context.build {
            left_out.extend(files::only_in_builds(&selected, kind));
        }
        declared.retain(|(name, _)| !left_out.contains(name));
        declared
    };
    let mut secrets = files::DataSection::read(DataKind::Secret, objects("secrets"), context, &mut errors);
    let mut configs = files::DataSection::read(DataKind::Config, objects("configs"), context, &mut errors);
    let mut networks = networks::Networks::read(section("networks"), context, &mut harmless, &mut errors);
    let volumes = mounts::Volumes::read(section("volumes"), context, &mut errors);

    errors.extend(network_mode::check_bridge(&entries).err());

    let mut builds = BTreeMap::new();
    let mut buildable = BTreeSet::new();
    let mut project_paths = BTreeSet::new();
    let mut unpulled = BTreeSet::new();
    let mut scope = service::ServiceContext {
        context,
        builds: &mut builds,
        buildable: &mut buildable,
        project_paths: &mut project_paths,
        unpulled: &mut unpulled,
        networks: &mut networks,
        volumes: &volumes,
        secrets: &mut secrets,
        configs: &mut configs,
        docker_readings: &mut docker_readings,
        unresolved,
        warnings: &mut warnings,
        harmless: &mut harmless,
    };
    let services = entries.iter().map(|(name, at)| service::read(name, at, &mut scope));
    let mut services = tree::collect_all(errors.into_iter().map(Err).chain(services))?;
    if services.is_empty() && !skipped.is_empty() {
        return Err(invalid(&root, "has only services with `profiles`: select a profile with --profile"));
    }
    if services.is_empty() {
        return Err(invalid(&root, "declares no services: expected a section `services`"));
    }

    aliases::add_links(&entries, &mut services)?;
    let dependencies = dependencies::read(&entries, &services, context, &mut warnings)?;
    dependencies::run_awaited_once(&dependencies, &mut services);

    // Several services can cause the same warning.
    let mut seen = BTreeSet::new();
    warnings.retain(|warning| seen.insert(warning.clone()));
    if !harmless.is_empty() {
        warnings
            .push(format!("these settings are not needed and are ignored: {}", Vec::from_iter(harmless).join(", ")));
    }

    Ok(Stack {
        services,
        networks: networks.used(),
        secrets: secrets.needed(),
        configs: configs.needed(),
        builds,
        buildable,
        project_paths,
        unpulled,
        uses_project_name: false,
        dependencies,
        docker_readings,
        skipped,
        warnings,
    })
}

#[cfg(test)]
mod tests;

//! Loads Compose files into one tree, with their variables, `include` and `extends` resolved.
//!
//! Other files are read through [`ReadContext::read`], so they come from the same machine as the first file.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use serde_json::{Map, Value};

use super::budget::Budget;
use super::dotenv::FileVariables;
use super::merge::merge;
use super::tree::{self, ComposeError, Located, invalid};
use super::unresolved::Unresolved;
use super::{DockerReadings, FILE_BYTES_MAX, ReadContext, interpolate, paths, tags};

/// Maximum length of a chain of `include` and `extends`. This also ends every cycle.
const DEPTH_MAX: usize = 16;

pub(super) struct Loader<'a, 'b> {
    context: &'a ReadContext<'b>,
    budget: &'a Budget,
    /// The files that services extend, by their path and [`Scope::project`].
    extended: BTreeMap<(PathBuf, usize), Rc<Value>>,
    /// The number of projects that have been included.
    included: usize,
    pub(super) docker_readings: DockerReadings,
    pub(super) unresolved: Unresolved,
}

/// The surroundings of one file.
#[derive(Clone, Copy)]
struct Scope<'a> {
    /// The directory at which the file's relative paths start.
    folder: &'a Path,
    variables: &'a dyn Fn(&str) -> Option<String>,
    /// Identifies `variables`. Each included project has its own.
    project: usize,
    depth: usize,
}

impl<'a> Scope<'a> {
    fn enter(self, folder: &'a Path, at: &Located<'_>) -> Result<Self, ComposeError> {
        if self.depth == DEPTH_MAX {
            return Err(invalid(at, format!("is part of a cycle, or is nested more than {DEPTH_MAX} deep")));
        }
        Ok(Self { folder, depth: self.depth + 1, ..self })
    }
}

impl<'a, 'b> Loader<'a, 'b> {
    pub(super) fn new(context: &'a ReadContext<'b>, budget: &'a Budget) -> Self {
        Self {
            context,
            budget,
            extended: BTreeMap::new(),
            included: 0,
            docker_readings: DockerReadings::default(),
            unresolved: Unresolved::default(),
        }
    }

    /// Merges the files that the user has named.
    pub(super) fn load(&mut self, texts: &[String]) -> Result<Value, ComposeError> {
        let scope = Scope { folder: Path::new("."), variables: self.context.variables, project: 0, depth: 0 };
        let mut merged = Value::Object(Map::new());
        for text in texts {
            let file = self.parse(text, scope)?;
            merge(&mut merged, self.resolve(file, scope)?, "");
        }
        tags::remove_marks(&mut merged);
        self.unresolved.take_from_deployed(&mut merged, self.context);
        Ok(merged)
    }

    fn parse(&mut self, text: &str, scope: Scope<'_>) -> Result<Value, ComposeError> {
        let mut file = tree::parse(text)?;
        Located::root(&file).entries()?;
        self.docker_readings.add_numbers(&file, text, |service| self.context.scoped(service));

        interpolate::values(&mut file, "", scope.variables)?;
        self.budget.spend_on_tree(&file)?;
        self.unresolved.take_from_references(&mut file);

        tags::mark(text, &mut file);
        paths::fill_variables(&mut file, scope.variables);
        if scope.depth > 0 {
            paths::rebase(&mut file, scope.folder);
        }
        Ok(file)
    }

    /// Resolves `include` and `extends` in a parsed file. The file overrides what it includes, and can extend it.
    fn resolve(&mut self, mut file: Value, scope: Scope<'_>) -> Result<Value, ComposeError> {
        let mut merged = Value::Object(Map::new());
        if let Some(include) = Located::root(&file).get("include") {
            for at in include.items()? {
                let included = self.include(&at, scope)?;
                check_conflicts(&merged, &included, &at)?;
                merge(&mut merged, included, "");
            }
        }
        if let Some(sections) = file.as_object_mut() {
            sections.remove("include");
        }
        merge(&mut merged, file, "");

        let mut extended = Vec::new();
        if let Some(services) = Located::root(&merged).get("services") {
            for (name, at) in services.entries()?.iter().filter(|(_, at)| at.get("extends").is_some()) {
                extended.push(((*name).to_owned(), self.extend(&services, at, scope)?));
            }
        }
        for (name, service) in extended {
            merged["services"][name] = service;
        }
        Ok(merged)
    }

    /// Loads one item of `include`, which has its own directory and its own defaults for variables.
    fn include(&mut self, at: &Located<'_>, outer: Scope<'_>) -> Result<Value, ComposeError> {
        let mut files = Vec::new();
        let mut folder = None;
        let mut env_files = Vec::new();
        for (key, at) in if at.is_map() { at.entries()? } else { vec![("path", at.clone())] } {
            let paths = at.texts()?.into_iter().map(|path| outer.folder.join(path));
            match key {
                "path" => files.extend(paths),
                "project_directory" => folder = Some(outer.folder.join(at.text()?)),
                "env_file" => env_files.extend(paths),
                _ => return Err(at.unknown()),
            }
        }

        let first = files.first().ok_or_else(|| invalid(at, "expected a key `path`"))?;
        let folder = folder.unwrap_or_else(|| parent(first));
        let default = folder.join(".env");
        let is_missing = |error: io::Error| error.kind() == io::ErrorKind::NotFound;
        if env_files.is_empty() && !(self.context.read)(&default, FILE_BYTES_MAX).is_err_and(is_missing) {
            env_files.push(default);
        }

        let defaults = self.read_variables(&env_files, at, outer)?;
        let variables = |name: &str| (outer.variables)(name).or_else(|| defaults.get(name));
        self.included += 1;
        let scope = Scope { variables: &variables, project: self.included, ..outer.enter(&folder, at)? };

        let mut merged = Value::Object(Map::new());
        for path in &files {
            let file = self.read_file(path, at, scope)?;
            merge(&mut merged, self.resolve(file, scope).map_err(|error| error.in_file(path))?, "");
        }
        paths::finish_included(&mut merged, &folder, &variables);
        tags::remove_marks(&mut merged);
        Ok(merged)
    }

    /// Returns a service of `services`, merged over the services that it extends.
    fn extend(&mut self, services: &Located<'_>, at: &Located<'_>, scope: Scope<'_>) -> Result<Value, ComposeError> {
        self.budget.spend_on_tree(at.value())?;
        let mut own = at.value().clone();
        let Some(extends) = at.get("extends") else { return Ok(own) };
        if let Some(keys) = own.as_object_mut() {
            keys.remove("extends");
        }

        let mut name = None;
        let mut path = None;
        for (key, at) in if extends.is_map() { extends.entries()? } else { vec![("service", extends.clone())] } {
            match key {
                "service" => name = Some(at.text()?),
                "file" => path = Some(scope.folder.join(at.text()?)),
                _ => return Err(at.unknown()),
            }
        }
        let name = name.ok_or_else(|| invalid(&extends, "expected a key `service`"))?;
        let missing = || invalid(&extends, format!("the service {name:?} is not declared in that file"));

        let mut service = if let Some(path) = path {
            let folder = parent(&path);
            let scope = scope.enter(&folder, &extends)?;
            let file = self.read_once(&path, &extends, scope)?;
            let services = Located::root(&file).get("services").ok_or_else(missing)?;
            let base = services.get(&name).ok_or_else(missing)?;
            self.extend(&services, &base, scope).map_err(|error| error.in_file(&path))?
        } else {
            let base = services.get(&name).ok_or_else(missing)?;
            self.extend(services, &base, scope.enter(scope.folder, &extends)?)?
        };
        // The tags of the base have been applied to its own bases, and must not reach the files before this one.
        tags::remove_marks(&mut service);
        merge(&mut service, own, "");
        Ok(service)
    }

    fn read_variables(
        &self,
        files: &[PathBuf],
        at: &Located<'_>,
        outer: Scope<'_>,
    ) -> Result<FileVariables, ComposeError> {
        let mut variables = FileVariables::default();
        for path in files {
            let text = self.read_text(path, at)?;
            let bad_line = |line| invalid(at, format!("{}: line {line} is not NAME=VALUE", path.display()));
            variables.add(path, &text, outer.variables).map_err(bad_line)?;
        }
        Ok(variables)
    }

    fn read_once(&mut self, path: &Path, at: &Located<'_>, scope: Scope<'_>) -> Result<Rc<Value>, ComposeError> {
        let key = (paths::normalize(path), scope.project);
        if !self.extended.contains_key(&key) {
            let file = self.read_file(path, at, scope)?;
            self.extended.insert(key.clone(), Rc::new(file));
        }
        Ok(Rc::clone(&self.extended[&key]))
    }

    fn read_file(&mut self, path: &Path, at: &Located<'_>, scope: Scope<'_>) -> Result<Value, ComposeError> {
        let text = self.read_text(path, at)?;
        self.parse(&text, scope).map_err(|error| error.in_file(path))
    }

    fn read_text(&self, path: &Path, at: &Located<'_>) -> Result<String, ComposeError> {
        let shown = path.display();
        let bytes = (self.context.read)(path, FILE_BYTES_MAX);
        let bytes = bytes.map_err(|error| invalid(at, format!("cannot read {shown}: {error}")))?;
        shoal_api::text::decode(&bytes).map_err(|why| invalid(at, format!("{shown} {why}")))
    }
}

/// Fails if two included files define an object differently. Merging them would join two unrelated objects.
fn check_conflicts(earlier: &Value, included: &Value, at: &Located<'_>) -> Result<(), ComposeError> {
    for section in ["services", "networks", "volumes", "secrets", "configs"] {
        for (name, own) in included[section].as_object().into_iter().flatten() {
            let other = &earlier[section][name];
            if own.is_object() && other.is_object() && own != other {
                return Err(invalid(
                    at,
                    format!("an earlier include defines {section}.{name} differently: rename one"),
                ));
            }
        }
    }
    Ok(())
}

fn parent(file: &Path) -> PathBuf {
    paths::normalize(file.parent().unwrap_or(file))
}

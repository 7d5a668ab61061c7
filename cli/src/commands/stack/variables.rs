//! Looks up the variables of Compose files, in the same places and the same order as Docker Compose.

use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use shoal_compose::ENV_FILE_BYTES_MAX;
use shoal_compose::dotenv::FileVariables;

use crate::commands::input;

/// The file that Docker Compose reads by default.
const DEFAULT_FILE: &str = ".env";

/// Looks up a variable in the command's environment.
type Environment = dyn Fn(&str) -> Option<String>;

pub(super) struct Variables {
    environment: Box<Environment>,
    /// The first layer that has a variable decides its value.
    layers: Vec<FileVariables>,
    /// The files that have been read.
    pub(super) files: Vec<PathBuf>,
}

impl Variables {
    /// Reads the first source that is set: `--env-file`, `COMPOSE_ENV_FILES`, or the `.env` in each of `folders`.
    pub(super) fn load(named: &[PathBuf], folders: &[&Path], environment: Box<Environment>) -> anyhow::Result<Self> {
        let mut named = named.to_vec();
        if named.is_empty()
            && let Some(list) = environment("COMPOSE_ENV_FILES")
        {
            named.extend(list.split(',').filter(|path| !path.is_empty()).map(PathBuf::from));
        }

        let mut variables = Self { environment, layers: Vec::new(), files: Vec::new() };
        if !named.is_empty() {
            variables.add_layer(named)?;
        } else if !is_default_disabled(&variables.environment)? {
            for path in folders.iter().map(|folder| folder.join(DEFAULT_FILE)) {
                // A Python environment is often a directory of this name, and a password manager provides a pipe.
                if path.exists() && !path.is_dir() {
                    variables.add_layer(vec![path])?;
                }
            }
        }
        Ok(variables)
    }

    /// Adds files for the variables that are still unset. Among these files, a later one overrides an earlier one.
    fn add_layer(&mut self, files: Vec<PathBuf>) -> anyhow::Result<()> {
        let mut layer = FileVariables::default();
        for path in &files {
            let text = input::text(path, ENV_FILE_BYTES_MAX)?;
            let invalid = |line| anyhow!("{}: line {line} is not NAME=VALUE", path.display());
            layer.add(path, &text, &|name| self.get(name)).map_err(invalid)?;
        }

        self.layers.push(layer);
        self.files.extend(files);
        Ok(())
    }

    pub(super) fn get(&self, name: &str) -> Option<String> {
        (self.environment)(name).or_else(|| self.layers.iter().find_map(|layer| layer.get(name)))
    }
}

fn is_default_disabled(environment: &Environment) -> anyhow::Result<bool> {
    let Some(value) = environment("COMPOSE_DISABLE_ENV_FILE") else { return Ok(false) };
    match value.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" => Ok(true),
        "" | "0" | "f" | "false" => Ok(false),
        _ => bail!("COMPOSE_DISABLE_ENV_FILE is not a boolean: set it to true or false"),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;

    use super::*;

    /// The expected values are the output of `docker compose config`.
    #[test]
    fn sources_have_the_precedence_of_compose() {
        let directory = tempfile::tempdir().unwrap();
        let project = directory.path();
        let inner = project.join("inner");
        let python = project.join("python");
        fs::create_dir_all(python.join(".env")).unwrap();
        fs::create_dir(&inner).unwrap();
        for (name, text) in [(".env", "A=dot\nB=dot"), ("inner/.env", "B=inner"), ("p", "A=p\nB=p"), ("q", "B=q$A")] {
            fs::write(project.join(name), text).unwrap();
        }

        let values = |named: &[PathBuf], folders: &[&Path], shell: &[(&str, &str)]| {
            let shell: BTreeMap<String, String> =
                shell.iter().map(|&(name, value)| (name.into(), value.into())).collect();
            let variables = Variables::load(named, folders, Box::new(move |name| shell.get(name).cloned()))?;
            anyhow::Ok(["A", "B"].map(|name| variables.get(name).unwrap_or_else(|| "-".to_owned())).join(" "))
        };
        let both = format!("{0}/p,{0}/q", project.display());
        let listed = ("COMPOSE_ENV_FILES", both.as_str());
        let disabled = ("COMPOSE_DISABLE_ENV_FILE", "1");

        assert_eq!(values(&[], &[project], &[]).unwrap(), "dot dot");
        assert_eq!(values(&[], &[project], &[("A", ""), ("COMPOSE_ENV_FILES", "")]).unwrap(), " dot");
        assert_eq!(values(&[], &[&inner, project], &[]).unwrap(), "dot inner");
        assert_eq!(values(&[], &[&python], &[]).unwrap(), "- -");
        assert_eq!(values(&[], &[project], &[disabled]).unwrap(), "- -");
        assert_eq!(values(&[], &[project], &[listed, disabled]).unwrap(), "p qp");
        assert_eq!(values(&[inner.join(".env")], &[project], &[listed]).unwrap(), "- inner");
        assert!(values(&[], &[project], &[("COMPOSE_ENV_FILES", "missing.env")]).is_err());
        assert!(values(&[], &[project], &[("COMPOSE_DISABLE_ENV_FILE", "yes")]).is_err());
    }
}

//! Looks up the variables of Compose files, in the environment and in the files of `--env-file`.
//!
//! Like `docker stack deploy`, `-c` does not read `.env` by itself. It warns if that changes the result.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use shoal_compose::{ENV_FILE_BYTES_MAX, dotenv};

use crate::commands::input;

/// The file that Docker Compose reads by default.
pub(super) const DEFAULT_FILE: &str = ".env";

#[derive(Default)]
pub(super) struct Variables {
    has_files: bool,
    from_files: BTreeMap<String, String>,
    warnings: Vec<String>,
    /// The variables that were looked up but have no value.
    unset: RefCell<BTreeSet<String>>,
}

impl Variables {
    pub(super) fn load(files: &[PathBuf]) -> anyhow::Result<Self> {
        let mut variables = Self::default();
        for path in files {
            variables.read(path)?;
        }
        Ok(variables)
    }

    fn read(&mut self, path: &Path) -> anyhow::Result<()> {
        let text = input::text(path, ENV_FILE_BYTES_MAX)?;
        let invalid = |line| anyhow::anyhow!("{}: line {line} is not NAME=VALUE", path.display());

        let earlier = |name: &str| self.from_files.get(name).cloned();
        let entries = dotenv::parse_after(&text, &|name| std::env::var(name).ok(), &earlier).map_err(invalid)?;
        for entry in entries {
            self.warnings.extend(entry.warning.map(|warning| format!("{}: {warning}", path.display())));
            if let Some(value) = entry.value {
                self.from_files.insert(entry.name.to_owned(), value);
            }
        }
        self.has_files = true;
        Ok(())
    }

    pub(super) fn get(&self, name: &str) -> Option<String> {
        let value = std::env::var(name).ok().or_else(|| self.from_files.get(name).cloned());
        if value.is_none() {
            self.unset.borrow_mut().insert(name.to_owned());
        }
        value
    }

    /// Returns the warnings, after the Compose files in `folder` have been read. They never contain a value.
    pub(super) fn warnings(&self, folder: &Path) -> Vec<String> {
        if self.has_files {
            return self.warnings.clone();
        }
        let candidates = [folder.join(DEFAULT_FILE), PathBuf::from(DEFAULT_FILE)];
        candidates.iter().find_map(|path| self.unread(path)).into_iter().collect()
    }

    fn unread(&self, path: &Path) -> Option<String> {
        let unset = self.unset.borrow();
        if unset.is_empty() || !path.is_file() {
            return None;
        }

        let shown = path.display();
        let mut file = Self::default();
        if let Err(error) = file.read(path) {
            return Some(format!("{shown} is not read without --env-file, and cannot be checked: {error:#}"));
        }

        let names: Vec<String> = file.from_files.into_keys().filter(|name| unset.contains(name)).collect();
        if names.is_empty() {
            return None;
        }
        Some(format!("{shown} sets {}, but is not read: add `--env-file {shown}` to use it", names.join(", ")))
    }
}

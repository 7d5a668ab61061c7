//! Selects the Compose files of a stack, and their variables and profiles.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;

use super::variables::Variables;
use crate::commands::output::Output;

/// The names that Docker Compose looks for, in its order.
const FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_FILES: [&str; 4] =
    ["compose.override.yml", "compose.override.yaml", "docker-compose.override.yml", "docker-compose.override.yaml"];

#[derive(Clone, Debug, Default, Args)]
pub struct SourceArgs {
    /// Path to a Compose file, or `-` for standard input. Later files override earlier files (repeatable) [default:
    /// compose.yaml and compose.override.yaml, as for Docker Compose].
    #[arg(short = 'c', long = "compose-file", value_name = "FILE")]
    pub(in crate::commands) files: Vec<PathBuf>,
    /// Read the variables of the Compose files from a file. The shell's variables and later files take precedence
    /// (repeatable) [default: $COMPOSE_ENV_FILES, or the .env next to the first Compose file].
    #[arg(long, value_name = "FILE")]
    pub(in crate::commands) env_file: Vec<PathBuf>,
    /// Include the services of a profile, or of all profiles with `*` (repeatable) [default: $COMPOSE_PROFILES].
    #[arg(long, value_name = "NAME")]
    pub(in crate::commands) profile: Vec<String>,
}

/// The Compose files of a stack, with their variables and profiles.
pub(super) struct Sources {
    pub(super) files: Vec<PathBuf>,
    pub(super) variables: Variables,
    pub(super) profiles: Vec<String>,
    /// Names the files, if the user has not named all of them.
    note: Option<String>,
}

impl Sources {
    pub(super) fn announce(&self) {
        if let Some(note) = &self.note {
            Output::new().note(note);
        }
    }
}

impl SourceArgs {
    /// Selects what Docker Compose would read.
    pub(super) fn resolve(&self) -> anyhow::Result<Sources> {
        let here = std::env::current_dir()?;
        let files = if self.files.is_empty() { default_files(&here)? } else { self.files.clone() };

        // Standard input has no directory, so the next file or else the current directory provides the `.env`.
        let first = files.iter().find(|path| *path != Path::new("-"));
        let project = first.and_then(|path| path.parent()).unwrap_or(&here);
        // Compose reads the `.env` of the current directory before it searches the parents for a Compose file.
        let folders = if self.files.is_empty() && project != here { vec![&here, project] } else { vec![project] };
        let variables = Variables::load(&self.env_file, &folders, Box::new(|name| std::env::var(name).ok()))?;

        // The default files would be another application, whose deployment could remove services or publish ports.
        if self.files.is_empty() && variables.get("COMPOSE_FILE").is_some_and(|files| !files.is_empty()) {
            anyhow::bail!("COMPOSE_FILE is set, but is not supported: name each of its files with -c");
        }

        let mut note = None;
        if files != self.files || variables.files != self.env_file {
            let paths = files.iter().chain(&variables.files);
            let names: Vec<_> = paths.map(|path| path.trim_prefix(&here).display().to_string()).collect();
            note = Some(format!("Reading {}", names.join(", ")));
        }

        let mut profiles = self.profile.clone();
        if profiles.is_empty()
            && let Some(list) = variables.get("COMPOSE_PROFILES")
        {
            profiles.extend(list.split(',').map(|profile| profile.trim().to_owned()));
        }
        Ok(Sources { files, variables, profiles, note })
    }
}

/// Returns the Compose file of this directory or of its nearest parent that has one, and its override file.
fn default_files(here: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let found = here.ancestors().find_map(|folder| Some((folder, first_in(folder, &FILES)?)));
    let (folder, file) = found.context(
        "neither this directory nor a parent has a compose.yaml or docker-compose.yml: name the file with -c",
    )?;
    Ok([file].into_iter().chain(first_in(folder, &OVERRIDE_FILES)).collect())
}

fn first_in(folder: &Path, names: &[&str]) -> Option<PathBuf> {
    names.iter().map(|name| folder.join(name)).find(|path| path.is_file())
}

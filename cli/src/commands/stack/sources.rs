//! Selects the Compose files of a stack, and their variables and profiles.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;

use super::variables::{DEFAULT_FILE, Variables};
use crate::commands::output::Output;

/// The names that Docker Compose looks for, in its order.
const FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_FILES: [&str; 4] =
    ["compose.override.yml", "compose.override.yaml", "docker-compose.override.yml", "docker-compose.override.yaml"];

#[derive(Clone, Debug, Default, Args)]
pub struct SourceArgs {
    /// Path to a Compose file, or `-` for standard input. Later files override earlier files (repeatable) [default:
    /// compose.yaml, compose.override.yaml and .env, as for Docker Compose].
    #[arg(short = 'c', long = "compose-file", value_name = "FILE")]
    pub(in crate::commands) files: Vec<PathBuf>,
    /// Read the variables of the Compose files from a file such as .env. The shell's variables and later files take
    /// precedence (repeatable).
    #[arg(long, value_name = "FILE")]
    pub(in crate::commands) env_file: Vec<PathBuf>,
    /// Include the services of a profile, or of all profiles with `*` (repeatable) [default: $COMPOSE_PROFILES].
    #[arg(long, value_name = "NAME")]
    pub(in crate::commands) profile: Vec<String>,
}

impl SourceArgs {
    /// Finds the files that Docker Compose would read, unless the user has named any.
    pub(super) fn or_default_files(&self) -> anyhow::Result<Self> {
        let mut sources = self.clone();
        if !sources.files.is_empty() {
            return Ok(sources);
        }

        let here = std::env::current_dir()?;
        let found = here.ancestors().find_map(|folder| Some((folder, first_in(folder, &FILES)?)));
        let (folder, file) = found.context(
            "neither this directory nor a parent has a compose.yaml or docker-compose.yml: name the file with -c",
        )?;
        sources.files.push(file);
        sources.files.extend(first_in(folder, &OVERRIDE_FILES));
        if sources.env_file.is_empty() {
            sources.env_file.extend(first_in(folder, &[DEFAULT_FILE]));
        }

        // The default files would be another application, whose deployment could remove services or publish ports.
        if let Some(files) = Variables::load(&sources.env_file)?.get("COMPOSE_FILE").filter(|files| !files.is_empty()) {
            anyhow::bail!("COMPOSE_FILE is set to {files:?}, but is not supported: name each of its files with -c");
        }

        let paths = sources.files.iter().chain(&sources.env_file);
        let names: Vec<_> = paths.map(|path| path.trim_prefix(&here).display().to_string()).collect();
        Output::new().note(&format!("Reading {}", names.join(", ")));
        Ok(sources)
    }
}

fn first_in(folder: &Path, names: &[&str]) -> Option<PathBuf> {
    names.iter().map(|name| folder.join(name)).find(|path| path.is_file())
}

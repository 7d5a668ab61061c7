//! Scripts describe a run in a file.
//!
//! A hand-written scenario may leave the operators' commands to the seed. A recorded script lists every step, so it
//! reproduces the run even after the step generator has changed.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::options::Options;
use crate::schedule;
use crate::step::{Step, Timed};

/// The options and steps of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Script {
    /// One sentence that describes the script.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub about: String,
    /// Whether to add steps generated from the seed: commands and the enabled faults.
    #[serde(default)]
    pub draw: bool,
    pub options: Options,
    /// The steps of the fault phase, ordered by time.
    #[serde(default)]
    pub steps: Vec<Timed>,
    /// The file that the script was read from, if any.
    #[serde(skip)]
    pub file: Option<PathBuf>,
}

/// An error while reading or writing a script.
#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    #[error("cannot access {}", path.display())]
    File {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{} is not a valid script: {reason}; see simulations/plans/ for examples", path.display())]
    Malformed { path: PathBuf, reason: String },
}

/// The maximum number of nodes in one world.
pub const NODES_MAX: usize = 2_000;

impl Script {
    /// Returns a script with all the steps that these options generate.
    pub fn drawn(options: Options) -> Self {
        Self { about: String::new(), draw: true, options, steps: Vec::new(), file: None }.with_generated_steps()
    }

    /// Adds the generated steps if `draw` is set, and sorts all steps by time.
    pub fn with_generated_steps(mut self) -> Self {
        if self.draw {
            self.steps.extend(schedule::draw(&self.options));
            self.draw = false;
        }
        self.steps.sort_by_key(|timed| timed.at_ms);
        self
    }

    pub fn read(path: &Path) -> Result<Self, ScriptError> {
        let text =
            std::fs::read_to_string(path).map_err(|source| ScriptError::File { path: path.to_path_buf(), source })?;
        let malformed = |reason: String| ScriptError::Malformed { path: path.to_path_buf(), reason };
        let script: Self = toml::from_str(&text).map_err(|error| malformed(error.to_string()))?;

        if !(1..=NODES_MAX).contains(&script.options.nodes) || script.options.pace == 0 {
            return Err(malformed(format!("nodes must be between 1 and {NODES_MAX}, and pace must be at least 1")));
        }
        Ok(Self { file: Some(path.to_path_buf()), ..script.with_generated_steps() })
    }

    pub fn write(&self, path: &Path) -> Result<(), ScriptError> {
        let text = toml::to_string(self)
            .map_err(|error| ScriptError::Malformed { path: path.to_path_buf(), reason: error.to_string() })?;
        std::fs::write(path, text).map_err(|source| ScriptError::File { path: path.to_path_buf(), source })
    }

    /// Reads every script in a folder, ordered by file name.
    pub fn folder(path: &Path) -> Result<Vec<Self>, ScriptError> {
        let failed = |source| ScriptError::File { path: path.to_path_buf(), source };
        let mut files: Vec<PathBuf> = std::fs::read_dir(path)
            .map_err(failed)?
            .map(|entry| entry.map(|entry| entry.path()))
            .collect::<Result<_, _>>()
            .map_err(failed)?;

        files.retain(|file| file.extension().is_some_and(|extension| extension == "toml"));
        files.sort();
        files.iter().map(|file| Self::read(file)).collect()
    }

    /// Returns the script's file, or its seed and size if it was generated.
    pub fn name(&self) -> String {
        match &self.file {
            Some(file) => file.display().to_string(),
            None => format!("seed {} with {} nodes", self.options.seed, self.options.nodes),
        }
    }

    /// Returns `true` if some node runs the previous release's core, from its start or after a downgrade.
    pub fn needs_previous_release(&self) -> bool {
        let starts_released = (0..self.options.nodes).any(|node| self.options.is_released(node));
        let downgrades = self.bare_steps().any(|step| matches!(step, Step::Install { released: true, .. }));
        (starts_released || downgrades) && !self.options.current_only
    }

    /// Returns the steps without their times.
    pub(crate) fn bare_steps(&self) -> impl Iterator<Item = &Step> {
        self.steps.iter().map(|timed| &timed.step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Fault;

    #[test]
    fn generated_script_round_trips_through_toml() {
        let mut options = Options::draw(3, 7);
        options.faults = Fault::all().iter().copied().collect();
        let script = Script::drawn(options);

        let text = toml::to_string(&script).expect("the script serializes");
        let again: Script = toml::from_str(&text).expect("the script parses");

        assert_eq!(again.steps, script.steps);
        assert!(script.steps.len() > 100);
        assert_eq!(toml::to_string(&again).expect("the script serializes"), text);
    }

    #[test]
    fn unknown_keys_and_steps_are_rejected() {
        for bad in [
            "[options]\nseed = 1\nnodes = 3\nfalts = []",
            "[options]\nseed = 1\nnodes = 3\n[[steps]]\nat_ms = 1\ndo = \"dance\"",
        ] {
            assert!(toml::from_str::<Script>(bad).is_err(), "{bad}");
        }
    }
}

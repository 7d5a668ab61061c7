//! Stores contexts, which are named lists of the managers of a cluster.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io::{BufReader, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::host::SshHost;

/// The built-in context for the node on this machine.
pub const DEFAULT: &str = "default";
pub const HOSTS_MAX: usize = 32;

const FILE: &str = "contexts.json";
const FILE_BYTES_MAX: u64 = 1 << 20;
const NAME_BYTES_MAX: usize = 64;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Contexts {
    pub current: Option<String>,
    pub contexts: BTreeMap<String, Context>,
    /// Fields that a newer release has written.
    #[serde(flatten)]
    unknown: Map<String, Value>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Context {
    /// The managers, beginning with the manager that was used last.
    pub hosts: Vec<SshHost>,
    /// The cluster's ID, which is recorded on first use. A host that moves to another cluster gets no more commands.
    pub cluster: Option<String>,
    #[serde(flatten)]
    unknown: Map<String, Value>,
}

impl Context {
    /// Adds a host, unless it is already listed.
    pub fn add(&mut self, host: SshHost) -> anyhow::Result<()> {
        if !self.hosts.contains(&host) {
            ensure!(self.hosts.len() < HOSTS_MAX, "a context can have at most {HOSTS_MAX} hosts");
            self.hosts.push(host);
        }
        Ok(())
    }
}

impl Contexts {
    pub fn load() -> anyhow::Result<Self> {
        // A service may have no home directory, or inherit one that it cannot enter.
        let Some(directory) = directory().ok().filter(|path| path.is_dir()) else { return Ok(Self::default()) };
        let path = directory.join(FILE);

        let file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            opened => opened.with_context(|| format!("cannot read {}", path.display()))?,
        };
        serde_json::from_reader(BufReader::new(file.take(FILE_BYTES_MAX)))
            .with_context(|| format!("{} is invalid: correct or delete the file", path.display()))
    }

    /// Changes the stored contexts atomically. If `change` fails, nothing is written.
    pub fn update<T>(change: impl FnOnce(&mut Self) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let _lock = lock("contexts.lock")?;
        let mut contexts = Self::load()?;
        let outcome = change(&mut contexts)?;

        let text = serde_json::to_string_pretty(&contexts)? + "\n";
        ensure!(text.len() as u64 <= FILE_BYTES_MAX, "there are too many contexts: remove some");

        let directory = directory()?;
        let write = || {
            let mut file = tempfile::NamedTempFile::new_in(&directory)?;
            // After `sudo -E`, the user must still be able to read the file. Only root can change the owner.
            let _ = std::os::unix::fs::fchown(&file, Some(directory.metadata()?.uid()), None);
            file.write_all(text.as_bytes())?;
            file.as_file().sync_all()?;
            anyhow::Ok(file.persist(directory.join(FILE))?)
        };
        write().with_context(|| format!("cannot save the contexts in {}", directory.display()))?;
        Ok(outcome)
    }

    pub fn named(&mut self, name: &str) -> anyhow::Result<&mut Context> {
        ensure!(name != DEFAULT, "the context {DEFAULT} is built in: it always refers to the node on this machine");
        self.contexts.get_mut(name).with_context(|| format!("context {name:?} does not exist: see `shoal context ls`"))
    }
}

/// Waits for a lock in the configuration directory. Dropping the file releases the lock.
pub fn lock(name: &str) -> anyhow::Result<File> {
    let directory = directory()?;
    let acquire = || {
        DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        let file = File::create(directory.join(name))?;
        file.lock().map(|()| file)
    };
    acquire().with_context(|| format!("cannot write to {}", directory.display()))
}

fn directory() -> anyhow::Result<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    variable("SHOAL_CONFIG")
        .or_else(|| Some(variable("XDG_CONFIG_HOME")?.join("shoal")))
        .or_else(|| Some(variable("HOME")?.join(".config/shoal")))
        .context("there is no directory for contexts: set HOME or SHOAL_CONFIG")
}

/// Validates the name of a new context.
pub fn parse_name(text: &str) -> Result<String, String> {
    let is_valid = text.len() <= NAME_BYTES_MAX
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-".contains(letter));

    match text {
        DEFAULT => Err("this name is reserved for the node on this machine".to_owned()),
        _ if is_valid => Ok(text.to_owned()),
        _ => Err(format!("expected at most {NAME_BYTES_MAX} letters, digits and . _ -, with a letter or digit first")),
    }
}

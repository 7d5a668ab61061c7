//! The parameters of requests. A time is an RFC 3339 timestamp or a number of seconds since the Unix epoch.

use std::collections::{BTreeMap, HashMap};

use serde::Serialize;

/// Docker's filters for a list, with their values grouped by key.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Filters(BTreeMap<String, Vec<String>>);

impl Filters {
    /// Returns filters that match everything.
    pub fn none() -> Self {
        Self::default()
    }

    pub fn by(key: &str, value: &str) -> Self {
        Self::none().and(key, value)
    }

    pub fn and(mut self, key: &str, value: &str) -> Self {
        self.0.entry(key.to_owned()).or_default().push(value.to_owned());
        self
    }

    /// Makes a list of tasks include the ended tasks that only the log archives of the nodes remember.
    pub fn with_archived_tasks(self) -> Self {
        self.and("history", "all")
    }

    pub fn from_pairs(pairs: &[(String, String)]) -> Self {
        pairs.iter().fold(Self::none(), |filters, (key, value)| filters.and(key, value))
    }

    /// Replaces all values of a key.
    pub fn replace(mut self, key: &str, values: Vec<String>) -> Self {
        self.0.insert(key.to_owned(), values);
        self
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// A type of object that can be inspected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    Container,
    Image,
    Network,
    Volume,
    Service,
    Task,
    Node,
    Secret,
    Config,
}

/// The name or ID of an object that has a log.
#[derive(Clone, Copy, Debug)]
pub enum LogSource<'a> {
    Container(&'a str),
    Task(&'a str),
    Service(&'a str),
}

#[derive(Clone, Copy, Debug, Default)]
pub struct LogOptions<'a> {
    pub follow: bool,
    pub tail: Option<u64>,
    /// Whether a service's ended tasks are left out if the running task of their slot has `tail` lines.
    pub running_first: bool,
    pub since: Option<&'a str>,
    pub until: Option<&'a str>,
    pub timestamps: bool,
    /// Whether each line starts with the labels that identify its task.
    pub details: bool,
    /// A regular expression that the nodes apply to each line. `tail` then counts matching lines.
    pub grep: Option<&'a str>,
    /// The number of lines to return before and after each match.
    pub context: u32,
    /// Limits the log of a service to a slot number, or to a prefix of a task ID.
    pub task: Option<&'a str>,
}

/// The ID of a process that can have a terminal.
#[derive(Clone, Copy, Debug)]
pub enum Process<'a> {
    Container(&'a str),
    Exec(&'a str),
}

#[derive(Clone, Copy, Debug)]
pub enum WaitCondition {
    NotRunning,
    NextExit,
    Removed,
}

#[derive(Clone, Copy)]
pub struct BuildOptions<'a> {
    pub tags: &'a [String],
    /// The name of the Dockerfile in the build context.
    pub dockerfile: Option<&'a str>,
    pub args: &'a BTreeMap<String, String>,
    pub labels: &'a HashMap<String, String>,
    /// The contents of the secrets, by ID.
    pub secrets: &'a BTreeMap<String, Vec<u8>>,
    pub target: Option<&'a str>,
    pub network: Option<&'a str>,
    pub no_cache: bool,
    pub pull: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct RequestLogOptions<'a> {
    pub tail: usize,
    pub service: Option<&'a str>,
    pub only_errors: bool,
    pub only_slow: bool,
    /// Whether to count all entries that match, which reads the whole logs.
    pub with_counts: bool,
    pub since: Option<&'a str>,
    pub until: Option<&'a str>,
    pub node: Option<&'a str>,
    pub text: Option<&'a str>,
    /// The cursor of the previous response.
    pub after: Option<&'a str>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct AuditOptions<'a> {
    pub tail: usize,
    pub since: Option<&'a str>,
    pub until: Option<&'a str>,
    pub user: Option<&'a str>,
    pub node: Option<&'a str>,
    pub text: Option<&'a str>,
}

/// The hosts and tasks whose resource usage is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UsageScope<'a> {
    /// All hosts, without their tasks.
    Hosts,
    Node(&'a str),
    Service(&'a str),
}

//! A model of what users can observe. It sees only the containers on each machine, and never asks a core.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::intent::model::service::container::MountSource;
use shoal_cluster::{TaskId, TaskOrder};

use crate::files::{self, SHARED_DIRECTORY};

/// A running container and the number of its machine.
pub(super) type Process = (usize, TaskOrder);

/// A directory on a disk.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Directory {
    /// A volume or a host path on one machine.
    Local { machine: usize, name: String },
    /// A path that all machines mount from one server.
    Shared(String),
}

/// An outcome that a user would call wrong.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Harm {
    #[error("{0} runs without the rows that it had written")]
    DataLost(String),
    #[error("two containers wrote to the data of {0} at once")]
    TwoWriters(String),
    #[error("two tasks of job {0} ran at once")]
    JobOverlaps(String),
    #[error("job {name} ran {ran} times instead of {expected}")]
    JobRuns { name: String, ran: usize, expected: usize },
    #[error("{name} has {running} containers instead of {expected}")]
    Replicas { name: String, running: usize, expected: usize },
    #[error("a container of {0} lacks a change that a command had accepted")]
    ChangeLost(String),
    #[error("a container runs {0}, which is not the outcome of the update")]
    WrongRelease(String),
    #[error("a container of {0} started although none was wanted")]
    Unwanted(String),
    #[error("each removed node has left {0} bytes on the disk")]
    Leftovers(usize),
    #[error("a command failed: {0}")]
    CommandFailed(String),
}

#[derive(Default)]
pub(super) struct Model {
    processes: Vec<Process>,
    /// While this is set, no further container may start.
    pub(super) expects_no_start: bool,
    /// The directories to which each service has written rows.
    rows: BTreeMap<String, BTreeSet<Directory>>,
    /// The tasks of each job that have begun their work.
    effects: BTreeMap<String, BTreeSet<TaskId>>,
}

impl Model {
    /// Takes note of all running containers. Every job has one replica, and no two tasks may write to one directory.
    pub(super) fn observe(&mut self, processes: Vec<Process>) -> Result<(), Harm> {
        let mut written = BTreeSet::new();
        let mut working = BTreeSet::new();
        for process in &processes {
            let name = process.1.service_name.as_str();
            if self.expects_no_start && self.processes.iter().all(|(_, known)| known.id != process.1.id) {
                return Err(Harm::Unwanted(name.to_owned()));
            }
            if !directories(process).all(|directory| written.insert(directory)) {
                return Err(Harm::TwoWriters(name.to_owned()));
            }
            if let Some(effects) = self.effects.get_mut(name) {
                effects.insert(process.1.id);
                if !working.insert(name) {
                    return Err(Harm::JobOverlaps(name.to_owned()));
                }
            }
        }

        self.processes = processes;
        Ok(())
    }

    /// Returns the containers of a service, which must have this many.
    pub(super) fn running(&self, name: &str, expected: usize) -> Result<Vec<&Process>, Harm> {
        let found: Vec<_> = self.processes.iter().filter(|(_, order)| order.service_name.as_str() == name).collect();
        if found.len() != expected {
            return Err(Harm::Replicas { name: name.to_owned(), running: found.len(), expected });
        }
        Ok(found)
    }

    pub(super) fn write_rows(&mut self, name: &str) -> Result<(), Harm> {
        let written = directories(self.running(name, 1)?[0]).collect();
        self.rows.insert(name.to_owned(), written);
        Ok(())
    }

    /// Checks that every service can read the rows that it has written.
    pub(super) fn read_rows(&self) -> Result<(), Harm> {
        for (name, written) in &self.rows {
            if BTreeSet::from_iter(directories(self.running(name, 1)?[0])) != *written {
                return Err(Harm::DataLost(name.clone()));
            }
        }
        Ok(())
    }

    pub(super) fn count_effects(&mut self, job: &str) {
        self.effects.insert(job.to_owned(), BTreeSet::new());
    }

    /// Checks how often every job has run.
    pub(super) fn expect_effects(&self, expected: usize) -> Result<(), Harm> {
        match self.effects.iter().find(|(_, effects)| effects.len() != expected) {
            Some((name, effects)) => Err(Harm::JobRuns { name: name.clone(), ran: effects.len(), expected }),
            None => Ok(()),
        }
    }
}

/// Returns the directories to which a container writes.
fn directories((machine, order): &Process) -> impl Iterator<Item = Directory> {
    let local = |name: String| Directory::Local { machine: *machine, name };
    let container = &order.spec.container;

    let writable = container.mounts.iter().filter(|mount| !mount.read_only);
    let mounted = writable.filter_map(move |mount| match &mount.source {
        MountSource::Volume { name: Some(name), .. } if container.volume_options.contains_key(name) => {
            Some(Directory::Shared(name.to_string()))
        }
        MountSource::Volume { name: Some(name), .. } => Some(local(name.to_string())),
        MountSource::Bind(path) | MountSource::BindSlave(path) if path == SHARED_DIRECTORY => {
            Some(Directory::Shared(path.clone()))
        }
        MountSource::Bind(path) | MountSource::BindSlave(path) => Some(local(path.clone())),
        MountSource::Volume { name: None, .. } | MountSource::Tmpfs { .. } => None,
    });
    mounted.chain(files::written_volumes(order).map(move |name| local(name.to_string())))
}

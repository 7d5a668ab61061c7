//! Stores a week of usage and traffic for the charts, and the last problems and alerts, in limited space.
//!
//! Each subject has one file of at most 32 KiB, with a ring of slots for each [`Period`]. These files are not synced,
//! because a power cut loses only the last points. All methods that use files block. See
//! `docs/internals/operations.md#chart-history`.

pub mod problems;
mod ring;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_cluster::{NodeId, hash};
use shoal_sys::file;

use self::problems::{Observation, ProblemLog};
pub(crate) use self::ring::Period;

/// The upper bounds of the latency buckets. They are part of the file format.
pub const LATENCY_BOUNDS_MS: [u64; 12] = [1, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000];
const SUBJECTS_MAX: usize = 2_048;
const DEPLOYMENTS_MAX: usize = 1_000;
const DEPLOYMENTS_FILE: &str = "deployments.json";
const PROBLEMS_FILE: &str = "problems.json";
/// The modification time of [`PROBLEMS_FILE`] is the time of the last observation, with this precision.
const TOUCH_MS: u64 = 30_000;
const EXTENSION: &str = "rings";

/// Something that has charts. If there are too many subjects, the last in this order are not recorded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    Cluster,
    Node(NodeId),
    /// A service that is created again under the same name keeps its charts.
    Service(String),
    /// The host name and the path of an HTTPS route.
    Route(String),
}

/// The averages over some time. A part is `None` if it was not measured.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sample {
    pub load: Option<Load>,
    pub traffic: Option<Traffic>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Load {
    /// The busy fraction of all CPUs of a node or the cluster, or the number of CPUs that a service keeps busy.
    pub cpu: f64,
    pub memory_bytes: f64,
    pub disk_bytes: f64,
}

/// Responses per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Traffic {
    pub requests: f64,
    pub errors: f64,
    /// The responses in each bucket of [`LATENCY_BOUNDS_MS`], followed by the slower responses.
    pub latencies: [f64; LATENCY_BOUNDS_MS.len() + 1],
}

/// The creation of a service, or the start of an update or a rollback.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Deployment {
    pub at_ms: u64,
    pub service: String,
    pub is_rollback: bool,
}

#[derive(Clone, Debug)]
pub struct History {
    directory: PathBuf,
    subjects_max: usize,
    /// Pages read the problems from memory, so they are also shown while the disk is full.
    problems: Arc<Mutex<CurrentLog>>,
}

#[derive(Debug, Default)]
struct CurrentLog {
    log: Arc<ProblemLog>,
    is_saved: bool,
}

impl Traffic {
    /// Estimates the latency that a fraction of the responses did not exceed. Returns `None` without responses.
    pub(crate) fn latency_ms(&self, quantile: f64) -> Option<f64> {
        let mut rank = quantile * self.latencies.iter().sum::<f64>();
        if rank <= 0.0 {
            return None;
        }

        let mut lower = 0.0;
        for (count, bound) in self.latencies.into_iter().zip(LATENCY_BOUNDS_MS) {
            if rank <= count {
                return Some(lower + (bound as f64 - lower) * rank / count);
            }
            rank -= count;
            lower = bound as f64;
        }
        Some(lower)
    }
}

impl History {
    pub fn new(directory: PathBuf) -> Self {
        let path = directory.join(PROBLEMS_FILE);
        let stored = serde_json::from_slice(&fs::read(&path).unwrap_or_default()).unwrap_or_default();
        let modified = path.metadata().and_then(|metadata| metadata.modified()).ok();
        let observed_ms = modified.and_then(|time| time.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok());

        let current = CurrentLog { log: Arc::new(ProblemLog::resume(stored, observed_ms)), is_saved: false };
        Self { directory, subjects_max: SUBJECTS_MAX, problems: Arc::new(Mutex::new(current)) }
    }

    /// Updates the history of problems and alerts. Only one thread may call this.
    pub fn record_problems(&self, observed: &Observation<'_>) -> io::Result<()> {
        let before = self.problems();
        let mut log = ProblemLog::clone(&before);
        log.observe(observed);
        let log = Arc::new(log);

        // The log counts as unsaved until the disk has accepted it, so the next call repeats a write that has failed.
        let unsaved = CurrentLog { log: Arc::clone(&log), is_saved: false };
        let was_saved = std::mem::replace(&mut *self.problems.lock(), unsaved).is_saved;
        let path = self.directory.join(PROBLEMS_FILE);
        let now = UNIX_EPOCH + Duration::from_millis(observed.now_ms);
        if !was_saved || log.stored != before.stored {
            file::create_directory(&self.directory)?;
            file::replace(&path, &serde_json::to_vec(&log.stored)?, file::SECRET_MODE)?.set_modified(now)?;
        } else if before.observed_ms.map(|ms| ms / TOUCH_MS) != Some(observed.now_ms / TOUCH_MS) {
            File::open(&path)?.set_modified(now)?;
        }

        self.problems.lock().is_saved = true;
        Ok(())
    }

    pub(crate) fn problems(&self) -> Arc<ProblemLog> {
        Arc::clone(&self.problems.lock().log)
    }

    /// Adds the samples that were measured during `span_ms`.
    pub fn record(&self, span_ms: &Range<u64>, samples: &BTreeMap<Subject, Sample>) -> io::Result<()> {
        file::create_directory(&self.directory)?;
        let kept = samples.iter().take(self.subjects_max);
        let files: BTreeMap<PathBuf, &Sample> = kept.map(|(subject, sample)| (self.path(subject), sample)).collect();
        self.make_room(&files)?;

        for (path, sample) in files {
            let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
            for period in Period::ALL {
                period.add(&file, span_ms, sample)?;
            }
        }
        Ok(())
    }

    /// Removes the files of other subjects after a week, or earlier if the current subjects need their space.
    fn make_room(&self, current: &BTreeMap<PathBuf, &Sample>) -> io::Result<()> {
        let mut others = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == EXTENSION) && !current.contains_key(&path) {
                others.push((path.metadata()?.modified()?.elapsed().unwrap_or_default(), path));
            }
        }
        others.sort();

        for (position, (age, path)) in others.into_iter().enumerate() {
            if current.len() + position >= self.subjects_max || age > Duration::from_millis(Period::WEEK.length_ms()) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Returns one sample for each step of the period that ends now, oldest first.
    pub(crate) fn read(&self, subject: &Subject, period: Period, now_ms: u64) -> Vec<Sample> {
        period.read(File::open(self.path(subject)).ok().as_ref(), now_ms)
    }

    /// Adds the deployments that are not known yet. The oldest deployments make room.
    pub fn record_deployments(&self, seen: Vec<Deployment>) -> io::Result<()> {
        let known = self.deployments();
        let mut all: BTreeSet<Deployment> = known.iter().cloned().chain(seen).collect();
        while all.len() > DEPLOYMENTS_MAX {
            all.pop_first();
        }

        if all != known {
            file::create_directory(&self.directory)?;
            file::replace(&self.directory.join(DEPLOYMENTS_FILE), &serde_json::to_vec(&all)?, file::SECRET_MODE)?;
        }
        Ok(())
    }

    pub(crate) fn deployments(&self) -> BTreeSet<Deployment> {
        serde_json::from_slice(&fs::read(self.directory.join(DEPLOYMENTS_FILE)).unwrap_or_default()).unwrap_or_default()
    }

    fn path(&self, subject: &Subject) -> PathBuf {
        let (kind, name) = match subject {
            Subject::Cluster => ("cluster", String::new()),
            Subject::Node(id) => ("node", id.to_string()),
            Subject::Service(name) => ("service", name.to_ascii_lowercase()),
            Subject::Route(route) => ("route", route.clone()),
        };
        self.directory.join(format!("{kind}-{:016x}.{EXTENSION}", hash::rank64("history", &[name.as_bytes()])))
    }
}

#[cfg(test)]
mod tests {
    use shoal_api::problems::ProblemKind;

    use super::problems::Entry;
    use super::problems::tests::at;
    use super::*;
    use crate::testing::problem;

    const MINUTE: u64 = 60_000;
    const HOUR: u64 = 60 * MINUTE;
    const START: u64 = 500_000 * HOUR;

    fn record(history: &History, subject: Subject, span_ms: Range<u64>, cpu: f64) {
        let sample = Sample { load: Some(Load { cpu, ..Load::default() }), traffic: None };
        history.record(&span_ms, &[(subject, sample)].into()).unwrap();
    }

    fn cpus(history: &History, period: Period, now_ms: u64) -> Vec<f64> {
        let samples = history.read(&Subject::Cluster, period, now_ms);
        assert!(samples.iter().all(|sample| sample.traffic.is_none()));
        samples.iter().filter_map(|sample| Some(sample.load?.cpu)).collect()
    }

    #[test]
    fn steps_are_averages_over_time_and_expire() {
        let directory = tempfile::tempdir().unwrap();
        let history = History::new(directory.path().into());
        record(&history, Subject::Cluster, START..START + 90_000, 1.0);
        record(&history, Subject::Cluster, START + 90_000..START + 2 * MINUTE, 5.0);

        assert_eq!(cpus(&history, Period::HOUR, START + 5 * MINUTE), [1.0, 3.0]);
        assert_eq!(cpus(&history, Period::HOUR, START + HOUR), [3.0]);
        assert_eq!(cpus(&history, Period::DAY, START + HOUR), [2.0]);
        assert!(cpus(&history, Period::DAY, START + 24 * HOUR).is_empty());
        assert!(cpus(&history, Period::WEEK, START - HOUR).is_empty(), "the clock was set back");
        assert!(cpus(&history, Period::WEEK, 0).is_empty());
    }

    #[test]
    fn three_weeks_fit_into_one_small_file() {
        let directory = tempfile::tempdir().unwrap();
        let history = History::new(directory.path().into());
        for hour in 0..504 {
            record(&history, Subject::Cluster, START + hour * HOUR..START + (hour + 1) * HOUR, hour as f64);
        }

        assert_eq!(cpus(&history, Period::WEEK, START + 503 * HOUR), (336..504).map(f64::from).collect::<Vec<_>>());
        assert!(history.path(&Subject::Cluster).metadata().unwrap().len() <= 32 << 10);
    }

    #[test]
    fn new_subjects_replace_old_subjects() {
        let directory = tempfile::tempdir().unwrap();
        let history = History { subjects_max: 3, ..History::new(directory.path().into()) };
        for number in 0..10 {
            record(&history, Subject::Service(number.to_string()), START..START + MINUTE, 1.0);
        }
        record(&history, Subject::Cluster, START..START + MINUTE, 1.0);

        assert_eq!(fs::read_dir(&directory).unwrap().count(), 3);
        assert_eq!(cpus(&history, Period::HOUR, START), [1.0]);
    }

    #[test]
    fn damaged_file_is_a_gap() {
        let directory = tempfile::tempdir().unwrap();
        let history = History::new(directory.path().into());
        fs::write(history.path(&Subject::Cluster), [0xff; 1_001]).unwrap();
        assert!(cpus(&history, Period::HOUR, START).is_empty());

        record(&history, Subject::Cluster, START..START + MINUTE, 1.0);
        assert_eq!(cpus(&history, Period::HOUR, START), [1.0]);
    }

    #[test]
    fn problems_survive_a_restart_and_the_downtime_is_a_gap() {
        let directory = tempfile::tempdir().unwrap();
        let problems = [problem(ProblemKind::NodeDown, "node2")];
        let history = History::new(directory.path().into());
        for ms in [0, 5_000, MINUTE] {
            at(START + ms, &problems, |observed| history.record_problems(&observed)).unwrap();
        }

        let history = History::new(directory.path().into());
        at(START + HOUR, &[], |observed| history.record_problems(&observed)).unwrap();
        let entries: Vec<Entry> = history.problems().newest_first().cloned().collect();
        let [gap, Entry::Problem(ended)] = &entries[..] else { panic!("{entries:?}") };
        assert_eq!(*gap, Entry::Gap { since_ms: START + MINUTE, until_ms: START + HOUR });
        assert_eq!((ended.since_ms, ended.until_ms), (START, Some(START + HOUR)));
    }

    #[test]
    fn problems_are_saved_once_the_disk_accepts_them() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("charts");
        fs::write(&path, "not a directory").unwrap();

        let problems = [problem(ProblemKind::DiskFull, "node1")];
        let history = History::new(path.clone());
        for ms in [0, 5_000] {
            at(START + ms, &problems, |observed| history.record_problems(&observed)).unwrap_err();
        }
        assert_eq!(history.problems().newest_first().count(), 1);

        fs::remove_file(&path).unwrap();
        at(START + 10_000, &problems, |observed| history.record_problems(&observed)).unwrap();
        assert_eq!(History::new(path).problems().newest_first().count(), 1);
    }

    #[test]
    fn latency_is_interpolated_in_its_bucket() {
        let mut traffic = Traffic::default();
        assert_eq!(traffic.latency_ms(0.5), None);

        traffic.latencies[5] = 8.0;
        traffic.latencies[12] = 2.0;
        assert_eq!([0.4, 0.95].map(|quantile| traffic.latency_ms(quantile)), [Some(75.0), Some(10_000.0)]);
    }
}

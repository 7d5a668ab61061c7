//! Checks paths that users have chosen, whose file systems can hang.
//!
//! A child process makes each check, because a thread that waits for a file system can keep the daemon from exiting.
//! All callers share the running check of a path, so a hung path costs one process.

mod contents;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use shoal_cluster::reports::host_paths::{PathFinding, PathState};
use tokio::sync::watch;

/// A path that has not responded for this long is reported.
pub const HUNG_AFTER: Duration = Duration::from_secs(10);
/// The start of a container waits longer, because a disk may have to spin up.
pub const START_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const CHECKS_MAX: usize = 1_024;

/// The finding for a path that does not exist or does not respond.
pub const MISSING: PathFinding = PathFinding { state: PathState::Missing, file_system: None };

static CHECKS: Mutex<BTreeMap<(PathBuf, Question), Check>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Question {
    Existence,
    /// This also lists a directory, which is slow on some file systems.
    Contents,
}

#[derive(Clone, Copy)]
struct Answer {
    exists: bool,
    /// `None` if the contents were not asked for, or if the path could not be examined.
    finding: Option<PathFinding>,
}

#[derive(Clone)]
struct Check {
    since: Instant,
    answer: watch::Receiver<Option<Answer>>,
}

/// A path whose file system does not respond.
#[derive(Debug)]
pub struct Hung(pub PathBuf);

impl fmt::Display for Hung {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "the file system of {} does not respond: check its server or disk", self.0.display())
    }
}

impl std::error::Error for Hung {}

/// Returns whether a path exists, for a container that is about to start.
pub async fn exists(path: &Path) -> Result<bool, Hung> {
    Ok(ask(path, Question::Existence, START_TIMEOUT).await?.exists)
}

/// Returns what is at a path, if its file system responds within `limit`.
pub async fn inspect(path: &Path, limit: Duration) -> Result<PathFinding, Hung> {
    Ok(ask(path, Question::Contents, limit).await?.finding.unwrap_or(MISSING))
}

async fn ask(path: &Path, question: Question, limit: Duration) -> Result<Answer, Hung> {
    let mut check = begin(path, question)?;
    let finished = tokio::time::timeout(limit, check.answer.wait_for(Option::is_some)).await;
    finished.ok().and_then(|answer| *answer.ok()?).ok_or_else(|| Hung(path.to_owned()))
}

/// Returns whether a path exists. This blocks briefly, and not at all for a path that is known to hang.
pub fn exists_blocking(path: &Path) -> Result<bool, Hung> {
    let check = begin(path, Question::Existence)?;
    loop {
        if let Some(answer) = *check.answer.borrow() {
            return Ok(answer.exists);
        }
        if check.since.elapsed() >= HUNG_AFTER {
            return Err(Hung(path.to_owned()));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the paths whose checks are overdue.
pub fn hung() -> Vec<Hung> {
    let running = checks();
    let overdue = running.iter().filter(|(_, check)| check.since.elapsed() >= HUNG_AFTER);
    let paths: BTreeSet<&PathBuf> = overdue.map(|((path, _), _)| path).collect();
    paths.into_iter().cloned().map(Hung).collect()
}

fn begin(path: &Path, question: Question) -> Result<Check, Hung> {
    let key = (path.to_owned(), question);
    let mut running = checks();
    if let Some(check) = running.get(&key) {
        return Ok(check.clone());
    }
    if running.len() >= CHECKS_MAX {
        return Err(Hung(path.to_owned()));
    }

    let (sender, answer) = watch::channel(None);
    let checked = key.clone();
    let spawned = thread::Builder::new().name("host-path".to_owned()).spawn(move || {
        let (path, _) = &checked;
        let exists = ask_file_system(path);
        let finding = if exists && question == Question::Contents { contents::examine(path).ok() } else { None };
        checks().remove(&checked);
        sender.send_replace(Some(Answer { exists, finding }));
    });
    spawned.map_err(|_| Hung(path.to_owned()))?;

    let check = Check { since: Instant::now(), answer };
    running.insert(key, check.clone());
    Ok(check)
}

fn ask_file_system(path: &Path) -> bool {
    // Unlike stat(2), statfs(2) is never answered from the kernel's cache.
    let mut stat = Command::new("stat");
    stat.args(["-f", "--"]).arg(path).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    stat.status().is_ok_and(|status| status.success()) || path.exists()
}

fn checks() -> MutexGuard<'static, BTreeMap<(PathBuf, Question), Check>> {
    CHECKS.lock().unwrap_or_else(PoisonError::into_inner)
}

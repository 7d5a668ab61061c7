//! Checks paths that users have chosen, whose file systems can hang.
//!
//! A child process makes each check, because a thread that waits for a file system can keep the daemon from exiting.
//! All callers share the running check of a path, so a hung path costs one process.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use tokio::sync::watch;

/// A path that has not responded for this long is reported.
const HUNG_AFTER: Duration = Duration::from_secs(10);
/// The start of a container waits longer, because a disk may have to spin up.
const START_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const CHECKS_MAX: usize = 1_024;

static CHECKS: Mutex<BTreeMap<PathBuf, Check>> = Mutex::new(BTreeMap::new());

#[derive(Clone)]
struct Check {
    since: Instant,
    exists: watch::Receiver<Option<bool>>,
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
    let mut check = begin(path)?;
    let finished = tokio::time::timeout(START_TIMEOUT, check.exists.wait_for(Option::is_some)).await;
    finished.ok().and_then(|exists| *exists.ok()?).ok_or_else(|| Hung(path.to_owned()))
}

/// Returns whether a path exists. This blocks briefly, and not at all for a path that is known to hang.
pub fn exists_blocking(path: &Path) -> Result<bool, Hung> {
    let check = begin(path)?;
    loop {
        if let Some(exists) = *check.exists.borrow() {
            return Ok(exists);
        }
        if check.since.elapsed() >= HUNG_AFTER {
            return Err(Hung(path.to_owned()));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the paths whose checks are overdue.
pub fn hung() -> Vec<Hung> {
    checks()
        .iter()
        .filter(|(_, check)| check.since.elapsed() >= HUNG_AFTER)
        .map(|(path, _)| Hung(path.clone()))
        .collect()
}

fn begin(path: &Path) -> Result<Check, Hung> {
    let mut running = checks();
    if let Some(check) = running.get(path) {
        return Ok(check.clone());
    }
    if running.len() >= CHECKS_MAX {
        return Err(Hung(path.to_owned()));
    }

    let (sender, exists) = watch::channel(None);
    let checked = path.to_owned();
    let spawned = thread::Builder::new().name("host-path".to_owned()).spawn(move || {
        let exists = ask_file_system(&checked);
        checks().remove(&checked);
        sender.send_replace(Some(exists));
    });
    spawned.map_err(|_| Hung(path.to_owned()))?;

    let check = Check { since: Instant::now(), exists };
    running.insert(path.to_owned(), check.clone());
    Ok(check)
}

fn ask_file_system(path: &Path) -> bool {
    // Unlike stat(2), statfs(2) is never answered from the kernel's cache.
    let mut stat = Command::new("stat");
    stat.args(["-f", "--"]).arg(path).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    stat.status().is_ok_and(|status| status.success()) || path.exists()
}

fn checks() -> MutexGuard<'static, BTreeMap<PathBuf, Check>> {
    CHECKS.lock().unwrap_or_else(PoisonError::into_inner)
}

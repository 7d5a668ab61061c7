//! Stores this node's audit log, and the copies that a manager keeps of the logs of other nodes.
//!
//! A request is written as one line when it arrives, and again with its status when it ends. The later line replaces
//! the earlier line. See `docs/internals/operations.md#audit-log`.

pub mod copier;
mod file;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_api::audit::AuditEntry;
use shoal_api::escape::short_line;
use shoal_api::lists::ENTRIES_MAX;
use shoal_api::search::Search;
use shoal_api::timestamp::since_epoch;
use shoal_cluster::NodeId;
use shoal_cluster::limits::USER_BYTES_MAX;
use shoal_sys::readers::Caller;
use tokio::sync::Notify;

use self::file::LogFile;

/// The maximum number of nodes whose logs a manager keeps. The copy that has been unchanged for longest makes room.
const COPIES_MAX: usize = 128;
const ACTION_BYTES_MAX: usize = 64;
const TARGET_BYTES_MAX: usize = 256;
/// The name of this node's own log. A copy is named after the ID of its node.
const OWN: &str = "own";

/// One line of a log file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// Increases with each line. It follows the clock, so that it also increases after the log has been deleted.
    pub sequence: u64,
    pub entry: AuditEntry,
}

/// Selects entries. A field that is `None` matches every entry.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Filter {
    /// The number of entries, counted from the newest.
    pub limit: usize,
    pub since_ms: Option<u64>,
    pub until_ms: Option<u64>,
    /// The name of a user, which matches `ada` as well as `ada as root`.
    pub user: Option<String>,
    /// The name of a node.
    pub node: Option<String>,
    /// The words of a [`Search`]. Release 0.5.0 sends them under another name, and ignores this one.
    #[serde(alias = "text")]
    pub words: Option<String>,
}

impl Filter {
    pub fn search(&self) -> Search {
        self.words.as_deref().map_or_default(Search::new)
    }

    fn matches(&self, entry: &AuditEntry) -> bool {
        let is_user = |user: &String| entry.user == *user || entry.user.split(' ').next() == Some(user);

        self.since_ms.is_none_or(|since_ms| entry.time_ms >= since_ms)
            && self.until_ms.is_none_or(|until_ms| entry.time_ms < until_ms)
            && self.user.as_ref().is_none_or(is_user)
            && self.node.as_ref().is_none_or(|node| entry.node.eq_ignore_ascii_case(node))
    }
}

/// Collects the newest entries from several logs, which may contain the same entries.
#[derive(Debug)]
pub struct Newest {
    limit: usize,
    entries: BTreeMap<(u64, String, u64), AuditEntry>,
}

impl Newest {
    pub fn new(limit: usize) -> Self {
        Self { limit: limit.min(ENTRIES_MAX), entries: BTreeMap::new() }
    }

    pub fn add(&mut self, entry: AuditEntry) {
        let key = (entry.time_ms, entry.node_id.clone(), entry.id);
        if self.entries.get(&key).is_none_or(|known| known.status.is_none()) {
            self.entries.insert(key, entry);
        }
        if self.entries.len() > self.limit {
            self.entries.pop_first();
        }
    }

    /// Returns the entries, oldest first.
    pub fn into_entries(self) -> Vec<AuditEntry> {
        self.entries.into_values().collect()
    }
}

#[derive(Debug)]
pub struct AuditLog {
    directory: PathBuf,
    /// The sequence number of the last line of the own log. The lock also serializes the writes to that log.
    last: Mutex<u64>,
    /// The requests that wait for the own log, so that a stalled disk takes only one thread.
    queue: Arc<tokio::sync::Mutex<()>>,
    /// Serializes the writes to copies.
    copying: Mutex<()>,
    appended: Notify,
    failures: AtomicU64,
}

impl AuditLog {
    /// Opens the log in a data directory. The files are created by the first write.
    pub fn open(data: &Path) -> Self {
        let directory = data.join("audit");
        let last = LogFile::new(&directory, OWN).last_sequence().unwrap_or_default();
        Self {
            directory,
            last: Mutex::new(last),
            queue: Arc::default(),
            copying: Mutex::default(),
            appended: Notify::new(),
            failures: 0.into(),
        }
    }

    /// Appends an entry, and returns it with an id. A failure is logged and counted but not returned, because
    /// operators must still be able to free a full disk.
    pub async fn record(self: Arc<Self>, mut entry: AuditEntry) -> AuditEntry {
        let turn = Arc::clone(&self.queue).lock_owned().await;
        let appended = tokio::task::spawn_blocking(move || {
            self.append(&mut entry);
            drop(turn);
            entry
        });
        // This fails only while the daemon exits.
        appended.await.unwrap_or_default()
    }

    fn append(&self, entry: &mut AuditEntry) {
        let mut last = self.last.lock();
        let sequence = u64::try_from(since_epoch().as_micros()).unwrap_or_default().max(last.saturating_add(1));
        if entry.id == 0 {
            entry.id = sequence;
        }

        let line = Line { sequence, entry: bounded(entry.clone()) };
        match self.own().append(std::slice::from_ref(&line)) {
            Ok(()) => {
                *last = sequence;
                self.appended.notify_one();
            }
            Err(error) => {
                let AuditEntry { user, action, target, .. } = line.entry;
                tracing::error!(%error, user, action, target, "cannot write to the audit log");
                self.failures.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Returns the number of lines that could not be written.
    pub fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Returns the newest matching entries of the own log and of all copies. `own` is this node's id.
    pub fn search(&self, own: NodeId, filter: &Filter, caller: &Caller) -> io::Result<Vec<AuditEntry>> {
        let mut newest = Newest::new(filter.limit);
        let search = filter.search();
        for name in self.names()? {
            let node_id = if name == OWN { own.to_string() } else { name.clone() };

            // The lines are in order of the ends of the requests, which is nearly the order of their times.
            let mut entries_left = 2 * newest.limit;
            let mut seen = BTreeSet::new();
            LogFile::new(&self.directory, &name).visit_backwards(|Line { entry, .. }| {
                if entries_left == 0 || caller.has_left() {
                    return ControlFlow::Break(());
                }
                // The first line of a finished request must not be found as an unfinished one.
                let is_replaced = !seen.insert(entry.id);
                if !is_replaced && filter.matches(&entry) && entry.matches(&search) {
                    entries_left -= 1;
                    newest.add(AuditEntry { node_id: node_id.clone(), ..entry });
                }
                ControlFlow::Continue(())
            })?;
        }
        Ok(newest.into_entries())
    }

    /// Appends the lines that follow the line `after` to the copy of a node's log, unless that would leave a gap.
    /// Returns the sequence number of the copy's last line.
    pub fn store_copy(&self, node: NodeId, name: &str, after: u64, lines: Vec<Line>) -> io::Result<u64> {
        let _copying = self.copying.lock();
        let copy = LogFile::new(&self.directory, &node.to_string());
        let stored = copy.last_sequence()?;
        if stored < after {
            return Ok(stored);
        }

        let mut last = stored;
        let mut accepted = Vec::new();
        for Line { sequence, entry } in lines {
            if sequence > last {
                last = sequence;
                // A node must not attribute its entries to another node.
                accepted.push(Line { sequence, entry: bounded(AuditEntry { node: name.to_owned(), ..entry }) });
            }
        }

        if !accepted.is_empty() {
            if stored == 0 {
                self.make_room()?;
            }
            copy.append(&accepted)?;
            copy.sync()?;
        }
        Ok(last)
    }

    /// Moves all logs out of the way after the node has left its cluster, so that they do not reach the next cluster.
    pub fn set_aside(&self) -> io::Result<()> {
        let _writing = self.last.lock();
        let _copying = self.copying.lock();
        let old = self.directory.with_extension("old");
        if !self.directory.exists() {
            return Ok(());
        }

        if old.exists() {
            fs::remove_dir_all(&old)?;
        }
        fs::rename(&self.directory, old)
    }

    fn own(&self) -> LogFile {
        LogFile::new(&self.directory, OWN)
    }

    /// Returns the lines of the own log that follow the line `after`, oldest first.
    fn lines_after(&self, after: u64) -> io::Result<Vec<Line>> {
        let mut lines = Vec::new();
        self.own().visit_backwards(|line| {
            if line.sequence <= after {
                return ControlFlow::Break(());
            }
            lines.push(line);
            ControlFlow::Continue(())
        })?;

        lines.reverse();
        Ok(lines)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        LogFile::names(&self.directory)
    }

    fn make_room(&self) -> io::Result<()> {
        let names = self.names()?;
        let copies: Vec<LogFile> =
            names.iter().filter(|name| *name != OWN).map(|name| LogFile::new(&self.directory, name)).collect();
        match copies.iter().min_by_key(|copy| copy.modified()) {
            Some(oldest) if copies.len() >= COPIES_MAX => oldest.remove(),
            _ => Ok(()),
        }
    }
}

/// Escapes and shortens the texts of an entry. The node's id is not stored, because the file's name implies it.
fn bounded(entry: AuditEntry) -> AuditEntry {
    AuditEntry {
        node_id: String::new(),
        user: short_line(&entry.user, USER_BYTES_MAX),
        action: short_line(&entry.action, ACTION_BYTES_MAX),
        target: short_line(&entry.target, TARGET_BYTES_MAX),
        ..entry
    }
}

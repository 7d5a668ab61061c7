//! Stores events as lines of JSON, so that they survive a restart and last as long as the logs.
//!
//! A file is named `GROUP-MILLISECONDS.json` after its first event. Container events are divided into groups by
//! their service, and the largest group loses its files first, so that a crash loop does not displace everything else.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use shoal_containers::log::stored::spare_bytes;
use shoal_sys::file;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::spawn_blocking;

use super::{Event, Kind};
use crate::retention::{Candidate, ExpiryClock, Retention, SWEEP_INTERVAL};

/// The directory of the journal, relative to the data directory.
pub const DIRECTORY: &str = "events";

/// Events may use this fraction of the size that logs may use.
const SIZE_DIVISOR: u64 = 8;
/// The number of groups for containers. A reader has one open file for each group.
const CONTAINER_GROUPS: u8 = 64;
/// A new file is started after this size or this time.
const FILE_BYTES_MAX: usize = 256 << 10;
const FILE_TIME_MAX: Duration = Duration::from_hours(24);
/// The space that even a small file occupies.
const BLOCK_BYTES: u64 = 4_096;

#[derive(Serialize, Deserialize)]
struct StoredEvent {
    at: Duration,
    kind: Kind,
    is_local: bool,
    action: String,
    id: String,
    attributes: BTreeMap<String, String>,
}

fn encode(event: &Event) -> io::Result<Vec<u8>> {
    let Event { kind, scope, action, id, attributes, at } = event.clone();
    // The command line of an exec can contain secrets.
    let action = match action.split_once(':') {
        Some((name @ ("exec_create" | "exec_start"), _)) => name.to_owned(),
        Some(_) | None => action,
    };

    let mut line = serde_json::to_vec(&StoredEvent { at, kind, is_local: scope == "local", action, id, attributes })?;
    line.push(b'\n');
    Ok(line)
}

fn decode(line: &[u8]) -> Option<Event> {
    let StoredEvent { at, kind, is_local, action, id, attributes } = serde_json::from_slice(line).ok()?;
    Some(Event { kind, scope: if is_local { "local" } else { "swarm" }, action, id, attributes, at })
}

fn group_of(event: &Event) -> String {
    if event.kind != Kind::Container {
        return event.kind.word().to_owned();
    }
    let owner = event.attributes.get("com.docker.swarm.service.name").or(event.attributes.get("image"));
    format!("{}{}", event.kind.word(), Sha256::digest(owner.unwrap_or(&event.id))[0] % CONTAINER_GROUPS)
}

/// The file to which a group's events are appended.
#[derive(Debug)]
struct CurrentFile {
    started: Duration,
    bytes: usize,
}

#[derive(Debug)]
pub(super) struct Journal {
    directory: PathBuf,
    retention: Retention,
    /// A file is never continued after a restart or an error, because its last line may be torn.
    current: Mutex<BTreeMap<String, CurrentFile>>,
    /// `None` until the daemon knows whether the node is in a cluster.
    pub(super) clock: Mutex<Option<ExpiryClock>>,
}

impl Journal {
    pub(super) fn new(directory: PathBuf, logs: Retention) -> Self {
        let retention = Retention { bytes_max: logs.bytes_max / SIZE_DIVISOR, ..logs };
        Self { directory, retention, current: Mutex::default(), clock: Mutex::default() }
    }

    /// Stores events and deletes old files until the channel closes. A slow disk never delays the publishers.
    pub(super) async fn record(self: Arc<Self>, mut events: Receiver<Arc<Event>>) {
        let mut sweeps = tokio::time::interval(SWEEP_INTERVAL);
        let mut is_failing = false;
        loop {
            let journal = Arc::clone(&self);
            let work = tokio::select! {
                received = events.recv() => match received {
                    Ok(event) => spawn_blocking(move || journal.append(&event)),
                    Err(RecvError::Lagged(count)) => {
                        tracing::warn!(count, "some events were not stored because the disk is too slow");
                        continue;
                    }
                    Err(RecvError::Closed) => return,
                },
                _ = sweeps.tick() => spawn_blocking(move || journal.sweep()),
            };

            let result = work.await.unwrap_or_else(|error| Err(error.into()));
            if let Err(error) = &result
                && !is_failing
            {
                tracing::warn!(%error, "cannot update the stored events");
            }
            is_failing = result.is_err();
        }
    }

    fn append(&self, event: &Event) -> io::Result<()> {
        let group = group_of(event);
        let line = encode(event)?;
        let continued = self.current.lock().remove(&group);
        let continued =
            continued.filter(|file| file.bytes < FILE_BYTES_MAX && event.at.abs_diff(file.started) < FILE_TIME_MAX);
        let mut current = continued.unwrap_or(CurrentFile { started: event.at, bytes: 0 });

        file::create_directory(&self.directory)?;
        File::options().create(true).append(true).open(self.path(&group, current.started))?.write_all(&line)?;
        current.bytes += line.len();
        self.current.lock().insert(group, current);
        Ok(())
    }

    fn path(&self, group: &str, started: Duration) -> PathBuf {
        self.directory.join(format!("{group}-{}.json", started.as_millis()))
    }

    /// Returns the start times of each group's files, in ascending order.
    fn files(&self) -> BTreeMap<String, Vec<Duration>> {
        let mut groups: BTreeMap<String, Vec<Duration>> = BTreeMap::new();
        for entry in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            let name = entry.file_name();
            if let Some((group, ms)) = name.to_str().and_then(|name| name.strip_suffix(".json")?.split_once('-'))
                && let Ok(ms) = ms.parse()
            {
                groups.entry(group.to_owned()).or_default().push(Duration::from_millis(ms));
            }
        }
        for starts in groups.values_mut() {
            starts.sort_unstable();
        }
        groups
    }

    fn sweep(&self) -> io::Result<()> {
        let mut candidates = Vec::new();
        for (group, starts) in self.files() {
            for started in starts {
                let path = self.path(&group, started);
                let Ok(metadata) = fs::metadata(&path) else { continue };
                let bytes = metadata.len().max(BLOCK_BYTES);
                let modified = metadata.modified()?;
                candidates.push(Candidate { item: path, owner: group.clone(), bytes, modified, has_priority: false });
            }
        }

        let now = self.clock.lock().as_mut().and_then(ExpiryClock::now);
        for path in self.retention.surplus(candidates, now, spare_bytes(&self.directory)) {
            fs::remove_file(path)?;
        }
        Ok(())
    }

    /// Returns the events of all groups in a range, merged by time.
    pub(super) fn read(
        &self,
        since: Duration,
        until: Duration,
        with_containers: bool,
    ) -> impl Iterator<Item = Event> + use<> {
        let mut groups = Vec::new();
        for (group, starts) in self.files() {
            if !with_containers && group.starts_with(Kind::Container.word()) {
                continue;
            }

            let first = starts.partition_point(|started| started.as_millis() < since.as_millis()).saturating_sub(1);
            let starts = starts.into_iter().skip(first).take_while(move |started| *started < until);
            let paths: Vec<PathBuf> = starts.map(|started| self.path(&group, started)).collect();
            let events = paths.into_iter().flat_map(read_file);
            groups.push(events.filter(move |event| (since..until).contains(&event.at)).peekable());
        }

        std::iter::from_fn(move || {
            let times = groups.iter_mut().enumerate().filter_map(|(index, events)| Some((events.peek()?.at, index)));
            let (_, oldest) = times.min()?;
            groups[oldest].next()
        })
    }
}

/// Returns the intact events of a file, which may have been deleted in the meantime.
fn read_file(path: PathBuf) -> impl Iterator<Item = Event> {
    let lines = File::open(path).into_iter().flat_map(|file| BufReader::new(file).split(b'\n'));
    lines.map_while(Result::ok).filter_map(|line| decode(&line))
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETENTION: Retention = Retention { age_max: FILE_TIME_MAX, bytes_max: SIZE_DIVISOR << 19 };

    fn event(kind: Kind, action: &str, second: u64) -> Event {
        Event { at: Duration::from_secs(second), ..Event::new(kind, action, "x".repeat(1_000), BTreeMap::new()) }
    }

    #[test]
    fn events_of_earlier_daemons_are_merged_without_command_lines() {
        let top = tempfile::tempdir().unwrap();
        let actions = [(Kind::Service, "update"), (Kind::Container, "exec_start: login secret")];
        for (second, (kind, action)) in (0..6).zip(actions.into_iter().cycle()) {
            Journal::new(top.path().to_owned(), RETENTION).append(&event(kind, action, second)).unwrap();
        }

        let journal = Journal::new(top.path().to_owned(), RETENTION);
        let read: Vec<Event> = journal.read(Duration::from_secs(2), Duration::from_secs(5), true).collect();
        let exec = event(Kind::Container, "exec_start", 3);
        assert_eq!(read, [event(Kind::Service, "update", 2), exec, event(Kind::Service, "update", 4)]);
    }

    #[test]
    fn events_expire_only_by_a_trusted_clock() {
        let top = tempfile::tempdir().unwrap();
        let journal = Journal::new(top.path().to_owned(), RETENTION);
        journal.append(&event(Kind::Service, "update", 0)).unwrap();
        let file = File::open(journal.path(Kind::Service.word(), Duration::ZERO)).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();

        let mut views = crate::testing::views();
        views.knowledge.has_clock_jumped = true;
        let doubted = ExpiryClock::new(Some(tokio::sync::watch::channel(Arc::new(views)).1));
        for (clock, files) in [(None, 1), (Some(doubted), 1), (Some(ExpiryClock::new(None)), 0)] {
            *journal.clock.lock() = clock;
            journal.sweep().unwrap();
            assert_eq!(journal.files().len(), files);
        }
    }

    #[test]
    fn crash_loop_displaces_only_its_own_events() {
        let top = tempfile::tempdir().unwrap();
        let journal = Journal::new(top.path().to_owned(), RETENTION);
        journal.append(&event(Kind::Service, "update", 0)).unwrap();
        for second in 1..=1_000 {
            journal.append(&event(Kind::Container, "die", second)).unwrap();
        }
        journal.sweep().unwrap();

        let seconds: Vec<u64> =
            journal.read(Duration::ZERO, Duration::MAX, true).map(|event| event.at.as_secs()).collect();
        assert_eq!((seconds[0], seconds.last()), (0, Some(&1_000)));
        assert!(seconds[1] > 500);
    }
}

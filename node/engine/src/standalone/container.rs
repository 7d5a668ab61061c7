//! One standalone container in memory: its record, its lock, and the clients that wait for it.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use shoal_sys::file;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{OwnedMutexGuard, broadcast};
use tokio_util::sync::DropGuard;

use super::attach::EarlyClient;
use super::networks::Member;
use super::record::{self, Record};
use super::{Error, on_disk};
use crate::container::Status;
use crate::images::HeldImage;

pub struct Container {
    /// 64 hexadecimal digits.
    pub id: String,
    pub directory: PathBuf,
    /// Keeps the image from being removed. It is an error if the image was missing when the daemon started.
    pub(super) image: Result<HeldImage, String>,
    record: Mutex<Arc<Record>>,
    /// Whether the last attempt to write the record has failed.
    is_unsaved: AtomicBool,
    lifecycle: Arc<tokio::sync::Mutex<Lifecycle>>,
    endings: broadcast::Sender<Ending>,
}

/// The state that only the holder of a container's lock may use. Each change of status holds this lock.
#[derive(Default)]
pub(super) struct Lifecycle {
    /// The clients that have attached before the start.
    pub(super) early_clients: Vec<EarlyClient>,
    /// Dropping this cancels a scheduled restart.
    pub(super) scheduled_restart: Option<DropGuard>,
    /// Set by `docker restart`, so that the next exit neither removes the container nor applies its policy.
    pub(super) is_restart_requested: bool,
    pub(super) is_removed: bool,
}

pub(super) type Locked = OwnedMutexGuard<Lifecycle>;

/// The exit or the removal of a container.
#[derive(Clone, Debug)]
pub struct Ending {
    pub exit_code: i32,
    /// The reason why a removal failed.
    pub error: Option<String>,
    is_removal: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitCondition {
    NotRunning,
    NextExit,
    Removed,
}

impl Container {
    pub(super) fn new(id: String, directory: PathBuf, record: Record, image: Result<HeldImage, String>) -> Arc<Self> {
        let record = Mutex::new(Arc::new(record));
        let endings = broadcast::Sender::new(2);
        Arc::new(Self { id, directory, image, record, is_unsaved: false.into(), lifecycle: Arc::default(), endings })
    }

    /// Returns a snapshot of the configuration and the state.
    pub fn record(&self) -> Arc<Record> {
        Arc::clone(&self.record.lock())
    }

    /// Returns the directory with the writable layer and the log.
    pub fn storage(&self) -> PathBuf {
        self.directory.join(record::STORAGE)
    }

    /// Returns the span for log lines about this container.
    pub(super) fn span(&self) -> tracing::Span {
        tracing::debug_span!(parent: None, "container", id = %self.id)
    }

    /// Returns an error unless the container has a process.
    pub fn check_running(&self) -> Result<(), Error> {
        let reason = match self.record().state.status {
            Status::Running | Status::Paused => return Ok(()),
            Status::Restarting => "is restarting: wait until it is running",
            Status::Created | Status::Exited | Status::Removing => "is not running",
        };
        Err(Error::Conflict(format!("container {} {reason}", self.id)))
    }

    /// Returns an error if the container is paused.
    pub fn check_not_paused(&self) -> Result<(), Error> {
        let record = self.record();
        if record.state.is_paused() {
            return Err(Error::Conflict(format!("container {0} is paused: run `docker unpause {0}`", record.name)));
        }
        Ok(())
    }

    /// Waits for a condition. The wait begins with this call, even before the future is polled.
    pub fn wait(&self, condition: WaitCondition) -> impl Future<Output = Ending> + use<> {
        let mut endings = self.endings.subscribe();
        let record = self.record();
        let mut last = Ending { exit_code: record.state.exit_code, error: None, is_removal: false };
        let mut is_met = condition == WaitCondition::NotRunning && !record.state.is_active();

        async move {
            while !is_met {
                match endings.recv().await {
                    Ok(ending) => last = ending,
                    Err(RecvError::Lagged(_)) => continue,
                    Err(RecvError::Closed) => break,
                }
                is_met = last.is_removal || condition != WaitCondition::Removed;
            }
            last
        }
    }

    /// Wakes the clients that wait for the container to exit.
    pub(super) fn announce_exit(&self) {
        self.announce(None, false);
    }

    /// Wakes all waiting clients.
    pub(super) fn announce_removal(&self, error: Option<String>) {
        self.announce(error, true);
    }

    fn announce(&self, error: Option<String>, is_removal: bool) {
        // Sending fails if no client waits.
        let _ = self.endings.send(Ending { exit_code: self.record().state.exit_code, error, is_removal });
    }

    /// Waits for other changes to finish. Fails if the container has been removed.
    pub(super) async fn lock(&self) -> Result<Locked, Error> {
        let locked = Arc::clone(&self.lifecycle).lock_owned().await;
        if locked.is_removed { Err(Error::no_such_container(&self.id)) } else { Ok(locked) }
    }

    /// Changes the record in memory.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Record) -> T) -> T {
        change(Arc::make_mut(&mut self.record.lock()))
    }

    /// Writes the record to disk.
    pub(super) async fn save(&self, _: &Locked) -> Result<(), Error> {
        let record = self.record();
        let path = self.directory.join(record::FILE);
        let write = move || file::replace(&path, &serde_json::to_vec(&*record)?, file::SECRET_MODE).map(drop);

        let saved = on_disk("save the container", write).await;
        self.is_unsaved.store(saved.is_err(), Ordering::Relaxed);
        saved
    }

    /// Writes the first record of a [disposable](Record::is_disposable) container, without a sync.
    pub(super) async fn save_disposable(&self) -> Result<(), Error> {
        let record = self.record();
        let directory = self.directory.clone();
        let write = move || {
            // The marker comes first, so that the next boot can delete a record whose contents were lost.
            File::create(directory.join(record::DISPOSABLE))?;

            // The daemon can also die without a reboot. The rename keeps it from leaving half a record.
            let path = directory.join(record::FILE);
            let draft = path.with_extension("new");
            let mut file = File::options().write(true).create_new(true).mode(file::SECRET_MODE).open(&draft)?;
            file.write_all(&serde_json::to_vec(&*record)?)?;
            fs::rename(draft, path)
        };
        on_disk("save the container", write).await
    }

    /// Repeats a failed write of the record, unless the container is busy.
    pub(super) async fn retry_save(&self) {
        if self.is_unsaved.load(Ordering::Relaxed)
            && let Ok(locked) = Arc::clone(&self.lifecycle).try_lock_owned()
            && !locked.is_removed
        {
            // The first failure has been reported.
            let _ = self.save(&locked).await;
        }
    }

    /// Writes a change of state that must take effect even if the disk is full.
    pub(super) async fn save_or_warn(&self, locked: &Locked) {
        if let Err(error) = self.save(locked).await {
            tracing::warn!(container = self.id, %error, "the stored state of a container is out of date");
        }
    }

    pub(super) fn as_member(&self) -> Member {
        Member { id: self.id.clone(), name: self.record().name.clone(), directory: self.directory.clone() }
    }
}

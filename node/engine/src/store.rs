//! Durable storage for the node's state, as opaque records in an append-only log.
//!
//! A batch of records is atomic and is durable when [`Store::append`] returns. [`Store::open`] returns the records at
//! the next start. The store also keeps the epoch, a counter that increases with every start.
//!
//! If the file system supports it, the store preallocates space after the end of the log. The node can then still
//! write records after containers have filled the disk.

pub mod backup;
mod damage;
mod directory;
mod length;
mod log;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use shoal_cluster::record::DamagedLog;
use shoal_sys::file;
use tracing::{error, info, warn};

pub use directory::{DataDirectory, LOCK};
use log::Header;

/// Maximum size of a record.
pub const RECORD_BYTES_MAX: usize = 16 << 20;
/// The log is never rewritten while it is smaller than this.
const REWRITE_BYTES_MIN: usize = 1 << 20;
/// The log is rewritten when it exceeds the size of its last snapshot by this factor.
const REWRITE_FACTOR: usize = 4;
/// Disk space that is preallocated after the end of the log. It is enough for thousands of records.
const AHEAD_BYTES: u64 = 16 << 20;
/// Target payload size of a frame in a snapshot.
const SNAPSHOT_FRAME_BYTES: usize = 1 << 20;

/// The name of a damaged log until the node has recovered its state.
const RECOVERING: &str = "log.recovering";
/// The name of the last damaged log after that.
const SET_ASIDE: &str = "log.damaged";

const _: () = assert!(RECORD_BYTES_MAX + SNAPSHOT_FRAME_BYTES + 4 <= log::FRAME_BYTES_MAX);

/// An error from the store. Nothing on disk was changed, unless the variant says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("{} is accessible to other users (mode {mode:o}) but contains this node's keys; run: chmod 700 {}", path.display(), path.display())]
    Exposed { path: PathBuf, mode: u32 },
    #[error("cannot use the data directory {}: {source}; fix its owner and mode, or choose another directory with --data-dir", path.display())]
    Directory { path: PathBuf, source: io::Error },
    #[error("another shoal process is using the data directory {}; stop it, or choose another directory with --data-dir", path.display())]
    Locked { path: PathBuf },
    #[error("cannot read {}: {source}; check the file's owner and mode, and check the disk for errors", path.display())]
    Read { path: PathBuf, source: io::Error },
    /// A write or its fsync failed. The data may or may not be present at the next start. The store rejects further
    /// writes until then, because the contents of the disk are unknown after a failed fsync.
    #[error("cannot write {}: {source}; free some space or replace the disk, then start the node again", path.display())]
    Write { path: PathBuf, source: io::Error },
    /// An earlier write failed with [`StoreError::Write`].
    #[error("cannot write {} because an earlier write failed; restart the node", path.display())]
    Failed { path: PathBuf },
    #[error("{} is a log of version {version}, and shoal {} only reads version 1; install the release that wrote it, or a later one", path.display(), env!("CARGO_PKG_VERSION"))]
    OtherVersion { path: PathBuf, version: char },
    #[error("{} contains the state of another cluster; choose another directory with --data-dir, or move this directory away", path.display())]
    OtherCluster { path: PathBuf },
    /// A record exceeds [`RECORD_BYTES_MAX`], or a batch does not fit in one frame.
    #[error("a batch of {bytes} bytes is too long for the store; the limit is {max} bytes")]
    TooLong { bytes: usize, max: usize },
}

/// A node's log of records. The driver owns the only instance.
#[derive(Debug)]
pub struct Store {
    log_path: PathBuf,
    epoch_path: PathBuf,
    file: File,
    header: Header,
    /// Length of the log in bytes.
    length: usize,
    /// Length of the log in bytes after the last rewrite, or 0 if this daemon has not rewritten it. The length at the
    /// start says nothing about the size of the state: with it, each restart would postpone the next rewrite.
    snapshot: usize,
    /// Whether the version digit on the disk is damaged. The next rewrite repairs it.
    has_damaged_version: bool,
    /// Whether the last preallocation failed because the disk is full.
    is_full: bool,
    failed: bool,
    is_recovering: bool,
    /// Whether the damaged log must be deleted when the recovery ends.
    must_erase_damaged: bool,
}

impl Store {
    /// Opens the store in a locked data directory, or creates an empty store. `owner` is the fingerprint of the
    /// cluster's CA.
    ///
    /// Returns all acknowledged records, oldest first. A torn last batch was never acknowledged, so it is truncated
    /// with a warning. A log that has lost acknowledged data is replaced by an empty one. See [`Self::damaged_log`].
    pub fn open(directory: &DataDirectory, owner: [u8; 32]) -> Result<(Self, Vec<Vec<u8>>), StoreError> {
        let folder = directory.path().join("state");
        let log_path = folder.join("log");
        let epoch_path = folder.join("epoch");
        if log_path.exists() || folder.join(length::FILE).exists() {
            if let Some(IntactLog { header, scan, file_bytes, has_damaged_version }) = read_intact(&log_path, owner)? {
                let file = open_for_append(&log_path, scan.end, file_bytes)?;
                let store = Self::new(log_path, epoch_path, file, header, scan.end);
                return Ok((Self { has_damaged_version, ..store }, scan.records));
            }

            error!(path = %log_path.display(), "the state log is damaged, so this node fetches the state from its peers: check the disk for errors");
            set_aside(&log_path).map_err(|source| StoreError::Write { path: log_path.clone(), source })?;
        }

        Ok((Self::create(&folder, log_path, epoch_path, owner)?, Vec::new()))
    }

    /// Creates an empty log.
    fn create(folder: &Path, log_path: PathBuf, epoch_path: PathBuf, owner: [u8; 32]) -> Result<Self, StoreError> {
        let failed = |path: &Path| {
            let path = path.to_path_buf();
            move |source| StoreError::Write { path, source }
        };

        file::create_directory(folder).map_err(failed(folder))?;
        file::sync_directory(file::parent(folder)).map_err(failed(folder))?;
        if !epoch_path.exists() {
            file::replace(&epoch_path, b"0\n", file::SECRET_MODE).map_err(failed(&epoch_path))?;
        }

        let header = Header { salt: salt(), owner };
        let bytes = header.encode();
        let file = file::replace(&log_path, &bytes, file::SECRET_MODE).map_err(failed(&log_path))?;
        Ok(Self::new(log_path, epoch_path, file, header, bytes.len()))
    }

    fn new(log_path: PathBuf, epoch_path: PathBuf, file: File, header: Header, length: usize) -> Self {
        let is_recovering = log_path.with_file_name(RECOVERING).exists();
        Self {
            log_path,
            epoch_path,
            file,
            header,
            length,
            snapshot: 0,
            has_damaged_version: false,
            is_full: false,
            failed: false,
            is_recovering,
            must_erase_damaged: false,
        }
    }

    /// Returns the remains of the damaged log, if the node has yet to recover from it.
    pub fn damaged_log(&self) -> Result<Option<DamagedLog>, StoreError> {
        if !self.is_recovering {
            return Ok(None);
        }
        let path = self.log_path.with_file_name(RECOVERING);
        damage::read(&path).map(Some).map_err(|source| StoreError::Read { path, source })
    }

    pub(crate) fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    /// Records that the log is complete again.
    pub(crate) fn end_recovery(&mut self) -> Result<(), StoreError> {
        let kept = self.log_path.with_file_name(SET_ASIDE);
        let renamed = file::rename(&self.log_path.with_file_name(RECOVERING), &kept);
        self.check_written(renamed)?;

        self.is_recovering = false;
        info!(damaged_log = %kept.display(), "recovered the cluster state");
        if self.must_erase_damaged {
            self.erase_damaged_log();
        }
        Ok(())
    }

    /// Deletes the last damaged log, which can contain secrets that have been destroyed since. A log that the
    /// recovery still needs is deleted afterwards.
    pub(crate) fn erase_damaged_log(&mut self) {
        self.must_erase_damaged = self.is_recovering;
        if let Err(error) = file::remove(&self.log_path.with_file_name(SET_ASIDE)) {
            warn!(%error, "cannot delete the damaged log");
        }
    }

    /// Appends a batch and makes it durable with one fsync. After an error the caller must stop acknowledging writes
    /// and exit; see [`StoreError::Write`].
    pub fn append<R: AsRef<[u8]>>(&mut self, records: &[R]) -> Result<(), StoreError> {
        // The salvaged records may not fit in one frame. They are salvaged again if the daemon is interrupted.
        if self.is_recovering {
            return frames_of(records).try_for_each(|batch| self.append_frame(batch));
        }
        self.append_frame(records)
    }

    fn append_frame<R: AsRef<[u8]>>(&mut self, records: &[R]) -> Result<(), StoreError> {
        if records.is_empty() {
            return Ok(());
        }
        self.check_usable(records, log::FRAME_BYTES_MAX)?;

        let mut frame = Vec::new();
        log::encode_frame(&mut frame, self.length, &self.header.salt, records);
        let written = self.file.write_all(&frame).and_then(|()| self.file.sync_data());
        self.check_written(written)?;

        self.length += frame.len();
        length::write(&self.log_path, &self.header.salt, self.length);
        self.reserve_space();
        Ok(())
    }

    /// Returns `true` if the caller should call [`Store::rewrite`], because the log has grown or needs a repair.
    pub fn should_rewrite(&self) -> bool {
        self.has_damaged_version || self.length > REWRITE_BYTES_MIN.max(self.snapshot.saturating_mul(REWRITE_FACTOR))
    }

    /// Atomically replaces all records with `records`. After a crash the log holds either the old or the new records.
    ///
    /// Returns `false` if the new log cannot be written. The old log then stays in use, and the next rewrite is due
    /// when it has doubled.
    pub fn rewrite<R: AsRef<[u8]>>(&mut self, records: &[R]) -> Result<bool, StoreError> {
        self.check_usable(records, usize::MAX)?;
        // The log stays readable with the damage, so a full disk must not cause an attempt after every write.
        self.has_damaged_version = false;

        let header = Header { salt: salt(), owner: self.header.owner };
        let mut bytes = header.encode();
        for batch in frames_of(records) {
            log::encode_frame(&mut bytes, 0, &header.salt, batch);
        }

        let file = match file::draft(&self.log_path, &bytes, file::SECRET_MODE) {
            Ok(file) => file,
            Err(error) => {
                warn!(path = %self.log_path.display(), %error, "cannot compact the log; continuing with the existing log");
                self.snapshot = 2 * self.length / REWRITE_FACTOR;
                return Ok(false);
            }
        };

        let published = file::publish(&self.log_path);
        self.check_written(published)?;

        self.file = file;
        self.header = header;
        self.length = bytes.len();
        self.snapshot = bytes.len();
        length::write(&self.log_path, &self.header.salt, self.length);
        self.reserve_space();
        Ok(true)
    }

    /// Preallocates space after the end of the log. Logs one warning when the disk becomes full.
    fn reserve_space(&mut self) {
        let allocated = fallocate(&self.file, FallocateFlags::KEEP_SIZE, self.length as u64, AHEAD_BYTES);
        let is_full = matches!(allocated, Err(Errno::NOSPC | Errno::DQUOT));
        if is_full && !self.is_full {
            warn!(path = %self.log_path.display(), left_bytes_max = AHEAD_BYTES, "the disk is full: remove unused images, volumes or files; until then this node writes its state to the space that it reserved");
        }
        self.is_full = is_full;
    }

    /// Increments the epoch durably and returns it. No earlier start of this node had the same epoch.
    pub fn bump_epoch(&mut self) -> Result<u64, StoreError> {
        let stored = read_epoch(&self.epoch_path);
        let mut previous = stored.unwrap_or_default();
        if self.is_recovering || stored.is_none() {
            // The core uses the time of the start if that is higher. Earlier releases kept that epoch only in the log.
            for path in [&self.epoch_path, &self.log_path.with_file_name(RECOVERING)] {
                previous = previous.max(modified_seconds(path).unwrap_or_default());
            }
        }

        let epoch = previous.saturating_add(1);
        self.record_epoch(epoch)?;
        Ok(epoch)
    }

    /// Stores the epoch that the core has chosen, so that it is never reused even if the log and the clock are lost.
    pub(crate) fn record_epoch(&mut self, epoch: u64) -> Result<(), StoreError> {
        let text = format!("{epoch}\n");
        file::replace(&self.epoch_path, text.as_bytes(), file::SECRET_MODE)
            .or_else(|_| file::overwrite(&self.epoch_path, text.as_bytes()))
            .map_err(|source| StoreError::Write { path: self.epoch_path.clone(), source })?;
        Ok(())
    }

    /// Returns an error if an earlier write failed, or if a record or the batch is too large.
    fn check_usable<R: AsRef<[u8]>>(&self, records: &[R], batch_bytes_max: usize) -> Result<(), StoreError> {
        if self.failed {
            return Err(StoreError::Failed { path: self.log_path.clone() });
        }

        let mut batch = 0usize;
        for record in records {
            let bytes = record.as_ref().len();
            if bytes > RECORD_BYTES_MAX {
                return Err(StoreError::TooLong { bytes, max: RECORD_BYTES_MAX });
            }
            batch = batch.saturating_add(log::record_bytes(record.as_ref()));
        }

        if batch > batch_bytes_max { Err(StoreError::TooLong { bytes: batch, max: batch_bytes_max }) } else { Ok(()) }
    }

    /// Marks the store as failed if a write failed, because the contents of the disk are then unknown.
    fn check_written<T>(&mut self, written: io::Result<T>) -> Result<T, StoreError> {
        written.map_err(|source| {
            self.failed = true;
            StoreError::Write { path: self.log_path.clone(), source }
        })
    }
}

/// Returns the records in a data directory without locking or changing it.
///
/// Returns none if the log is missing, unreadable or damaged. [`Store::open`] tells these cases apart.
pub fn peek(data: &Path) -> Vec<Vec<u8>> {
    let Ok(bytes) = fs::read(data.join("state").join("log")) else { return Vec::new() };
    let Some(header) = Header::decode(&bytes) else { return Vec::new() };
    log::scan(&bytes, &header.salt).map_or_default(|scan| scan.records)
}

/// Splits the records of a snapshot into batches that each fit in a frame.
fn frames_of<R: AsRef<[u8]>>(records: &[R]) -> impl Iterator<Item = &[R]> {
    let mut rest = records;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }

        let mut bytes = 0;
        let full = rest.iter().position(|record| {
            bytes += log::record_bytes(record.as_ref());
            bytes > SNAPSHOT_FRAME_BYTES
        });

        let (batch, left) = rest.split_at(full.unwrap_or(rest.len()).max(1));
        rest = left;
        Some(batch)
    })
}

/// Opens the log for appending and cleans up after a crash: truncates a torn batch and removes a partial snapshot.
fn open_for_append(path: &Path, end: usize, length: usize) -> Result<File, StoreError> {
    let failed = |source| StoreError::Write { path: path.to_path_buf(), source };

    let unfinished = path.with_extension("new");
    if unfinished.exists() {
        info!(path = %unfinished.display(), "removing an incomplete snapshot");
        fs::remove_file(&unfinished).map_err(failed)?;
    }

    let file = OpenOptions::new().append(true).open(path).map_err(failed)?;
    if end < length {
        warn!(path = %path.display(), bytes = length - end, "truncating a write that was torn by a crash; no acknowledged data is lost");
        file.set_len(end as u64).and_then(|()| file.sync_all()).map_err(failed)?;
    }
    Ok(file)
}

struct IntactLog {
    header: Header,
    scan: log::Scan,
    file_bytes: usize,
    has_damaged_version: bool,
}

/// Reads the log. Returns `None` if acknowledged data is damaged or missing.
fn read_intact(path: &Path, owner: [u8; 32]) -> Result<Option<IntactLog>, StoreError> {
    let mut bytes = match damage::read_from_disk(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound || damage::is_bad_block(&error) => return Ok(None),
        Err(source) => return Err(StoreError::Read { path: path.to_owned(), source }),
    };
    let has_damaged_version = log::repair_version(&mut bytes);
    if has_damaged_version {
        warn!(path = %path.display(), "the version digit of the state log is damaged: check the disk for errors");
    }
    if let Some(version) = Header::other_version(&bytes) {
        return Err(StoreError::OtherVersion { path: path.to_owned(), version });
    }

    let Some(header) = Header::decode(&bytes) else { return Ok(None) };
    let scan = match log::scan(&bytes, &header.salt) {
        Ok(scan) if scan.end >= length::read(path, &header.salt).unwrap_or_default() => scan,
        Ok(_) => return Ok(None),
        Err(log::Damage { at, next }) => {
            warn!(from_byte = at, to_byte = next, "a part of the state log has a wrong checksum");
            return Ok(None);
        }
    };
    if !damage::resembles(&header.owner, &owner) {
        return Err(StoreError::OtherCluster { path: path.to_owned() });
    }
    Ok(Some(IntactLog { header: Header { owner, ..header }, scan, file_bytes: bytes.len(), has_damaged_version }))
}

/// Starts a recovery. The log of an unfinished recovery has nothing that its damaged log and the peers lack.
fn set_aside(log: &Path) -> io::Result<()> {
    let aside = log.with_file_name(RECOVERING);
    if aside.exists() {
        return Ok(());
    }
    if !log.exists() {
        return file::replace(&aside, &[], file::SECRET_MODE).map(drop);
    }
    file::rename(log, &aside)
}

/// Reads the epoch of the previous start.
fn read_epoch(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

fn modified_seconds(path: &Path) -> Option<u64> {
    Some(fs::metadata(path).ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?.as_secs())
}

fn salt() -> [u8; log::SALT_BYTES] {
    shoal_sys::random::random()
}

#[cfg(test)]
pub(crate) mod tests;

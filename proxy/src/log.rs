//! The access log and the error log, with one JSON object on each line. Every error is in both logs, and
//! every slow request is in the access log. Slow requests therefore never push an error out.
//!
//! Requests only append to a buffer, which another thread writes. A slow or full disk loses entries, but delays no
//! request.

mod record;
mod ring;

use std::error::Error;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use std::{io, thread};

use parking_lot::{Condvar, Mutex};

use self::record::Line;
pub(crate) use self::record::Record;
pub use self::ring::{Kind, Position, Ring};

/// The name of the directory with the logs.
pub const DIRECTORY: &str = "logs";
const BUFFER_BYTES_MAX: usize = 2 << 20;
/// The buffer is written when it has this size, or after [`INTERVAL`].
const BATCH_BYTES: usize = 128 << 10;
const INTERVAL: Duration = Duration::from_millis(250);

/// Both logs, opened for writing.
pub struct Files {
    access: Ring,
    errors: Ring,
    /// The entries of the last write. This buffer takes turns with the one that requests fill, so neither grows again.
    batch: Buffer,
}

pub(crate) struct Log {
    files: Mutex<io::Result<Files>>,
    buffer: Mutex<Buffer>,
    has_batch: Condvar,
    write_failure: Mutex<Option<String>>,
    logs_unrouted: AtomicBool,
}

#[derive(Default)]
struct Buffer {
    access: Vec<u8>,
    errors: Vec<u8>,
    entries: u64,
    lost: u64,
}

impl Files {
    pub fn open(directory: &Path) -> io::Result<Self> {
        Ok(Self {
            access: Ring::create(directory, Kind::Access)?,
            errors: Ring::create(directory, Kind::Errors)?,
            batch: Buffer::default(),
        })
    }
}

impl Log {
    pub(crate) fn start(files: io::Result<Files>) -> io::Result<Arc<Self>> {
        let log = Arc::new(Self {
            write_failure: Mutex::new(files.as_ref().err().map(io::Error::to_string)),
            files: Mutex::new(files),
            buffer: Mutex::default(),
            has_batch: Condvar::new(),
            logs_unrouted: AtomicBool::new(false),
        });

        let weak = Arc::downgrade(&log);
        thread::Builder::new().spawn(move || {
            while let Some(log) = weak.upgrade() {
                log.has_batch.wait_for(&mut log.buffer.lock(), INTERVAL);
                log.flush();
            }
        })?;
        Ok(log)
    }

    /// Decides whether the access log has the requests and connections that belong to no service.
    pub(crate) fn set_logs_unrouted(&self, is_logged: bool) {
        self.logs_unrouted.store(is_logged, Relaxed);
    }

    pub(crate) fn request(&self, record: &Record) {
        let is_wanted = match &record.policy {
            Some(policy) => policy.options.logs_access,
            None => self.logs_unrouted.load(Relaxed),
        };
        if record.is_failure() {
            self.add(&record.line(), Kind::Errors);
        } else if is_wanted || record.is_slow {
            self.add(&record.line(), Kind::Access);
        }
    }

    /// Logs a client that was rejected before a request. Scanners cause many of these, so they are not errors.
    pub(crate) fn bad_connection(&self, client: IpAddr, summary: &str, error: &dyn Error) {
        if self.logs_unrouted.load(Relaxed) {
            self.add(&Line::without_request(Some(client), &explain(summary, error)), Kind::Access);
        }
    }

    /// Logs a failure of the proxy that belongs to no request.
    pub(crate) fn failure(&self, message: &str) {
        self.add(&Line::failure(message), Kind::Errors);
    }

    /// Returns the reason why the last write failed.
    pub(crate) fn write_failure(&self) -> Option<String> {
        self.write_failure.lock().clone()
    }

    fn add(&self, line: &Line<'_>, kind: Kind) {
        let mut buffer = self.buffer.lock();
        if buffer.access.len() >= BUFFER_BYTES_MAX {
            buffer.lost += 1;
            return;
        }

        buffer.push(line, kind);
        buffer.entries += 1;
        if buffer.access.len() >= BATCH_BYTES {
            self.has_batch.notify_one();
        }
    }

    pub(crate) fn flush(&self) {
        let Ok(Files { access, errors, batch }) = &mut *self.files.lock() else { return };
        batch.clear();
        std::mem::swap(batch, &mut *self.buffer.lock());
        if batch.lost > 0 {
            let message = format!("up to {} log entries were lost, because the disk was full or too slow", batch.lost);
            batch.push(&Line::loss(&message), Kind::Errors);
        }
        if batch.access.is_empty() {
            return;
        }

        let written = access.append(&batch.access).and_then(|()| errors.append(&batch.errors));
        if written.is_err() {
            self.buffer.lock().lost += batch.entries + batch.lost;
        }
        *self.write_failure.lock() = written.err().map(|error| error.to_string());
    }
}

impl Buffer {
    fn clear(&mut self) {
        self.access.clear();
        self.errors.clear();
        self.entries = 0;
        self.lost = 0;
    }

    fn push(&mut self, line: &Line<'_>, kind: Kind) {
        let start = self.access.len();
        serde_json::to_writer(&mut self.access, line).expect("a line has only text and numbers");
        self.access.push(b'\n');
        if kind == Kind::Errors {
            self.errors.extend(&self.access[start..]);
        }
    }
}

/// Returns a summary, followed by an error and its causes.
pub(crate) fn explain(summary: &str, error: &dyn Error) -> String {
    let mut text = format!("{summary}: {error}");
    for cause in std::iter::successors(error.source(), |cause| (*cause).source()) {
        text += &format!(": {cause}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Directory;

    #[test]
    fn buffers_are_reused_without_repeating_entries() {
        let directory = Directory::new();
        let log = Log {
            files: Mutex::new(Files::open(&directory.0)),
            buffer: Mutex::default(),
            has_batch: Condvar::new(),
            write_failure: Mutex::default(),
            logs_unrouted: AtomicBool::new(false),
        };
        for message in ["one", "two", "three"] {
            log.failure(message);
            log.flush();
        }

        assert!(log.buffer.lock().access.capacity() > 0);
        for name in ["access-0.log", "error-0.log"] {
            assert_eq!(std::fs::read_to_string(directory.0.join(name)).unwrap().lines().count(), 3, "{name}");
        }
    }
}

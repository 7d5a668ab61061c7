//! A log of JSON lines with a bounded size. It consists of a current file and one earlier file.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use shoal_sys::file::{self, SECRET_MODE};
use shoal_sys::lines;

use super::Line;

/// The size at which the current file replaces the earlier file.
pub(super) const FILE_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug)]
pub(super) struct LogFile {
    current: PathBuf,
    earlier: PathBuf,
}

impl LogFile {
    pub(super) fn new(directory: &Path, name: &str) -> Self {
        Self { current: directory.join(format!("{name}.log")), earlier: directory.join(format!("{name}.log.1")) }
    }

    /// Returns the names of the logs in a directory.
    pub(super) fn names(directory: &Path) -> io::Result<Vec<String>> {
        let mut names = BTreeSet::new();
        for entry in if_found(fs::read_dir(directory))?.into_iter().flatten() {
            let name = entry?.file_name();
            names.extend(name.to_str().and_then(|name| name.split_once(".log")).map(|(name, _)| name.to_owned()));
        }
        Ok(names.into_iter().collect())
    }

    /// Appends lines. The caller must prevent concurrent calls.
    pub(super) fn append(&self, lines: &[Line]) -> io::Result<()> {
        let mut file = self.open_current()?;
        if file.metadata()?.len() >= FILE_BYTES_MAX {
            file.sync_data()?;
            fs::rename(&self.current, &self.earlier)?;
            file = self.open_current()?;
        }

        // The directory only changes when a file is new, so `sync` can leave it out.
        let length = file.metadata()?.len();
        if length == 0 {
            file::sync_directory(file::parent(&self.current))?;
        }

        // A crash or a full disk can leave half a line, which must not swallow the next line.
        let mut last_byte = *b"\n";
        if let Some(offset) = length.checked_sub(1) {
            file.read_exact_at(&mut last_byte, offset)?;
        }
        let mut bytes = if last_byte == *b"\n" { Vec::new() } else { vec![b'\n'] };

        for line in lines {
            serde_json::to_writer(&mut bytes, line)?;
            bytes.push(b'\n');
        }
        file.write_all(&bytes)
    }

    fn open_current(&self) -> io::Result<File> {
        file::create_directory(file::parent(&self.current))?;
        File::options().read(true).append(true).create(true).mode(SECRET_MODE).open(&self.current)
    }

    /// Makes the appended lines durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        File::open(&self.current)?.sync_data()
    }

    /// Returns the sequence number of the last line, or 0 if the log is empty.
    pub(super) fn last_sequence(&self) -> io::Result<u64> {
        let mut last = 0;
        self.visit_backwards(|line| {
            last = line.sequence;
            ControlFlow::Break(())
        })?;
        Ok(last)
    }

    /// Calls `visit` for each line, starting with the newest. Damaged lines are skipped.
    pub(super) fn visit_backwards(&self, mut visit: impl FnMut(Line) -> ControlFlow<()>) -> io::Result<()> {
        // If the file is rotated between the two opens, it is read twice. The sequence numbers reveal that.
        let mut previous = u64::MAX;
        let mut visit_text = |text: &[u8]| match serde_json::from_slice::<Line>(text) {
            Ok(line) if line.sequence < previous => {
                previous = line.sequence;
                visit(line)
            }
            _ => ControlFlow::Continue(()),
        };

        for path in [&self.current, &self.earlier] {
            if let Some(file) = if_found(File::open(path))?
                && lines::visit_backwards(&file, 0..file.metadata()?.len(), &mut visit_text)?.is_break()
            {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn modified(&self) -> Option<SystemTime> {
        fs::metadata(&self.current).and_then(|metadata| metadata.modified()).ok()
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        if_found(fs::remove_file(&self.earlier))?;
        if_found(fs::remove_file(&self.current)).map(drop)
    }
}

/// Converts the error for a missing file to `None`.
fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

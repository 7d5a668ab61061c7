//! Stores a log in a fixed set of files, which are reused in turn.
//!
//! The proxy cannot open or rename files after it has dropped its privileges. It appends to the first file that is not
//! full, and empties the next file when that one fills. The sizes are the only state, so an old and a new proxy can
//! share the files during an upgrade.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use serde::{Deserialize, Serialize};
use shoal_sys::lines::{self, CHUNK_BYTES};

const FILES: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Access,
    Errors,
}

/// The end of a line: its offset multiplied by the number of files, plus the index of its file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position(pub u64);

pub struct Ring {
    files: Vec<File>,
    full_bytes: u64,
}

impl Ring {
    /// Opens a log for reading.
    pub fn open(directory: &Path, kind: Kind) -> io::Result<Self> {
        Self::with_options(directory, kind, File::options().read(true))
    }

    pub(super) fn create(directory: &Path, kind: Kind) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        Self::with_options(directory, kind, File::options().read(true).append(true).create(true).mode(0o600))
    }

    fn with_options(directory: &Path, kind: Kind, options: &OpenOptions) -> io::Result<Self> {
        let (name, full_bytes) = match kind {
            Kind::Access => ("access", 16 << 20),
            Kind::Errors => ("error", 2 << 20),
        };
        let files = (0..FILES).map(|index| options.open(directory.join(format!("{name}-{index}.log"))));
        Ok(Self { files: files.collect::<io::Result<_>>()?, full_bytes })
    }

    fn sizes(&self) -> io::Result<Vec<u64>> {
        self.files.iter().map(|file| Ok(file.metadata()?.len())).collect()
    }

    /// Returns the index of the file that is being written. While a file fills up, its successor is already empty.
    fn current(&self, sizes: &[u64]) -> usize {
        let started = sizes.iter().position(|size| (1..self.full_bytes).contains(size));
        started.or_else(|| sizes.iter().position(|size| *size == 0)).unwrap_or(0)
    }

    /// Returns `true` if the log has reached its size limit, so that its oldest lines may have been overwritten.
    pub fn is_full(&self) -> io::Result<bool> {
        Ok(self.sizes()?.iter().filter(|size| **size >= self.full_bytes).count() >= FILES - 1)
    }

    pub(super) fn append(&self, lines: &[u8]) -> io::Result<()> {
        if lines.is_empty() {
            return Ok(());
        }

        self.files[0].lock()?;
        let appended = self.append_locked(lines);
        self.files[0].unlock().and(appended)
    }

    fn append_locked(&self, lines: &[u8]) -> io::Result<()> {
        let sizes = self.sizes()?;
        let index = self.current(&sizes);
        let mut file = &self.files[index];
        let mut size = sizes[index];
        if file.metadata()?.nlink() == 0 {
            return Err(io::Error::other("its file was deleted: end the process shoal-https, which is then restarted"));
        }

        // A crash or a full disk can leave half a line.
        let mut last = *b"\n";
        file.read_at(&mut last, size.saturating_sub(1))?;
        let separator: &[u8] = if last == *b"\n" { b"" } else { b"\n" };

        size += (separator.len() + lines.len()) as u64;
        if size >= self.full_bytes {
            self.files[(index + 1) % FILES].set_len(0)?;
        }
        file.write_all(separator)?;
        file.write_all(lines)
    }

    /// Visits the lines that follow `after`, or all lines, starting with the newest. Returns the end of the log.
    pub fn read(
        &self,
        after: Option<Position>,
        mut visit: impl FnMut(&[u8]) -> ControlFlow<()>,
    ) -> io::Result<Position> {
        let mut sizes = self.sizes()?;
        let current = self.current(&sizes);

        // The last line may still be growing.
        sizes[current] = lines::end_of_last(&self.files[current], sizes[current])?;

        for age in 0..FILES {
            let index = (current + FILES - age) % FILES;
            let start = after.and_then(|after| after.offset_in(index)).filter(|start| *start <= sizes[index]);
            let range = start.unwrap_or(0)..sizes[index].min(2 * self.full_bytes + CHUNK_BYTES);
            if lines::visit_backwards(&self.files[index], range, &mut visit)?.is_break() || start.is_some() {
                break;
            }
        }
        Ok(Position(sizes[current] * FILES as u64 + current as u64))
    }
}

impl Position {
    fn offset_in(self, index: usize) -> Option<u64> {
        (self.0 % FILES as u64 == index as u64).then_some(self.0 / FILES as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{Directory, read_lines};

    #[test]
    fn follower_sees_each_line_once_while_two_writers_reuse_the_files() {
        let directory = Directory::new();
        let rings = [(); 2].map(|()| Ring { full_bytes: 100_000, ..Ring::create(&directory.0, Kind::Access).unwrap() });
        let lines: Vec<String> = (0..1_000).map(|number| format!("{number:999}")).collect();

        assert!(!rings[0].is_full().unwrap());
        let mut position = None;
        for (batch, writer) in lines.chunks(7).zip(rings.iter().cycle()) {
            writer.append((batch.join("\n") + "\n").as_bytes()).unwrap();
            let (read, end) = read_lines(&rings[0], position);
            assert!(read == batch);
            position = Some(end);
            assert!(rings[0].is_full().unwrap() || read_lines(&rings[0], None).0[0] == lines[0]);
        }

        let (kept, _) = read_lines(&rings[0], None);
        assert!((300..420).contains(&kept.len()) && lines.ends_with(&kept));
    }

    #[test]
    fn half_a_line_does_not_spoil_the_next() {
        let directory = Directory::new();
        let ring = Ring::create(&directory.0, Kind::Errors).unwrap();
        ring.append(b"one\ntw").unwrap();
        assert_eq!(read_lines(&ring, None).0, ["one"]);

        ring.append(b"three\n").unwrap();
        assert_eq!(read_lines(&ring, None).0, ["one", "tw", "three"]);
    }
}

//! Copies an archive's files to temporary files and indexes them by path and by digest.
//!
//! The whole archive must be read before it can be interpreted, because its manifest may appear at any position.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read, Write},
};

use super::LoadError;
use crate::{
    STORED_LINK_PREFIX,
    compression::Decoder,
    digest::{Digest, Hasher, HashingReader},
    limits::Limits,
    store::{
        blob::read_document,
        contents::Contents,
        temp::{Temp, TempFile},
    },
    tar_stream::{Entry, Kind, TarLimits, TarStream},
};

const BLOB_FOLDER: &str = "blobs/";
/// Maximum number of links to follow for one path. `docker save` only links directly to files.
const LINKS_MAX: usize = 8;
/// Maximum number of bytes to read after the end of the tar. Reading them lets the sender finish its upload.
const TRAILER_BYTES_MAX: u64 = 1 << 20;

/// One file from the archive, stored in a temporary file.
pub(super) struct Spooled {
    file: TempFile,
    path: String,
    pub(super) digest: Digest,
    pub(super) bytes: u64,
}

/// All files and links in an archive.
pub(crate) struct Spool {
    files: BTreeMap<Digest, Spooled>,
    paths: BTreeMap<String, Item>,
}

enum Item {
    File(Digest),
    /// A link to another path in the archive.
    Link(String),
}

impl Spooled {
    /// Reads the file into memory. Fails if it is larger than `max` bytes.
    pub(super) fn document(&self, what: &'static str, max: u64) -> Result<Vec<u8>, LoadError> {
        let file = self.open()?;
        let document = read_document(what, file, self.bytes, max).map_err(LoadError::Io)?;
        document.map_err(|source| LoadError::Document { path: self.path.clone(), source })
    }

    pub(super) fn open(&self) -> Result<File, LoadError> {
        File::open(self.file.path()).map_err(LoadError::Io)
    }
}

impl Spool {
    /// Reads an archive to its end.
    pub(crate) fn read(
        archive: impl Read,
        stored: &Contents<'_>,
        temp: &Temp,
        limits: &Limits,
    ) -> Result<Self, LoadError> {
        let tar_limits = TarLimits {
            entries_max: limits.archive_entries_max,
            bytes_max: limits.archive_bytes_max,
            path_bytes_max: limits.archive_path_bytes_max,
            extension_bytes_max: limits.extension_bytes_max,
        };
        let mut stream = TarStream::new(Decoder::new(archive)?, tar_limits);
        let mut spool = Self { files: BTreeMap::new(), paths: BTreeMap::new() };
        let mut restored_bytes = 0;

        while let Some(entry) = stream.next_entry()? {
            let path = parse_path(&entry.path)?;
            match entry.kind {
                Kind::File if entry.sparse.is_some() => return Err(LoadError::Kind(entry.shown_path())),
                Kind::File => {
                    let spooled = spool_file(&mut stream, path, temp)?;
                    spool.add(spooled)?;
                }
                Kind::Directory => {}
                Kind::Symlink if entry.link.starts_with(STORED_LINK_PREFIX.as_bytes()) => {
                    let spooled = restore(&entry, path, stored, temp, limits.archive_bytes_max - restored_bytes)?;
                    restored_bytes += spooled.bytes;
                    spool.add(spooled)?;
                }
                Kind::Symlink | Kind::HardLink => {
                    let target = link_target(&entry, &path)?;
                    spool.paths.insert(path, Item::Link(target));
                }
                Kind::CharDevice | Kind::BlockDevice | Kind::Fifo => return Err(LoadError::Kind(entry.shown_path())),
            }
        }

        // Errors after the end of the tar are harmless.
        let _ = io::copy(&mut stream.into_inner().take(TRAILER_BYTES_MAX), &mut io::sink());
        Ok(spool)
    }

    fn add(&mut self, spooled: Spooled) -> Result<(), LoadError> {
        if let Some(name) = spooled.path.strip_prefix(BLOB_FOLDER) {
            let text = name.replacen('/', ":", 1);
            let expected: Digest =
                text.parse().map_err(|source| LoadError::Name { path: spooled.path.clone(), source })?;
            if expected != spooled.digest {
                return Err(LoadError::Digest { path: spooled.path, expected, found: spooled.digest });
            }
        }

        self.paths.insert(spooled.path.clone(), Item::File(spooled.digest));
        self.files.entry(spooled.digest).or_insert(spooled);
        Ok(())
    }

    pub(super) fn contains(&self, path: &str) -> bool {
        self.paths.contains_key(path)
    }

    pub(super) fn by_digest(&self, digest: &Digest) -> Option<&Spooled> {
        self.files.get(digest)
    }

    /// Finds a file by a path from one of the archive's documents, following links.
    pub(super) fn by_path(&self, path: &str) -> Result<&Spooled, LoadError> {
        let missing = || LoadError::Missing(path.chars().take(200).collect());
        let mut at = parse_path(path.as_bytes())?;
        for _ in 0..LINKS_MAX {
            match self.paths.get(&at).ok_or_else(missing)? {
                Item::File(digest) => return self.files.get(digest).ok_or_else(missing),
                Item::Link(target) => at.clone_from(target),
            }
        }
        Err(missing())
    }

    /// Removes a file from the spool, so that the caller can keep it.
    pub(super) fn take(&mut self, digest: &Digest) -> Option<TempFile> {
        self.files.remove(digest).map(|spooled| spooled.file)
    }
}

fn spool_file<R: Read>(stream: &mut TarStream<R>, path: String, temp: &Temp) -> Result<Spooled, LoadError> {
    let (guard, mut file) = temp.file().map_err(LoadError::Io)?;
    let mut hasher = Hasher::default();
    let mut buffer = vec![0u8; 64 << 10];

    loop {
        match stream.body().read(&mut buffer) {
            Ok(0) => break,
            Ok(count) => {
                hasher.update(&buffer[..count]);
                file.write_all(&buffer[..count]).map_err(LoadError::Io)?;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(stream.body_error(error).into()),
        }
    }

    let bytes = hasher.bytes();
    Ok(Spooled { file: guard, path, digest: hasher.finish(), bytes })
}

/// Copies the stored data that a link stands for, and verifies it. The copy is safe from a concurrent prune.
fn restore(
    link: &Entry,
    path: String,
    stored: &Contents<'_>,
    temp: &Temp,
    bytes_max: u64,
) -> Result<Spooled, LoadError> {
    let name = String::from_utf8_lossy(&link.link[STORED_LINK_PREFIX.len()..]);
    let expected: Digest = name.parse().map_err(|source| LoadError::Name { path: path.clone(), source })?;
    let source = stored.open(&expected).ok_or(LoadError::Stored(expected))?;

    let (guard, file) = temp.file().map_err(LoadError::Io)?;
    let mut reader = HashingReader::new(source.take(bytes_max));
    let mut writer = io::BufWriter::with_capacity(256 << 10, file);
    let bytes = io::copy(&mut reader, &mut writer).map_err(LoadError::Io)?;
    writer.flush().map_err(LoadError::Io)?;

    if reader.into_hasher().finish() != expected {
        return Err(LoadError::Stored(expected));
    }
    Ok(Spooled { file: guard, path, digest: expected, bytes })
}

/// Normalises a path by removing empty and `.` components. Rejects absolute paths and `..`.
fn parse_path(bytes: &[u8]) -> Result<String, LoadError> {
    let reject = || LoadError::Path(crate::tar_stream::shown(bytes));
    let text = std::str::from_utf8(bytes).map_err(|_| reject())?;
    if text.starts_with('/') || text.split('/').any(|component| component == "..") {
        return Err(reject());
    }
    Ok(text.split('/').filter(|component| !matches!(*component, "" | ".")).collect::<Vec<_>>().join("/"))
}

/// Returns the archive path that a link refers to.
///
/// A hard link is relative to the archive's root, and a symbolic link is relative to its own directory. Old archives
/// link repeated layers as `../<other>/layer.tar`, so `..` is allowed as long as it stays inside the archive.
fn link_target(entry: &Entry, path: &str) -> Result<String, LoadError> {
    if entry.kind == Kind::HardLink {
        return parse_path(&entry.link);
    }

    let reject = || LoadError::Path(crate::tar_stream::shown(&entry.link));
    let target = std::str::from_utf8(&entry.link).map_err(|_| reject())?;
    if target.starts_with('/') {
        return Err(reject());
    }

    let mut components: Vec<&str> = path.split('/').collect();
    components.pop();
    for component in target.split('/') {
        match component {
            "" | "." => {}
            ".." => {
                components.pop().ok_or_else(reject)?;
            }
            name => components.push(name),
        }
    }
    Ok(components.join("/"))
}

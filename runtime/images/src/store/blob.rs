//! Blobs: files that are named by the digest of their bytes.
//!
//! Input: bytes from archives, registries and peers. Output: verified files, opened for reading. A file gets its name
//! by a rename, after its digest was verified and its bytes were synced.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
};

use parking_lot::RwLock;
use tokio::sync::watch;

use super::{
    temp::{Temp, TempFile},
    unfinished::{UnfinishedBlob, UnfinishedBlobs},
};
use crate::{
    digest::{Digest, Hasher, HashingWriter},
    document::DocumentError,
};

/// Number of files that are synced at the same time, each by a thread.
const SYNCS_AT_ONCE: usize = 8;

/// Why a blob was not stored. The store is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// The bytes are not those that the digest names.
    #[error("wrong digest: the bytes have {found}, expected {expected}")]
    Digest {
        /// The digest that the blob should have.
        expected: Digest,
        /// The digest that its bytes have.
        found: Digest,
    },
    /// The store's disk failed.
    #[error("cannot store blob {digest}")]
    Io {
        /// The digest that the blob should have.
        digest: Digest,
        /// What the system said.
        #[source]
        source: io::Error,
    },
}

/// The directory of blobs.
#[derive(Debug)]
pub(crate) struct Blobs {
    root: PathBuf,
    /// Pruning locks it for writing, and whoever adds or uses blobs for reading, so that none is pruned meanwhile.
    pub(super) activity: RwLock<()>,
    /// Blobs that are still being written, and can be read already.
    pub(super) unfinished: UnfinishedBlobs,
}

impl Blobs {
    pub(super) fn open(root: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&root)?;
        Ok(Self { root, activity: RwLock::new(()), unfinished: UnfinishedBlobs::default() })
    }

    fn path(&self, digest: &Digest) -> PathBuf {
        self.root.join(digest.hex())
    }

    pub(crate) fn contains(&self, digest: &Digest) -> bool {
        self.path(digest).is_file()
    }

    pub(crate) fn open_blob(&self, digest: &Digest) -> io::Result<Option<(File, u64)>> {
        match File::open(self.path(digest)) {
            Ok(file) => {
                let bytes = file.metadata()?.len();
                Ok(Some((file, bytes)))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Gives verified files their names, after syncing their bytes.
    pub(crate) fn adopt(&self, files: Vec<(TempFile, Digest)>) -> io::Result<()> {
        let files: Vec<_> = files.into_iter().filter(|(_, digest)| !self.contains(digest)).collect();
        if files.is_empty() {
            return Ok(());
        }
        for some in files.chunks(SYNCS_AT_ONCE) {
            sync_files(some)?;
        }
        for (file, digest) in files {
            file.keep(&self.path(&digest))?;
        }
        sync_dir(&self.root)
    }

    /// Returns all blobs with their lengths, in the order of their digests. Leaves out files with other names.
    pub(super) fn list(&self) -> io::Result<Vec<(Digest, u64)>> {
        let mut blobs = Vec::new();
        for entry in fs::read_dir(&self.root)? {
            let entry = entry?;
            if let Some(digest) = entry.file_name().to_str().and_then(|name| Digest::from_hex(name).ok()) {
                blobs.push((digest, entry.metadata()?.len()));
            }
        }
        blobs.sort_unstable();
        Ok(blobs)
    }

    pub(super) fn remove(&self, digest: &Digest) -> io::Result<()> {
        fs::remove_file(self.path(digest))
    }

    /// Removes a blob if it was damaged on disk, so that it is fetched or loaded again.
    pub(super) fn remove_if_damaged(&self, digest: &Digest) {
        let check = || {
            let Some((mut file, _)) = self.open_blob(digest)? else { return Ok(()) };
            let mut hashed = HashingWriter::new(io::sink());
            io::copy(&mut file, &mut hashed)?;
            if hashed.into_hasher().finish() == *digest {
                return Ok(());
            }
            tracing::warn!(%digest, "a blob was damaged on disk and is removed: it has to come again");
            self.remove(digest)
        };
        if let Err(error) = check() {
            tracing::warn!(%digest, %error, "cannot check a blob");
        }
    }
}

/// Syncs files in parallel, which takes little more time than a single one.
fn sync_files(files: &[(TempFile, Digest)]) -> io::Result<()> {
    let sync = |(file, _): &(TempFile, Digest)| File::open(file.path())?.sync_all();
    let [first, others @ ..] = files else { return Ok(()) };
    thread::scope(|scope| {
        let threads: Vec<_> = others.iter().map(|file| scope.spawn(move || sync(file))).collect();
        let panicked = |_| Err(io::Error::other("a thread that syncs has panicked"));
        threads.into_iter().fold(sync(first), |all, thread| all.and(thread.join().unwrap_or_else(panicked)))
    })
}

/// Reads a document of at most `max` bytes.
pub(crate) fn read_document(
    what: &'static str,
    file: File,
    bytes: u64,
    max: u64,
) -> io::Result<Result<Vec<u8>, DocumentError>> {
    if bytes > max {
        return Ok(Err(DocumentError::TooLong { what, bytes, max }));
    }
    let mut document = Vec::new();
    file.take(max).read_to_end(&mut document)?;
    Ok(Ok(document))
}

/// Syncs a directory, so that renames in it survive a power failure.
pub(super) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Writes a blob to the store, if its bytes have the expected digest.
///
/// Writing more bytes than announced fails. If it is dropped before [`BlobWriter::commit`], the store is unchanged.
#[derive(Debug)]
pub struct BlobWriter {
    blobs: Arc<Blobs>,
    temp: TempFile,
    file: File,
    hasher: Hasher,
    expected: Digest,
    bytes_max: u64,
    /// The number of bytes written, for readers of a [shared](BlobWriter::share) blob.
    written: Option<watch::Sender<u64>>,
}

impl BlobWriter {
    pub(super) fn new(blobs: Arc<Blobs>, temp: &Temp, expected: Digest, bytes_max: u64) -> Result<Self, BlobError> {
        let (temp, file) = temp.file().map_err(|source| BlobError::Io { digest: expected, source })?;
        Ok(Self { blobs, temp, file, hasher: Hasher::default(), expected, bytes_max, written: None })
    }

    /// Returns how many bytes were written.
    pub fn written_bytes(&self) -> u64 {
        self.hasher.bytes()
    }

    /// Makes the blob readable while it is written, by [`super::ImageStore::open_unfinished`]. `bytes_max` must be its
    /// exact length. Nothing happens if another writer shares the same blob already.
    ///
    /// # Errors
    /// [`BlobError::Io`] if the file cannot be opened once more.
    pub fn share(&mut self) -> Result<(), BlobError> {
        let file = File::open(self.temp.path()).map_err(|source| BlobError::Io { digest: self.expected, source })?;
        let (sender, written) = watch::channel(self.written_bytes());
        if self
            .blobs
            .unfinished
            .add(self.expected, UnfinishedBlob { file: Arc::new(file), bytes: self.bytes_max, written })
        {
            self.written = Some(sender);
        }
        Ok(())
    }

    /// Stops sharing, because no more bytes come at the moment. Readers see the end of the stream.
    pub fn unshare(&mut self) {
        self.written = None;
    }

    /// Verifies the digest and adds the blob to the store, durably.
    ///
    /// # Errors
    /// [`BlobError::Digest`] if the bytes are not the expected ones, [`BlobError::Io`] if the disk fails.
    pub fn commit(self) -> Result<(), BlobError> {
        let found = self.hasher.finish();
        if found != self.expected {
            return Err(BlobError::Digest { expected: self.expected, found });
        }
        drop(self.file);
        let _activity = self.blobs.activity.read();
        self.blobs.adopt(vec![(self.temp, found)]).map_err(|source| BlobError::Io { digest: found, source })
    }
}

impl Write for BlobWriter {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        if self.hasher.bytes().saturating_add(buffer.len() as u64) > self.bytes_max {
            let message = format!("blob {} is longer than the {} bytes announced", self.expected, self.bytes_max);
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
        }
        let count = self.file.write(buffer)?;
        self.hasher.update(&buffer[..count]);
        if let Some(written) = &self.written {
            written.send_replace(self.hasher.bytes());
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

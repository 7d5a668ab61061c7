//! Stores blobs, which are files named after the digest of their contents.
//!
//! A blob is written to a temporary file. It is renamed into place after it has been verified and synced.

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

/// The number of files to sync concurrently, each on its own thread.
const SYNCS_AT_ONCE: usize = 8;

/// An error from storing a blob. The store is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// The contents do not match the expected digest.
    #[error("wrong digest: the bytes have {found}, expected {expected}")]
    Digest { expected: Digest, found: Digest },
    #[error("cannot store blob {digest}")]
    Io {
        digest: Digest,
        #[source]
        source: io::Error,
    },
}

#[derive(Debug)]
pub(crate) struct Blobs {
    root: PathBuf,
    /// Pruning takes the write lock. Code that adds or uses blobs takes the read lock, so that they are not pruned.
    pub(super) activity: RwLock<()>,
    /// Blobs that are still being written but can already be read.
    pub(super) unfinished: UnfinishedBlobs,
}

impl Blobs {
    pub(super) fn open(root: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&root)?;
        Ok(Self { root, activity: RwLock::new(()), unfinished: UnfinishedBlobs::default() })
    }

    pub(super) fn path(&self, digest: &Digest) -> PathBuf {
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

    /// Syncs verified temporary files and renames them into place.
    pub(crate) fn adopt(&self, files: Vec<(TempFile, Digest)>) -> io::Result<()> {
        let files: Vec<_> = files.into_iter().filter(|(_, digest)| !self.contains(digest)).collect();
        if files.is_empty() {
            return Ok(());
        }

        for batch in files.chunks(SYNCS_AT_ONCE) {
            sync_files(batch)?;
        }
        for (file, digest) in files {
            file.keep(&self.path(&digest))?;
        }
        sync_dir(&self.root)
    }

    /// Returns all blobs and their sizes, ordered by digest. Files whose name is not a digest are ignored.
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

    /// Removes a blob if it is corrupt on disk, so that it can be fetched or loaded again.
    pub(super) fn remove_if_damaged(&self, digest: &Digest) {
        let check = || {
            let Some((mut file, _)) = self.open_blob(digest)? else { return Ok(()) };
            let mut hashed = HashingWriter::new(io::sink());
            io::copy(&mut file, &mut hashed)?;
            if hashed.into_hasher().finish() == *digest {
                return Ok(());
            }
            tracing::warn!(%digest, "removing a corrupt blob; it must be fetched or loaded again");
            self.remove(digest)
        };

        if let Err(error) = check() {
            tracing::warn!(%digest, %error, "cannot check a blob");
        }
    }
}

/// Syncs files in parallel, which takes little longer than syncing a single file.
fn sync_files(files: &[(TempFile, Digest)]) -> io::Result<()> {
    let sync = |(file, _): &(TempFile, Digest)| File::open(file.path())?.sync_all();
    let [first, others @ ..] = files else { return Ok(()) };

    thread::scope(|scope| {
        let threads: Vec<_> = others.iter().map(|file| scope.spawn(move || sync(file))).collect();
        let mut result = sync(first);
        for thread in threads {
            let synced = thread.join().unwrap_or_else(|_| Err(io::Error::other("a sync thread panicked")));
            result = result.and(synced);
        }
        result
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

/// Writes a blob to the store and verifies its digest.
///
/// Writing more than the declared size fails. Dropping the writer before [`BlobWriter::commit`] leaves the store
/// unchanged.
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

    /// Returns the number of bytes written so far.
    pub fn written_bytes(&self) -> u64 {
        self.hasher.bytes()
    }

    /// Lets [`super::ImageStore::open_unfinished`] read the blob while it is being written. `bytes_max` must be the
    /// blob's exact size. Does nothing if another writer already shares the same blob.
    ///
    /// # Errors
    /// Returns [`BlobError::Io`] if the file cannot be reopened.
    pub fn share(&mut self) -> Result<(), BlobError> {
        let file = File::open(self.temp.path()).map_err(|source| BlobError::Io { digest: self.expected, source })?;
        let (sender, written) = watch::channel(self.written_bytes());
        let unfinished = UnfinishedBlob { file: Arc::new(file), bytes: self.bytes_max, written };
        if self.blobs.unfinished.add(self.expected, unfinished) {
            self.written = Some(sender);
        }
        Ok(())
    }

    /// Stops sharing the blob, for example while its download is stalled. Readers see the end of the stream.
    pub fn unshare(&mut self) {
        self.written = None;
    }

    /// Verifies the digest and durably adds the blob to the store.
    ///
    /// # Errors
    /// Returns [`BlobError::Digest`] if the contents do not match, and [`BlobError::Io`] if the disk fails.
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
            let message =
                format!("blob {} is longer than its declared size of {} bytes", self.expected, self.bytes_max);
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

//! A small map that is kept in memory and stored as one JSON file for each entry.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::PathBuf;

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_sys::file;

const EXTENSION: &str = ".json";
/// The maximum number of entries.
const ENTRIES_MAX: usize = 10_000;

/// The keys must be plain file names. Callers must not write the same key concurrently.
#[derive(Debug)]
pub(super) struct Records<T> {
    directory: PathBuf,
    entries: Mutex<BTreeMap<String, T>>,
}

impl<T: Clone + Serialize + DeserializeOwned> Records<T> {
    /// Reads the entries. The directory is created with the first entry.
    pub(super) fn open(directory: PathBuf) -> io::Result<Self> {
        let mut entries = BTreeMap::new();
        for entry in fs::read_dir(&directory).into_iter().flatten() {
            let path = entry?.path();
            let Some(key) = path.file_name().and_then(|name| name.to_str()?.strip_suffix(EXTENSION)) else { continue };

            match serde_json::from_slice(&fs::read(&path)?) {
                Ok(value) => drop(entries.insert(key.to_owned(), value)),
                Err(error) => tracing::warn!(path = %path.display(), %error, "ignoring a damaged record"),
            }
        }
        Ok(Self { directory, entries: Mutex::new(entries) })
    }

    pub(super) fn get(&self, key: &str) -> Option<T> {
        self.entries.lock().get(key).cloned()
    }

    pub(super) fn all(&self) -> BTreeMap<String, T> {
        self.entries.lock().clone()
    }

    /// Changes an entry in memory only. Does nothing if the entry does not exist.
    pub(super) fn change(&self, key: &str, change: impl FnOnce(&mut T)) {
        if let Some(value) = self.entries.lock().get_mut(key) {
            change(value);
        }
    }

    /// Adds or replaces an entry in memory only. [`Self::save`] stores it.
    pub(super) fn insert(&self, key: &str, value: T) -> io::Result<()> {
        let mut entries = self.entries.lock();
        if entries.len() >= ENTRIES_MAX && !entries.contains_key(key) {
            return Err(io::Error::other(format!("{} already has {ENTRIES_MAX} records", self.directory.display())));
        }

        entries.insert(key.to_owned(), value);
        Ok(())
    }

    /// Writes an entry to disk. Only root can read the file, because driver options often contain passwords.
    pub(super) async fn save(&self, key: &str) -> io::Result<()> {
        let Some(bytes) = self.get(key).as_ref().map(serde_json::to_vec).transpose()? else { return Ok(()) };
        let directory = self.directory.clone();
        let path = self.path(key);

        let write =
            move || fs::create_dir_all(directory).and_then(|()| file::replace(&path, &bytes, file::SECRET_MODE));
        tokio::task::spawn_blocking(write).await?.map(drop)
    }

    pub(super) async fn put(&self, key: &str, value: T) -> io::Result<()> {
        self.insert(key, value)?;
        self.save(key).await
    }

    pub(super) async fn remove(&self, key: &str) {
        let path = self.path(key);
        let removing = path.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || file::remove(&removing)).await {
            tracing::warn!(path = %path.display(), %error, "cannot remove a record");
        }
        self.entries.lock().remove(key);
    }

    fn path(&self, key: &str) -> PathBuf {
        self.directory.join(format!("{key}{EXTENSION}"))
    }
}

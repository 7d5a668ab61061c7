//! Keeps the list of registered images and their names in `index.json`.
//!
//! The file is replaced atomically and durably on every change. It contains only names and digests, and all other
//! data is in the blobs.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Write},
    path::Path,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{Deployed, Usage, blob::sync_dir, temp::Temp};
use crate::{digest::Digest, reference::Reference};

const VERSION: u32 = 1;
/// Maximum size of the index file, which is far more than any machine needs.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// The number of names whose order is remembered.
const RECENT_MAX: usize = 1_000;

/// One registered image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) config: Digest,
    pub(super) references: BTreeSet<Reference>,
    /// The multi-platform indexes through which the image was fetched. Their digests also identify it.
    pub(super) indexes: BTreeSet<Digest>,
    pub(super) usage: Usage,
}

/// The images, keyed by manifest digest. Each reference belongs to at most one image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Index {
    pub(super) images: BTreeMap<Digest, Record>,
    /// See [`super::ImageStore::recent`].
    pub(super) recent: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct IndexFile {
    version: u32,
    images: Vec<ImageEntry>,
    #[serde(default)]
    recent: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct ImageEntry {
    manifest: Digest,
    config: Digest,
    references: BTreeSet<Reference>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    indexes: BTreeSet<Digest>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    deployed: BTreeSet<Deployed>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unused_seconds: Option<u64>,
}

impl Index {
    /// Reads the index file. A missing file is treated as an empty index.
    pub(super) fn read(path: &Path) -> io::Result<Self> {
        if fs::metadata(path)?.len() > FILE_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }

        let file: IndexFile = serde_json::from_slice(&fs::read(path)?).map_err(io::Error::from)?;
        if file.version != VERSION {
            let message =
                format!("the index has version {}, but this binary reads only version {VERSION}", file.version);
            return Err(io::Error::new(io::ErrorKind::Unsupported, message));
        }

        let mut index = Self::default();
        for ImageEntry { manifest, config, references, indexes, deployed, unused_seconds } in file.images {
            index.register(manifest, config, references);
            index.add_indexes(manifest, indexes);
            let usage = Usage { deployed, unused_for: unused_seconds.map(Duration::from_secs) };
            index.images.entry(manifest).and_modify(|record| record.usage = usage);
        }
        index.recent = file.recent;
        Ok(index)
    }

    /// Replaces the index file atomically.
    pub(super) fn write(&self, path: &Path, temp: &Temp) -> io::Result<()> {
        let images = self.images.iter().map(|(manifest, record)| ImageEntry {
            manifest: *manifest,
            config: record.config,
            references: record.references.clone(),
            indexes: record.indexes.clone(),
            deployed: record.usage.deployed.clone(),
            unused_seconds: record.usage.unused_for.map(|time| time.as_secs()),
        });
        let contents = IndexFile { version: VERSION, images: images.collect(), recent: self.existing_recent() };
        let document = serde_json::to_vec_pretty(&contents)?;

        let (guard, mut file): (_, File) = temp.file()?;
        file.write_all(&document)?;
        file.sync_all()?;
        guard.keep(path)?;
        path.parent().map_or(Ok(()), sync_dir)
    }

    /// Returns the recent names without those that have been removed.
    fn existing_recent(&self) -> Vec<String> {
        let names = self.images.values().flat_map(|record| &record.references).map(ToString::to_string);
        let existing: BTreeSet<String> = names.chain(self.images.keys().map(ToString::to_string)).collect();
        self.recent.iter().filter(|name| existing.contains(*name)).cloned().collect()
    }

    /// Adds an image, or adds names to an existing image. The names are removed from all other images.
    pub(super) fn register(&mut self, manifest: Digest, config: Digest, references: BTreeSet<Reference>) {
        for record in self.images.values_mut() {
            record.references.retain(|reference| !references.contains(reference));
        }

        let mut added: BTreeSet<String> = references.iter().map(ToString::to_string).collect();
        if added.is_empty() {
            added.insert(manifest.to_string());
        }
        self.recent.retain(|name| !added.contains(name));
        self.recent.splice(..0, added);
        self.recent.truncate(RECENT_MAX);

        let record = self.images.entry(manifest).or_insert_with(|| Record {
            config,
            references: BTreeSet::new(),
            indexes: BTreeSet::new(),
            usage: Usage::default(),
        });
        // A name that is loaded or tagged again is about to be used, so it must not expire.
        record.usage.deployed.retain(|deployed| !references.contains(&deployed.name));
        record.usage.unused_for = None;
        record.references.extend(references);
    }

    /// Records the digests of multi-platform indexes that refer to an image.
    pub(super) fn add_indexes(&mut self, manifest: Digest, indexes: BTreeSet<Digest>) {
        if let Some(record) = self.images.get_mut(&manifest) {
            record.indexes.extend(indexes);
        }
    }

    /// Returns the manifest digest of the image that has this manifest or index digest.
    pub(super) fn by_digest(&self, digest: &Digest) -> Option<Digest> {
        if self.images.contains_key(digest) {
            return Some(*digest);
        }
        self.images.iter().find(|(_, record)| record.indexes.contains(digest)).map(|(manifest, _)| *manifest)
    }

    /// Removes a name and returns `true` if it existed.
    pub(super) fn untag(&mut self, reference: &Reference) -> bool {
        self.images.values_mut().any(|record| record.references.remove(reference))
    }

    /// Finds an image by digest, name or unique ID prefix. See [`super::ImageStore::resolve`].
    pub(super) fn resolve(&self, text: &str) -> Option<Digest> {
        if let Ok(reference) = text.parse::<Reference>() {
            if let Some(digest) = reference.digest() {
                return self.by_digest(&digest);
            }
            let named = self.images.iter().find(|(_, record)| record.references.contains(&reference));
            if let Some((manifest, _)) = named {
                return Some(*manifest);
            }
        }

        self.resolve_id(text.trim_prefix("sha256:"))
    }

    fn resolve_id(&self, prefix: &str) -> Option<Digest> {
        let is_hex = prefix.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        if prefix.len() < super::ID_PREFIX_CHARS_MIN || prefix.len() > 64 || !is_hex {
            return None;
        }

        let matches = |digest: &Digest| digest.hex().starts_with(prefix);
        let mut found = self.images.iter().filter(|(manifest, record)| {
            matches(manifest) || matches(&record.config) || record.indexes.iter().any(matches)
        });
        let (manifest, record) = found.next()?;
        // Manifests with the same configuration are the same image, compressed differently.
        found.all(|(_, other)| other.config == record.config).then_some(*manifest)
    }
}

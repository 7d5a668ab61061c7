//! Remembers which services have used an image, so that the image can be removed when they have moved on.

use std::{collections::BTreeSet, time::Duration};

use serde::{Deserialize, Serialize};

use super::{ImageStore, StoreError, index::Record};
use crate::{digest::Digest, reference::Reference};

/// Records that a service has used an image under a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Deployed {
    /// The ID of the service.
    pub service: String,
    pub name: Reference,
    /// Whether only the oldest versions of the service's full history still used the image.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_oldest: bool,
}

/// What a node has observed about the use of an image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub deployed: BTreeSet<Deployed>,
    /// For how long nothing has needed the image, or `None` if that time is not being counted.
    pub unused_for: Option<Duration>,
}

/// The index entry of an image. Unlike [`ImageStore::list`], it needs no documents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registered {
    /// The digest of the manifest.
    pub digest: Digest,
    pub indexes: BTreeSet<Digest>,
    pub references: BTreeSet<Reference>,
    pub usage: Usage,
    /// Whether a task, a container or a transfer holds the image.
    pub is_held: bool,
}

impl Registered {
    /// Returns the digests to which a service can be pinned.
    pub fn digests(&self) -> impl Iterator<Item = &Digest> {
        std::iter::once(&self.digest).chain(&self.indexes)
    }
}

impl ImageStore {
    pub fn registered(&self) -> Vec<Registered> {
        let index = self.index.lock();
        index.images.iter().map(|(digest, record)| self.entry(*digest, record)).collect()
    }

    fn entry(&self, digest: Digest, record: &Record) -> Registered {
        Registered {
            digest,
            indexes: record.indexes.clone(),
            references: record.references.clone(),
            usage: record.usage.clone(),
            is_held: [&digest, &record.config].into_iter().chain(&record.indexes).any(|digest| self.is_held(digest)),
        }
    }

    /// Returns the names that were added last, newest first. An image that was added without a name is listed by its
    /// manifest digest. The list may include names that have been removed since.
    pub fn recent(&self) -> Vec<String> {
        self.index.lock().recent.clone()
    }

    /// Returns how long a blob has been in the store, or zero if that is unknown.
    pub fn age(&self, digest: &Digest) -> Duration {
        let stored = self.blobs.path(digest).metadata().and_then(|metadata| metadata.modified());
        stored.ok().and_then(|stored| stored.elapsed().ok()).unwrap_or_default()
    }

    /// Replaces the usage of each image with the result of `update`, which must not use the store.
    ///
    /// # Errors
    /// Returns [`StoreError::Io`] if the disk fails.
    pub fn update_usage(&self, update: impl Fn(&Registered) -> Usage) -> Result<(), StoreError> {
        // This precedes removals, so it must work on a full disk too.
        self.shrink(|index| {
            for (digest, record) in &mut index.images {
                record.usage = update(&self.entry(*digest, record));
            }
        })
    }

    /// Unregisters an image unless it is held or has changed since it was listed. Returns `true` if it did.
    ///
    /// # Errors
    /// Returns [`StoreError::Io`] if the disk fails.
    pub fn expire(&self, image: &Registered) -> Result<bool, StoreError> {
        self.shrink(|index| {
            let Some(record) = index.images.get(&image.digest) else { return false };

            // The comparison includes `is_held`, so it also notices a hold that was taken after the listing.
            let is_unchanged = self.entry(image.digest, record) == *image;
            if !is_unchanged || image.is_held {
                return false;
            }

            index.images.remove(&image.digest).is_some()
        })
    }
}

//! Lists the images that this node reports to the cluster. A report has room for a limited number of names.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::Views;
use shoal_cluster::limits::IMAGES_PER_NODE_MAX;
use shoal_images::{Digest, ImageStore};

use super::retention::{Need, Needs};

struct Entry {
    text: String,
    digest: Digest,
    /// The name under which [`ImageStore::recent`] lists the entry.
    name: String,
}

/// Lists the images of a store as `reference@digest` for each tag, or as `digest` for untagged images.
///
/// Each image is also listed under the digest of every index that contains it. If there are too many entries, the
/// current and previous images of services come first, and then the newest names.
pub fn list_of(store: &ImageStore, views: &Views) -> BTreeSet<String> {
    let mut entries = entries(store);
    if entries.len() <= IMAGES_PER_NODE_MAX {
        return entries.into_iter().map(|entry| entry.text).collect();
    }

    let ages: BTreeMap<String, usize> = store.recent().into_iter().zip(0..).collect();
    entries.sort_by_cached_key(|entry| ages.get(&entry.name).copied().unwrap_or(usize::MAX));

    // One name of a needed image is enough, or an image with many tags would displace the next release.
    let needs = Needs::of(views);
    let mut listed = BTreeSet::new();
    let mut ranked = Vec::new();
    for entry in entries {
        let need = needs.of_digest(&entry.digest);
        let is_first = need >= Some(Need::Previous) && listed.insert(entry.digest);
        ranked.push((if is_first { need } else { None }, entry.text));
    }
    ranked.sort_by_key(|(need, _)| Reverse(*need));
    ranked.into_iter().take(IMAGES_PER_NODE_MAX).map(|(_, text)| text).collect()
}

fn entries(store: &ImageStore) -> Vec<Entry> {
    let mut entries = Vec::new();
    for image in store.list() {
        let tags: Vec<_> = image.references.iter().filter(|reference| reference.digest().is_none()).collect();
        for digest in std::iter::once(image.digest).chain(image.indexes.iter().copied()) {
            if tags.is_empty() {
                let name = image.references.first().map_or_else(|| image.digest.to_string(), ToString::to_string);
                entries.push(Entry { text: digest.to_string(), digest, name });
            }
            for tag in &tags {
                entries.push(Entry { text: format!("{tag}@{digest}"), digest, name: tag.to_string() });
            }
        }
    }
    entries
}

//! Records which image each tag refers to, so that all managers resolve a tag to the same image.
//!
//! See `docs/internals/storage.md#image-tags`.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::clock::Stamp;
use crate::crdt::Register;
use crate::hash;
use crate::id::{NodeId, ObjectId};
use crate::intent::key::{Key, Kind};
use crate::intent::{Entry, Intent};
use crate::limits::IMAGE_BYTES_MAX;
use crate::wire::extension::{self, Extensible};

/// The image that a manager last loaded, pulled or tagged under a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageTag {
    /// The name and tag, such as `web:1`.
    pub reference: String,
    pub digest: String,
    /// The digest that the registry has last returned for this name. Use [`Self::new`] and [`Self::origin`], because
    /// this field also encodes the origin.
    pub in_registry: Option<String>,
}

impl Extensible for ImageTag {}

/// The value of `in_registry` for [`Origin::Cluster`]. It is no digest, so 0.5.0 reads it as "no answer".
const NOT_IN_REGISTRY: &str = "";

/// Where the image of a tag came from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// Releases up to 0.5.0 recorded a pull and a load in the same way.
    #[default]
    Unknown,
    /// The image was built, loaded, imported or tagged in the cluster. It wins over the registry's image.
    Cluster,
    /// The image was pulled or pushed. The tag follows the registry.
    Registry,
}

impl ImageTag {
    pub fn new(reference: String, digest: String, origin: Origin) -> Self {
        let in_registry = match origin {
            Origin::Unknown => None,
            Origin::Cluster => Some(NOT_IN_REGISTRY.into()),
            Origin::Registry => Some(digest.clone()),
        };
        Self { reference, digest, in_registry }
    }

    pub fn origin(&self) -> Origin {
        match self.in_registry.as_deref() {
            None => Origin::Unknown,
            Some(NOT_IN_REGISTRY) => Origin::Cluster,
            Some(_) => Origin::Registry,
        }
    }

    /// Returns `true` if no field exceeds [`IMAGE_BYTES_MAX`].
    pub fn is_bounded(&self) -> bool {
        let mut fields = [&self.reference, &self.digest].into_iter().chain(&self.in_registry);
        fields.all(|field| field.len() <= IMAGE_BYTES_MAX)
    }
}

/// A tag with the author and the stamp of its last write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedTag {
    pub tag: ImageTag,
    pub author: NodeId,
    pub stamp: Stamp,
}

/// All recorded tags. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageTags(Arc<BTreeMap<Key, RecordedTag>>);

impl ImageTags {
    pub fn get(&self, reference: &str) -> Option<&RecordedTag> {
        self.0.get(&key(reference))
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &RecordedTag> {
        self.0.values()
    }

    /// Updates a tag after its register has changed. A value that is invalid or under the wrong key is ignored.
    pub(crate) fn refresh(&mut self, changed: &Key, register: &Register) {
        let valid = register.versions().iter().filter_map(|version| {
            let (tag, _) = extension::decode::<ImageTag>(version.value.as_ref()?).ok()?;
            let is_valid = tag.is_bounded() && key(&tag.reference) == *changed;
            is_valid.then_some(RecordedTag { tag, author: version.dot.actor.node, stamp: version.stamp })
        });
        // The latest write comes first. A registry's image replaces the cluster's only if its author knew of that one.
        let recorded = valid.min_by_key(|recorded| recorded.tag.origin() != Origin::Cluster);

        let tags = Arc::make_mut(&mut self.0);
        match recorded {
            Some(recorded) => tags.insert(changed.clone(), recorded),
            None => tags.remove(changed),
        };
    }
}

/// Returns the key of a tag. It contains a hash, because an image name can be longer than a key.
pub fn key(reference: &str) -> Key {
    Key::of(Kind::ImageTag, ObjectId(hash::id128("image-tag", &[reference.as_bytes()])))
}

impl Intent {
    pub fn image_tags(&self) -> &ImageTags {
        &self.served.image_tags
    }

    pub fn write_image_tag(&mut self, wall_ms: u64, tag: &ImageTag) -> Entry {
        self.write(wall_ms, key(&tag.reference), Some(extension::encode(tag)))
    }

    pub fn remove_image_tag(&mut self, wall_ms: u64, reference: &str) -> Entry {
        self.write(wall_ms, key(reference), None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_survives_encoding() {
        for origin in [Origin::Unknown, Origin::Cluster, Origin::Registry] {
            let tag = ImageTag::new("web:1".into(), "sha256:11".into(), origin);
            let (decoded, needs) = extension::decode::<ImageTag>(&extension::encode(&tag)).unwrap();
            assert_eq!((decoded.origin(), needs), (origin, None));
        }
    }
}

//! Keeps the image of a standalone container in the store for as long as the container exists.

use std::path::PathBuf;
use std::sync::Arc;

use shoal_images::{Digest, Image, ImageHold, ImageStore};
use shoal_sys::error_chain::chain;

/// An image that can be neither pruned nor unregistered. It can still lose its tags.
#[derive(Debug)]
pub struct HeldImage {
    pub image: Image,
    store: Arc<ImageStore>,
    /// The hold on the ID keeps the image registered. The hold on the manifest gives it priority when it is unpacked.
    _holds: [ImageHold; 2],
}

/// Holds the image with this ID, which is the digest of its configuration. This call blocks briefly.
pub fn hold_for_container(store: &Arc<ImageStore>, image_id: &str) -> Result<HeldImage, String> {
    let missing = || format!("No such image: {image_id}");
    let id: Digest = image_id.parse().map_err(|_| missing())?;

    // The hold comes first, so that the image cannot be removed after it has been found.
    let by_id = ImageHold::new(store, id);
    let digest = store.resolve(&id.hex()).ok_or_else(missing)?;
    let image = store.image(&digest).map_err(|error| chain(&error))?;
    Ok(HeldImage { image, store: Arc::clone(store), _holds: [by_id, ImageHold::new(store, digest)] })
}

impl HeldImage {
    /// Unpacks the image if needed, and returns its layer directories, lowest first. This call blocks.
    pub fn layers(&self) -> Result<Vec<PathBuf>, String> {
        self.store.unpack(&self.image.digest).map_err(|error| chain(&error))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::testing::archive::named;

    #[test]
    fn held_image_survives_removal() {
        let folder = tempfile::tempdir().unwrap();
        let store = Arc::new(ImageStore::open(folder.path()).unwrap());
        let digest = store.load(&named("app:1")[..]).unwrap()[0].digest;
        let id = store.image(&digest).unwrap().config_digest.to_string();

        let held = hold_for_container(&store, &id).unwrap();
        store.remove(&digest).unwrap();
        store.prune(&BTreeSet::new()).unwrap();
        assert_eq!(store.resolve("app:1"), None);
        assert!(hold_for_container(&store, &id).is_ok());

        drop(held);
        store.prune(&BTreeSet::new()).unwrap();
        assert!(hold_for_container(&store, &id).is_err());
    }
}

//! Looks up the architecture of an image without fetching its layers.

use std::sync::Arc;
use std::time::Duration;

use shoal_images::progress::Progress;
use shoal_images::registry::Login;
use shoal_images::{Architecture, Digest, ImageHold, Reference};
use shoal_sys::error_chain::chain;

use super::{Images, blocking};

const TIMEOUT: Duration = Duration::from_secs(10);

impl Images {
    /// Returns the architecture of a pinned image, if it runs on only one. Asks the registry only if no node has it.
    pub(super) async fn architecture(
        &self,
        reference: &Reference,
        login: Option<&Login>,
    ) -> Result<Option<&'static str>, String> {
        let digest = reference.digest().ok_or("it has no digest")?;
        let lookup = async {
            if self.is_on_peer(&digest) || self.store.resolve(&digest.to_string()).is_some() {
                self.architecture_from_nodes(digest).await
            } else {
                self.registries.architecture(reference, login).await.map_err(|error| chain(&error))
            }
        };
        tokio::time::timeout(TIMEOUT, lookup).await.map_err(|_| "the lookup timed out")?
    }

    async fn architecture_from_nodes(&self, digest: Digest) -> Result<Option<&'static str>, String> {
        let _held = ImageHold::new(&self.store, digest);
        let progress: Arc<Progress> = Arc::new(|_| {});
        loop {
            let store = Arc::clone(&self.store);
            match blocking(move || store.architecture(&digest)).await.map_err(|error| chain(&error))? {
                Architecture::Known(architecture) => return Ok(architecture),
                Architecture::Needs(document) => self.fetch_blob(digest, document, false, &progress).await?,
            }
        }
    }
}

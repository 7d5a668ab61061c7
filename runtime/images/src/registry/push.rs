//! Pushes an image to its registry.
//!
//! The blobs and the manifest are sent as they are stored, so the image has the same digest in the registry as in the
//! cluster.

use std::{collections::BTreeSet, fs, sync::Arc};

use futures::future::try_join_all;
use oci_spec::image::{ImageManifest, MediaType};
use tokio::sync::Semaphore;

use super::{LAYERS_AT_ONCE, Login, Registries, RegistryError, download::blocking, endpoint::Endpoint, session};
use crate::{
    digest::Digest,
    document::{Descriptor, Manifest, parse_json},
    progress::{PushProgress, PushStep},
    reference::Reference,
    store::{ImageHold, ImageStore, StoreError},
};

impl Registries {
    /// Uploads the image with this manifest digest under a tag, and returns the descriptor of the manifest.
    ///
    /// # Errors
    /// Returns a [`RegistryError`]. The tag in the registry changes only after all blobs have been uploaded.
    pub async fn push(
        &self,
        store: &Arc<ImageStore>,
        digest: Digest,
        reference: &Reference,
        login: Option<&Login>,
        progress: &Arc<PushProgress>,
    ) -> Result<Descriptor, RegistryError> {
        let _hold = ImageHold::new(store, digest);
        let incomplete = move || StoreError::Incomplete { digest, missing: 1 };
        let path = store.blob_path(&digest);
        let document = blocking(move || fs::read(path).map_err(|_| incomplete().into())).await?;
        let manifest = Manifest::parse(&document, store.limits())?;
        let media_type = parse_json::<ImageManifest>("manifest", &document)?.media_type().clone();

        let (endpoint, session) = self.connect(reference, login, &manifest.config.digest).await?;
        let http = session::upload_http(self.tls_for(&endpoint).await?)?;
        let slots = Semaphore::new(LAYERS_AT_ONCE);

        let push_blob = async |blob: Descriptor| {
            // The semaphore is never closed, so this cannot fail.
            let _slot = slots.acquire().await;
            if session.has_blob(&blob.digest).await? {
                progress(blob, PushStep::Exists);
                return Ok::<(), RegistryError>(());
            }

            let (file, _) = store.open_blob(&blob.digest).ok_or_else(incomplete)?;
            let report = Arc::clone(progress);
            let on_sent = Arc::new(move |done_bytes| report(blob, PushStep::Uploading { done_bytes }));
            session.put_blob(&http, blob, file, on_sent).await?;
            progress(blob, PushStep::Complete);
            Ok(())
        };

        let blobs: BTreeSet<Descriptor> = manifest.blobs().copied().collect();
        let mut uploads = Vec::new();
        for blob in blobs {
            uploads.push(push_blob(blob));
        }
        try_join_all(uploads).await?;

        let media_type = media_type.unwrap_or(MediaType::ImageManifest).to_string();
        session.put_manifest(reference.tag().unwrap_or("latest"), &media_type, &document).await?;
        Ok(Descriptor { digest, size_bytes: document.len() as u64 })
    }

    /// Finds the endpoint that the registry responds on, by asking for a blob. Mirrors are never used.
    async fn connect(
        &self,
        reference: &Reference,
        login: Option<&Login>,
        blob: &Digest,
    ) -> Result<(Endpoint, session::Session), RegistryError> {
        let mut failure = RegistryError::invalid_host(reference.domain());
        for endpoint in Endpoint::of_registry(reference.domain(), &self.config) {
            let session = self.session(&endpoint, reference, login).await?.for_push();
            match session.has_blob(blob).await {
                Ok(_) => return Ok((endpoint, session)),
                Err(error) if session.has_responded() => return Err(error),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

//! Uploads blobs and manifests. See "Push" in the OCI distribution specification.
//!
//! The registry chooses the URL of each upload, and that URL can be on another host. It is treated like a redirect:
//! only the registry's own origin receives credentials, and TLS is never downgraded.

use std::{fs::File, io, os::unix::fs::FileExt, sync::Arc, time::Duration};

use http_body_util::StreamBody;
use hyper::body::{Bytes, Frame};
use reqwest::{
    Body, Client, Method, RequestBuilder, Response, StatusCode, Url,
    header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION},
};
use tokio::{sync::Notify, time::timeout};

use super::{ATTEMPTS_MAX, PAUSE, PAUSE_MAX, Session};
use crate::{
    digest::Digest,
    document::Descriptor,
    registry::{
        authorization::Challenge,
        error::RegistryError,
        redirect::{self, SendError, is_same_origin},
    },
};

const CHUNK_BYTES: u64 = 256 << 10;
/// Maximum time without progress in an upload. This includes the time that the registry needs to verify a large blob.
const STALL_TIMEOUT: Duration = Duration::from_mins(5);

/// A callback that receives the number of bytes that have been sent.
type OnSent = Arc<dyn Fn(u64) + Send + Sync>;

impl Session {
    /// Returns `true` if the repository has a blob. Registries may deny reading a repository that does not exist yet.
    pub(in crate::registry) async fn has_blob(&self, digest: &Digest) -> Result<bool, RegistryError> {
        match self.request(&Method::HEAD, &format!("blobs/{digest}"), 0).await {
            Ok(_) => Ok(true),
            Err(error) if error.is_transient() => Err(error),
            Err(_) => Ok(false),
        }
    }

    /// Uploads a blob. `http` must have no read timeout, because that timeout would apply to the whole upload.
    pub(in crate::registry) async fn put_blob(
        &self,
        http: &Client,
        blob: Descriptor,
        file: File,
        on_sent: OnSent,
    ) -> Result<(), RegistryError> {
        let file = Arc::new(file);
        self.with_retries(|| self.try_put_blob(http, blob, &file, &on_sent)).await
    }

    pub(in crate::registry) async fn put_manifest(
        &self,
        tag: &str,
        media_type: &str,
        document: &[u8],
    ) -> Result<(), RegistryError> {
        let path = format!("manifests/{tag}");
        let url = self.url(&path)?;
        let add_body = |request: RequestBuilder| request.header(CONTENT_TYPE, media_type).body(document.to_vec());

        self.with_retries(|| self.write(&self.http, Method::PUT, &url, &path, add_body)).await.map(drop)
    }

    async fn try_put_blob(
        &self,
        http: &Client,
        blob: Descriptor,
        file: &Arc<File>,
        on_sent: &OnSent,
    ) -> Result<(), RegistryError> {
        let path = format!("blobs/{}", blob.digest);
        let mut url = self.start_upload(&path).await?;
        url.query_pairs_mut().append_pair("digest", &blob.digest.to_string());

        let advanced = Arc::new(Notify::new());
        let add_body = |request: RequestBuilder| {
            let body = file_body(Arc::clone(file), blob.size_bytes, Arc::clone(on_sent), Arc::clone(&advanced));
            request.header(CONTENT_TYPE, "application/octet-stream").header(CONTENT_LENGTH, blob.size_bytes).body(body)
        };
        let stalled = async { while timeout(STALL_TIMEOUT, advanced.notified()).await.is_ok() {} };

        tokio::select! {
            written = self.write(http, Method::PUT, &url, &path, add_body) => written.map(drop),
            () = stalled => Err(self.timed_out()),
        }
    }

    /// Asks the registry for the URL of a new upload.
    async fn start_upload(&self, path: &str) -> Result<Url, RegistryError> {
        let url = self.url("blobs/uploads/")?;
        let add_body = |request: RequestBuilder| request.header(CONTENT_LENGTH, 0);
        let response = self.write(&self.http, Method::POST, &url, path, add_body).await?;

        let location = response.headers().get(LOCATION).ok_or(SendError::InvalidLocation);
        let url = location.and_then(|location| redirect::next_url(response.url(), location.as_bytes()));
        url.map_err(|error| self.unreachable(error))
    }

    /// Sends a request that changes the repository, and authenticates if the registry itself asks for that.
    async fn write(
        &self,
        http: &Client,
        method: Method,
        url: &Url,
        path: &str,
        add_body: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, RegistryError> {
        let registry_url = self.url("")?;
        let mut may_authorize = true;
        loop {
            let authorization = self.authorization.read().await.clone();
            let prepare = |request: RequestBuilder, hop_method: &Method, hop: &Url| {
                let request = if *hop_method == method { add_body(request) } else { request };
                if is_same_origin(hop, &registry_url) { authorization.add_to(request) } else { request }
            };
            let sent = redirect::send(http, method.clone(), url.clone(), prepare).await;
            let response = sent.map_err(|error| self.unreachable(error))?;

            // Status 200 is not a success here: a redirect can turn the request into a GET of a login page.
            let status = response.status();
            if matches!(status, StatusCode::CREATED | StatusCode::ACCEPTED | StatusCode::NO_CONTENT) {
                return Ok(response);
            }

            let is_challenge = may_authorize && status == StatusCode::UNAUTHORIZED && self.is_own(&response);
            let challenge = Challenge::parse(response.headers());
            if !is_challenge || !self.authorize(challenge, path).await? {
                return Err(self.status_error(response, path).await);
            }
            may_authorize = false;
        }
    }

    async fn with_retries<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, RegistryError>
    where
        F: Future<Output = Result<T, RegistryError>>,
    {
        let mut attempts = 0;
        loop {
            attempts += 1;
            self.respect_delay().await?;
            let error = match attempt().await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };

            let pause = error.retry_after().unwrap_or(PAUSE * 2u32.pow(attempts - 1));
            if !error.is_transient() || attempts >= ATTEMPTS_MAX || pause > PAUSE_MAX {
                return Err(error);
            }
            tokio::time::sleep(pause).await;
        }
    }
}

/// Streams a file from its start, and reports each chunk to `on_sent` and `advanced`.
fn file_body(file: Arc<File>, size_bytes: u64, on_sent: OnSent, advanced: Arc<Notify>) -> Body {
    let chunks = futures::stream::try_unfold(0, move |offset| {
        on_sent(offset);
        advanced.notify_one();

        let file = Arc::clone(&file);
        let end = size_bytes.min(offset + CHUNK_BYTES);
        async move {
            if offset == end {
                return Ok::<_, io::Error>(None);
            }

            let mut chunk = vec![0; (end - offset) as usize];
            let read = tokio::task::spawn_blocking(move || file.read_exact_at(&mut chunk, offset).map(|()| chunk));
            Ok(Some((Frame::data(Bytes::from(read.await??)), end)))
        }
    });
    Body::wrap(StreamBody::new(chunks))
}

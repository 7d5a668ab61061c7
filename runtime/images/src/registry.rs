//! Pulls images from registries and their mirrors into the store, and pushes images to registries.
//!
//! Registries are untrusted. Documents have a size limit, every blob is verified against its digest and declared
//! size, and every wait has a timeout. See "Pull" in the OCI distribution specification.

mod authorization;
mod certificates;
mod credentials;
mod download;
mod endpoint;
mod error;
mod insecure;
mod push;
mod redirect;
pub mod retry_after;
mod search;
mod session;
mod tls;

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::{sync::Semaphore, task::JoinSet, time::timeout_at};

pub use credentials::{CredentialsError, Login, find as find_login, logins_file};
pub use error::RegistryError;
pub use search::SearchResult;
pub use tls::TlsFiles;

use super::{
    architecture::{self, Architecture},
    digest::Digest,
    document::{Descriptor, parse_json},
    limits::Limits,
    platform,
    progress::{Progress, Step},
    reference::Reference,
    store::{ImageHold, ImageStore},
};
use certificates::Certificates;
use endpoint::Endpoint;
use insecure::Unverified;
use retry_after::Delays;
use session::Session;

/// The number of an image's layers to download concurrently. Docker's default is three.
const LAYERS_AT_ONCE: usize = 4;
/// Timeout for a whole pull, so that a very slow registry cannot block a task forever.
const PULL_TIMEOUT: Duration = Duration::from_hours(2);
/// Timeout for resolving a reference to a digest.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(45);
/// Time to wait for a mirror's response before trying the next endpoint.
const MIRROR_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which an unreachable mirror is tried last.
const MIRROR_PENALTY: Duration = Duration::from_mins(1);

/// Settings for connecting to registries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistryConfig {
    /// Mirrors to try before Docker Hub, in order. Each is `host[:port]` or a URL without a path.
    pub mirrors: Vec<String>,
    /// Registries that may use any certificate or no TLS, as `host[:port]` or a CIDR. Loopback registries always may.
    pub insecure: Vec<String>,
    /// The path of Docker's `config.json` (see [`logins_file`]). It is read on each use, so new logins apply at once.
    pub logins: Option<PathBuf>,
}

/// A client for all registries. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Registries {
    config: Arc<RegistryConfig>,
    /// The client for registries without TLS settings of their own.
    http: reqwest::Client,
    system_certificates: Arc<[CertificateDer<'static>]>,
    /// Docker's `certs.d` directory. It is read on each use, so new certificates apply at once.
    certs_d: PathBuf,
    delays: Arc<Delays>,
    /// Unreachable mirrors, with the time of the last failed attempt.
    unreachable_mirrors: Arc<Mutex<BTreeMap<String, Instant>>>,
}

/// The errors from the endpoints that have been tried.
#[derive(Default)]
struct Failures {
    origin: Option<RegistryError>,
    /// Whether `origin` is from an endpoint that responded.
    has_origin_responded: bool,
    mirrors: BTreeMap<String, String>,
    /// The hosts that are known to use TLS, so that trying plain HTTP would only hide the real error.
    tls_hosts: BTreeSet<String>,
}

/// The document that a reference currently points to in its registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resolved {
    /// The digest of the manifest, or of the index for a multi-platform image.
    pub digest: Digest,
    /// The size of that document, if the registry reported it.
    pub size_bytes: Option<u64>,
}

/// The result of a pull.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pulled {
    /// The digest of the image's manifest or index in the registry.
    pub digest: Digest,
    /// Whether any blob had to be downloaded.
    pub is_newer: bool,
}

impl Registries {
    /// Creates the client without connecting to any registry.
    ///
    /// # Errors
    /// Returns [`RegistryError::Setup`] if the HTTP client cannot be initialised.
    pub fn new(config: RegistryConfig) -> Result<Self, RegistryError> {
        let system_certificates = tls::system_certificates();
        Ok(Self {
            config: Arc::new(config),
            http: session::http(tls::config(&system_certificates, Certificates::default(), None))?,
            system_certificates: system_certificates.into(),
            certs_d: certificates::DIRECTORY.into(),
            delays: Arc::default(),
            unreachable_mirrors: Arc::default(),
        })
    }

    pub fn config(&self) -> &RegistryConfig {
        &self.config
    }

    /// Looks up the current digest of a reference. `login` takes precedence over Docker's `config.json`.
    ///
    /// # Errors
    /// See [`Registries::pull`].
    pub async fn resolve(&self, reference: &Reference, login: Option<&Login>) -> Result<Resolved, RegistryError> {
        let resolve = |session: Arc<Session>| async move { session.resolve(&tag_or_digest(reference)).await };
        self.try_endpoints(reference, login, RESOLVE_TIMEOUT, resolve).await
    }

    /// Returns the architecture of an image, if it runs on only one. Nothing is stored.
    ///
    /// # Errors
    /// See [`Registries::pull`].
    pub async fn architecture(
        &self,
        reference: &Reference,
        login: Option<&Login>,
    ) -> Result<Option<&'static str>, RegistryError> {
        let read = |session: Arc<Session>| async move {
            let limits = Limits::default();
            let (_, manifest) = session.manifest(&tag_or_digest(reference), limits.document_bytes_max).await?;
            match architecture::of_manifest(&manifest, &limits)? {
                Architecture::Known(architecture) => Ok(architecture),
                Architecture::Needs(config) => {
                    let (_, config) = session.document("blobs", &config.digest.to_string(), config.size_bytes).await?;
                    Ok(architecture::of_configuration(&config)?)
                }
            }
        };
        self.try_endpoints(reference, login, RESOLVE_TIMEOUT, read).await
    }

    /// Returns a client that does not use the logins in Docker's `config.json`.
    #[must_use]
    pub fn without_stored_logins(self) -> Self {
        Self { config: Arc::new(RegistryConfig { logins: None, ..self.config().clone() }), ..self }
    }

    /// Checks that the repository of a reference sends the manifest of an image. Unlike the digest that
    /// [`Self::resolve`] reads from a header, a manifest proves that the registry has the image.
    ///
    /// # Errors
    /// See [`Registries::pull`].
    pub async fn check_readable(
        &self,
        reference: &Reference,
        digest: Digest,
        login: Option<&Login>,
    ) -> Result<(), RegistryError> {
        let read = |session: Arc<Session>| async move {
            let bytes_max = Limits::default().document_bytes_max;
            let (_, document) = session.manifest(&digest.to_string(), bytes_max).await?;
            if let Some(manifest) = platform_manifest(&document)? {
                session.manifest(&manifest.to_string(), bytes_max).await?;
            }
            Ok(())
        };
        self.try_endpoints(reference, login, RESOLVE_TIMEOUT, read).await
    }

    /// Returns all tags in the repository of a reference, or at least the first `wanted` tags. They are not validated.
    ///
    /// # Errors
    /// Fails if the registry is unreachable, denies access or has no such repository.
    pub async fn tags(
        &self,
        reference: &Reference,
        login: Option<&Login>,
        wanted: usize,
    ) -> Result<Vec<String>, RegistryError> {
        let list = |session: Arc<Session>| async move { session.tags(wanted).await };
        self.try_endpoints(reference, login, RESOLVE_TIMEOUT, list).await
    }

    /// Downloads an image's missing blobs and registers the image under the reference.
    ///
    /// # Errors
    /// Returns a [`RegistryError`] and does not register the image. Completed blobs are kept until the next prune, so
    /// a retry does not download them again.
    pub async fn pull(
        &self,
        store: &Arc<ImageStore>,
        reference: &Reference,
        login: Option<&Login>,
        progress: &Arc<Progress>,
    ) -> Result<Pulled, RegistryError> {
        let pull = |session| pull_from(session, store, reference, progress);
        self.try_endpoints(reference, login, PULL_TIMEOUT, pull).await
    }

    /// Runs `request` against the mirrors and then the registry, until one of them succeeds.
    ///
    /// Mirrors that do not respond quickly are retried at the end without the short timeout, because a slow mirror may
    /// be the only reachable endpoint.
    async fn try_endpoints<T, F: Future<Output = Result<T, RegistryError>>>(
        &self,
        reference: &Reference,
        login: Option<&Login>,
        time_max: Duration,
        request: impl Fn(Arc<Session>) -> F,
    ) -> Result<T, RegistryError> {
        let deadline = tokio::time::Instant::now() + time_max;
        let mut failures = Failures::default();
        let (last, first): (Vec<_>, Vec<_>) =
            Endpoint::of(reference, &self.config).into_iter().partition(|endpoint| self.was_unreachable(endpoint));
        let mut last: Vec<_> = last.into_iter().map(|endpoint| (endpoint, true)).collect();
        let mut next: Vec<_> = first.into_iter().map(|endpoint| (endpoint, false)).collect();

        while !next.is_empty() {
            for (endpoint, is_last) in next {
                if failures.rules_out(&endpoint) {
                    continue;
                }

                let mut has_responded = false;
                let attempt = async {
                    let mut session = self.session(&endpoint, reference, login).await?;
                    if !endpoint.is_origin && !is_last {
                        session = session.with_response_timeout(MIRROR_RESPONSE_TIMEOUT);
                    }
                    let session = Arc::new(session);
                    let result = request(Arc::clone(&session)).await;
                    has_responded = session.has_responded();
                    result
                };
                let Ok(result) = timeout_at(deadline, attempt).await else {
                    return Err(failures.into_slow(reference, &endpoint, time_max));
                };

                match result {
                    Err(error) if error.may_succeed_elsewhere() => {
                        if matches!(error, RegistryError::Unreachable { .. }) && !endpoint.is_origin && !is_last {
                            self.unreachable_mirrors().insert(endpoint.base(), Instant::now());
                            last.push((endpoint.clone(), true));
                        }
                        failures.add(&endpoint, error, has_responded);
                    }
                    result => return result,
                }
            }
            next = std::mem::take(&mut last);
        }

        Err(failures.into_error(reference.domain()))
    }

    fn unreachable_mirrors(&self) -> parking_lot::MutexGuard<'_, BTreeMap<String, Instant>> {
        self.unreachable_mirrors.lock()
    }

    fn was_unreachable(&self, endpoint: &Endpoint) -> bool {
        !endpoint.is_origin
            && self.unreachable_mirrors().get(&endpoint.base()).is_some_and(|since| since.elapsed() < MIRROR_PENALTY)
    }

    /// Checks that a registry accepts a login.
    ///
    /// # Errors
    /// Returns [`RegistryError::Denied`] if the login is rejected. See [`Registries::pull`] for other errors.
    pub async fn check_login(&self, registry: &str, login: &Login) -> Result<(), RegistryError> {
        let mut failures = Failures::default();
        for endpoint in Endpoint::of_registry(registry, &self.config) {
            if failures.rules_out(&endpoint) {
                continue;
            }

            let session = self.open_session(&endpoint, "", Some(login.clone())).await?;
            match session.check().await {
                Err(error) if error.may_succeed_elsewhere() => failures.add(&endpoint, error, session.has_responded()),
                result => return result,
            }
        }
        Err(failures.into_error(registry))
    }

    /// Starts downloading a file from a web server. No registry credentials are sent.
    ///
    /// # Errors
    /// Fails if the server is unreachable or returns an error. The message does not contain the URL.
    pub async fn download(&self, url: reqwest::Url) -> std::io::Result<reqwest::Response> {
        let sent = redirect::send(&self.http, reqwest::Method::GET, url, |request, _, _| request).await;
        let response = sent.map_err(std::io::Error::other)?;

        if !response.status().is_success() {
            return Err(std::io::Error::other(format!("the server returned status {}", response.status())));
        }
        Ok(response)
    }

    async fn session(
        &self,
        endpoint: &Endpoint,
        reference: &Reference,
        login: Option<&Login>,
    ) -> Result<Session, RegistryError> {
        let login = match (login, &self.config.logins) {
            // The caller's login is for the registry itself. A mirror gets only a login stored for its own host.
            (Some(login), _) if endpoint.is_origin => Some(login.clone()),
            (_, Some(file)) => credentials::find(file, &endpoint.host).await?,
            (_, None) => None,
        };
        self.open_session(endpoint, reference.path(), login).await
    }

    async fn open_session(
        &self,
        endpoint: &Endpoint,
        repository: &str,
        login: Option<Login>,
    ) -> Result<Session, RegistryError> {
        let http = self.http_for(endpoint).await?;
        Ok(Session::new(http, endpoint.clone(), repository.to_owned(), login, Arc::clone(&self.delays)))
    }

    /// Returns an HTTP client with the endpoint's TLS settings.
    async fn http_for(&self, endpoint: &Endpoint) -> Result<reqwest::Client, RegistryError> {
        if !endpoint.is_insecure && certificates::directory_of(&self.certs_d, &endpoint.host).is_none() {
            return Ok(self.http.clone());
        }
        session::http(self.tls_for(endpoint).await?)
    }

    async fn tls_for(&self, endpoint: &Endpoint) -> Result<rustls::ClientConfig, RegistryError> {
        let certificates = match certificates::directory_of(&self.certs_d, &endpoint.host) {
            Some(directory) => download::blocking(move || Certificates::read(&directory)).await,
            None => Ok(Certificates::default()),
        };
        let certificates = match certificates {
            // Docker does not read the directory of an insecure registry, so it may have been invalid all along.
            Err(error) if endpoint.is_insecure => {
                tracing::warn!(%error, "ignoring the certificates of an insecure registry");
                Certificates::default()
            }
            result => result?,
        };

        let unverified = endpoint.is_insecure.then(|| Unverified(self.config.insecure.clone()));
        Ok(tls::config(&self.system_certificates, certificates, unverified))
    }
}

impl Failures {
    fn add(&mut self, endpoint: &Endpoint, error: RegistryError, has_responded: bool) {
        // Without a port, TLS and plain HTTP use different ports, and an unrelated web server may be on the first.
        let is_registry = matches!(error, RegistryError::Denied { .. } | RegistryError::TooMany { .. });
        if endpoint.is_tls && has_responded && (is_registry || insecure::has_port(&endpoint.host)) {
            self.tls_hosts.insert(endpoint.host.clone());
        }

        if !endpoint.is_origin {
            tracing::warn!(mirror = %endpoint.host, %error, "a registry mirror failed");
            self.mirrors.insert(endpoint.base(), error.to_string());
        } else if has_responded || !self.has_origin_responded {
            // A registry may be tried with and without TLS. Any response is more informative than a connection error.
            self.origin = Some(error);
            self.has_origin_responded = has_responded;
        }
    }

    /// Returns `true` for the plain HTTP endpoint of a host that has turned out to use TLS.
    fn rules_out(&self, endpoint: &Endpoint) -> bool {
        !endpoint.is_tls && self.tls_hosts.contains(&endpoint.host)
    }

    /// Returns the error for a timeout at `endpoint`, including the errors from earlier endpoints.
    fn into_slow(self, reference: &Reference, endpoint: &Endpoint, time: Duration) -> RegistryError {
        let mirrors = self.mirrors.values().map(|error| format!("; mirror: {error}"));
        let before = self.origin.iter().map(|error| format!("; {error}")).chain(mirrors).collect();
        RegistryError::Slow { what: reference.to_string(), host: endpoint.host.clone(), time, before }
    }

    /// Returns the registry's own error. If the registry was unreachable, the message includes the mirrors' errors.
    fn into_error(self, registry: &str) -> RegistryError {
        match self.origin.unwrap_or_else(|| RegistryError::invalid_host(registry)) {
            RegistryError::Unreachable { host, mut cause } => {
                for error in self.mirrors.values() {
                    cause = format!("{cause}; mirror: {error}");
                }
                RegistryError::Unreachable { host, cause }
            }
            error => error,
        }
    }
}

/// Returns the reference's digest if it has one, and otherwise its tag.
fn tag_or_digest(reference: &Reference) -> String {
    let digest = reference.digest().map(|digest| digest.to_string());
    digest.unwrap_or_else(|| reference.tag().unwrap_or("latest").to_owned())
}

async fn pull_from(
    session: Arc<Session>,
    store: &Arc<ImageStore>,
    reference: &Reference,
    progress: &Arc<Progress>,
) -> Result<Pulled, RegistryError> {
    let bytes_max = store.limits().document_bytes_max;
    let (digest, document) = session.manifest(&tag_or_digest(reference), bytes_max).await?;
    let _hold = ImageHold::new(store, digest);
    download::put(store, digest, &document).await?;
    if let Some(manifest_digest) = platform_manifest(&document)? {
        let (manifest_digest, document) = session.manifest(&manifest_digest.to_string(), bytes_max).await?;
        download::put(store, manifest_digest, &document).await?;
    }

    let missing = missing(store, digest).await?;
    let is_newer = !missing.is_empty();
    fetch_all(&session, store, missing, progress).await?;

    let store = Arc::clone(store);
    let reference = reference.clone();
    download::blocking(move || Ok(store.register(digest, Some(reference))?)).await?;
    Ok(Pulled { digest, is_newer })
}

/// Returns the digest of the manifest for this machine if the document is an index, and `None` otherwise.
fn platform_manifest(document: &[u8]) -> Result<Option<Digest>, RegistryError> {
    if !platform::is_index(document)? {
        return Ok(None);
    }

    let index = parse_json("image index", document)?;
    let part = platform::choose(&index).ok_or_else(|| RegistryError::Platform {
        wanted: platform::host(),
        found: platform::listed(index.manifests().iter().filter_map(platform::shown).collect()),
    })?;
    Ok(Some(super::document::digest_of("image index", part)?))
}

async fn missing(store: &Arc<ImageStore>, digest: Digest) -> Result<Vec<Descriptor>, RegistryError> {
    let store = Arc::clone(store);
    download::blocking(move || Ok(store.missing(&digest)?)).await
}

/// Downloads blobs concurrently. The first error cancels the remaining downloads.
async fn fetch_all(
    session: &Arc<Session>,
    store: &Arc<ImageStore>,
    blobs: Vec<Descriptor>,
    progress: &Arc<Progress>,
) -> Result<(), RegistryError> {
    for blob in &blobs {
        progress(Step::Wanted(blob.digest));
    }

    let slots = Arc::new(Semaphore::new(LAYERS_AT_ONCE));
    let mut fetches = JoinSet::new();
    for blob in blobs {
        let session = Arc::clone(session);
        let store = Arc::clone(store);
        let progress = Arc::clone(progress);
        let slots = Arc::clone(&slots);
        fetches.spawn(async move {
            // The semaphore is never closed, so this cannot fail.
            let _slot = slots.acquire().await;
            download::blob(&session, &store, blob, &progress).await
        });
    }

    let mut result = Ok(());
    while let Some(fetched) = fetches.join_next().await {
        result = fetched.map_err(RegistryError::task_failed).and_then(|fetched| fetched);
        if result.is_err() {
            break;
        }
    }

    // A writer that is still busy on a blocking thread removes its temporary file a little later.
    fetches.shutdown().await;
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    /// On a host without internet access, the mirror's error is the useful part of the message.
    #[test]
    fn mirror_errors_are_shown_if_unreachable() {
        let endpoint = |host: &str, is_origin| Endpoint::new(host, true, is_origin);
        let unreachable = || RegistryError::Unreachable { host: "hub".to_owned(), cause: "no route".to_owned() };
        let missing = |host: &str| RegistryError::NotFound { host: host.to_owned(), what: "web".to_owned() };
        let error = |origin| {
            let mut failures = Failures::default();
            failures.add(&endpoint("mirror", false), missing("mirror"), true);
            failures.add(&endpoint("hub", true), origin, false);
            failures.into_error("hub").to_string()
        };

        assert_eq!(error(unreachable()), "cannot reach registry hub: no route; mirror: registry mirror has no web");
        assert_eq!(error(missing("hub")), "registry hub has no web");
    }

    /// No request is sent. The mirror fails, Docker Hub fails, and the retry at the mirror never finishes.
    #[tokio::test]
    async fn timeout_keeps_earlier_errors() {
        let mirrors = vec!["http://mirror:5000".to_owned()];
        let registries = Registries::new(RegistryConfig { mirrors, ..RegistryConfig::default() }).unwrap();
        let causes = Mutex::new(vec!["no route", "silence"]);
        let request = |session: Arc<Session>| {
            let cause = causes.lock().pop();
            async move {
                let Some(cause) = cause else { return std::future::pending().await };
                Err::<(), _>(RegistryError::Unreachable { host: session.host().to_owned(), cause: cause.to_owned() })
            }
        };

        let error =
            registries.try_endpoints(&"web:1".parse().unwrap(), None, Duration::ZERO, request).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "timed out fetching web:1 from mirror:5000 after 0 s; cannot reach registry registry-1.docker.io: no route; \
             mirror: cannot reach registry mirror:5000: silence"
        );
    }

    #[test]
    fn plain_http_is_not_tried_after_tls_worked() {
        let is_skipped = |host: &str, error, has_responded| {
            let mut failures = Failures::default();
            failures.add(&Endpoint::new(host, true, true), error, has_responded);
            failures.rules_out(&Endpoint::new(host, false, true))
        };
        let missing = || RegistryError::NotFound { host: String::new(), what: String::new() };
        let denied = RegistryError::Denied { host: String::new(), what: String::new(), detail: String::new() };

        assert!(is_skipped("a.test:5000", missing(), true));
        assert!(is_skipped("a.test", denied, true));
        assert!(!is_skipped("a.test", missing(), true));
        assert!(!is_skipped("a.test:5000", RegistryError::invalid_host(""), false));
    }
}

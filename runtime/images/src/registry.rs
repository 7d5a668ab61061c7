//! Registries: fetches images by name.
//!
//! Input: a [`Reference`], mirrors to ask before its registry, and logins. Output: the image in the store, or a
//! [`RegistryError`] that says what the registry did. Registries are not trusted: documents have a maximum length,
//! every blob is checked against its digest and announced length, and every wait has a limit. (OCI distribution
//! specification, "Pull".)

mod authorization;
mod credentials;
mod download;
mod endpoint;
mod error;
mod redirect;
mod session;

use std::{
    collections::BTreeMap,
    future::Future,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::{sync::Semaphore, task::JoinSet, time::timeout_at};

pub use credentials::{CredentialsError, Login, logins_file};
pub use error::RegistryError;

use super::{
    digest::Digest,
    document::{Descriptor, parse_json},
    platform,
    progress::{Progress, Step},
    reference::Reference,
    store::{ImageHold, ImageStore},
};
use endpoint::Endpoint;
use session::Session;

/// Number of layers of an image that are fetched at the same time. Docker has three.
const LAYERS_AT_ONCE: usize = 4;
/// How long a whole pull may take, so that a very slow registry does not hold a task for ever.
const PULL_TIME_MAX: Duration = Duration::from_secs(2 * 60 * 60);
/// How long resolving a name may take.
const RESOLVE_TIME_MAX: Duration = Duration::from_secs(45);
/// How long a mirror may take to answer before the registry itself is asked.
const MIRROR_ANSWER_TIME_MAX: Duration = Duration::from_secs(3);
/// How long a mirror that did not answer is asked last.
const MIRROR_PENALTY: Duration = Duration::from_secs(60);

/// How registries are reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistryConfig {
    /// Mirrors that are asked before Docker Hub for its images, in this order: `host[:port]`, or a URL without a path.
    pub mirrors: Vec<String>,
    /// Registries that may be asked without TLS, as `host[:port]`. Those on the loopback always may.
    pub insecure: Vec<String>,
    /// Docker's file of logins, see [`logins_file`]. Read at each use, so that new logins work at once. Default: none.
    pub logins: Option<PathBuf>,
}

/// A client for all registries. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Registries {
    config: Arc<RegistryConfig>,
    http: reqwest::Client,
    /// Mirrors that did not answer, with the time of the last attempt.
    silent_mirrors: Arc<Mutex<BTreeMap<String, Instant>>>,
}

/// Why the endpoints that were asked did not give an image.
#[derive(Default)]
struct Failures {
    origin: Option<RegistryError>,
    mirrors: BTreeMap<String, String>,
}

/// The image that a name refers to at its registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resolved {
    /// The digest of the manifest, or of the index where one name stands for several platforms.
    pub digest: Digest,
    /// Length of that document in bytes, if the registry said it.
    pub size_bytes: Option<u64>,
}

/// The result of a pull.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pulled {
    /// The digest of the image's manifest or index at the registry.
    pub digest: Digest,
    /// Whether anything had to be fetched.
    pub is_newer: bool,
}

impl Registries {
    /// Makes the client. Does not connect to any registry yet.
    ///
    /// # Errors
    /// [`RegistryError::Setup`] if TLS cannot be set up.
    pub fn new(config: RegistryConfig) -> Result<Self, RegistryError> {
        Ok(Self { config: Arc::new(config), http: session::http()?, silent_mirrors: Arc::default() })
    }

    /// Asks the registry which digest a name has now. `login` is used instead of Docker's file of logins.
    ///
    /// # Errors
    /// As [`Registries::pull`].
    pub async fn resolve(&self, reference: &Reference, login: Option<&Login>) -> Result<Resolved, RegistryError> {
        let resolve = |session: Arc<Session>| async move { session.resolve(&tag_or_digest(reference)).await };
        self.ask(reference, login, RESOLVE_TIME_MAX, resolve).await
    }

    /// Fetches the blobs of an image that are not here, and registers it under the reference.
    ///
    /// # Errors
    /// [`RegistryError`] says what went wrong, and what to do. Complete blobs stay until the next pruning, so that
    /// another pull need not fetch them again. The image is registered only when it is complete.
    pub async fn pull(
        &self,
        store: &Arc<ImageStore>,
        reference: &Reference,
        login: Option<&Login>,
        progress: &Arc<Progress>,
    ) -> Result<Pulled, RegistryError> {
        let pull = |session| pull_from(session, store, reference, progress);
        self.ask(reference, login, PULL_TIME_MAX, pull).await
    }

    /// Asks mirrors and the registry for an image, one after the other, until one of them has it.
    ///
    /// Mirrors that do not answer soon are asked again at the end, with more time: a slow one may be the only endpoint
    /// that can be reached.
    async fn ask<T, F: Future<Output = Result<T, RegistryError>>>(
        &self,
        reference: &Reference,
        login: Option<&Login>,
        time_max: Duration,
        request: impl Fn(Arc<Session>) -> F,
    ) -> Result<T, RegistryError> {
        let deadline = tokio::time::Instant::now() + time_max;
        let mut failures = Failures::default();
        let (last, first): (Vec<_>, Vec<_>) =
            Endpoint::of(reference, &self.config).into_iter().partition(|endpoint| self.is_silent(endpoint));
        let mut last: Vec<_> = last.into_iter().map(|endpoint| (endpoint, true)).collect();
        let mut next: Vec<_> = first.into_iter().map(|endpoint| (endpoint, false)).collect();
        while !next.is_empty() {
            for (endpoint, is_last) in next {
                let asked = async {
                    let session = self.session(&endpoint, reference, login).await?;
                    let session = match endpoint.is_origin || is_last {
                        true => session,
                        false => session.with_answer_time_max(MIRROR_ANSWER_TIME_MAX),
                    };
                    request(Arc::new(session)).await
                };
                let Ok(answer) = timeout_at(deadline, asked).await else {
                    return Err(failures.into_slow(reference, &endpoint, time_max));
                };
                match answer {
                    Err(error) if error.may_be_elsewhere() => {
                        if matches!(error, RegistryError::Unreachable { .. }) && !endpoint.is_origin && !is_last {
                            self.silent_mirrors().insert(endpoint.base(), Instant::now());
                            last.push((endpoint.clone(), true));
                        }
                        failures.add(&endpoint, error);
                    }
                    answered => return answered,
                }
            }
            next = std::mem::take(&mut last);
        }
        Err(failures.into_error(reference.domain()))
    }

    fn silent_mirrors(&self) -> parking_lot::MutexGuard<'_, BTreeMap<String, Instant>> {
        self.silent_mirrors.lock()
    }

    fn is_silent(&self, endpoint: &Endpoint) -> bool {
        !endpoint.is_origin
            && self.silent_mirrors().get(&endpoint.base()).is_some_and(|since| since.elapsed() < MIRROR_PENALTY)
    }

    /// Checks that a registry accepts a login.
    ///
    /// # Errors
    /// [`RegistryError::Denied`] if it does not, others as [`Registries::pull`].
    pub async fn check_login(&self, registry: &str, login: &Login) -> Result<(), RegistryError> {
        let mut failures = Failures::default();
        for endpoint in Endpoint::of_registry(registry, &self.config) {
            let session = Session::new(self.http.clone(), endpoint.clone(), String::new(), Some(login.clone()));
            match session.check().await {
                Err(error) if error.may_be_elsewhere() => failures.add(&endpoint, error),
                answered => return answered,
            }
        }
        Err(failures.into_error(registry))
    }

    async fn session(
        &self,
        endpoint: &Endpoint,
        reference: &Reference,
        login: Option<&Login>,
    ) -> Result<Session, RegistryError> {
        let login = match (login, &self.config.logins) {
            // A login is for the registry that the name refers to, not for its mirrors.
            (Some(login), _) if endpoint.is_origin => Some(login.clone()),
            (_, Some(file)) => credentials::find(file, &endpoint.host).await?,
            (_, None) => None,
        };
        Ok(Session::new(self.http.clone(), endpoint.clone(), reference.path().to_owned(), login))
    }
}

impl Failures {
    fn add(&mut self, endpoint: &Endpoint, error: RegistryError) {
        if !endpoint.is_origin {
            tracing::warn!(mirror = %endpoint.host, %error, "a registry mirror failed");
            self.mirrors.insert(endpoint.base(), error.to_string());
        } else if self.origin.is_none() || !matches!(error, RegistryError::Unreachable { .. }) {
            // A registry may be asked with TLS and without. That one of them fails says less than any answer.
            self.origin = Some(error);
        }
    }

    /// Returns the error for a time that ran out while `endpoint` was asked, with what was said before.
    fn into_slow(self, reference: &Reference, endpoint: &Endpoint, time: Duration) -> RegistryError {
        let mirrors = self.mirrors.values().map(|error| format!("; mirror: {error}"));
        let before = self.origin.iter().map(|error| format!("; {error}")).chain(mirrors).collect();
        RegistryError::Slow { what: reference.to_string(), host: endpoint.host.clone(), time, before }
    }

    /// Returns the error of the registry itself. If that could not be reached, the message has those of the mirrors
    /// too.
    fn into_error(self, registry: &str) -> RegistryError {
        match self.origin.unwrap_or_else(|| RegistryError::no_such(registry)) {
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

/// Returns the login that Docker's file of logins has for a registry, if there is one.
///
/// # Errors
/// [`CredentialsError`] if the file, or the credential helper that it names, cannot be used.
pub async fn find_login(file: &Path, registry: &str) -> Result<Option<Login>, CredentialsError> {
    credentials::find(file, registry).await
}

/// Returns the digest of a reference if it has one, else its tag.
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
    if let Some(part) = part(&document)? {
        let (part, document) = session.manifest(&part.to_string(), bytes_max).await?;
        download::put(store, part, &document).await?;
    }
    let missing = missing(store, digest).await?;
    let is_newer = !missing.is_empty();
    fetch_all(&session, store, missing, progress).await?;
    let (store, reference) = (Arc::clone(store), reference.clone());
    download::blocking(move || Ok(store.register(digest, Some(reference))?)).await?;
    Ok(Pulled { digest, is_newer })
}

/// Returns the manifest for this machine, if the document is an index.
fn part(document: &[u8]) -> Result<Option<Digest>, RegistryError> {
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

/// Fetches all blobs, some of them in parallel. The first error cancels the others.
async fn fetch_all(
    session: &Arc<Session>,
    store: &Arc<ImageStore>,
    blobs: Vec<Descriptor>,
    progress: &Arc<Progress>,
) -> Result<(), RegistryError> {
    blobs.iter().for_each(|blob| progress(Step::Wanted(blob.digest)));
    let slots = Arc::new(Semaphore::new(LAYERS_AT_ONCE));
    let mut fetches = JoinSet::new();
    for blob in blobs {
        let (session, store, progress) = (Arc::clone(session), Arc::clone(store), Arc::clone(progress));
        let slots = Arc::clone(&slots);
        fetches.spawn(async move {
            // Never closed.
            let _slot = slots.acquire().await;
            download::blob(&session, &store, blob, &progress).await
        });
    }
    let mut result = Ok(());
    while let Some(fetched) = fetches.join_next().await {
        result = fetched.map_err(RegistryError::broken).and_then(|fetched| fetched);
        if result.is_err() {
            break;
        }
    }
    // A writer that is busy on another thread removes its file a little later.
    fetches.shutdown().await;
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without a way out, it matters what the mirror said.
    #[test]
    fn the_error_names_mirrors_only_if_the_registry_cannot_be_reached() {
        let endpoint = |host: &str, is_origin| Endpoint::new(host, true, is_origin);
        let unreachable = || RegistryError::Unreachable { host: "hub".to_owned(), cause: "no route".to_owned() };
        let missing = |host: &str| RegistryError::NotFound { host: host.to_owned(), what: "web".to_owned() };
        let error = |origin| {
            let mut failures = Failures::default();
            failures.add(&endpoint("mirror", false), missing("mirror"));
            failures.add(&endpoint("hub", true), origin);
            failures.into_error("hub").to_string()
        };
        assert_eq!(error(unreachable()), "cannot reach registry hub: no route; mirror: registry mirror has no web");
        assert_eq!(error(missing("hub")), "registry hub has no web");
    }

    /// No request is sent: the mirror fails, Docker Hub fails, and the mirror's second try never ends.
    #[tokio::test]
    async fn time_that_runs_out_at_a_mirror_does_not_hide_what_the_registry_said() {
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
        let error = registries.ask(&"web:1".parse().unwrap(), None, Duration::ZERO, request).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "web:1 did not arrive from mirror:5000 within 0 s; cannot reach registry registry-1.docker.io: no route; \
             mirror: cannot reach registry mirror:5000: silence"
        );
    }
}

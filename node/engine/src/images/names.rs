//! Resolves image names at their registry, and falls back to the cluster's images if the registry is unavailable.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use parking_lot::MutexGuard;
use shoal_cluster::intent::model::service::ImageRef;
use shoal_cluster::{NodeId, Views};
use shoal_images::registry::{Login, RegistryError};
use shoal_images::{Digest, Reference};
use shoal_sys::error_chain::chain;
use tokio::time::timeout;

use super::source_order::{Holders, holders};
use super::{ImageError, Images};

/// The registry timeout for a name that the cluster can also resolve.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a registry is skipped after a timeout, so that a cluster without internet access does not wait each time.
const UNRESPONSIVE_FOR: Duration = Duration::from_mins(1);
/// The maximum number of nodes listed in a message.
const NAMED_MAX: usize = 3;

/// Cached registry responses for names that the cluster can also resolve.
#[derive(Default)]
pub(super) struct RegistryAnswers {
    /// The registries that timed out, with the time of the timeout.
    unresponsive: HashMap<String, Instant>,
    /// For each name, the cluster's digest and the registry's digest at the time of the last response.
    answers: HashMap<Reference, (Digest, Digest)>,
}

impl Images {
    /// Resolves a name to a digest at its registry.
    ///
    /// If the registry does not respond in time, this returns the digest that the cluster has or last had under that
    /// name. A warning then explains that the image may be outdated or is not on any live node.
    ///
    /// # Errors
    /// Returns the registry's error if no manager has ever had an image with this name, and
    /// [`ImageError::Outdated`] if only an older image with this name is available.
    pub async fn find(
        &self,
        reference: &Reference,
        login: Option<&Login>,
    ) -> Result<(Digest, Option<String>), ImageError> {
        self.await_tag(reference).await;
        let available = self.resolve(&reference.to_string());
        if let Some(digest) = reference.digest().filter(|_| available.is_some()) {
            return Ok((digest, None));
        }

        let Some(known) = available.or_else(|| self.resolve_away(reference)) else {
            let resolved = self.registries.resolve(reference, login).await;
            return resolved.map(|found| (found.digest, None)).map_err(|error| self.unknown(reference, error));
        };

        let unavailable_warning = || {
            let place = self.describe_unavailable(&known)?;
            Some(format!(
                "image {reference} is {place}: tasks wait until it is available or you run `shoal image load` on \
                 another node"
            ))
        };

        // For a multi-platform image, use the index, so that each node picks its own platform.
        let known = self.store.index_of(&known);
        let cluster_warning = || unavailable_warning().or_else(|| self.describe_ambiguous(reference, known));
        match self.ask_registry(reference, login).await {
            Ok(answer) => {
                let warning = match answer {
                    Some(digest) if digest != known => Some(format!(
                        "using {reference} from its registry, where it differs from the image in this cluster"
                    )),
                    Some(_) => None,
                    None => {
                        self.check_newest(reference)?;
                        cluster_warning()
                    }
                };
                let digest = answer.unwrap_or(known);
                self.registry_answers().answers.insert(reference.clone(), (known, digest));
                self.record_answer(reference, known, digest).await;
                Ok((digest, warning))
            }
            Err(error) => {
                let stale_warning =
                    || format!("using {reference} from this cluster, which may be older than in its registry: {error}");
                let (digest, warning) = match self.last_answer(reference, known) {
                    Some(answer) if answer != known => (answer, stale_warning()),
                    Some(_) | None => {
                        self.check_newest(reference)?;
                        (known, cluster_warning().unwrap_or_else(stale_warning))
                    }
                };
                tracing::warn!("{warning}");
                Ok((digest, Some(warning)))
            }
        }
    }

    /// Decides whether a pull that the registry has failed may copy an image from another node instead.
    ///
    /// `docker run` pulls an image that was built on another node, so that must work. However, a user who names a
    /// registry or has logged in to it wants that registry's image, and a pull that copies nothing has failed.
    pub(super) async fn resolve_for_copy(
        &self,
        reference: &Reference,
        login: Option<&Login>,
        error: RegistryError,
    ) -> Result<(Digest, Option<String>), ImageError> {
        self.await_tag(reference).await;
        let name = reference.to_string();
        let Some(known) = self.resolve(&name) else { return Err(self.unknown(reference, error)) };
        if reference.digest().is_some() {
            return Ok((known, None));
        }

        let digest = self.last_answer(reference, known).unwrap_or(known);
        let local = self.store.resolve(&name);
        let is_here = local.is_some() && local == self.store.resolve(&digest.to_string());
        let may_be_local =
            reference.domain() == "docker.io" && (login.is_none() || reference.path().starts_with("library/"));
        if is_here || !may_be_local {
            return Err(error.into());
        }
        Ok((digest, Some(format!("copied {name} from this cluster instead of its registry: {}", chain(&error)))))
    }

    /// Returns the last known digest for a name, from managers that are down or else from a service spec.
    fn resolve_away(&self, reference: &Reference) -> Option<Digest> {
        let views = self.views.borrow();
        let from_services = || {
            let specs = views.services.iter().flat_map(|service| {
                std::iter::once(&service.spec).chain(service.history.iter().map(|kept| &kept.spec))
            });
            let mut images = specs.filter_map(|spec| {
                let ImageRef { reference, digest } = &spec.task.image;
                Some((reference.parse().ok()?, digest.as_ref()?.parse().ok()?))
            });
            let is_match = |(name, digest): &(Reference, Digest)| {
                reference.digest().map_or_else(|| name == reference, |wanted| wanted == *digest)
            };
            images.find(is_match).map(|(_, digest)| digest)
        };

        named(&views, &views.images_away, reference).or_else(from_services)
    }

    /// Describes where an image is if no live node has it. Returns `None` if the image is available.
    pub(super) fn describe_unavailable(&self, digest: &Digest) -> Option<String> {
        let views = self.views.borrow();
        if self.store.resolve(&digest.to_string()).is_some() || !holders(&views.images, digest).is_empty() {
            return None;
        }

        let nodes = holders(&views.images_away, digest);
        Some(match nodes.len() {
            0 => "on no node that is up".to_owned(),
            1 => format!("on {} only, which is down", names_of(&views, &nodes)),
            _ => format!("on {} only, which are down", names_of(&views, &nodes)),
        })
    }

    /// Returns the error for a name that cannot be resolved: [`ImageError::AtWorkers`] or the registry's error.
    pub(super) fn unknown(&self, reference: &Reference, error: RegistryError) -> ImageError {
        let views = self.views.borrow();
        let prefix = format!("{reference}@");
        let images = views.images.iter().chain(&views.images_away).filter(|(image, _)| image.starts_with(&prefix));
        let workers = names_of(&views, images.flat_map(|(_, nodes)| nodes));
        if workers.is_empty() {
            return error.into();
        }
        ImageError::AtWorkers { image: reference.to_string(), workers, registry: chain(&error) }
    }

    /// Resolves a name at its registry. Returns `None` if the registry has no such image.
    async fn ask_registry(&self, reference: &Reference, login: Option<&Login>) -> Result<Option<Digest>, String> {
        let registry = reference.domain();
        let is_unresponsive =
            self.registry_answers().unresponsive.get(registry).is_some_and(|asked| asked.elapsed() < UNRESPONSIVE_FOR);

        if !is_unresponsive {
            match timeout(REGISTRY_TIMEOUT, self.registries.resolve(reference, login)).await {
                Ok(Ok(resolved)) => return Ok(Some(resolved.digest)),
                Ok(Err(error)) if is_absent(&error, reference) => return Ok(None),
                Ok(Err(error)) => return Err(chain(&error)),
                Err(_) => {
                    self.registry_answers().unresponsive.insert(registry.to_owned(), Instant::now());
                }
            }
        }
        Err(format!("registry {registry} does not respond"))
    }

    /// Returns the registry's last digest for a name, unless the name was retagged in the cluster since then or no
    /// node has that image.
    pub(super) fn last_answer(&self, reference: &Reference, known: Digest) -> Option<Digest> {
        let (then, answer) = match self.newest(reference) {
            Some(newest) => (known, newest.in_registry?),
            None => self.registry_answers().answers.get(reference).copied()?,
        };
        let is_available = self.store.resolve(&answer.to_string()).is_some() || self.is_on_peer(&answer);
        (then == known && is_available).then_some(answer)
    }

    fn registry_answers(&self) -> MutexGuard<'_, RegistryAnswers> {
        self.registry_answers.lock()
    }
}

/// Resolves a name among `images`. If the managers disagree, the digest that most managers have wins.
pub(super) fn named(views: &Views, images: &Holders, reference: &Reference) -> Option<Digest> {
    if let Some(digest) = reference.digest() {
        return (!holders(images, &digest).is_empty()).then_some(digest);
    }

    let prefix = format!("{reference}@");
    let held = images.iter().filter_map(|(image, nodes)| Some((image.strip_prefix(&prefix)?, nodes)));
    let held = held.map(|(digest, nodes)| (nodes.iter().filter(|node| views.is_manager(node)).count(), digest));
    held.filter(|(managers, _)| *managers > 0).max().and_then(|(_, digest)| digest.parse().ok())
}

/// Returns a comma-separated list of up to [`NAMED_MAX`] node names.
pub(super) fn names_of<'a>(views: &Views, nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    let names: BTreeSet<&str> =
        nodes.into_iter().filter_map(|node| Some(views.member(node)?.meta.name.as_str())).collect();
    names.into_iter().take(NAMED_MAX).collect::<Vec<_>>().join(", ")
}

/// Returns `true` if the error means that the registry has no such image.
///
/// Docker Hub denies access to images that do not exist. Official images are never private, so a denial means that the
/// image is missing.
fn is_absent(error: &RegistryError, reference: &Reference) -> bool {
    let is_official = reference.domain() == "docker.io" && reference.path().starts_with("library/");
    matches!(error, RegistryError::NotFound { .. }) || (is_official && matches!(error, RegistryError::Denied { .. }))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::sync::Arc;

    use shoal_cluster::crdt::Actor;
    use shoal_cluster::intent::Intent;
    use shoal_cluster::intent::model::image_tag::{ImageTag, ImageTags};
    use shoal_cluster::membership::member::{MemberState, Role};
    use shoal_cluster::signer::HashSigner;
    use shoal_images::ImageStore;
    use shoal_images::registry::Registries;
    use shoal_mesh::transport::testing::Node;
    use tokio::sync::watch;

    use super::super::tests::views;
    use super::*;
    use crate::testing::archive::named;

    /// Starts a plain HTTP registry with one image, `app`, and returns its address.
    fn registry(digest: Digest) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut asked = [0; 4096];
                let read = stream.read(&mut asked).unwrap_or_default();
                let asked = String::from_utf8_lossy(&asked[..read]);
                let status = if asked.contains("/app/") { "200 OK" } else { "404 Not Found" };
                // TLS handshakes get no response.
                if asked.starts_with("HEAD") {
                    let head = format!("HTTP/1.1 {status}\r\ndocker-content-digest: {digest}\r\n");
                    let _ = write!(stream, "{head}content-length: 0\r\nconnection: close\r\n\r\n");
                }
            }
        });
        address
    }

    /// Loads one image for each name and returns their digests.
    async fn loaded(names: &[&str]) -> (Images, Vec<Digest>, (Node, tempfile::TempDir)) {
        let node = Node::founder();
        let folder = tempfile::tempdir().unwrap();
        let store = Arc::new(ImageStore::open(&folder.path().join("images")).unwrap());
        let digests = names.iter().map(|name| store.load(&named(name)[..]).unwrap()[0].digest).collect();
        let registries = Registries::new(Default::default()).unwrap();

        let viewed = watch::channel(Arc::new(views(0, &[]))).1;
        let list = watch::channel(Default::default()).0;
        let images = Images::new(node.id(), store, Some(node.transport.clone()), registries, viewed, list);
        (images, digests, (node, folder))
    }

    async fn find(images: &Images, name: &str) -> (Digest, Option<String>) {
        images.find(&name.parse().unwrap(), None).await.unwrap()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn registry_wins_over_local_name() {
        let moved = Digest::of(b"pushed since");
        let at = registry(moved);
        let names = [format!("{at}/app:1"), format!("{at}/mine:1"), "127.0.0.1:9/app:1".to_owned()];
        let (images, digests, _node) = loaded(&names.each_ref().map(String::as_str)).await;

        let (found, warning) = find(&images, &names[0]).await;
        assert_eq!(found, moved);
        assert!(warning.unwrap().contains("differs from the image in this cluster"));

        assert_eq!(find(&images, &names[1]).await, (digests[1], None), "the registry does not have it");

        let (found, warning) = find(&images, &names[2]).await;
        assert_eq!(found, digests[2]);
        assert!(warning.unwrap().contains("cannot reach registry 127.0.0.1:9"));
    }

    /// Otherwise two workers could outvote the manager, and a single worker could define an unknown name.
    #[tokio::test(flavor = "multi_thread")]
    async fn workers_cannot_resolve_names() {
        let (mut images, _, _node) = loaded(&[]).await;
        let name = "127.0.0.1:9/web:1";
        let right = Digest::of(b"right");
        let wrong = Digest::of(b"wrong");

        let mut views = views(0, &[]);
        let held = |digest: Digest, nodes: &[usize]| {
            (format!("{name}@{digest}"), nodes.iter().map(|node| views.members[*node].id).collect())
        };
        let images_held = [held(right, &[0]), held(wrong, &[1, 2])];
        for member in &mut views.members[1..] {
            Arc::make_mut(&mut member.meta).role = Role::Worker;
        }

        views.images = Arc::new(images_held.into());
        images.views = watch::channel(Arc::new(views.clone())).1;
        assert_eq!(images.resolve(name), Some(right));

        Arc::make_mut(&mut views.images).retain(|image, _| image.ends_with(&wrong.to_string()));
        images.views = watch::channel(Arc::new(views)).1;
        assert_eq!(images.resolve(name), None);
        let error = images.find(&name.parse().unwrap(), None).await.unwrap_err().to_string();
        assert!(error.starts_with("image 127.0.0.1:9/web:1 is on n2, n3 only, and workers are not trusted"), "{error}");
        let by_digest = format!("{name}@{wrong}").parse().unwrap();
        assert_eq!(images.find(&by_digest, None).await.unwrap(), (wrong, None), "an explicit digest is accepted");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn name_resolves_while_holder_is_down() {
        let (mut images, _, _node) = loaded(&[]).await;
        let name = "127.0.0.1:9/app:1";
        let digest = Digest::of(b"app");
        let mut views = views(0, &[]);
        views.images_away = [(format!("{name}@{digest}"), [views.members[2].id].into())].into();
        images.views = watch::channel(Arc::new(views.clone())).1;

        let expected = "is on n3 only, which is down";
        for text in [name.to_owned(), format!("{name}@{digest}")] {
            let (found, warning) = find(&images, &text).await;
            assert_eq!(found, digest);
            assert!(warning.as_ref().unwrap().contains(expected), "{warning:?}");
        }

        // After a restart, only the service spec still has the digest.
        views.images_away.clear();
        views.services[0].spec.task.image = ImageRef { reference: name.into(), digest: Some(digest.to_string()) };
        let alone = watch::channel(Arc::new(views)).1;
        let before = std::mem::replace(&mut images.views, alone);
        let (found, warning) = find(&images, name).await;
        assert_eq!(found, digest);
        assert!(warning.as_ref().unwrap().contains("is on no node that is up"), "{warning:?}");
        assert!(images.find(&"127.0.0.1:9/never:1".parse().unwrap(), None).await.is_err());

        images.views = before;
        let failed = Arc::new(images).ensure(name, Some(&digest.to_string())).await.unwrap_err().to_string();
        assert!(failed.contains(expected), "the task error names the node: {failed}");
    }

    /// Returns the tags after `author` has recorded `digest` for `name`.
    fn recorded(author: NodeId, name: &str, digest: Digest, in_registry: Option<Digest>) -> ImageTags {
        let mut intent = Intent::new(Actor { node: author, epoch: 1 }, HashSigner::manager());
        let in_registry = in_registry.map(|digest| digest.to_string());
        intent.write_image_tag(1, &ImageTag { reference: name.to_owned(), digest: digest.to_string(), in_registry });
        intent.image_tags().clone()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn recorded_tag_wins_over_local_tag() {
        let name = "127.0.0.1:9/app:1";
        let (mut images, digests, _node) = loaded(&[name, "pushed:1"]).await;
        let newest = Digest::of(b"newest");
        let mut views = views(0, &[]);
        let author = views.members[2].id;
        views.images = Arc::new([(format!("{name}@{newest}"), [author].into())].into());

        images.views = watch::channel(Arc::new(views.clone())).1;
        let (found, warning) = find(&images, name).await;
        assert_eq!(found, digests[0]);
        assert!(warning.as_ref().unwrap().contains("is on n3, and it may be newer"), "without a record: {warning:?}");

        views.image_tags = recorded(author, name, newest, None);
        images.views = watch::channel(Arc::new(views.clone())).1;
        assert_eq!(find(&images, name).await.0, newest);

        Arc::make_mut(&mut views.images).clear();
        views.members[2].state = MemberState::Down;
        images.views = watch::channel(Arc::new(views.clone())).1;
        let error = images.find(&name.parse().unwrap(), None).await.unwrap_err().to_string();
        assert!(error.contains("on n3, and it is on no node that is up"), "{error}");
        assert!(error.ends_with(&format!("{name}@{}", digests[0])), "{error}");

        views.image_tags = recorded(author, name, digests[0], Some(digests[1]));
        images.views = watch::channel(Arc::new(views)).1;
        assert_eq!(find(&images, name).await.0, digests[1], "another manager has seen this digest in the registry");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn removed_tag_does_not_resolve() {
        let name = "127.0.0.1:9/app:1";
        let (mut images, digests, _node) = loaded(&["other:1"]).await;
        let mut views = views(0, &[]);
        views.image_tags = recorded(views.members[2].id, name, digests[0], None);
        images.views = watch::channel(Arc::new(views)).1;
        assert_eq!(images.resolve(name), None);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn silent_registry_times_out_only_once() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let name = format!("{}/app:1", listener.local_addr().unwrap());
        let (images, digests, _node) = loaded(&[&name, "newer:1", "by-hand:1"]).await;
        let reference: Reference = name.parse().unwrap();
        // Simulate an earlier response from the registry.
        images.registry_answers().answers.insert(reference.clone(), (digests[0], digests[1]));

        assert_eq!(find(&images, &name).await.0, digests[1]);

        let started = Instant::now();
        images.store.tag(&digests[2], reference).unwrap();
        assert_eq!(find(&images, &name).await.0, digests[2]);
        assert!(started.elapsed() < REGISTRY_TIMEOUT);
    }
}

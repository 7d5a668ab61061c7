//! Resolves image names: by their registry or, if that does not answer, by what this shoal has under the name.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use parking_lot::MutexGuard;
use shoal_cluster::intent::model::service::ImageRef;
use shoal_cluster::{NodeId, Views};
use shoal_images::registry::{Login, RegistryError};
use shoal_images::{Digest, Reference};
use tokio::time::timeout;

use super::source_order::{Holders, holders};
use super::{ImageError, Images};
use crate::sys::error_chain::chain;

/// How long a registry may take to resolve a name that this shoal has, too.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);
/// How long one that takes longer is not asked again: a shoal that has no way out is not to wait each time.
const UNRESPONSIVE_FOR: Duration = Duration::from_secs(60);
/// Nodes that a message names.
const NAMED_MAX: usize = 3;

/// Cached answers of registries about names that this shoal has, too.
#[derive(Default)]
pub(super) struct RegistryAnswers {
    /// Registries that did not answer in time, and when.
    unresponsive: HashMap<String, Instant>,
    /// What a name meant in this shoal, and what it meant at its registry then.
    answers: HashMap<Reference, (Digest, Digest)>,
}

impl Images {
    /// Returns the digest that a name stands for at its registry. If that does not answer soon, it is what this shoal
    /// has by the name, or had, with a warning that this may be old, or is on no node that is up.
    ///
    /// # Errors
    /// What the registry said, if no manager ever had the name.
    pub async fn find(
        &self,
        reference: &Reference,
        login: Option<&Login>,
    ) -> Result<(Digest, Option<String>), ImageError> {
        let here = self.resolve(&reference.to_string());
        if let Some(digest) = reference.digest().filter(|_| here.is_some()) {
            return Ok((digest, None));
        }
        let Some(known) = here.or_else(|| self.resolve_away(reference)) else {
            let resolved = self.registries.resolve(reference, login).await;
            return resolved.map(|found| (found.digest, None)).map_err(|error| self.unknown(reference, error));
        };
        let waits = || {
            let place = self.away(&known)?;
            Some(format!("image {reference} is {place}: tasks wait for it, or for `shoal image load` on another node"))
        };
        // Of several platforms, the whole: each node follows it to its own.
        let known = self.store.index_of(&known);
        match self.ask(reference, login).await {
            Ok(answer) => {
                let warning = match answer {
                    Some(digest) if digest != known => Some(format!(
                        "{reference} is taken from its registry, where it is another image than in this shoal"
                    )),
                    Some(_) => None,
                    None => waits(),
                };
                let digest = answer.unwrap_or(known);
                self.registry_answers().answers.insert(reference.clone(), (known, digest));
                Ok((digest, warning))
            }
            Err(why) => {
                let is_old =
                    || format!("{reference} is taken from this shoal, and may be older than at its registry: {why}");
                let warning = waits().unwrap_or_else(is_old);
                tracing::warn!("{warning}");
                Ok((self.last_answer(reference, known).unwrap_or(known), Some(warning)))
            }
        }
    }

    /// Returns what a name meant when it was heard of last: at managers that are not up, or else to a service.
    fn resolve_away(&self, reference: &Reference) -> Option<Digest> {
        let views = self.views.borrow();
        let of_services = || {
            let specs = views.services.iter().flat_map(|service| {
                std::iter::once(&service.spec).chain(service.history.iter().map(|kept| &kept.spec))
            });
            let mut images = specs.filter_map(|spec| {
                let ImageRef { reference, digest } = &spec.task.image;
                Some((reference.parse().ok()?, digest.as_ref()?.parse().ok()?))
            });
            let is_it = |(name, digest): &(Reference, Digest)| {
                reference.digest().map_or_else(|| name == reference, |wanted| wanted == *digest)
            };
            images.find(is_it).map(|(_, digest)| digest)
        };
        named(&views, &views.images_away, reference).or_else(of_services)
    }

    /// Returns where an image is that no node has which is up.
    pub(super) fn away(&self, digest: &Digest) -> Option<String> {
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

    /// Returns why nobody says what a name means: that of the registry, or that only workers know it.
    pub(super) fn unknown(&self, reference: &Reference, error: RegistryError) -> ImageError {
        let (views, prefix) = (self.views.borrow(), format!("{reference}@"));
        let images = views.images.iter().chain(&views.images_away).filter(|(image, _)| image.starts_with(&prefix));
        let workers = names_of(&views, images.flat_map(|(_, nodes)| nodes));
        if workers.is_empty() {
            return error.into();
        }
        ImageError::AtWorkers { image: reference.to_string(), workers, registry: chain(&error) }
    }

    /// Asks a registry for a name. Returns `None` if it has no such image, or why it does not say.
    async fn ask(&self, reference: &Reference, login: Option<&Login>) -> Result<Option<Digest>, String> {
        let registry = reference.domain();
        let is_unresponsive =
            self.registry_answers().unresponsive.get(registry).is_some_and(|asked| asked.elapsed() < UNRESPONSIVE_FOR);
        if !is_unresponsive {
            match timeout(ANSWER_TIME_MAX, self.registries.resolve(reference, login)).await {
                Ok(Ok(resolved)) => return Ok(Some(resolved.digest)),
                Ok(Err(error)) if is_absent(&error, reference) => return Ok(None),
                Ok(Err(error)) => return Err(chain(&error)),
                Err(_) => self.registry_answers().unresponsive.insert(registry.to_owned(), Instant::now()),
            };
        }
        Err(format!("registry {registry} does not answer"))
    }

    /// Returns what the registry said last, unless the name has been given to another image here since, or no node has
    /// that one.
    fn last_answer(&self, reference: &Reference, known: Digest) -> Option<Digest> {
        let (then, answer) = self.registry_answers().answers.get(reference).copied()?;
        let is_here = self.store.resolve(&answer.to_string()).is_some() || self.is_held(&answer);
        (then == known && is_here).then_some(answer)
    }

    fn registry_answers(&self) -> MutexGuard<'_, RegistryAnswers> {
        self.registry_answers.lock()
    }
}

/// Returns the digest that most managers mean by a name, of those nodes that have these images.
pub(super) fn named(views: &Views, images: &Holders, reference: &Reference) -> Option<Digest> {
    if let Some(digest) = reference.digest() {
        return (!holders(images, &digest).is_empty()).then_some(digest);
    }
    let prefix = format!("{reference}@");
    let held = images.iter().filter_map(|(image, nodes)| Some((image.strip_prefix(&prefix)?, nodes)));
    let held = held.map(|(digest, nodes)| (nodes.iter().filter(|node| views.is_manager(node)).count(), digest));
    held.filter(|(managers, _)| *managers > 0).max().and_then(|(_, digest)| digest.parse().ok())
}

/// Returns the names of some of these nodes.
fn names_of<'a>(views: &Views, nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    let names: BTreeSet<&str> =
        nodes.into_iter().filter_map(|node| Some(views.member(node)?.meta.name.as_str())).collect();
    names.into_iter().take(NAMED_MAX).collect::<Vec<_>>().join(", ")
}

/// Returns `true` if a registry has no such image. Docker Hub denies access to what it does not have,
/// but never to official images.
fn is_absent(error: &RegistryError, reference: &Reference) -> bool {
    let is_hubs_own = reference.domain() == "docker.io" && reference.path().starts_with("library/");
    matches!(error, RegistryError::NotFound { .. }) || (is_hubs_own && matches!(error, RegistryError::Denied { .. }))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::sync::Arc;

    use shoal_cluster::membership::member::Role;
    use shoal_images::ImageStore;
    use shoal_images::registry::Registries;
    use tokio::sync::watch;

    use super::super::tests::views;
    use super::*;
    use crate::testing::archive::named;
    use crate::transport::tests::Node;

    /// A registry without TLS that has one image, `app`, and says this digest of it. Returns where it is.
    fn registry(digest: Digest) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut asked = [0; 4096];
                let read = stream.read(&mut asked).unwrap_or_default();
                let asked = String::from_utf8_lossy(&asked[..read]);
                let status = if asked.contains("/app/") { "200 OK" } else { "404 Not Found" };
                // Who speaks TLS gets no answer.
                if asked.starts_with("HEAD") {
                    let head = format!("HTTP/1.1 {status}\r\ndocker-content-digest: {digest}\r\n");
                    let _ = write!(stream, "{head}content-length: 0\r\nconnection: close\r\n\r\n");
                }
            }
        });
        address
    }

    /// Images that were loaded under these names, with the digest of each.
    async fn loaded(names: &[&str]) -> (Images, Vec<Digest>, (Node, tempfile::TempDir)) {
        let (node, folder) = (Node::founder(), tempfile::tempdir().unwrap());
        let store = Arc::new(ImageStore::open(&folder.path().join("images")).unwrap());
        let digests = names.iter().map(|name| store.load(&named(name)[..]).unwrap()[0].digest).collect();
        let registries = Registries::new(Default::default()).unwrap();
        let (viewed, list) = (watch::channel(Arc::new(views(0, &[]))).1, watch::channel(Default::default()).0);
        let images = Images::new(node.id(), store, Some(node.transport.clone()), registries, viewed, list);
        (images, digests, (node, folder))
    }

    async fn find(images: &Images, name: &str) -> (Digest, Option<String>) {
        images.find(&name.parse().unwrap(), None).await.unwrap()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_name_means_what_its_registry_says_or_else_what_is_here() {
        let moved = Digest::of(b"pushed since");
        let at = registry(moved);
        let names = [format!("{at}/app:1"), format!("{at}/mine:1"), "127.0.0.1:9/app:1".to_owned()];
        let (images, digests, _node) = loaded(&names.each_ref().map(String::as_str)).await;
        let (found, warning) = find(&images, &names[0]).await;
        assert_eq!(found, moved);
        assert!(warning.unwrap().contains("another image than in this shoal"));
        assert_eq!(find(&images, &names[1]).await, (digests[1], None), "the registry does not have it");
        let (found, warning) = find(&images, &names[2]).await;
        assert_eq!(found, digests[2]);
        assert!(warning.unwrap().contains("cannot reach registry 127.0.0.1:9"));
    }

    /// Two workers would outvote the manager, and one alone would be believed.
    #[tokio::test(flavor = "multi_thread")]
    async fn no_worker_says_what_a_name_means() {
        let (mut images, _, _node) = loaded(&[]).await;
        let (name, right, wrong) = ("127.0.0.1:9/web:1", Digest::of(b"right"), Digest::of(b"wrong"));
        let mut views = views(0, &[]);
        let held = |digest: Digest, nodes: &[usize]| {
            (format!("{name}@{digest}"), nodes.iter().map(|node| views.members[*node].id).collect())
        };
        let images_held = [held(right, &[0]), held(wrong, &[1, 2])];
        for member in &mut views.members[1..] {
            Arc::make_mut(&mut member.meta).role = Role::Worker;
        }
        views.images = images_held.into();
        images.views = watch::channel(Arc::new(views.clone())).1;
        assert_eq!(images.resolve(name), Some(right));

        views.images.retain(|image, _| image.ends_with(&wrong.to_string()));
        images.views = watch::channel(Arc::new(views)).1;
        assert_eq!(images.resolve(name), None);
        let error = images.find(&name.parse().unwrap(), None).await.unwrap_err().to_string();
        assert!(error.starts_with("image 127.0.0.1:9/web:1 is on n2, n3 only, and no worker says"), "{error}");
        let by_digest = format!("{name}@{wrong}").parse().unwrap();
        assert_eq!(images.find(&by_digest, None).await.unwrap(), (wrong, None), "then the operator says it");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_name_whose_image_is_on_a_node_that_is_down_keeps_its_meaning_and_says_where_it_is() {
        let (mut images, _, _node) = loaded(&[]).await;
        let (name, digest) = ("127.0.0.1:9/app:1", Digest::of(b"app"));
        let mut views = views(0, &[]);
        views.images_away = [(format!("{name}@{digest}"), [views.members[2].id].into())].into();
        images.views = watch::channel(Arc::new(views.clone())).1;
        let expected = "is on n3 only, which is down";
        for text in [name.to_owned(), format!("{name}@{digest}")] {
            let (found, warning) = find(&images, &text).await;
            assert_eq!(found, digest);
            assert!(warning.as_ref().unwrap().contains(expected), "{warning:?}");
        }

        // After a restart only the service tells of it.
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
        assert!(failed.contains(expected), "what its tasks say: {failed}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_registry_that_is_silent_is_waited_for_once_and_brings_nothing_old_back() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let name = format!("{}/app:1", listener.local_addr().unwrap());
        let (images, digests, _node) = loaded(&[&name, "newer:1", "by-hand:1"]).await;
        let reference: Reference = name.parse().unwrap();
        // As it was when the registry answered last.
        images.registry_answers().answers.insert(reference.clone(), (digests[0], digests[1]));
        assert_eq!(find(&images, &name).await.0, digests[1]);
        let begun = Instant::now();
        images.store.tag(&digests[2], reference).unwrap();
        assert_eq!(find(&images, &name).await.0, digests[2]);
        assert!(begun.elapsed() < ANSWER_TIME_MAX);
    }
}

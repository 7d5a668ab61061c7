//! Decides whether an image name refers to the cluster's image or to the image in its registry.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use shoal_cluster::intent::model::image_tag::Origin;
use shoal_cluster::intent::model::service::ImageRef;
use shoal_cluster::{NodeId, Views};
use shoal_images::registry::{Login, RegistryError};
use shoal_images::{Digest, Reference};
use shoal_sys::error_chain::chain;
use tokio::time::timeout;

use super::source_order::{Holders, holders};
use super::sources::{Found, Lookup};
use super::{ImageError, Images};

/// The registry timeout for a name that the cluster can also resolve.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a registry is skipped after a timeout, so that a cluster without internet access does not wait each time.
const UNRESPONSIVE_FOR: Duration = Duration::from_mins(1);
/// The maximum number of nodes listed in a message.
const NAMED_MAX: usize = 3;

/// The registries that timed out, with the time of the timeout.
pub(super) type Unresponsive = HashMap<String, Instant>;

/// A registry's answer about a name that the cluster can also resolve.
enum Answer {
    Image(Digest),
    Absent,
    Denied(RegistryError),
    /// The reason why there is no answer.
    Outage(String),
}

impl Images {
    /// Resolves a name to a digest. See `docs/reference/images.md#which-image-a-tag-refers-to`.
    ///
    /// The result has a warning if the registry is unavailable, or if no live node has the cluster's image.
    ///
    /// # Errors
    /// Returns the registry's error if no manager has ever had an image with this name. Also fails if the name could
    /// refer to several images.
    pub async fn find(
        &self,
        reference: &Reference,
        login: Option<&Login>,
        lookup: Lookup,
    ) -> Result<Found, ImageError> {
        self.await_tag(reference).await;
        let available = self.resolve(&reference.to_string());
        if let Some(digest) = reference.digest().filter(|_| available.is_some()) {
            return Ok((digest, None));
        }

        let Some(known) = available.or_else(|| self.resolve_away(reference)) else {
            let resolved = self.registries.resolve(reference, login).await;
            let digest = resolved.map_err(|error| self.unknown(reference, error))?.digest;
            if !lookup.is_dry {
                self.record_answer(reference, digest, digest).await;
            }
            return Ok((digest, None));
        };

        // For a multi-platform image, use the index, so that each node picks its own platform.
        let known = self.store.index_of(&known);
        let origin = self.origin(reference);
        let is_at_hand = self.last_answer(reference).is_some() || self.describe_unavailable(&known).is_none();
        if origin == Origin::Cluster || (lookup.is_cluster_first && is_at_hand) {
            return self.find_in_cluster(reference, known);
        }

        let reason = match self.ask_registry(reference, login).await {
            Answer::Image(digest) => {
                if origin == Origin::Unknown && digest != known {
                    self.check_came_from_registry(reference, known, login).await?;
                }
                if !lookup.is_dry {
                    self.record_answer(reference, known, digest).await;
                }
                return Ok((digest, None));
            }
            Answer::Absent => return self.find_in_cluster(reference, known),
            // Unlike an outage, an expired login would hold back every later deployment.
            Answer::Denied(error) if origin == Origin::Registry => {
                return Err(ImageError::Refused { image: reference.to_string(), registry: chain(&error) });
            }
            Answer::Denied(error) => chain(&error),
            Answer::Outage(reason) => reason,
        };

        let (digest, unavailable) = self.find_in_cluster(reference, known)?;
        let warning = unavailable.unwrap_or_else(|| {
            format!("using {reference} from this cluster, which may be older than in its registry: {reason}")
        });
        tracing::warn!("{warning}");
        Ok((digest, Some(warning)))
    }

    /// Resolves a name without its registry. `known` is the image that has or last had the name in the cluster.
    fn find_in_cluster(&self, reference: &Reference, known: Digest) -> Result<Found, ImageError> {
        if let Some(answer) = self.last_answer(reference) {
            return Ok((answer, None));
        }

        self.check_newest(reference)?;
        self.check_unambiguous(reference, known)?;
        let warning = self.describe_unavailable(&known).map(|place| {
            format!(
                "image {reference} is {place}: tasks wait until it is available or you run `shoal image load` on \
                 another node"
            )
        });
        Ok((known, warning))
    }

    /// Returns an error unless the registry also has the cluster's image, which shows that the tag has only moved on.
    async fn check_came_from_registry(
        &self,
        reference: &Reference,
        known: Digest,
        login: Option<&Login>,
    ) -> Result<(), ImageError> {
        match self.registries.check_readable(reference, known, login).await {
            Ok(()) | Err(RegistryError::Platform { .. }) => Ok(()),
            Err(error) => {
                tracing::debug!(%error, "the registry does not provide the cluster's image");
                Err(ImageError::UnknownOrigin(reference.to_string()))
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

        let digest = self.last_answer(reference).unwrap_or(known);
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
        named(&views, &views.images_away, reference).or_else(|| in_services(&views, reference).next())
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

    async fn ask_registry(&self, reference: &Reference, login: Option<&Login>) -> Answer {
        let registry = reference.domain();
        let is_unresponsive =
            self.unresponsive.lock().get(registry).is_some_and(|asked| asked.elapsed() < UNRESPONSIVE_FOR);

        if !is_unresponsive {
            match timeout(REGISTRY_TIMEOUT, self.registries.resolve(reference, login)).await {
                Ok(Ok(resolved)) => return Answer::Image(resolved.digest),
                Ok(Err(error)) if is_absent(&error, reference) => return Answer::Absent,
                Ok(Err(error @ RegistryError::Denied { .. })) => return Answer::Denied(error),
                Ok(Err(error)) => return Answer::Outage(chain(&error)),
                Err(_) => {
                    self.unresponsive.lock().insert(registry.to_owned(), Instant::now());
                }
            }
        }
        Answer::Outage(format!("registry {registry} does not respond"))
    }

    /// Returns the registry's last digest for a name, unless the name was retagged in the cluster since then or no
    /// node has that image.
    fn last_answer(&self, reference: &Reference) -> Option<Digest> {
        let answer = self.newest(reference)?.in_registry?;
        let is_available = self.store.resolve(&answer.to_string()).is_some() || self.is_on_peer(&answer);
        is_available.then_some(answer)
    }
}

/// Returns the digests to which the versions of all services have pinned a name.
pub(super) fn in_services(views: &Views, reference: &Reference) -> impl Iterator<Item = Digest> {
    let specs = views
        .services
        .iter()
        .flat_map(|service| std::iter::once(&service.spec).chain(service.history.iter().map(|kept| &kept.spec)));

    specs.filter_map(move |spec| {
        let ImageRef { reference: name, digest } = &spec.task.image;
        let name: Reference = name.parse().ok()?;
        let digest: Digest = digest.as_ref()?.parse().ok()?;
        reference.digest().map_or_else(|| name == *reference, |wanted| wanted == digest).then_some(digest)
    })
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

    const OLD: &str = r#"{"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json","layers":[],
        "config":{"mediaType":"application/vnd.oci.image.config.v1+json","size":2,
        "digest":"sha256:44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a"}}"#;

    /// Starts a plain HTTP registry and returns its address. The tags of `app` and `moved` refer to `digest`, `moved`
    /// also has the manifest [`OLD`], and `private` needs a login.
    fn registry(digest: Digest) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut asked = [0; 4096];
                let read = stream.read(&mut asked).unwrap_or_default();
                let asked = String::from_utf8_lossy(&asked[..read]);
                let is_head = asked.starts_with("HEAD");
                let status = match asked.split('/').nth(2) {
                    Some("app") if is_head => "200 OK",
                    Some("moved") => "200 OK",
                    Some("private") => "403 Forbidden",
                    _ => "404 Not Found",
                };

                // TLS handshakes get no response.
                if is_head || asked.starts_with("GET") {
                    let (digest, body) = if is_head { (digest, "") } else { (Digest::of(OLD.as_bytes()), OLD) };
                    let head = format!("HTTP/1.1 {status}\r\ndocker-content-digest: {digest}\r\n");
                    let _ = write!(stream, "{head}content-length: {}\r\nconnection: close\r\n\r\n{body}", body.len());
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
        images.find(&name.parse().unwrap(), None, Lookup::REGISTRY).await.unwrap()
    }

    async fn error_of(images: &Images, name: &str) -> String {
        images.find(&name.parse().unwrap(), None, Lookup::REGISTRY).await.unwrap_err().to_string()
    }

    /// Returns views in which this node has recorded `digest` for `name`.
    fn with_record(images: &Images, name: &str, digest: Digest, origin: Origin) -> Views {
        let in_registry = ImageTag::new(name.to_owned(), digest.to_string(), origin).in_registry;
        Views { image_tags: recorded(images.own, name, digest, in_registry), ..views(0, &[]) }
    }

    fn show(images: &mut Images, views: Views) {
        images.views = watch::channel(Arc::new(views)).1;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn origin_decides_between_cluster_and_registry() {
        let moved = Digest::of(b"moved");
        let name = format!("{}/app:1", registry(moved));
        let (mut images, digests, _node) = loaded(&[&name]).await;

        for (origin, expected) in [(Origin::Cluster, digests[0]), (Origin::Registry, moved)] {
            let views = with_record(&images, &name, digests[0], origin);
            show(&mut images, views);
            assert_eq!(find(&images, &name).await, (expected, None), "{origin:?}");

            let unresolved = images.find(&name.parse().unwrap(), None, Lookup::CLUSTER_FIRST).await.unwrap();
            assert_eq!(unresolved, (digests[0], None), "{origin:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn image_of_unknown_origin_is_replaced_only_if_its_registry_has_it() {
        let moved = Digest::of(b"moved");
        let address = registry(moved);
        let name = format!("{address}/app:1");
        let (mut images, digests, _node) = loaded(&[&name]).await;
        assert!(error_of(&images, &name).await.contains(&format!("shoal image pull {name}")), "without a record");

        let views = with_record(&images, &name, digests[0], Origin::Unknown);
        show(&mut images, views);
        assert!(error_of(&images, &name).await.contains(&format!("shoal image tag {name} {name}")));

        let name = format!("{address}/moved:1");
        let old = Digest::of(OLD.as_bytes());
        let mut views = with_record(&images, &name, old, Origin::Unknown);
        views.images = Arc::new([(format!("{name}@{old}"), [views.members[2].id].into())].into());
        show(&mut images, views);
        assert_eq!(find(&images, &name).await, (moved, None));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn cluster_stands_in_for_an_outage_but_not_for_a_login() {
        let address = registry(Digest::of(b"moved"));
        let names = [format!("{address}/gone:1"), "127.0.0.1:9/app:1".to_owned(), format!("{address}/private:1")];
        let (mut images, digests, _node) = loaded(&names.each_ref().map(String::as_str)).await;
        assert_eq!(find(&images, &names[0]).await, (digests[0], None), "the registry does not have it");

        let (found, warning) = find(&images, &names[1]).await;
        assert_eq!(found, digests[1]);
        assert!(warning.unwrap().contains("cannot reach registry 127.0.0.1:9"));

        let views = with_record(&images, &names[2], digests[2], Origin::Registry);
        show(&mut images, views);
        assert!(error_of(&images, &names[2]).await.contains("--no-resolve-image"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn own_image_of_a_service_outlives_its_tag() {
        let name = format!("{}/app:1", registry(Digest::of(b"stranger")));
        let (mut images, digests, _node) = loaded(&["other:1"]).await;
        let mut views = with_record(&images, &name, digests[0], Origin::Cluster);
        views.services[0].spec.task.image = ImageRef { reference: name.clone(), digest: Some(digests[0].to_string()) };
        show(&mut images, views);

        assert_eq!(find(&images, &name).await, (digests[0], None));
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
        let error = error_of(&images, name).await;
        assert!(error.starts_with("image 127.0.0.1:9/web:1 is on n2, n3 only, and workers are not trusted"), "{error}");
        let by_digest = format!("{name}@{wrong}").parse().unwrap();
        assert_eq!(
            images.find(&by_digest, None, Lookup::REGISTRY).await.unwrap(),
            (wrong, None),
            "an explicit digest is accepted"
        );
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
        assert!(images.find(&"127.0.0.1:9/never:1".parse().unwrap(), None, Lookup::REGISTRY).await.is_err());

        images.views = before;
        let failed = Arc::new(images).ensure(name, Some(&digest.to_string())).await.unwrap_err().to_string();
        assert!(failed.contains(expected), "the task error names the node: {failed}");
    }

    /// Returns the tags after `author` has recorded `digest` for `name`.
    fn recorded(author: NodeId, name: &str, digest: Digest, in_registry: Option<String>) -> ImageTags {
        let mut intent = Intent::new(Actor { node: author, epoch: 1 }, HashSigner::manager());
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
        let error = error_of(&images, name).await;
        assert!(error.contains("is on n3, and it may be newer"), "without a record: {error}");

        views.image_tags = recorded(author, name, newest, None);
        images.views = watch::channel(Arc::new(views.clone())).1;
        assert_eq!(find(&images, name).await.0, newest);

        Arc::make_mut(&mut views.images).clear();
        views.members[2].state = MemberState::Down;
        images.views = watch::channel(Arc::new(views.clone())).1;
        let error = error_of(&images, name).await;
        assert!(error.contains("on n3, and it is on no node that is up"), "{error}");
        assert!(error.ends_with(&format!("{name}@{}", digests[0])), "{error}");

        views.image_tags = recorded(author, name, digests[0], Some(digests[1].to_string()));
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
        let (images, digests, _node) = loaded(&[&name]).await;
        assert_eq!(find(&images, &name).await.0, digests[0]);

        let started = Instant::now();
        assert_eq!(find(&images, &name).await.0, digests[0]);
        assert!(started.elapsed() < REGISTRY_TIMEOUT);
    }
}

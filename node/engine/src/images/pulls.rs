//! Pulls images from registries, and lets a node wait for a manager that is pulling the same image.
//!
//! Only the manager that received a command has the operator's credentials. While its pull is slow or stalled, the
//! other nodes receive nothing, and the registry refuses them. They ask the managers whether a pull is still running,
//! so that their tasks do not fail in the meantime.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use shoal_images::progress::Progress;
use shoal_images::registry::{Login, RegistryError};
use shoal_images::{Digest, ImageStore, Reference};
use shoal_mesh::transport::blobs::{BlobSource, ServedBlob};
use tokio::time::{Instant, sleep, timeout};

use super::Images;

/// Timeout for a manager's answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to wait for a manager. It equals the timeout of the manager's pull.
const WAIT_MAX: Duration = Duration::from_hours(2);
/// The delay before the peers are tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The images that this node is pulling from registries, with one entry for each pull.
#[derive(Clone, Default)]
pub(super) struct Pulls(Arc<Mutex<Vec<Digest>>>);

/// Keeps an image listed in [`Pulls`] until it is dropped.
struct Pull<'a> {
    pulls: &'a Pulls,
    image: Digest,
}

impl Pulls {
    fn begin(&self, image: Digest) -> Pull<'_> {
        self.0.lock().push(image);
        Pull { pulls: self, image }
    }
}

impl Drop for Pull<'_> {
    fn drop(&mut self) {
        let mut images = self.pulls.0.lock();
        if let Some(position) = images.iter().position(|image| *image == self.image) {
            images.swap_remove(position);
        }
    }
}

/// The blobs and pulls of this node, as its peers see them.
struct Served {
    store: Arc<ImageStore>,
    pulls: Pulls,
}

impl BlobSource for Served {
    fn open(&self, digest: &str) -> Option<ServedBlob> {
        let digest = digest.parse().ok()?;
        let whole = self.store.open_blob(&digest).map(Into::into);
        whole.or_else(|| self.store.open_unfinished(&digest).map(Into::into))
    }

    fn is_pulling(&self, image: &str) -> bool {
        image.parse::<Digest>().is_ok_and(|image| self.pulls.0.lock().contains(&image))
    }
}

impl Images {
    /// Returns the source from which the transport serves this node's blobs.
    pub fn blob_source(&self) -> Arc<dyn BlobSource> {
        Arc::new(Served { store: Arc::clone(&self.store), pulls: self.pulls.clone() })
    }

    /// Pulls an image from its registry. If that fails while a manager is pulling the image, waits for that manager.
    pub(super) async fn pull_or_wait(
        self: &Arc<Self>,
        name: &Reference,
        image: Digest,
        login: Option<&Login>,
        progress: &Arc<Progress>,
    ) -> Result<(), RegistryError> {
        // Ask now, because the manager's pull may complete while this node's attempt is failing.
        let images = Arc::clone(self);
        let answer = tokio::spawn(async move { images.is_manager_pulling(image).await });

        tracing::debug!(%name, "pulling from the registry");
        let pull = self.pulls.begin(image);
        let Err(error) = self.registries.pull(&self.store, name, login, progress).await else { return Ok(()) };
        // Two managers that are both waiting must not wait for each other.
        drop(pull);

        let deadline = Instant::now() + WAIT_MAX;
        let mut is_pulling = answer.await.unwrap_or_default();
        tracing::debug!(%error, manager_is_pulling = is_pulling, "the pull from the registry failed");
        while is_pulling && Instant::now() < deadline {
            sleep(RETRY_DELAY).await;
            // Ask before fetching, so that the last attempt starts after the manager's pull has ended.
            is_pulling = self.is_manager_pulling(image).await;
            if self.fetch_from_peers(image, progress).await.is_ok() {
                return Ok(());
            }
        }
        Err(error)
    }

    /// Returns `true` if a connected manager is pulling the image. A worker could keep other nodes waiting on purpose.
    async fn is_manager_pulling(&self, image: Digest) -> bool {
        let Some(transport) = &self.transport else { return false };
        let views = self.views.borrow().clone();
        let image = image.to_string();

        let mut questions = Vec::new();
        for peer in transport.peers().into_keys() {
            if views.is_manager(&peer) {
                questions.push(timeout(ANSWER_TIMEOUT, transport.is_pulling(peer, &image)));
            }
        }
        join_all(questions).await.contains(&Ok(true))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use shoal_images::registry::Registries;
    use shoal_mesh::transport::testing::Node;
    use tokio::sync::{mpsc, watch};

    use super::super::tests::views;
    use super::*;
    use crate::testing::archive::named;

    /// Starts a registry that refuses every request. Returns its address and the HTTP requests that it receives.
    fn refusing_registry() -> (String, mpsc::UnboundedReceiver<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (sender, requests) = mpsc::unbounded_channel();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut request = [0; 4096];
                let count = stream.read(&mut request).unwrap_or_default();
                if request[0].is_ascii_uppercase() {
                    let _ = stream.write_all(b"HTTP/1.1 401 No\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
                    let _ = sender.send(String::from_utf8_lossy(&request[..count]).into_owned());
                }
            }
        });
        (address, requests)
    }

    /// Reports each question about a pull after it has been answered.
    struct Observed(Arc<dyn BlobSource>, mpsc::UnboundedSender<()>);

    impl BlobSource for Observed {
        fn open(&self, digest: &str) -> Option<ServedBlob> {
            self.0.open(digest)
        }

        fn is_pulling(&self, image: &str) -> bool {
            let is_pulling = self.0.is_pulling(image);
            let _ = self.1.send(());
            is_pulling
        }
    }

    /// A manager and a second node that fetches from it.
    struct Pair {
        manager: Arc<Images>,
        follower: Arc<Images>,
        questions: mpsc::UnboundedReceiver<()>,
        /// The digest of the image `app:1`, which neither node has.
        image: Digest,
        _nodes: [Node; 2],
        _folder: tempfile::TempDir,
    }

    impl Pair {
        async fn start() -> Self {
            let one = Node::founder();
            let two = Node::joined(&one, "two").await;
            let folder = tempfile::tempdir().unwrap();
            let store = |name: &str| Arc::new(ImageStore::open(&folder.path().join(name)).unwrap());
            let images = |node: &Node, name: &str| {
                let mut views = views(0, &[]);
                views.members[0].id = one.id();
                let viewed = watch::channel(Arc::new(views)).1;
                let list = watch::channel(Default::default()).0;
                let registries = Registries::new(Default::default()).unwrap();
                Arc::new(Images::new(node.id(), store(name), Some(node.transport.clone()), registries, viewed, list))
            };
            let manager = images(&one, "one");
            let follower = images(&two, "two");
            let image = store("scratch").load(&named("app:1")[..]).unwrap()[0].digest;

            let (sender, questions) = mpsc::unbounded_channel();
            one.transport.serve_blobs(Arc::new(Observed(manager.blob_source(), sender)));
            two.knows(&[&one]);
            // Send one request to establish the connection.
            two.transport.fetch_blob(one.id(), "sha256:nothing", 0).await.unwrap_err();
            Self { manager, follower, questions, image, _nodes: [one, two], _folder: folder }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn refused_node_waits_while_manager_pulls() {
        for succeeds in [true, false] {
            let mut pair = Pair::start().await;
            let (registry, _requests) = refusing_registry();
            let image = pair.image;
            let pull = pair.manager.pulls.begin(image);

            let follower = Arc::clone(&pair.follower);
            let mut fetch = tokio::spawn(async move {
                let progress: Arc<Progress> = Arc::new(|_| {});
                follower.fetch(&image, &format!("{registry}/app:1"), None, &progress).await
            });
            // The second question comes after the registry has refused the follower.
            for _ in 0..2 {
                tokio::select! {
                    _ = pair.questions.recv() => {}
                    result = &mut fetch => panic!("the fetch did not wait: {result:?}"),
                }
            }

            if succeeds {
                pair.manager.store.load(&named("app:1")[..]).unwrap();
            }
            drop(pull);

            match fetch.await.unwrap() {
                Ok(()) => assert!(succeeds),
                Err(error) => assert!(!succeeds && error.to_string().contains("refuses access"), "{error}"),
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn fallback_to_the_registry_uses_the_login() {
        let pair = Pair::start().await;
        let (registry, mut requests) = refusing_registry();
        let login = Login { username: "anna".into(), password: "geheim".into() };
        let progress: Arc<Progress> = Arc::new(|_| {});

        pair.follower.fetch(&pair.image, &format!("{registry}/app:1"), Some(&login), &progress).await.unwrap_err();

        // The first request is anonymous, and the second answers the challenge.
        requests.recv().await.unwrap();
        let second = timeout(Duration::from_mins(1), requests.recv()).await.unwrap().unwrap();
        assert!(second.contains("Basic YW5uYTpnZWhlaW0="), "{second}");
    }
}

//! Tests fetching over real transports from sources that fail.
//!
//! To prove that a range is not fetched again, a test serves wrong bytes in that range.

use std::sync::Mutex;

use shoal_images::registry::Registries;
use shoal_images::{ImageStore, UnfinishedBlob};
use shoal_mesh::transport::blobs::ServedBlob;
use shoal_mesh::transport::testing::Node;
use tokio::sync::watch;

use super::super::tests::{image, views};
use super::*;
use crate::store::tests::SmallDisk;
use crate::testing::archive::named;

const BYTES: usize = 8 << 20;
/// About half of the blob, and deliberately not a multiple of any buffer size.
const HALF: usize = BYTES / 2 + 12_345;

/// Two nodes. The first serves each queued blob once, in order. The second fetches.
struct Fixture {
    one: Node,
    _two: Node,
    served: Arc<Mutex<Vec<ServedBlob>>>,
    images: Arc<Images>,
    views: watch::Sender<Arc<Views>>,
    wanted: Descriptor,
    folder: tempfile::TempDir,
}

impl Fixture {
    async fn start() -> Self {
        Self::with(|_| None).await
    }

    /// Starts the nodes. Blobs from `source` take precedence over the queue.
    async fn with(source: impl Fn(&str) -> Option<ServedBlob> + Send + Sync + 'static) -> Self {
        let one = Node::founder();
        let folder = tempfile::tempdir().unwrap();
        let two = Node::joined(&one, "two").await;

        let served: Arc<Mutex<Vec<ServedBlob>>> = Arc::default();
        let serving = Arc::clone(&served);
        one.transport.serve_blobs(Arc::new(move |blob: &str| source(blob).or_else(|| serving.lock().unwrap().pop())));

        two.knows(&[&one]);
        // Send one request to establish the connection.
        two.transport.fetch_blob(one.id(), "sha256:nothing", 0).await.unwrap_err();

        let store = Arc::new(ImageStore::open(&folder.path().join("images")).unwrap());
        let registries = Registries::new(Default::default()).unwrap();
        let (views, viewed) = watch::channel(Arc::new(views(0, &[])));
        let list = watch::channel(Default::default()).0;
        let images = Arc::new(Images::new(two.id(), store, Some(two.transport.clone()), registries, viewed, list));
        let wanted = Descriptor { digest: Digest::of(&content()), size_bytes: BYTES as u64 };
        Self { one, _two: two, served, images, views, wanted, folder }
    }

    /// Queues a blob whose source fails after the first `sent` bytes.
    fn serve(&self, bytes: &[u8], sent: usize) {
        let mut file = tempfile::tempfile_in(self.folder.path()).unwrap();
        file.write_all(bytes).unwrap();
        let written = watch::channel(sent as u64).1;
        let growing = UnfinishedBlob { file: Arc::new(file), bytes: BYTES as u64, written };
        self.served.lock().unwrap().insert(0, growing.into());
    }

    async fn fetch(&self) -> Result<(), String> {
        self.images.fetch_blob(image(), self.wanted, false, &(Arc::new(|_| {}) as Arc<Progress>)).await
    }

    fn has_blob(&self) -> bool {
        self.images.store.contains_blob(&self.wanted.digest)
    }
}

fn content() -> Vec<u8> {
    (0..BYTES as u32).map(|number| (number.wrapping_mul(2_654_435_761) >> 13) as u8).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn fetch_resumes_after_source_failure() {
    let fixture = Fixture::start().await;
    fixture.serve(&content(), HALF);
    fixture.fetch().await.unwrap_err();
    assert!(!fixture.has_blob());
    fixture.fetch().await.unwrap_err();

    let mut rest = content();
    rest[..HALF].fill(0);
    fixture.serve(&rest, BYTES);
    fixture.fetch().await.unwrap();
    assert!(fixture.has_blob());
    assert!(fixture.images.partial_blobs.take(&fixture.wanted.digest).is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_source_is_abandoned_when_it_is_down() {
    let fixture = Fixture::start().await;
    let (_writer, written) = watch::channel(0);
    let file = Arc::new(tempfile::tempfile().unwrap());
    fixture.served.lock().unwrap().push(UnfinishedBlob { file, bytes: BYTES as u64, written }.into());

    let fail = async {
        while !fixture.served.lock().unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }

        let mut views = views(0, &[]);
        views.members.truncate(1);
        views.members[0].id = fixture.one.id();
        views.members[0].state = MemberState::Down;
        fixture.views.send_replace(Arc::new(views));
    };
    let (fetched, ()) = tokio::join!(fixture.fetch(), fail);
    assert_eq!(fetched, Err(format!("node {} is down", fixture.one.id())));
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_partial_blob_is_refetched() {
    let fixture = Fixture::start().await;
    fixture.serve(&vec![0; BYTES], HALF);
    fixture.fetch().await.unwrap_err();

    // Report a holder, so that the fetch retries after the first failure.
    fixture.views.send_replace(Arc::new(views(0, &[1])));
    fixture.serve(&content(), BYTES);
    fixture.serve(&content(), BYTES);
    fixture.fetch().await.unwrap();
    assert!(fixture.has_blob());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn full_disk_fails_without_retrying() {
    let fixture = Fixture::start().await;
    let _disk = SmallDisk::mount(&fixture.folder.path().join("images/tmp"), 1);

    // Report a holder, so that the fetch would retry after a peer failure.
    fixture.views.send_replace(Arc::new(views(0, &[1])));
    fixture.serve(&content(), BYTES);
    fixture.serve(&content(), BYTES);

    let error = fixture.fetch().await.unwrap_err();
    assert!(error.contains("No space left") && error.contains("free some space"), "{error}");
    assert_eq!(fixture.served.lock().unwrap().len(), 1, "the blob must be requested only once");
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_discards_partial_blobs() {
    let fixture = Fixture::start().await;
    fixture.serve(&content(), HALF);
    fixture.fetch().await.unwrap_err();

    fixture.images.partial_blobs.forget(false);
    let part = fixture.images.partial_blobs.take(&fixture.wanted.digest).expect("kept");
    assert_eq!(part.writer.written_bytes(), HALF as u64);

    fixture.images.partial_blobs.keep(fixture.wanted.digest, part);
    fixture.images.partial_blobs.forget(true);
    assert!(fixture.images.partial_blobs.take(&fixture.wanted.digest).is_none());
}

/// A fetch can be cancelled after its last blob, for example when its task moves to another node.
#[tokio::test(flavor = "multi_thread")]
async fn image_with_all_blobs_gets_registered() {
    let fixture = Fixture::start().await;
    let images = &fixture.images;
    let digest = images.store.load(&named("app:1")[..]).unwrap()[0].digest;
    assert!(images.store.remove(&digest).unwrap());

    images.fetch(&digest, "app:1", None, &(Arc::new(|_| {}) as Arc<Progress>)).await.unwrap();
    assert_eq!(images.store.resolve("app:1"), Some(digest));
}

/// The peer pulls a few layers at a time with credentials that this node lacks. It is not a holder until it is done.
#[tokio::test(flavor = "multi_thread")]
async fn fetch_waits_for_peer_that_sent_manifest() {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::new(ImageStore::open(folder.path()).unwrap());
    let digest = store.load(&named("app:1")[..]).unwrap()[0].digest;
    let asked = Mutex::new(std::collections::HashSet::from([digest.to_string()]));
    let fixture = Fixture::with(move |blob| {
        let has_begun = !asked.lock().unwrap().insert(blob.to_owned());
        store.open_blob(&blob.parse().ok()?).filter(|_| has_begun).map(ServedBlob::from)
    })
    .await;

    fixture.images.fetch_from_peers(digest, &(Arc::new(|_| {}) as Arc<Progress>)).await.unwrap();
    assert!(fixture.images.store.image(&digest).is_ok());
}

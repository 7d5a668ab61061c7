//! Fetches whose sources die, over real transports. A source that sends the wrong bytes where none should be asked for
//! shows whether they were.

use std::io::Write as _;
use std::sync::Mutex;

use shoal_cluster::Views;
use shoal_images::registry::Registries;
use shoal_images::{ImageStore, UnfinishedBlob};
use tokio::sync::watch;

use super::super::tests::{image, views};
use super::*;
use crate::testing::archive::named;
use crate::store::tests::SmallDisk;
use crate::transport::blobs::ServedBlob;
use crate::transport::tests::Node;

const BYTES: usize = 8 << 20;
/// A multiple of no buffer's size.
const HALF: usize = BYTES / 2 + 12_345;

/// Two nodes: one serves what it is told to, one after the other, and then nothing; the other fetches.
struct Lab {
    _one: Node,
    _two: Node,
    served: Arc<Mutex<Vec<ServedBlob>>>,
    images: Arc<Images>,
    views: watch::Sender<Arc<Views>>,
    wanted: Descriptor,
    folder: tempfile::TempDir,
}

impl Lab {
    async fn start() -> Self {
        Self::with(|_| None).await
    }

    /// What `source` has is served instead.
    async fn with(source: impl Fn(&str) -> Option<ServedBlob> + Send + Sync + 'static) -> Self {
        let (one, folder) = (Node::founder(), tempfile::tempdir().unwrap());
        let two = Node::joined(&one, "two").await;
        let served: Arc<Mutex<Vec<ServedBlob>>> = Arc::default();
        let serving = Arc::clone(&served);
        one.transport.serve_blobs(Arc::new(move |blob: &str| source(blob).or_else(|| serving.lock().unwrap().pop())));
        two.knows(&[&one]);
        // So that they are connected.
        two.transport.fetch_blob(one.id(), "sha256:nothing", 0).await.unwrap_err();
        let store = Arc::new(ImageStore::open(&folder.path().join("images")).unwrap());
        let registries = Registries::new(Default::default()).unwrap();
        let (views, viewed) = watch::channel(Arc::new(views(0, &[])));
        let list = watch::channel(Default::default()).0;
        let images = Arc::new(Images::new(two.id(), store, Some(two.transport.clone()), registries, viewed, list));
        let wanted = Descriptor { digest: Digest::of(&right()), size_bytes: BYTES as u64 };
        Self { _one: one, _two: two, served, images, views, wanted, folder }
    }

    /// Next serves these bytes, of which the first `sent` come before it dies.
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

    fn is_here(&self) -> bool {
        self.images.store.contains_blob(&self.wanted.digest)
    }
}

fn right() -> Vec<u8> {
    (0..BYTES as u32).map(|number| (number.wrapping_mul(2_654_435_761) >> 13) as u8).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn what_came_before_the_only_source_died_need_not_come_again() {
    let lab = Lab::start().await;
    lab.serve(&right(), HALF);
    lab.fetch().await.unwrap_err();
    assert!(!lab.is_here());
    lab.fetch().await.unwrap_err();
    let mut rest = right();
    rest[..HALF].fill(0);
    lab.serve(&rest, BYTES);
    lab.fetch().await.unwrap();
    assert!(lab.is_here());
    assert!(lab.images.partial_blobs.take(&lab.wanted.digest).is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_kept_is_thrown_away_if_it_was_wrong_and_who_sent_the_rest_is_asked_again() {
    let lab = Lab::start().await;
    lab.serve(&vec![0; BYTES], HALF);
    lab.fetch().await.unwrap_err();
    // Somebody is said to have it, so that this fetch does not end with the first failure.
    lab.views.send_replace(Arc::new(views(0, &[1])));
    lab.serve(&right(), BYTES);
    lab.serve(&right(), BYTES);
    lab.fetch().await.unwrap();
    assert!(lab.is_here());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_ends_a_fetch_whoever_could_send_it_again() {
    let lab = Lab::start().await;
    let Some(_disk) = SmallDisk::mount(&lab.folder.path().join("images/tmp"), 1) else { return };
    // Somebody is said to have it, so that this fetch does not end with the first failure.
    lab.views.send_replace(Arc::new(views(0, &[1])));
    lab.serve(&right(), BYTES);
    lab.serve(&right(), BYTES);
    let error = lab.fetch().await.unwrap_err();
    assert!(error.contains("No space left") && error.contains("make room"), "{error}");
    assert_eq!(lab.served.lock().unwrap().len(), 1, "it was sent twice");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_kept_is_not_kept_while_the_disk_is_full() {
    let lab = Lab::start().await;
    lab.serve(&right(), HALF);
    lab.fetch().await.unwrap_err();
    lab.images.partial_blobs.forget(false);
    let part = lab.images.partial_blobs.take(&lab.wanted.digest).expect("kept");
    assert_eq!(part.writer.written_bytes(), HALF as u64);
    lab.images.partial_blobs.keep(lab.wanted.digest, part);
    lab.images.partial_blobs.forget(true);
    assert!(lab.images.partial_blobs.take(&lab.wanted.digest).is_none());
}

/// Found by `tests/bench/image-fan-out`: a task moved away while its node fetched, and no other could fetch from
/// there.
#[tokio::test(flavor = "multi_thread")]
async fn an_image_whose_fetch_ended_after_its_last_blob_is_here_all_the_same() {
    let lab = Lab::start().await;
    let images = &lab.images;
    let digest = images.store.load(&named("app:1")[..]).unwrap()[0].digest;
    assert!(images.store.remove(&digest).unwrap());
    images.fetch(&digest, "app:1", &(Arc::new(|_| {}) as Arc<Progress>)).await.unwrap();
    assert_eq!(images.store.resolve("app:1"), Some(digest));
}

/// It pulls with a login that this node lacks, a few layers at a time, and is no holder before it has all.
#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_gave_the_manifest_is_waited_for_until_it_has_begun_the_layers() {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::new(ImageStore::open(folder.path()).unwrap());
    let digest = store.load(&named("app:1")[..]).unwrap()[0].digest;
    let asked = Mutex::new(std::collections::HashSet::from([digest.to_string()]));
    let lab = Lab::with(move |blob| {
        let has_begun = !asked.lock().unwrap().insert(blob.to_owned());
        store.open_blob(&blob.parse().ok()?).filter(|_| has_begun).map(ServedBlob::from)
    })
    .await;
    lab.images.fetch_from_peers(digest, &(Arc::new(|_| {}) as Arc<Progress>)).await.unwrap();
    assert!(lab.images.store.image(&digest).is_ok());
}

//! Tests of the transport and admission over real loopback sockets.

use std::assert_matches;
use std::io::Write as _;
use std::net::TcpStream;
use std::time::Instant;

use sha2::{Digest, Sha256};
use tokio::io::AsyncReadExt as _;
use tokio::time::{sleep, timeout};

use shoal_cluster::wire::extension::{FORMAT, FORMAT_OLDEST};

use super::hello::{Hello, ask};
use super::testing::{LOOPBACK, Node, TIMEOUT, first_token};
use super::*;
use crate::identity::admission::{self, AdmissionError, Admitted, Refusal};
use crate::identity::{NodeKey, Role, Secret, Token};

impl Node {
    async fn admit(&self, key: &NodeKey, name: &str) -> Result<Admitted, AdmissionError> {
        admission::join(&self.seed(), &self.token(), key, name).await
    }

    async fn event(&mut self) -> TransportEvent {
        timeout(TIMEOUT, self.events.recv()).await.expect("an event in time").expect("the transport is running")
    }

    /// Skips events until `select` returns a value.
    async fn until<T>(&mut self, mut select: impl FnMut(TransportEvent) -> Option<T>) -> T {
        loop {
            if let Some(found) = select(self.event().await) {
                return found;
            }
        }
    }

    async fn message(&mut self) -> (NodeId, Vec<u8>) {
        self.until(|event| match event {
            TransportEvent::Message { from, bytes } => Some((from, bytes)),
            _ => None,
        })
        .await
    }

    async fn lost(&mut self, node: NodeId) {
        self.until(|event| (event == TransportEvent::Lost(node)).then_some(())).await;
    }
}

/// Resends a message until it arrives, as the core would.
async fn talk(from: &Node, to: &mut Node, text: &str) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        assert!(Instant::now() < deadline, "{text} never arrived");
        from.transport.send(to.id(), text.as_bytes().to_vec());
        if let Ok((sender, bytes)) = timeout(Duration::from_secs(1), to.message()).await
            && bytes == text.as_bytes()
        {
            assert_eq!(sender, from.id());
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_arrive_in_order() {
    let mut one = Node::founder();
    let mut two = Node::joined(&one, "two").await;
    one.knows(&[&two]);

    for number in 0..500u32 {
        one.transport.send(two.id(), number.to_be_bytes().to_vec());
    }
    assert_eq!(two.event().await, TransportEvent::Connected(one.id(), one.address()));
    for number in 0..500u32 {
        assert_eq!(two.message().await, (one.id(), number.to_be_bytes().to_vec()));
    }

    two.transport.send(one.id(), vec![7; PAYLOAD_BYTES_MAX]);
    assert_eq!(one.event().await, TransportEvent::Connected(two.id(), two.address()));
    assert_eq!(one.message().await.1.len(), PAYLOAD_BYTES_MAX);

    assert_eq!(one.transport.peers(), BTreeMap::from([(two.id(), two.address())]));
    let traffic = one.transport.traffic();
    assert!(traffic.received_bytes > PAYLOAD_BYTES_MAX as u64 && traffic.sent_bytes > 500 * 8, "{traffic:?}");
    assert_eq!((traffic.sent_messages, traffic.received_messages, traffic.dropped_messages), (500, 1, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn small_message_takes_one_tls_record() {
    const MESSAGES: u64 = 200;
    // One byte of payload, its length and the header of its frame.
    const FRAME_BYTES: u64 = 1 + 4 + 12;
    const RECORD_OVERHEAD: u64 = 22;

    let one = Node::founder();
    let mut two = Node::joined(&one, "two").await;
    one.knows(&[&two]);
    talk(&one, &mut two, "hello").await;

    let before = two.transport.traffic().received_bytes;
    for _ in 0..MESSAGES {
        talk(&one, &mut two, "x").await;
    }
    let each = (two.transport.traffic().received_bytes - before) / MESSAGES;
    assert!(each < FRAME_BYTES + 2 * RECORD_OVERHEAD, "{each} bytes for each message");
}

#[tokio::test(flavor = "multi_thread")]
async fn flooding_member_is_throttled() {
    let mut one = Node::founder();
    let loud = Node::joined(&one, "loud").await;
    let quiet = Node::joined(&one, "quiet").await;
    loud.knows(&[&one]);
    quiet.knows(&[&one]);

    for sent in 0.. {
        for _ in 0..500 {
            loud.transport.send(one.id(), vec![0]);
        }
        for _ in 0..500 {
            assert_eq!(one.message().await, (loud.id(), vec![0]), "nothing is dropped");
        }
        if !one.transport.throttled().is_empty() {
            break;
        }
        assert!(sent < 1_000, "the member was never throttled");
    }

    talk(&quiet, &mut one, "still here").await;
    assert_eq!(one.transport.throttled(), [loud.id()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn seed_is_dialled_by_address() {
    let mut one = Node::founder();
    let mut two = Node::joined(&one, "two").await;
    two.transport.dial(one.address());
    assert_eq!(two.event().await, TransportEvent::Connected(one.id(), one.address()));
    assert_eq!(one.event().await, TransportEvent::Connected(two.id(), two.address()));

    let nobody = find_port(LOOPBACK).expect("a free port");
    two.transport.dial(nobody);
    match two.event().await {
        TransportEvent::SeedFailed { address, reason } => {
            assert_eq!(address, nobody);
            assert!(reason.contains("refused"), "{reason}");
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn simultaneous_dials_settle() {
    let mut one = Node::founder();
    let mut two = Node::joined(&one, "two").await;
    one.knows(&[&two]);
    two.knows(&[&one]);
    for round in 0..5 {
        let there = format!("there {round}");
        let back = format!("back {round}");
        one.transport.send(two.id(), there.clone().into_bytes());
        two.transport.send(one.id(), back.clone().into_bytes());
        talk(&one, &mut two, &there).await;
        talk(&two, &mut one, &back).await;
        one.transport.close(two.id());
        one.until(|event| (event == TransportEvent::Closed(two.id())).then_some(())).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_node_is_lost_and_refuses_dials() {
    let mut one = Node::founder();
    let mut two = Node::joined(&one, "two").await;
    let three = Node::joined(&one, "three").await;
    one.knows(&[&two, &three]);
    two.knows(&[&one, &three]);
    for node in [&one, &two] {
        node.transport.send(three.id(), b"hello".to_vec());
    }

    let id = three.id();
    for node in [&mut one, &mut two] {
        node.until(|event| matches!(event, TransportEvent::Connected(node, _) if node == id).then_some(())).await;
    }

    drop(three);
    for node in [&mut one, &mut two] {
        node.lost(id).await;
        let refused = node.until(|event| match event {
            TransportEvent::DialFailed { to, refused } => Some((to, refused)),
            _ => None,
        });
        assert_eq!(refused.await, (id, true));
    }

    one.transport.send(id, b"too late".to_vec());
    talk(&one, &mut two, "the others still talk").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_connection_to_a_living_node_is_no_evidence() {
    let mut one = Node::founder();
    let mut two = Node::joined(&one, "two").await;
    one.knows(&[&two]);
    talk(&one, &mut two, "hello").await;
    assert_eq!(one.event().await, TransportEvent::Connected(two.id(), two.address()));

    two.transport.close(one.id());
    assert_eq!(one.event().await, TransportEvent::Closed(two.id()));
    assert_eq!(one.event().await, TransportEvent::Connected(two.id(), two.address()));
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_node_is_found_again() {
    let mut one = Node::founder();
    let two = Node::joined(&one, "two").await;
    one.knows(&[&two]);
    one.transport.send(two.id(), b"first".to_vec());
    one.until(|event| matches!(event, TransportEvent::Connected(..)).then_some(())).await;

    let Node { identity, transport, events, _data, .. } = two;
    let id = identity.node_id();
    let address = transport.listen_address();
    drop((transport, events));
    one.lost(id).await;

    let deadline = Instant::now() + TIMEOUT;
    while TcpListener::bind(address).is_err() {
        assert!(Instant::now() < deadline, "the port stays busy");
        sleep(Duration::from_millis(50)).await;
    }

    let mut again = Node::start_on(identity, _data, address);
    talk(&one, &mut again, "welcome back").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_node_is_notified_and_shut_out() {
    let mut one = Node::founder();
    let mut two = Node::joined(&one, "two").await;
    one.transport.serve_blobs(Arc::new(|_: &str| None));
    one.knows(&[&two]);
    two.knows(&[&one]);
    talk(&one, &mut two, "welcome").await;

    one.transport.set_removed(BTreeMap::from([(two.id(), "two".to_owned())]));
    one.transport.send(two.id(), b"you are out".to_vec());
    assert_eq!(two.message().await.1, b"you are out");
    let closed = |event| (event == TransportEvent::Closed(two.id())).then_some(());
    timeout(Duration::from_secs(3), one.until(closed)).await.expect("the connection closes within seconds");

    // The node may connect once more in case it missed the notification, and then not for a minute.
    let blob = timeout(TIMEOUT, two.transport.fetch_blob(one.id(), "sha256:abc", 0)).await.expect("in time");
    assert!(
        blob.is_err_and(|error| !matches!(error, crate::transport::blobs::BlobFetchError::NotFound { .. })),
        "a removed node's blob request was served"
    );

    let deadline = Instant::now() + TIMEOUT;
    let mut alone = 0;
    let mut returned = 0;
    while alone < 20 {
        assert!(Instant::now() < deadline, "the removed node stays connected");
        two.transport.send(one.id(), b"let me in".to_vec());
        sleep(Duration::from_millis(50)).await;
        if one.transport.peers().contains_key(&two.id()) {
            returned += usize::from(alone > 0);
            assert!(returned <= 1, "the removed node reconnected more than once");
            alone = 0;
        } else {
            alone += 1;
        }
    }

    one.transport.set_removed(BTreeMap::new());
    talk(&two, &mut one, "it was a mistake").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_is_detected_before_connecting() {
    let one = Node::founder();
    let two = Node::joined(&one, "two").await;
    one.transport.set_listed([(two.id(), two.address())].into());

    let data = tempfile::tempdir().expect("tempdir");
    let copy = Node::start_on(two.identity.clone(), data, LOOPBACK);
    copy.transport.set_listed([(copy.id(), copy.address())].into());
    copy.transport.dial(one.address());

    let first = timeout(TIMEOUT, copy.duplicates.first()).await.expect("the duplicate finds the original");
    assert_eq!(first, two.address());

    let noted = async {
        while two.duplicates.known().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, noted).await.expect("the original records the duplicate");
    assert_eq!(two.duplicates.known(), BTreeMap::from([(two.id(), copy.address())]));
    assert!(copy.transport.peers().is_empty());
    assert!(timeout(Duration::from_millis(100), two.duplicates.first()).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn earlier_release_gets_a_hello_only_at_its_own_format() {
    let mut one = Node::founder();
    let two = Node::joined(&one, "two").await;
    let client = two.identity.gossip_client().expect("tls");
    let current = Hello::new(two.address().port(), 1);
    let earlier = Hello { format: None, ..current };

    one.transport.set_formats(KnownFormats { cluster: Some(16), ..KnownFormats::default() });
    assert!(ask(client.clone(), one.address(), earlier, TIMEOUT).await.is_none());
    match one.event().await {
        TransportEvent::Refused { reason, .. } => assert!(reason.contains("format 16"), "{reason}"),
        other => panic!("{other:?}"),
    }
    let answer = ask(client.clone(), one.address(), current, TIMEOUT).await.expect("this release connects");
    assert_eq!(answer.hello.and_then(|hello| hello.format), Some(FORMAT));

    one.transport.set_formats(KnownFormats { cluster: Some(FORMAT_OLDEST), ..KnownFormats::default() });
    assert!(ask(client, one.address(), earlier, TIMEOUT).await.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn other_cluster_is_rejected_on_both_sides() {
    let mut ours = Node::founder();
    let friend = Node::joined(&ours, "friend").await;
    let mut theirs = Node::founder();
    theirs.transport.dial(ours.address());
    let reason = |event| match event {
        TransportEvent::Refused { reason, .. } => Some(reason),
        TransportEvent::Connected(..) | TransportEvent::Message { .. } => panic!("a foreign node connected: {event:?}"),
        _ => None,
    };
    let here = ours.until(reason).await;
    let there = theirs.until(reason).await;
    assert!(here.contains("another cluster"), "{here}");
    assert!(there.contains("not from this cluster"), "{there}");

    friend.knows(&[&ours]);
    talk(&friend, &mut ours, "members are still welcome").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_node_at_address_is_a_refusal() {
    let mut one = Node::founder();
    let two = Node::joined(&one, "two").await;
    let ghost = NodeKey::generate().node_id();
    one.transport.set_addresses(BTreeMap::from([(ghost, vec![two.address()])]));
    one.transport.send(ghost, b"anybody?".to_vec());
    let failed = one.until(|event| match event {
        TransportEvent::DialFailed { to, refused } => Some((to, refused)),
        _ => None,
    });
    assert_eq!(failed.await, (ghost, true));

    one.transport.send(NodeId([9; 32]), b"without an address".to_vec());
    let failed = one.until(|event| match event {
        TransportEvent::DialFailed { to, refused } => Some((to, refused)),
        _ => None,
    });
    assert_eq!(failed.await, (NodeId([9; 32]), false));
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_connections_do_not_block_members() {
    let one = Node::founder();
    let mut two = Node::joined(&one, "two").await;
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(TcpStream::connect(one.address()).expect("connects"));
    }
    for garbage in [b"GET / HTTP/1.1\r\n\r\n".to_vec(), vec![0; 70_000], vec![0x16, 3, 1, 0xff, 0xff], vec![0xff; 300]]
    {
        let mut socket = TcpStream::connect(one.address()).expect("connects");
        // The server is expected to close the connection during the write.
        let _ = socket.write_all(&garbage);
        silent.push(socket);
    }

    one.knows(&[&two]);
    talk(&one, &mut two, "through the noise").await;

    drop(silent);
    let mut late = Node::joined(&one, "late").await;
    one.knows(&[&two, &late]);
    talk(&one, &mut late, "and after it").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_joiners_do_not_block_others() {
    let one = Node::founder();
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(admission::connect(&one.seed(), &one.token()).await.expect("it listens"));
    }

    let begun = Instant::now();
    let mut two = Node::joined(&one, "two").await;
    two.transport.dial(one.address());
    assert_eq!(two.event().await, TransportEvent::Connected(one.id(), one.address()));
    assert!(begun.elapsed() < Duration::from_secs(5), "the silent connections caused a delay: {:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_tokens_and_names_are_refused() {
    let one = Node::founder();
    let other = Node::founder();
    let key = NodeKey::generate();

    let wrong = Token { secret: Secret::generate(), ..one.token() };
    match admission::join(&one.seed(), &wrong, &key, "two").await {
        Err(AdmissionError::Refused { refusal: Refusal::WrongToken, .. }) => {}
        other => panic!("{other:?}"),
    }

    let error = admission::join(&other.seed(), &one.token(), &key, "two").await.expect_err("another cluster");
    assert_matches!(error, AdmissionError::OtherCluster { .. });
    assert!(error.is_definite() && error.to_string().contains("another cluster"));

    for (name, expected) in [("taken", Refusal::NameTaken { name: "taken".into() }), ("no good", Refusal::BadName)] {
        match one.admit(&key, name).await {
            Err(AdmissionError::Refused { refusal, .. }) => assert_eq!(refusal, expected),
            other => panic!("{other:?}"),
        }
    }

    let admitted = one.admit(&key, "two").await.expect("the right token and a free name");
    assert_eq!(admitted.members, [(one.id(), vec![one.address()])]);
    assert_eq!(crate::identity::authority::role_of(&admitted.leaf), Some(Role::Manager));
}

#[tokio::test(flavor = "multi_thread")]
async fn release_that_cannot_read_the_format_is_refused() {
    let one = Node::founder();
    let key = NodeKey::generate();
    let now_ms = shoal_api::timestamp::now_ms();

    let joined = admission::join_at(&one.seed(), &one.token(), &key, "two", now_ms, FORMAT_OLDEST + 1).await;
    let error = joined.expect_err("the cluster has a newer format");
    assert_matches!(error, AdmissionError::Refused { refusal: Refusal::Version { .. }, .. });

    // The seed responds with the version of the request, so its response looks like one from an old seed.
    let joined = admission::join_at(&one.seed(), &one.token(), &key, "two", now_ms, FORMAT_OLDEST).await;
    let error = joined.expect_err("the release is too old");
    assert!(matches!(error, AdmissionError::EarlierRelease { .. }) && error.is_definite(), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn clock_offset_is_reported_to_the_joiner() {
    let one = Node::founder();
    let key = NodeKey::generate();
    let token = one.token();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970");
    let now_ms = u64::try_from(now.as_millis()).expect("fits");

    for (wall_ms, words) in [(now_ms - 7_200_000, "s behind"), (now_ms + 7_200_000, "s ahead of"), (0, "s behind")] {
        let error = admission::join_at(&one.seed(), &token, &key, "two", wall_ms, FORMAT + 1)
            .await
            .expect_err("the clock is off");
        assert_matches!(&error, AdmissionError::Refused { refusal: Refusal::Clock { .. }, .. });
        assert!(error.is_definite() && error.to_string().contains(words), "{error}");
    }

    admission::join_at(&one.seed(), &token, &key, "two", now_ms - 30_000, FORMAT + 1)
        .await
        .expect("half a minute is allowed");
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_cannot_admit_nodes() {
    let one = Node::founder();
    let token = first_token(&one.identity, Role::Worker);
    let key = NodeKey::generate();
    let admitted = admission::join(&one.seed(), &token, &key, "two").await.expect("admitted");
    assert_eq!(crate::identity::authority::role_of(&admitted.leaf), Some(Role::Worker));

    let data = tempfile::tempdir().expect("tempdir");
    let worker = Node::start(Identity::adopt(data.path(), "two", key, &admitted).expect("adopts"), data);
    let error = admission::join(&worker.seed(), &token, &NodeKey::generate(), "three").await.expect_err("a worker");
    assert_matches!(error, AdmissionError::Refused { refusal: Refusal::NotManager, .. });
}

#[tokio::test(flavor = "multi_thread")]
async fn join_tries_seeds_until_all_refuse() {
    let one = Node::founder();
    let nobody = find_port(LOOPBACK).expect("a free port").to_string();
    let key = NodeKey::generate();
    let mut failures = Vec::new();

    let seeds = [nobody.clone(), one.seed()];
    let token = one.token();
    let joined = admission::join_any(&seeds, &token, &key, "two", |seed, error| {
        failures.push((seed.to_owned(), error.to_string()));
    });
    joined.await.expect("the second seed answers");
    assert_eq!(failures.len(), 1);
    assert!(failures[0].1.contains("cannot reach the seed"), "{failures:?}");

    let wrong = Token { secret: Secret::generate(), ..one.token() };
    let error = admission::join_any(&[one.seed()], &wrong, &key, "two", |_, _| {}).await.expect_err("all refuse");
    assert!(error.to_string().contains("token is wrong"), "{error}");

    let seeds = [nobody];
    let hopeless = admission::join_any(&seeds, &token, &key, "two", |_, _| {});
    timeout(Duration::from_secs(2), hopeless).await.expect_err("an unreachable seed is retried indefinitely");
}

#[tokio::test(flavor = "multi_thread")]
async fn join_rejects_a_non_shoal_server() {
    let listener = tokio::net::TcpListener::bind(LOOPBACK).await.expect("listens");
    let address = listener.local_addr().expect("address");
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let _ = tokio::io::AsyncWriteExt::write_all(&mut socket, b"220 mail.example ESMTP ready\r\n").await;
        }
    });

    let token = Token { fingerprint: [1; 32], secret: Secret::generate() };
    let error = admission::join(&address.to_string(), &token, &NodeKey::generate(), "x").await.expect_err("mail");
    assert_matches!(error, AdmissionError::NotAShoal { .. } | AdmissionError::Unreachable { .. });
}

#[tokio::test(flavor = "multi_thread")]
async fn port_in_use_error_names_the_flag() {
    let one = Node::founder();
    let (joiners, _queue) = admission::channel();
    let error = Transport::start(&one.identity, one.address(), joiners, Arc::default()).expect_err("in use");
    let text = error.to_string();
    assert!(text.contains(&one.seed()) && text.contains("--listen"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_is_served_from_any_offset() {
    let one = Node::founder();
    let two = Node::joined(&one, "two").await;

    let folder = tempfile::tempdir().expect("tempdir");
    let path = folder.path().join("blob");
    let bytes: Vec<u8> = (0..20u32 << 20).map(|number| (number.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
    std::fs::write(&path, &bytes).expect("writes");
    let length = bytes.len() as u64;

    one.transport.serve_blobs(Arc::new(move |digest: &str| {
        (digest == "sha256:abc").then(|| (std::fs::File::open(&path).expect("opens"), length).into())
    }));
    two.knows(&[&one]);

    for offset in [0, 1, length - 1, length] {
        let mut blob = timeout(TIMEOUT, two.transport.fetch_blob(one.id(), "sha256:abc", offset))
            .await
            .expect("in time")
            .expect("found");
        let mut received = Vec::new();
        timeout(TIMEOUT, blob.read_to_end(&mut received)).await.expect("in time").expect("whole");
        assert_eq!(Sha256::digest(&received), Sha256::digest(&bytes[offset as usize..]), "from {offset}");
    }

    let missing = two.transport.fetch_blob(one.id(), "../../etc/passwd", 0).await.expect_err("missing");
    assert_matches!(missing, crate::transport::blobs::BlobFetchError::NotFound { .. });
    let past_end = two.transport.fetch_blob(one.id(), "sha256:abc", length + 1).await.expect_err("past the end");
    assert_matches!(past_end, crate::transport::blobs::BlobFetchError::Failed { .. });
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_blob_is_an_error() {
    let one = Node::founder();
    let two = Node::joined(&one, "two").await;
    let folder = tempfile::tempdir().expect("tempdir");
    let path = folder.path().join("blob");
    let file = std::fs::File::create(&path).expect("creates");
    file.set_len(1 << 30).expect("a sparse gigabyte");
    one.transport
        .serve_blobs(Arc::new(move |_: &str| Some((std::fs::File::open(&path).expect("opens"), 1 << 30).into())));
    two.knows(&[&one]);

    let mut blob = two.transport.fetch_blob(one.id(), "sha256:big", 0).await.expect("found");
    let mut some = vec![0; 1 << 20];
    blob.read_exact(&mut some).await.expect("the first megabyte");

    drop(one);
    let end = timeout(TIMEOUT, tokio::io::copy(&mut blob, &mut tokio::io::sink())).await.expect("in time");
    assert!(end.is_err());
}

/// A blob that is still being written is forwarded immediately. The transfer fails if the writer gives up.
#[tokio::test(flavor = "multi_thread")]
async fn growing_blob_is_streamed() {
    let one = Node::founder();
    let two = Node::joined(&one, "two").await;
    let folder = tempfile::tempdir().expect("tempdir");
    let store = Arc::new(shoal_images::ImageStore::open(folder.path()).expect("opens"));
    let serving = Arc::clone(&store);
    one.transport
        .serve_blobs(Arc::new(move |digest: &str| serving.open_unfinished(&digest.parse().ok()?).map(Into::into)));
    two.knows(&[&one]);

    for gives_up in [false, true] {
        let bytes: Vec<u8> = (0..4u32 << 20).map(|number| number.wrapping_mul(2_654_435_761) as u8).collect();
        let digest = shoal_images::Digest::of(&bytes);
        let mut writer = store.writer(digest, bytes.len() as u64).expect("a writer");
        writer.share().expect("shared");
        writer.write_all(&bytes[..1 << 20]).expect("writes");

        let mut blob = two.transport.fetch_blob(one.id(), &digest.to_string(), 0).await.expect("found");
        assert_eq!(blob.left_bytes(), bytes.len() as u64);
        let mut begin = vec![0; 1 << 20];
        timeout(TIMEOUT, blob.read_exact(&mut begin)).await.expect("in time").expect("the first part");
        assert!(
            timeout(std::time::Duration::from_millis(200), blob.read_u8()).await.is_err(),
            "no more bytes are available yet"
        );

        if gives_up {
            drop(writer);
            let end = timeout(TIMEOUT, tokio::io::copy(&mut blob, &mut tokio::io::sink())).await.expect("in time");
            assert!(end.is_err());
        } else {
            writer.write_all(&bytes[1 << 20..]).expect("writes");
            writer.commit().expect("the right bytes");
            let mut rest = Vec::new();
            timeout(TIMEOUT, blob.read_to_end(&mut rest)).await.expect("in time").expect("whole");
            assert_eq!(Sha256::digest([begin, rest].concat()), Sha256::digest(&bytes));
        }
    }
}

//! Tests pulling from a real `docker-registry` and from a fake registry with scripted failures.

mod pushes;
mod redirects;
mod refusals;

use std::assert_matches;
use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use shoal_images::{
    Digest, ImageStore, Limits, Reference,
    progress::{Progress, Step},
    registry::{Login, Pulled, Registries, RegistryConfig, RegistryError},
};

use crate::support::{Sandbox, Tar, TestImage, gzip, host_architecture};

fn quiet() -> Arc<Progress> {
    Arc::new(|_| {})
}

fn registries() -> Registries {
    Registries::new(RegistryConfig::default()).unwrap()
}

async fn pull(store: &Arc<ImageStore>, name: &str) -> Result<Pulled, RegistryError> {
    registries().pull(store, &name.parse().unwrap(), None, &quiet()).await
}

/// A registry from the `docker-registry` package, listening on loopback.
struct RealRegistry {
    child: Child,
    address: SocketAddr,
    directory: tempfile::TempDir,
}

impl RealRegistry {
    fn start(htpasswd: Option<&str>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap();
        let mut config = json!({
            "version": 0.1, "log": { "level": "error" },
            "storage": { "filesystem": { "rootdirectory": directory.path().join("data") } },
            "http": { "addr": address.to_string() },
        });
        if let Some(users) = htpasswd {
            fs::write(directory.path().join("htpasswd"), users).unwrap();
            config["auth"] = json!({ "htpasswd": { "realm": "here", "path": directory.path().join("htpasswd") } });
        }

        // JSON is valid YAML.
        fs::write(directory.path().join("config.yml"), config.to_string()).unwrap();
        let log = || Stdio::from(fs::File::create(directory.path().join("log")).unwrap());
        let mut command = Command::new("docker-registry");
        command.arg("serve").arg(directory.path().join("config.yml")).stdout(log()).stderr(log());

        let child = command.spawn().unwrap();
        let deadline = Instant::now() + Duration::from_secs(20);
        while TcpStream::connect(address).is_err() {
            assert!(Instant::now() < deadline, "the registry did not start listening");
            thread::sleep(Duration::from_millis(20));
        }
        Self { child, address, directory }
    }

    fn name(&self, image: &str) -> String {
        format!("{}/{image}", self.address)
    }

    /// Pushes an image with `skopeo`.
    fn push(&self, image: &TestImage, name: &str, login: &[&str]) {
        let archive = self.directory.path().join("image.tar");
        fs::write(&archive, image.docker_save(&["x:1"])).unwrap();
        let pushed = Command::new("skopeo")
            .args(["--insecure-policy", "copy", "--quiet", "--dest-tls-verify=false"])
            .args(login)
            .arg(format!("docker-archive:{}", archive.display()))
            .arg(format!("docker://{}", self.name(name)))
            .output()
            .unwrap();
        assert!(pushed.status.success(), "{}", String::from_utf8_lossy(&pushed.stderr));
    }

    fn put_manifest(&self, path: &str, media_type: &str, document: &[u8]) {
        let mut stream = TcpStream::connect(self.address).unwrap();
        write!(
            stream,
            "PUT /v2/{path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-type: {media_type}\r\ncontent-length: {}\r\n\r\n",
            document.len()
        )
        .unwrap();
        stream.write_all(document).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 201"), "{response}");
    }
}

impl Drop for RealRegistry {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn layered(content: &str) -> TestImage {
    TestImage::new([
        Tar::new().file("base", "b").end(),
        Tar::new().file("big", vec![7; 3 << 20]).end(),
        Tar::new().file("x", content).end(),
    ])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs docker-registry and skopeo"]
async fn pull_by_tag_and_by_digest() {
    let real = RealRegistry::start(None);
    real.push(&layered("one"), "team/web:1", &[]);
    let sandbox = Sandbox::new();
    let store = Arc::new(sandbox.store());
    let name = real.name("team/web:1");
    let steps = Arc::new(Mutex::new(Vec::new()));
    let progress = {
        let steps = Arc::clone(&steps);
        Arc::new(move |step| steps.lock().unwrap().push(step)) as Arc<Progress>
    };
    let pulled = registries().pull(&store, &name.parse().unwrap(), None, &progress).await.unwrap();
    assert!(pulled.is_newer);
    assert_eq!(store.resolve(&name), Some(pulled.digest));
    let image = store.image(&pulled.digest).unwrap();
    assert_eq!((image.layers.len(), &image.config_digest), (3, &Digest::of(&layered("one").config())));

    let steps = std::mem::take(&mut *steps.lock().unwrap());
    assert_eq!(steps.iter().filter(|step| matches!(step, Step::Complete(_))).count(), 4);
    let is_whole =
        |step: &Step| matches!(step, Step::Downloading { done_bytes, total_bytes, .. } if done_bytes == total_bytes);
    assert!(steps.iter().any(is_whole));

    // A second pull fetches nothing. After the tag has moved, the old image is still available by digest.
    assert!(!pull(&store, &name).await.unwrap().is_newer);
    real.push(&layered("two"), "team/web:1", &[]);
    let reference: Reference = name.parse().unwrap();
    let resolved = registries().resolve(&reference, None).await.unwrap();
    let moved = pull(&store, &name).await.unwrap();
    assert_eq!(resolved.digest, moved.digest);
    assert_ne!(moved.digest, pulled.digest);
    let pinned = real.name(&format!("team/web@{}", pulled.digest));
    assert_eq!(pull(&store, &pinned).await.unwrap().digest, pulled.digest);

    let absent = pull(&store, &real.name("team/web:9")).await.unwrap_err();
    assert_matches!(absent, RegistryError::NotFound { .. });
    sandbox.assert_tidy();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs docker-registry and skopeo"]
async fn host_platform_is_selected() {
    let real = RealRegistry::start(None);
    let mut parts = Vec::new();
    let foreign = if host_architecture() == "amd64" { "arm64" } else { "amd64" };
    for (tag, architecture) in [("foreign", foreign), ("own", host_architecture())] {
        let mut image = layered(tag);
        image.architecture = architecture;
        real.push(&image, &format!("web:{tag}"), &[]);
        let resolved = registries().resolve(&real.name(&format!("web:{tag}")).parse().unwrap(), None).await.unwrap();
        parts.push(json!({
            "mediaType": "application/vnd.docker.distribution.manifest.v2+json", "digest": resolved.digest,
            "size": resolved.size_bytes.unwrap(), "platform": { "os": "linux", "architecture": architecture },
        }));
    }

    let media_type = "application/vnd.docker.distribution.manifest.list.v2+json";
    let index = |parts: &[Value]| {
        json!({ "schemaVersion": 2, "mediaType": media_type, "manifests": parts }).to_string().into_bytes()
    };
    real.put_manifest("web/manifests/all", media_type, &index(&parts));
    real.put_manifest("web/manifests/foreign-only", media_type, &index(&parts[..1]));

    let sandbox = Sandbox::new();
    let store = Arc::new(sandbox.store());
    let pulled = pull(&store, &real.name("web:all")).await.unwrap();
    assert_eq!(pulled.digest, Digest::of(&index(&parts)));

    // The image resolves by the index digest and by its own digest, also after a prune and a restart.
    let own: Digest = parts[1]["digest"].as_str().unwrap().parse().unwrap();
    for text in [real.name("web:all"), format!("web@{}", pulled.digest), own.to_string()] {
        assert_eq!(store.resolve(&text), Some(own), "{text}");
    }
    assert_eq!(store.image(&pulled.digest).unwrap(), store.image(&own).unwrap());
    store.prune(&Default::default()).unwrap();
    drop(store);
    let store = Arc::new(sandbox.store());
    assert_eq!(store.resolve(&pulled.digest.to_string()), Some(own));
    assert!(store.contains_blob(&pulled.digest));

    let refused = pull(&store, &real.name("web:foreign-only")).await.unwrap_err();
    assert_matches!(&refused, RegistryError::Platform { found, .. } if found.contains(foreign));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs docker-registry and skopeo"]
async fn login_comes_from_file_or_caller() {
    // The password is `geheim`, hashed with bcrypt.
    let real = RealRegistry::start(Some("anna:$2y$05$u9A.GGjzSldhHLNRZjAEEeJO4ZmfD6h40huU1jReOirK0vCE3pLxW\n"));
    real.push(&layered("one"), "web:1", &["--dest-creds=anna:geheim"]);
    let sandbox = Sandbox::new();

    let store = Arc::new(sandbox.store());
    let name = real.name("web:1");
    let denied = pull(&store, &name).await.unwrap_err();
    assert!(matches!(denied, RegistryError::Denied { .. }) && denied.to_string().contains("shoal login"), "{denied}");

    let login = |password: &str| Login { username: "anna".into(), password: password.into() };
    let host = real.address.to_string();
    assert_matches!(registries().check_login(&host, &login("falsch")).await, Err(RegistryError::Denied { .. }));
    registries().check_login(&host, &login("geheim")).await.unwrap();
    assert!(store.list().is_empty());

    let file = real.directory.path().join("config.json");
    // This is the base64 encoding of `anna:geheim`.
    fs::write(&file, json!({ "auths": { &host: { "auth": "YW5uYTpnZWhlaW0=" } } }).to_string()).unwrap();
    let from_file = Registries::new(RegistryConfig { logins: Some(file), ..RegistryConfig::default() }).unwrap();
    from_file.pull(&store, &name.parse().unwrap(), None, &quiet()).await.unwrap();
    let given = registries().pull(&store, &name.parse().unwrap(), Some(&login("geheim")), &quiet()).await.unwrap();
    assert!(!given.is_newer);
}

/// A request that the fake registry received.
#[derive(Clone, Debug)]
struct Request {
    /// Method and path.
    line: String,
    /// The start of the requested range.
    from: Option<usize>,
    accept: Option<String>,
    authorization: Option<String>,
    body: String,
}

/// A registry that serves one request per connection. Its handler receives the registry's address, the request, and
/// the number of earlier requests with the same method and path.
struct FakeRegistry {
    address: SocketAddr,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl FakeRegistry {
    fn start(handler: impl Fn(SocketAddr, &Request, usize) -> Vec<u8> + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let requests = Arc::new(Mutex::new(Vec::<Request>::new()));

        let log = Arc::clone(&requests);
        let handler = Arc::new(handler);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let log = Arc::clone(&log);
                let handler = Arc::clone(&handler);
                thread::spawn(move || {
                    let Some(request) = read_request(&stream) else { return };

                    let earlier = {
                        let mut log = log.lock().unwrap();
                        let earlier = log.iter().filter(|other| other.line == request.line).count();
                        log.push(request.clone());
                        earlier
                    };
                    // The client may disconnect before it has read the whole response.
                    let _ = (&stream).write_all(&handler(address, &request, earlier));
                });
            }
        });
        Self { address, requests }
    }

    fn name(&self, image: &str) -> String {
        format!("{}/{image}", self.address)
    }

    fn count(&self, part: &str) -> usize {
        self.requests().iter().filter(|request| request.line.contains(part)).count()
    }

    fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap().clone()
    }
}

fn read_request(stream: &TcpStream) -> Option<Request> {
    let mut first = [0];
    // A TLS handshake does not start with a letter.
    if stream.peek(&mut first).ok()? == 0 || !first[0].is_ascii_uppercase() {
        return None;
    }

    let mut stream = BufReader::new(stream);
    let mut next = || {
        let mut line = String::new();
        stream.read_line(&mut line).ok().map(|_| line.trim_end().to_owned())
    };
    let line = next()?.trim_end_matches(" HTTP/1.1").to_owned();

    let mut from = None;
    let mut accept = None;
    let mut authorization = None;
    let mut length = 0;
    while let Some(header) = next().filter(|line| !line.is_empty()) {
        let (name, value) = header.split_once(": ")?;
        match name.to_ascii_lowercase().as_str() {
            "range" => from = value.trim_start_matches("bytes=").trim_end_matches('-').parse().ok(),
            "accept" => accept = Some(value.to_owned()),
            "authorization" => authorization = Some(value.to_owned()),
            "content-length" => length = value.parse().ok()?,
            _ => {}
        }
    }

    let mut body = vec![0; length];
    stream.read_exact(&mut body).ok()?;
    Some(Request { line, from, accept, authorization, body: String::from_utf8(body).ok()? })
}

fn response(status: &str, headers: &str, length: usize, body: &[u8]) -> Vec<u8> {
    let mut bytes =
        format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n").into_bytes();
    bytes.extend_from_slice(body);
    bytes
}

fn whole(body: &[u8]) -> Vec<u8> {
    response("200 OK", "", body.len(), body)
}

/// The manifest and blobs of an image in a registry.
#[derive(Clone)]
struct Published {
    manifest: Vec<u8>,
    config: Vec<u8>,
    layer: Vec<u8>,
}

impl Published {
    fn new() -> Self {
        let body: Vec<u8> = (0..3_000_000u32).map(|number| (number.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
        let image = TestImage::new([Tar::new().file("x", body).end()]);
        let config = image.config();
        let layer = gzip(&image.layers[0]);

        let descriptor = |kind: &str, bytes: &[u8]| json!({ "mediaType": format!("application/vnd.oci.image.{kind}"), "digest": Digest::of(bytes), "size": bytes.len() });
        let manifest = json!({
            "schemaVersion": 2, "config": descriptor("config.v1+json", &config),
            "layers": [descriptor("layer.v1.tar+gzip", &layer)],
        });
        Self { manifest: manifest.to_string().into_bytes(), config, layer }
    }

    /// Returns the response of a correct registry.
    fn response(&self, request: &Request) -> Vec<u8> {
        let ends = |bytes: &[u8]| request.line.ends_with(&Digest::of(bytes).to_string());
        if request.line.contains("/manifests/") {
            return whole(&self.manifest);
        }
        match [&self.config, &self.layer].into_iter().find(|blob| ends(blob)) {
            None => response("404 Not Found", "", 0, b""),
            Some(blob) => match request.from {
                Some(from) => {
                    let range = format!("content-range: bytes {from}-{}/{}\r\n", blob.len() - 1, blob.len());
                    response("206 Partial Content", &range, blob.len() - from, &blob[from..])
                }
                None => whole(blob),
            },
        }
    }

    fn is_layer(&self, request: &Request) -> bool {
        request.line.ends_with(&Digest::of(&self.layer).to_string())
    }
}

#[tokio::test]
async fn interrupted_download_resumes() {
    for honours_ranges in [true, false] {
        let image = Published::new();
        let published = image.clone();
        let fake = FakeRegistry::start(move |_, request, earlier| {
            let mut bytes = match (published.is_layer(request), honours_ranges) {
                (true, false) => whole(&published.layer),
                _ => published.response(request),
            };
            // The first response is cut off after 66% of its length, and the second after 90%.
            if published.is_layer(request) && earlier < 2 {
                bytes.truncate(bytes.len() * [66, 90][earlier] / 100);
            }
            bytes
        });

        let sandbox = Sandbox::new();
        let store = Arc::new(sandbox.store());
        let pulled = pull(&store, &fake.name("web:1")).await.unwrap();
        assert_eq!(pulled.digest, Digest::of(&image.manifest));
        assert_eq!(fake.count(&Digest::of(&image.layer).to_string()), 3);
        sandbox.assert_tidy();
    }
}

/// Pulls from a registry that serves the layer with this handler. Returns the error and the number of layer requests,
/// and checks that only complete blobs remain.
async fn failing(
    layer: impl Fn(&Published, &Request, usize) -> Vec<u8> + Send + Sync + 'static,
) -> (RegistryError, usize) {
    let image = Published::new();
    let published = image.clone();
    let fake = FakeRegistry::start(move |_, request, earlier| {
        if published.is_layer(request) { layer(&published, request, earlier) } else { published.response(request) }
    });

    let sandbox = Sandbox::new();
    let store = Arc::new(sandbox.store());
    let error = pull(&store, &fake.name("web:1")).await.unwrap_err();
    assert!(store.list().is_empty() && !store.contains_blob(&Digest::of(&image.layer)));

    // The other blob may still be being written when the error is returned.
    let deadline = Instant::now() + Duration::from_secs(10);
    while fs::read_dir(sandbox.store_path().join("tmp")).unwrap().next().is_some() && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    sandbox.assert_tidy();
    (error, fake.count(&Digest::of(&image.layer).to_string()))
}

#[tokio::test]
async fn wrong_sizes_and_digests_are_detected() {
    let (error, requests) = failing(|image, _, _| whole(&image.layer[1..])).await;
    assert_matches!(error, RegistryError::Size { .. });
    assert_eq!(requests, 1);
    let longer = |image: &Published| [&image.layer[..], &[0; 5 << 20]].concat();
    let (error, _) = failing(move |image, _, _| whole(&longer(image))).await;
    assert_matches!(error, RegistryError::Size { .. });

    // These responses have no Content-Length, and are longer or shorter than the manifest declares.
    let (error, _) =
        failing(move |image, _, _| [&b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n"[..], &longer(image)].concat())
            .await;
    assert_matches!(error, RegistryError::Size { .. });
    let (error, _) =
        failing(|image, _, _| [&b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n"[..], &image.layer[..9]].concat()).await;
    assert_matches!(error, RegistryError::Size { .. });
    let (error, _) = failing(|image, _, _| whole(&vec![1; image.layer.len()])).await;
    assert_matches!(error, RegistryError::Digest { .. });

    // A download that keeps failing at the same byte must give up.
    let (error, requests) = failing(|image, _, _| response("200 OK", "", image.layer.len(), b"")).await;
    assert_matches!(error, RegistryError::Unreachable { .. });
    assert_eq!(requests, 5);
}

#[tokio::test]
async fn only_transient_errors_are_retried() {
    let cases: [(&str, &str, usize); 5] = [
        ("404 Not Found", "has no image", 1),
        ("403 Forbidden", "refuses access", 1),
        ("500 Internal Server Error", "returned status 500", 4),
        ("429 Too Many Requests", "rate limiting", 4),
        ("418 I'm a teapot", "returned status 418", 1),
    ];
    for (status, words, tries) in cases {
        let fake = FakeRegistry::start(move |_, _, _| response(status, "", 0, b""));
        let sandbox = Sandbox::new();
        let error = pull(&Arc::new(sandbox.store()), &fake.name("web:1")).await.unwrap_err();
        assert!(error.to_string().contains(words), "{error}");
        assert_eq!(fake.count("/manifests/1"), tries, "{status}");
        sandbox.assert_empty();
    }

    // The client waits for a short Retry-After delay, and reports a long delay as an error.
    let image = Published::new();
    let busy = FakeRegistry::start(move |_, request, earlier| match earlier {
        0 => response("429 Too Many Requests", "retry-after: 1\r\n", 0, b""),
        _ => image.response(request),
    });

    let sandbox = Sandbox::new();
    pull(&Arc::new(sandbox.store()), &busy.name("web:1")).await.unwrap();
    let fake = FakeRegistry::start(|_, _, _| response("429 Too Many Requests", "retry-after: 3600\r\n", 0, b""));
    let sandbox = Sandbox::new();
    let error = pull(&Arc::new(sandbox.store()), &fake.name("web:1")).await.unwrap_err();
    assert!(error.to_string().contains("3600 s"), "{error}");
    assert_eq!(fake.count("/manifests/1"), 1);

    // Nothing listens on this port.
    let gone = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap();
    let error = pull(&Arc::new(Sandbox::new().store()), &format!("{gone}/web:1")).await.unwrap_err();
    assert_matches!(error, RegistryError::Unreachable { .. });
}

#[tokio::test]
async fn oversized_manifest_is_rejected() {
    let fake = FakeRegistry::start(|_, _, _| {
        let mut bytes = b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n".to_vec();
        bytes.resize(8 << 20, b' ');
        bytes
    });

    let sandbox = Sandbox::new();
    let limits = Limits { document_bytes_max: 1 << 20, ..Limits::default() };
    let error = pull(&Arc::new(sandbox.store_with(limits)), &fake.name("web:1")).await.unwrap_err();
    assert_matches!(error, RegistryError::Document(_));
    sandbox.assert_empty();
}

/// The token service issues tokens either to anyone or only for the correct password.
#[tokio::test]
async fn bearer_token_is_fetched_and_used() {
    for anonymous in [true, false] {
        let image = Published::new();
        let fake = FakeRegistry::start(move |address, request, _| {
            if request.line.starts_with("GET /token?") {
                assert!(
                    request.line.contains("service=fake")
                        && request.line.contains("scope=repository%3Ateam%2Fweb%3Apull"),
                    "{}",
                    request.line
                );
                // anna:geheim
                let taken = anonymous || request.authorization.as_deref() == Some("Basic YW5uYTpnZWhlaW0=");
                return if taken {
                    whole(br#"{"token":"abc.def.ghi"}"#)
                } else {
                    response("401 Unauthorized", "", 0, b"")
                };
            }
            if request.authorization.as_deref() != Some("Bearer abc.def.ghi") {
                let challenge =
                    format!("www-authenticate: Bearer realm=\"http://{address}/token\",service=\"fake\"\r\n");
                return response("401 Unauthorized", &challenge, 0, b"");
            }
            image.response(request)
        });

        let name: Reference = fake.name("team/web:1").parse().unwrap();
        let sandbox = Sandbox::new();
        let store = Arc::new(sandbox.store());
        let login = |password: &str| Login { username: "anna".into(), password: password.into() };
        let wrong = registries().pull(&store, &name, Some(&login("falsch")), &quiet()).await;
        assert_eq!(wrong.is_ok(), anonymous);
        registries().pull(&store, &name, Some(&login("geheim")), &quiet()).await.unwrap();
    }
}

/// This registry allows anonymous requests for `/v2/`.
#[tokio::test]
async fn challenge_may_come_from_the_repository() {
    let image = Published::new();
    let fake = FakeRegistry::start(move |address, request, _| match request.line.as_str() {
        "GET /v2/" => whole(b"{}"),
        "GET /token?scope=repository%3Ateam%2Fweb%3Apull" => whole(br#"{"access_token":"abc"}"#),
        _ if request.authorization.as_deref() == Some("Bearer abc") => image.response(request),
        _ => {
            let scope = "repository:team/web:pull";
            let challenge = format!("www-authenticate: Bearer realm=\"http://{address}/token\",scope=\"{scope}\"\r\n");
            response("401 Unauthorized", &challenge, 0, b"")
        }
    });
    pull(&Arc::new(Sandbox::new().store()), &fake.name("team/web:1")).await.unwrap();
}

/// `az acr login` and the credential helpers of some clouds provide identity tokens.
#[tokio::test]
async fn identity_token_is_exchanged() {
    let image = Published::new();
    let fake = FakeRegistry::start(move |address, request, _| match &*request.line {
        "POST /token" => {
            let form = "service=fake&scope=repository%3Aweb%3Apull&grant_type=refresh_token&client_id=shoal&refresh_token=a%26b";
            assert_eq!((request.body.as_str(), &request.authorization), (form, &None));
            whole(br#"{"access_token":"abc"}"#)
        }
        _ if request.authorization.as_deref() == Some("Bearer abc") => image.response(request),
        _ => {
            let challenge = format!("www-authenticate: Bearer realm=\"http://{address}/token\",service=\"fake\"\r\n");
            response("401 Unauthorized", &challenge, 0, b"")
        }
    });
    let login = Login { username: "<token>".into(), password: "a&b".into() };
    let sandbox = Sandbox::new();
    let store = Arc::new(sandbox.store());
    registries().pull(&store, &fake.name("web:1").parse().unwrap(), Some(&login), &quiet()).await.unwrap();
}

/// systemd starts services without `HOME`.
#[test]
fn logins_are_found_without_home() {
    const NAME: &str = "registry::logins_are_found_without_home";
    if std::env::var_os("SHOAL_TEST_CHILD").is_some() {
        return println!("logins: {}", shoal_images::registry::logins_file().unwrap().display());
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    let child = child.args([NAME, "--exact", "--nocapture"]).env_clear().env("SHOAL_TEST_CHILD", "1");
    let output = String::from_utf8(child.output().unwrap().stdout).unwrap();
    let users = fs::read_to_string("/etc/passwd").unwrap();
    let uid = nix::unistd::geteuid().to_string();
    let home = users.lines().map(|line| line.split(':').collect::<Vec<_>>()).find(|user| user[2] == uid).unwrap()[5];
    assert!(output.contains(&format!("logins: {home}/.docker/config.json")), "{output}");
}

/// The silent mirror behaves like a hung server, or a server behind a firewall that drops packets.
#[tokio::test]
async fn silent_mirror_delays_only_the_first_pull() {
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let image = Published::new();
    let works = FakeRegistry::start(move |_, request, _| image.response(request));
    let mirrors = vec![format!("http://{}", silent.local_addr().unwrap()), format!("http://{}", works.address)];
    let registries = Registries::new(RegistryConfig { mirrors, ..RegistryConfig::default() }).unwrap();
    let sandbox = Sandbox::new();
    let store = Arc::new(sandbox.store());

    let begin = Instant::now();
    registries.pull(&store, &"web:1".parse().unwrap(), None, &quiet()).await.unwrap();
    assert!(begin.elapsed() < Duration::from_secs(20), "{:?}", begin.elapsed());

    let begin = Instant::now();
    registries.resolve(&"web:1".parse().unwrap(), None).await.unwrap();
    assert!(begin.elapsed() < Duration::from_secs(2), "{:?}", begin.elapsed());
}

#[tokio::test]
async fn mirrors_are_tried_in_order() {
    let image = Published::new();
    let empty = FakeRegistry::start(|_, _, _| response("404 Not Found", "", 0, b""));
    let mirror = FakeRegistry::start(move |_, request, _| image.response(request));
    let mirrors = vec![format!("http://{}", empty.address), format!("http://{}/", mirror.address)];
    let registries = Registries::new(RegistryConfig { mirrors, ..RegistryConfig::default() }).unwrap();
    let sandbox = Sandbox::new();
    let store = Arc::new(sandbox.store());
    let pulled = registries.pull(&store, &"web:1".parse().unwrap(), None, &quiet()).await.unwrap();
    assert_eq!(store.resolve("web:1"), Some(pulled.digest));
    assert_eq!((empty.count("/v2/library/web/manifests/1"), mirror.count("/v2/library/web/manifests/1")), (1, 1));
}

/// Blobs are protected from pruning during a pull, and completed blobs are not downloaded again.
#[tokio::test]
async fn retry_reuses_completed_blobs() {
    let image = Published::new();
    let published = image.clone();
    let works = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let sandbox = Sandbox::new();
    let store = Arc::new(sandbox.store());

    let pruning = Arc::clone(&store);
    let working = Arc::clone(&works);
    let fake = FakeRegistry::start(move |_, request, _| {
        if published.is_layer(request) {
            pruning.prune(&Default::default()).unwrap();
            if !working.load(std::sync::atomic::Ordering::Relaxed) {
                // Give the configuration time to download.
                thread::sleep(Duration::from_millis(700));
                return response("404 Not Found", "", 0, b"");
            }
        }
        published.response(request)
    });
    let name = fake.name("web:1");
    assert!(pull(&store, &name).await.is_err());
    works.store(true, std::sync::atomic::Ordering::Relaxed);
    pull(&store, &name).await.unwrap();
    assert_eq!(fake.count(&Digest::of(&image.config).to_string()), 1);

    // The hold is released after the pull.
    store.remove(&Digest::of(&image.manifest)).unwrap();
    assert_eq!(store.prune(&Default::default()).unwrap().blobs.len(), 3);
}

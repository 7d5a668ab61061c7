//! Tests pushing and searching against fake registries. Each fake server is an origin of its own.

use std::sync::Arc;

use shoal_images::{Descriptor, progress::PushProgress, registry::RegistryError};

use super::redirects::{BASIC, basic_challenge, bearer_challenge, has_authorization, login, path, redirect};
use super::{FakeRegistry, Request, registries, response, whole};
use crate::support::{Sandbox, Tar, TestImage};

async fn push_to(registry: &FakeRegistry) -> Result<Descriptor, RegistryError> {
    let sandbox = Sandbox::new();
    let store = Arc::new(sandbox.store());
    let image = TestImage::new([Tar::new().file("large", "x".repeat(600_000)).end()]);
    let digest = store.load(&image.docker_save(&["web:1"])[..]).unwrap()[0].digest;

    let progress: Arc<PushProgress> = Arc::new(|_, _| {});
    registries().push(&store, digest, &registry.name("web:1").parse().unwrap(), Some(&login()), &progress).await
}

fn empty(status: &str) -> Vec<u8> {
    response(status, "", 0, b"")
}

/// Responds like an empty registry that receives uploads at `location`.
fn accept(request: &Request, location: &str) -> Vec<u8> {
    match request.line.split(' ').next().unwrap() {
        "HEAD" => empty("404 Not Found"),
        "POST" => response("202 Accepted", &format!("location: {location}\r\n"), 0, b""),
        _ => empty("201 Created"),
    }
}

/// Starts a registry that requires a login, and that sends uploads to `storage` directly or with a redirect.
fn registry_with(storage: &FakeRegistry, redirects: bool) -> FakeRegistry {
    let location = format!("http://user:password@{}/first", storage.address);
    FakeRegistry::start(move |_, request, _| match path(request) {
        _ if !has_authorization(request, BASIC) => basic_challenge(),
        path if path.starts_with("/upload") => redirect(&location),
        _ => accept(request, if redirects { "/upload" } else { &location }),
    })
}

fn assert_anonymous(server: &FakeRegistry) {
    assert!(!server.requests().is_empty());
    assert!(server.requests().iter().all(|request| request.authorization.is_none()));
}

#[tokio::test]
async fn upload_host_receives_no_credentials() {
    for redirects in [false, true] {
        let storage = FakeRegistry::start(|_, request, _| match path(request) {
            "/second" => empty("201 Created"),
            _ => redirect("/second"),
        });
        push_to(&registry_with(&storage, redirects)).await.unwrap();

        assert_anonymous(&storage);
        assert!(storage.requests().iter().any(|request| request.line == "PUT /second" && request.body.len() > 600_000));
    }
}

#[tokio::test]
async fn upload_host_cannot_ask_for_the_login() {
    let storage = FakeRegistry::start(|address, _, _| bearer_challenge(address));
    let registry = registry_with(&storage, false);

    let error = push_to(&registry).await.unwrap_err().to_string();
    assert!(error.contains("does not receive your login"), "{error}");
    assert_anonymous(&storage);
    assert_eq!(registry.count("manifests"), 0);
}

#[tokio::test]
async fn login_page_is_not_a_successful_upload() {
    let storage = FakeRegistry::start(|_, request, _| match path(request) {
        "/login" => whole(b"Sign in"),
        _ => response("302 Found", "location: /login\r\n", 0, b""),
    });
    assert!(push_to(&registry_with(&storage, false)).await.is_err());
}

#[tokio::test]
async fn push_uses_a_push_token_and_retries() {
    let registry = FakeRegistry::start(|address, request, earlier| match path(request) {
        "/token?scope=repository%3Aweb%3Apull%2Cpush" => whole(br#"{"token":"abc"}"#),
        _ if !has_authorization(request, "Bearer abc") => bearer_challenge(address),
        _ if request.line.starts_with("PUT") && earlier == 0 => empty("502 Bad Gateway"),
        _ => accept(request, "/upload?state=1"),
    });

    push_to(&registry).await.unwrap();
    assert_eq!(registry.count("PUT /upload?state=1&digest=sha256"), 4);
    assert_eq!(registry.count("/token"), 1);
}

#[tokio::test]
async fn search_follows_redirects_anonymously() {
    let index = FakeRegistry::start(|_, _, _| whole(br#"{"results":[{"name":"a","description":null},{"name":"b"}]}"#));
    let location = format!("http://{}/", index.address);
    let registry = FakeRegistry::start(move |_, _, _| redirect(&location));

    let found = registries().search(&registry.name("web"), 1, Some(&login())).await.unwrap();
    assert_eq!(found.iter().map(|result| result.name.as_str()).collect::<Vec<_>>(), ["a"]);
    assert_eq!(registry.count("GET /v1/search?q=web&n=1"), 1);
    assert!(has_authorization(&registry.requests()[0], BASIC));
    assert_anonymous(&index);
}

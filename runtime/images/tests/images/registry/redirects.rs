//! Tests that credentials reach only the origin they belong to. Each fake server has its own port, and so its own
//! origin.

use std::assert_matches;
use std::{net::SocketAddr, sync::Arc};

use shoal_images::registry::{Login, Pulled, Registries, RegistryConfig, RegistryError};

use super::{FakeRegistry, Published, Request, quiet, registries, response, whole};
use crate::support::Sandbox;

/// The `Authorization` header for [`login`].
pub(super) const BASIC: &str = "Basic YW5uYTpnZWhlaW0=";

pub(super) fn login() -> Login {
    Login { username: "anna".into(), password: "geheim".into() }
}

async fn pull_as(login: &Login, registry: &FakeRegistry) -> Result<Pulled, RegistryError> {
    let sandbox = Sandbox::new();
    let store = Arc::new(sandbox.store());
    registries().pull(&store, &registry.name("web:1").parse().unwrap(), Some(login), &quiet()).await
}

pub(super) fn path(request: &Request) -> &str {
    request.line.split_once(' ').unwrap().1
}

pub(super) fn has_authorization(request: &Request, value: &str) -> bool {
    request.authorization.as_deref() == Some(value)
}

pub(super) fn redirect(location: &str) -> Vec<u8> {
    response("307 Temporary Redirect", &format!("location: {location}\r\n"), 0, b"")
}

pub(super) fn basic_challenge() -> Vec<u8> {
    response("401 Unauthorized", "www-authenticate: Basic realm=\"test\"\r\n", 0, b"")
}

pub(super) fn bearer_challenge(token_service: SocketAddr) -> Vec<u8> {
    response(
        "401 Unauthorized",
        &format!("www-authenticate: Bearer realm=\"http://{token_service}/token\"\r\n"),
        0,
        b"",
    )
}

/// Starts a registry that requires [`login`] and then redirects every request to the same path under `base`.
fn redirecting_registry(base: String) -> FakeRegistry {
    FakeRegistry::start(move |_, request, _| {
        if has_authorization(request, BASIC) {
            redirect(&format!("{base}{}", path(request)))
        } else {
            basic_challenge()
        }
    })
}

/// Starts a registry that accepts the token `abc`. Its token service redirects to `location`.
fn registry_with_moved_token_service(location: String) -> FakeRegistry {
    let image = Published::new();
    FakeRegistry::start(move |address, request, _| match path(request) {
        "/moved" => whole(br#"{"token":"abc"}"#),
        path if path.starts_with("/token") => redirect(&location),
        _ if has_authorization(request, "Bearer abc") => image.response(request),
        _ => bearer_challenge(address),
    })
}

#[track_caller]
fn assert_anonymous(server: &FakeRegistry) {
    let requests = server.requests();
    assert!(!requests.is_empty());
    for request in requests {
        assert!(request.authorization.is_none() && !request.body.contains("geheim"), "{request:?}");
    }
}

#[tokio::test]
async fn second_hop_gets_no_login() {
    let image = Published::new();
    let storage = FakeRegistry::start(move |_, request, _| match path(request).strip_prefix("/hop") {
        Some(rest) => redirect(rest),
        None => image.response(request),
    });
    let registry = redirecting_registry(format!("http://{}/hop", storage.address));

    pull_as(&login(), &registry).await.unwrap();
    assert_anonymous(&storage);
}

#[tokio::test]
async fn foreign_challenge_is_answered_anonymously() {
    let image = Published::new();
    let cdn = FakeRegistry::start(move |_, request, _| image.response(request));
    let tokens = FakeRegistry::start(|_, _, _| whole(br#"{"token":"public"}"#));
    let storage = FakeRegistry::start(move |_, request, _| {
        if has_authorization(request, "Bearer public") {
            redirect(&format!("http://{}{}", cdn.address, path(request)))
        } else {
            bearer_challenge(tokens.address)
        }
    });
    let registry = redirecting_registry(format!("http://{}", storage.address));

    pull_as(&login(), &registry).await.unwrap();

    assert_anonymous(&tokens);
    assert_anonymous(&cdn);
    assert!(!storage.requests().iter().any(|request| has_authorization(request, BASIC)));
    assert!(!registry.requests().iter().any(|request| has_authorization(request, "Bearer public")));
}

#[tokio::test]
async fn foreign_refusal_names_only_the_origin() {
    let storage = FakeRegistry::start(|_, _, _| basic_challenge());
    let location = format!("http://{}/blob?signature=secret", storage.address);
    let registry = FakeRegistry::start(move |_, _, _| redirect(&location));

    let error = pull_as(&login(), &registry).await.unwrap_err().to_string();

    assert!(error.contains(&format!("redirected to http://{}", storage.address)), "{error}");
    assert!(!error.contains("secret") && !error.contains("shoal login"), "{error}");
    assert_anonymous(&storage);
    assert_anonymous(&registry);
}

#[tokio::test]
async fn login_check_ignores_foreign_challenge() {
    let other = FakeRegistry::start(|address, request, _| {
        if path(request).starts_with("/token") || request.authorization.is_some() {
            whole(br#"{"token":"public"}"#)
        } else {
            bearer_challenge(address)
        }
    });
    let registry = FakeRegistry::start(move |_, _, _| redirect(&format!("http://{}/v2/", other.address)));

    let checked = registries().check_login(&registry.address.to_string(), &login()).await;

    assert_anonymous(&other);
    assert_matches!(checked, Err(RegistryError::Status { status: 401, .. }));
}

#[tokio::test]
async fn token_redirect_drops_the_login() {
    for login in [login(), Login::identity_token("geheim".into())] {
        let other = FakeRegistry::start(|_, request, _| match path(request) {
            "/hop" => redirect("/token"),
            _ => whole(br#"{"token":"abc"}"#),
        });
        let registry = registry_with_moved_token_service(format!("http://{}/hop", other.address));

        pull_as(&login, &registry).await.unwrap();
        assert_anonymous(&other);
    }
}

#[tokio::test]
async fn same_origin_redirect_keeps_the_login() {
    for login in [login(), Login::identity_token("geheim".into())] {
        let registry = registry_with_moved_token_service("/moved".to_owned());

        pull_as(&login, &registry).await.unwrap();

        let moved = registry.requests().into_iter().find(|request| path(request) == "/moved").unwrap();
        assert!(has_authorization(&moved, BASIC) || moved.body.contains("refresh_token=geheim"), "{moved:?}");
    }
}

#[tokio::test]
async fn user_info_in_location_is_ignored() {
    let image = Published::new();
    let storage = FakeRegistry::start(move |_, request, _| image.response(request));
    let registry = redirecting_registry(format!("http://user:password@{}", storage.address));

    pull_as(&login(), &registry).await.unwrap();
    assert_anonymous(&storage);
}

#[tokio::test]
async fn redirect_keeps_range_and_accept() {
    let image = Published::new();
    let storage = FakeRegistry::start(move |_, request, earlier| {
        let mut response = image.response(request);
        if image.is_layer(request) && earlier == 0 {
            response.truncate(response.len() / 2);
        }
        response
    });
    let registry = redirecting_registry(format!("http://{}", storage.address));

    pull_as(&login(), &registry).await.unwrap();

    let requests = storage.requests();
    assert!(requests[0].accept.as_ref().unwrap().contains("application/vnd.oci.image.index.v1+json"));
    assert!(requests.iter().any(|request| request.from.is_some()));
}

#[tokio::test]
async fn at_most_ten_redirects_are_followed() {
    let check_with = async |redirects: usize| {
        let registry = FakeRegistry::start(move |_, request, _| {
            let hop: usize = path(request)[1..].parse().unwrap_or(0);
            if hop < redirects { redirect(&format!("/{}", hop + 1)) } else { whole(b"{}") }
        });
        let checked = registries().check_login(&registry.address.to_string(), &login()).await;
        (checked, registry)
    };

    let (checked, _) = check_with(10).await;
    checked.unwrap();

    let (checked, registry) = check_with(11).await;
    assert_matches!(checked, Err(RegistryError::Unreachable { .. }));
    assert_eq!(registry.count("/11"), 0);
}

#[tokio::test]
async fn error_does_not_repeat_the_password() {
    let body = br#"{"errors":[{"message":"wrong password geheim"}]}"#;
    let registry = FakeRegistry::start(|_, _, _| response("401 Unauthorized", "", body.len(), body));

    let error = pull_as(&login(), &registry).await.unwrap_err();
    assert!(matches!(error, RegistryError::Denied { .. }) && !error.to_string().contains("geheim"), "{error}");
}

#[tokio::test]
async fn mirror_gets_no_login_of_the_registry() {
    let image = Published::new();
    let tokens = FakeRegistry::start(|_, _, _| whole(br#"{"token":"public"}"#));
    let mirror = FakeRegistry::start(move |_, request, _| match request.authorization {
        Some(_) => image.response(request),
        None => bearer_challenge(tokens.address),
    });

    // Both the caller and the file have a login for Docker Hub.
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("config.json");
    std::fs::write(&file, r#"{"auths":{"https://index.docker.io/v1/":{"auth":"YW5uYTpnZWhlaW0="}}}"#).unwrap();
    let mirrors = vec![format!("http://{}", mirror.address)];
    let config = RegistryConfig { mirrors, logins: Some(file), ..RegistryConfig::default() };

    Registries::new(config).unwrap().resolve(&"web:1".parse().unwrap(), Some(&login())).await.unwrap();

    assert_anonymous(&tokens);
    assert!(!mirror.requests().iter().any(|request| has_authorization(request, BASIC)));
}

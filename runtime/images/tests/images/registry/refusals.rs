//! Tests registries that refuse requests in unusual ways, and registries that ask clients to wait.

use std::assert_matches;
use std::{net::SocketAddr, sync::Arc};

use shoal_images::{
    Digest,
    registry::{Login, RegistryError},
};

use super::{FakeRegistry, Published, pull, quiet, registries, response, whole};
use crate::support::Sandbox;

fn login() -> Login {
    Login { username: "anna".into(), password: "geheim".into() }
}

fn bearer_challenge(address: SocketAddr, scope: &str) -> Vec<u8> {
    let challenge = format!("www-authenticate: Bearer realm=\"http://{address}/token\",scope=\"{scope}\"\r\n");
    response("401 Unauthorized", &challenge, 0, b"")
}

/// Starts a registry whose token service always sends this response.
fn registry_with_token_response(status: &'static str, headers: &'static str) -> FakeRegistry {
    FakeRegistry::start(move |address, request, _| {
        if request.line.starts_with("GET /token") {
            response(status, headers, 0, b"")
        } else {
            bearer_challenge(address, "repository:web:pull")
        }
    })
}

#[tokio::test]
async fn hidden_repository_gets_the_login() {
    for status in ["404 Not Found", "403 Forbidden"] {
        let image = Published::new();
        let fake = FakeRegistry::start(move |_, request, _| match request.authorization {
            Some(_) => image.response(request),
            None if request.line == "GET /v2/" => {
                response("401 Unauthorized", "www-authenticate: Basic realm=\"test\"\r\n", 0, b"")
            }
            None => response(status, "", 0, b""),
        });
        let sandbox = Sandbox::new();
        let store = Arc::new(sandbox.store());

        pull(&store, &fake.name("web:1")).await.unwrap_err();
        registries().pull(&store, &fake.name("web:1").parse().unwrap(), Some(&login()), &quiet()).await.unwrap();
    }
}

#[tokio::test]
async fn hidden_repository_gets_a_token_for_itself() {
    let image = Published::new();
    let fake = FakeRegistry::start(move |address, request, _| match request.line.as_str() {
        "GET /v2/" => bearer_challenge(address, "repository:example:pull"),
        "GET /token?scope=repository%3Aweb%3Apull" => whole(br#"{"token":"abc"}"#),
        _ if request.authorization.as_deref() == Some("Bearer abc") => image.response(request),
        _ => response("404 Not Found", "", 0, b""),
    });
    registries().resolve(&fake.name("web:1").parse().unwrap(), Some(&login())).await.unwrap();
}

#[tokio::test]
async fn each_scope_is_a_parameter() {
    let image = Published::new();
    let fake = FakeRegistry::start(move |address, request, _| match request.line.as_str() {
        "GET /token?scope=a&scope=b" => whole(br#"{"token":"abc"}"#),
        _ if request.authorization.is_some() => image.response(request),
        _ => bearer_challenge(address, "a b"),
    });
    registries().resolve(&fake.name("web:1").parse().unwrap(), None).await.unwrap();
}

#[tokio::test]
async fn get_is_tried_if_head_is_refused() {
    let image = Published::new();
    let digest = Digest::of(&image.manifest);
    for status in ["400 Bad Request", "403 Forbidden", "404 Not Found", "405 Not Allowed", "501 Not Implemented"] {
        let image = image.clone();
        let fake = FakeRegistry::start(move |_, request, _| {
            if request.line.starts_with("HEAD") { response(status, "", 0, b"") } else { image.response(request) }
        });

        let resolved = registries().resolve(&fake.name("web:1").parse().unwrap(), None).await;
        assert_eq!(resolved.unwrap().digest, digest, "{status}");
    }
}

#[tokio::test]
async fn long_delay_applies_to_later_requests() {
    let date = "date: Sun, 06 Nov 1994 08:00:00 GMT\r\nretry-after: Sun, 06 Nov 1994 08:30:00 GMT\r\n";
    for (status, headers) in [("429 Too Many Requests", date), ("503 Service Unavailable", "retry-after: 1800\r\n")] {
        let fake = FakeRegistry::start(move |_, _, _| response(status, headers, 0, b""));
        let registries = registries();
        let name = fake.name("web:1").parse().unwrap();

        let error = registries.resolve(&name, None).await.unwrap_err().to_string();
        assert!(error.contains("try again in 1800 s"), "{error}");
        let error = registries.resolve(&name, None).await.unwrap_err().to_string();
        assert!(error.contains(&format!("({})", &status[..3])), "{error}");
        assert_eq!(fake.requests().len(), 1);

        // A user who has logged in has a separate limit.
        registries.resolve(&name, Some(&login())).await.unwrap_err();
        assert_eq!(fake.requests().len(), 2);
    }
}

#[tokio::test]
async fn token_rate_limit_is_not_a_login_problem() {
    let fake = registry_with_token_response("429 Too Many Requests", "retry-after: 3600\r\n");
    let registries = registries();

    for _ in 0..2 {
        let error = registries.resolve(&fake.name("web:1").parse().unwrap(), None).await.unwrap_err();
        assert_matches!(error, RegistryError::TooMany { wait: Some(_), .. });
    }
    assert_eq!(fake.count("/token"), 1);
}

#[tokio::test]
async fn plain_http_error_is_not_hidden_by_tls() {
    let fake = registry_with_token_response("503 Service Unavailable", "");
    let error = registries().resolve(&fake.name("web:1").parse().unwrap(), None).await.unwrap_err().to_string();
    assert!(error.contains("token service") && error.contains("status 503"), "{error}");
}

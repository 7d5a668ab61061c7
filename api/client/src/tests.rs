//! Tests of the client against literal requests and responses.

use std::assert_matches;
use std::sync::{Arc, OnceLock};

use axum::extract::Request;
use axum::response::Response;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use shoal_api::error::ErrorCode;

use crate::options::Filters;
use crate::transport::Transport;
use crate::{Client, ClientError, Result, encoded};

struct MockNode {
    status: u16,
    body: &'static str,
    first_request: OnceLock<String>,
}

impl Transport for MockNode {
    fn address(&self) -> String {
        "mock".to_owned()
    }

    fn send(&self, request: Request) -> BoxFuture<'_, Result<Response>> {
        self.first_request.get_or_init(|| format!("{} {}", request.method(), request.uri()));
        Box::pin(async { Ok(Response::builder().status(self.status).body(self.body.into()).unwrap()) })
    }
}

fn responding(status: u16, body: &'static str) -> Client {
    Client::new(Arc::new(MockNode { status, body, first_request: OnceLock::new() }))
}

fn first_request(client: &Client) -> &str {
    client.transport::<MockNode>().unwrap().first_request.get().unwrap()
}

#[tokio::test]
async fn names_and_values_are_percent_encoded() {
    assert_eq!(encoded("join:2:zone=a b"), "join:2:zone%3Da%20b");
    assert_eq!(encoded("a-b_c.d,e/é~%"), "a-b_c.d,e%2F%C3%A9%7E%25");

    let client = responding(204, "");
    client.stop_container("a/b?", Some("RTMIN+1"), Some(-1)).await.unwrap();
    assert_eq!(first_request(&client), "POST /containers/a%2Fb%3F/stop?signal=RTMIN%2B1&t=-1");
}

#[tokio::test]
async fn filters_are_sent_only_if_there_are_any() {
    let client = responding(200, "[]");
    client.networks(&Filters::none()).await.unwrap();
    assert_eq!(first_request(&client), "GET /networks");

    let client = responding(200, "[]");
    client.networks(&Filters::by("name", "x").and("name", "y")).await.unwrap();
    assert_eq!(first_request(&client), "GET /networks?filters=%7B%22name%22:%5B%22x%22,%22y%22%5D%7D");
}

#[tokio::test]
async fn rejection_has_a_status_and_a_code() {
    let error = responding(400, r#"{"message":"busy","code":"in-use"}"#).remove_network("a").await.unwrap_err();
    assert!(error.is_status(400) && error.has_code(ErrorCode::InUse));
    assert_eq!(error.to_string(), "busy");

    let error = responding(502, "<html>").ping().await.unwrap_err();
    assert_eq!(error.to_string(), "the node responded with status 502 Bad Gateway");
}

#[tokio::test]
async fn port_address_is_not_sent_to_a_node_that_may_ignore_it() {
    let spec = |name: &str| {
        serde_json::from_value(serde_json::json!({ "EndpointSpec": { "Ports": [{ "Name": name }] } })).unwrap()
    };
    let client = responding(200, "{}");
    assert_matches!(client.create_service(&spec("@192.0.2.1")).await.err(), Some(ClientError::PortAddressIgnored(_)));
    assert_eq!(first_request(&client), "GET /_ping");
    let client = responding(200, r#"{"ID":"a","StoredOn":1}"#);
    client.create_service(&spec("@127.0.0.1")).await.unwrap();
}

#[tokio::test]
async fn old_node_is_named() {
    let client = responding(200, r#"{"Name":"one","DockerRootDir":"/","Swarm":{}}"#);
    assert_matches!(client.require_current_release().await, Err(ClientError::OldNode(name)) if name == "one");
}

#[tokio::test]
async fn missing_endpoint_is_not_a_missing_object() {
    let client = responding(404, r#"{"message":"page not found","code":"no-such-endpoint"}"#);
    let error = client.outdated_files("shop").await.unwrap_err();
    assert!(matches!(error, ClientError::NeedsNewerNode) && !error.is_status(404), "{error:?}");

    assert!(client.remove_network("").await.unwrap_err().is_status(404), "the name is wrong, not the release");
}

#[test]
fn unsupported_release_causes_a_warning() {
    for (server, warns) in [("shoal/0.4.0", true), (concat!("shoal/", env!("CARGO_PKG_VERSION")), false)] {
        let client = responding(200, "");
        client.keep_warning(&Response::builder().header("server", server).body("".into()).unwrap());
        assert_eq!(client.warning().is_some(), warns, "{server}");
    }
}

#[tokio::test]
async fn starting_a_running_container_succeeds() {
    responding(304, "").start_container("web").await.unwrap();
}

#[tokio::test]
async fn container_list_accepts_unknown_values_and_null() {
    let body = r#"[{
        "State": "later", "Labels": null, "Ports": [{ "Type": "other", "PrivatePort": 80, "PublicPort": null }],
        "NetworkSettings": { "Networks": { "bridge": { "Aliases": null } } }
    }]"#;
    let containers = responding(200, body).containers(true, &Filters::none()).await.unwrap();
    assert_eq!(containers[0].state, "later");
    assert_eq!(containers[0].ports[0].protocol, "other");
    assert!(containers[0].network_settings.networks.contains_key("bridge"));
}

#[tokio::test]
async fn failure_in_a_progress_stream_is_an_error() {
    let body = "{\"status\":\"Pulling\",\"progressDetail\":{}}\r\n\r\n{\"errorDetail\":{\"message\":\"denied\"}}\r\n";
    let mut messages = responding(200, body).pull_image("web").await.unwrap();
    assert_eq!(messages.try_next().await.unwrap().unwrap().status.as_deref(), Some("Pulling"));
    assert_matches!(messages.try_next().await, Err(ClientError::Failed(message)) if message == "denied");
}

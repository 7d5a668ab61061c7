//! Tests every route of the router with every role.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode, header};
use axum::response::Response;
use regex::Regex;
use shoal_cluster::intent::model::access::{AccessRole, Grant, Scope};
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::intent::model::service::runtime::LogDriver;
use shoal_cluster::plan::placement::{Inputs, ServiceInput};
use shoal_cluster::reports::attempts::Attempts;
use shoal_cluster::{ObjectId, Views};
use shoal_engine::testing::cluster::node_input;
use shoal_engine::testing::views;
use tokio::time::timeout;
use tower::ServiceExt;

use super::cluster::{TestCluster, with_join_token};
use crate::access::{check_route, routes};
use crate::http::credential::Credential;
use crate::router::{paths, router};

const PASSWORD: &str = "correct-horse";

fn key(role: AccessRole) -> ObjectId {
    ObjectId([role as u8; 16])
}

/// Returns a cluster with a key for each role. No service is in the deploy key's stack, and all have a password.
fn cluster(until_ms: Option<u64>) -> TestCluster {
    TestCluster::with(views_with_keys(until_ms))
}

fn views_with_keys(until_ms: Option<u64>) -> Views {
    let mut grants = Vec::new();
    for role in AccessRole::ALL {
        let name = ObjectName::new(role.word()).unwrap();
        let scope = Scope { stacks: [name.clone()].into(), ..Scope::default() };
        grants.push(Grant { id: key(role), name, role, scope, ssh_key: None, created_ms: 0, until_ms });
    }

    let mut views = views();
    views.monitoring.grants = grants.into_iter().collect();
    for service in views.services.iter_mut() {
        service.spec.task.env.push(format!("PASSWORD={PASSWORD}"));
        service.spec.task.args.push(PASSWORD.to_owned());
        let options = [("tag".to_owned(), PASSWORD.to_owned())].into();
        service.spec.task.container.log_driver = Some(LogDriver { name: "syslog".to_owned(), options });
    }
    views.tasks[0].report.error = format!("executable {PASSWORD:?} not found");
    views.tasks[0].report.exit_code = Some(127);
    with_join_token(views)
}

fn request(method: &str, pattern: &str) -> Request<Body> {
    let path = pattern.replace("{}", "web").replace("{*}", "web/json");
    Request::builder().method(method).uri(path).body(Body::empty()).unwrap()
}

async fn send(cluster: &TestCluster, credential: Credential, mut request: Request<Body>) -> Response {
    request.extensions_mut().insert(credential);
    router(cluster.handle.clone()).oneshot(request).await.unwrap()
}

/// axum lists its paths only in its debug output, and their methods in the response to an unknown method.
#[tokio::test]
async fn every_route_has_a_role() {
    let cluster = TestCluster::new();
    let router = paths(cluster.handle.clone());
    let dump = format!("{router:?}");
    let (dump, _) = dump.split_once("fallback_router").unwrap();
    let placeholder = Regex::new(r"\{(\*?)\w+\}").unwrap();
    let quoted_path = Regex::new(r#""(/[^"]*)""#).unwrap();

    let mut served = BTreeSet::new();
    for found in quoted_path.captures_iter(dump) {
        let pattern = placeholder.replace_all(&found[1], "{${1}}");
        let response = router.clone().oneshot(request("TRACE", &pattern)).await.unwrap();
        let methods = response.headers().get(header::ALLOW).map_or("ANY", |methods| methods.to_str().unwrap());
        for method in methods.split(',').filter(|method| *method != "HEAD") {
            served.insert(format!("{method} {pattern}"));
        }
    }

    let listed: BTreeSet<String> = routes::all().map(|(method, path, _)| format!("{method} {path}")).collect();
    let different: Vec<&String> = served.symmetric_difference(&listed).collect();
    assert!(different.is_empty(), "the router and access/routes.rs differ in {different:#?}");
    assert_eq!(listed.len(), routes::all().count(), "a route is listed twice");
}

#[tokio::test]
async fn each_role_reaches_exactly_its_routes() {
    let cluster = cluster(None);
    let keys = AccessRole::ALL.map(|role| (role, Credential::Key(key(role))));
    let logins = AccessRole::ALL.map(|role| (role, Credential::Login { user: String::new(), grant: Some(key(role)) }));

    for (role, credential) in keys.into_iter().chain(logins).chain([(AccessRole::Read, Credential::Task)]) {
        for (method, path, needed) in routes::all().chain([("GET", "/unlisted", AccessRole::Admin)]) {
            if role >= needed {
                assert!(check_route(role, &request(method, path)).is_ok(), "{role:?}: {method} {path}");
            } else {
                let response = send(&cluster, credential.clone(), request(method, &format!("/v1.44{path}"))).await;
                assert_eq!(response.status(), StatusCode::FORBIDDEN, "{credential:?}: {method} {path}");
            }
        }
    }
}

#[tokio::test]
async fn only_administrators_see_passwords_and_tokens() {
    let cluster = cluster(None);
    let token = cluster.handle.cluster.tokens().manager.unwrap();

    for role in AccessRole::ALL {
        let mut seen = String::new();
        for (method, path, needed) in routes::all() {
            if method == "GET" && needed == AccessRole::Read && path != "/events" {
                let asked = request(method, &format!("{path}?specs=1&stdout=1&stream=0"));
                let response = send(&cluster, Credential::Key(key(role)), asked).await;
                let body = timeout(Duration::from_mins(1), to_bytes(response.into_body(), 1 << 24)).await.expect(path);
                seen.push_str(&String::from_utf8_lossy(&body.unwrap_or_default()));
            }
        }
        assert_eq!([seen.contains(PASSWORD), seen.contains(&token)], [role == AccessRole::Admin; 2], "{role:?}");
    }
}

#[tokio::test]
async fn only_administrators_see_the_output_of_a_health_check() {
    let mut views = views_with_keys(None);
    let web = views.services[1].id;
    views.inputs = Arc::new(Inputs::new(vec![ServiceInput::plain(web, 3)], vec![node_input(1, "node-a")]));
    let cluster = TestCluster::with(views);
    let keys = AccessRole::ALL.map(|role| (role, Credential::Key(key(role))));

    for (role, credential) in keys.into_iter().chain([(AccessRole::Read, Credential::Task)]) {
        for path in ["/shoal/why?service=web&slot=1", "/containers/web.1/json"] {
            let response = send(&cluster, credential.clone(), request("GET", path)).await;
            assert_eq!(response.status(), StatusCode::OK, "{credential:?}: {path}");

            let body = to_bytes(response.into_body(), 1 << 24).await.unwrap();
            let has_output = String::from_utf8_lossy(&body).contains("ééé");
            assert_eq!(has_output, role == AccessRole::Admin, "{credential:?}: {path}");
        }
    }
}

#[tokio::test]
async fn every_role_follows_a_write_without_seeing_passwords() {
    let mut views = views_with_keys(None);
    views.tasks[0].report.revision = views.services[1].revision;
    views.attempts.insert((views.services[1].id, 1), Attempts::default());
    let cluster = TestCluster::with(views);

    for role in AccessRole::ALL {
        let asked = Request::post("/shoal/progress").header(header::CONTENT_TYPE, "application/json");
        let asked = asked.body(Body::from(r#"{"services":{"web":{}}}"#)).unwrap();
        let response = send(&cluster, Credential::Key(key(role)), asked).await;
        assert_eq!(response.status(), StatusCode::OK, "{role:?}");

        let body = to_bytes(response.into_body(), 1 << 24).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&body).contains(PASSWORD), role == AccessRole::Admin, "{role:?}");
    }
}

#[tokio::test]
async fn expired_and_revoked_keys_get_nothing() {
    let cluster = cluster(Some(1));
    for id in [key(AccessRole::Admin), ObjectId([9; 16])] {
        let response = send(&cluster, Credential::Key(id), request("GET", "/version")).await;
        assert_eq!(response.status(), StatusCode::FORBIDDEN);
    }
}

//! Tests the restrictions of the API on a worker.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, Request, StatusCode};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use shoal_cluster::membership::member::Role;
use shoal_engine::tasks::TaskError;
use shoal_engine::testing::tasks::Scripted;
use shoal_engine::testing::views;
use tokio::time::timeout;
use tower::ServiceExt;

use super::ask;
use super::cluster::TestCluster;
use crate::router::router;

/// A value in a service's environment and in a config, in plain text and in base64.
const SECRET: &str = "sesame";
const ENCODED: &str = "c2VzYW1l";

/// Returns the worker `node-a` in a cluster that has the config `conf`.
async fn worker() -> TestCluster {
    let manager = TestCluster::running();
    let config = json!({ "Name": "conf", "Data": ENCODED }).to_string();
    assert_eq!(ask(&manager, Method::POST, "/configs/create", config).await.0, StatusCode::CREATED);
    let stored = manager.handle.cluster.views();

    let mut views = views();
    views.configs = Arc::clone(&stored.configs);
    views.encrypted = stored.encrypted.clone();
    Arc::make_mut(&mut views.members[0].meta).role = Role::Worker;
    views.services[1].spec.task.env = vec![format!("KEY={SECRET}")];
    TestCluster::with(views)
}

#[tokio::test]
async fn worker_redacts_sensitive_fields() {
    let cluster = worker().await;
    let get = async |path: &str| ask(&cluster, Method::GET, path, "").await.1;
    let hidden = "Env: this node is a worker, ask a manager";
    let service = get("/services/web").await;
    let container = &service["Spec"]["TaskTemplate"]["ContainerSpec"];
    assert_eq!((&container["Hidden"], container.get("Env")), (&json!(hidden), None));
    assert!(!get("/services").await.to_string().contains(SECRET));

    let tasks = get(r#"/tasks?filters={"service":["web"]}"#).await;
    let shown: Vec<bool> = tasks.as_array().unwrap().iter().map(|task| task.to_string().contains(SECRET)).collect();
    assert_eq!(shown, [true, false, false, false, false], "only the local task is not redacted");

    let config = get("/configs/conf").await;
    let hidden = "Data: this node is a worker, ask a manager";
    assert_eq!(config["Spec"], json!({ "Name": "conf", "Labels": {}, "Hidden": hidden }));

    // A manager rejects the redacted spec, because writing it would delete the environment.
    let manager = TestCluster::new();
    let (status, response) = ask(&manager, Method::POST, "/services/create", service["Spec"].to_string()).await;
    let unknown =
        "this spec came from a worker and lacks the fields listed in ContainerSpec.Hidden: read it from a manager";
    assert_eq!((status, &response["message"]), (StatusCode::BAD_REQUEST, &json!(unknown)));
}

#[tokio::test]
async fn worker_does_not_confirm_config_guesses() {
    let cluster = worker().await;
    let guess = async |data: &str| {
        let spec = json!({ "Name": "conf", "Data": data }).to_string();
        ask(&cluster, Method::POST, "/configs/conf/update?version=1", spec).await
    };

    let right: (StatusCode, Value) = guess(ENCODED).await;
    let wrong = guess("bm8=").await;
    assert_eq!(right, wrong);
    assert_eq!(right.0, StatusCode::SERVICE_UNAVAILABLE, "{right:?}");
}

#[tokio::test]
async fn worker_rejects_exec_on_other_nodes() {
    let cluster = worker().await;
    let body = json!({ "Cmd": ["cat"] }).to_string();
    let (status, response) = ask(&cluster, Method::POST, "/containers/web.2/exec", body.clone()).await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(response["message"].as_str().unwrap().contains("run this on node-b, where the task is"), "{response}");
    assert_eq!(ask(&cluster, Method::POST, "/containers/web.1/exec", body).await.0, StatusCode::CREATED);
}

#[tokio::test]
async fn worker_reports_missing_logs_once() {
    let mut cluster = worker().await;
    let own = cluster.handle.cluster.about.id;
    let tasks = Arc::clone(&cluster.handle.cluster.task_router);
    let refusal = Some(TaskError::NotManager("ask a manager".to_owned()));
    cluster.handle.cluster.task_router = Arc::new(move |node| {
        if node == own {
            return tasks(node);
        }
        Arc::new(Scripted { refusal: refusal.clone(), ..Scripted::default() })
    });

    let request = Request::get("/services/web/logs?stdout=1&stderr=1&follow=1").body(Body::empty()).unwrap();
    let mut body = router(cluster.handle.clone()).oneshot(request).await.unwrap().into_body();
    let mut output = String::new();

    // The stream never ends. Read for longer than the retry interval of one second.
    let reading = async {
        while let Some(frame) = body.frame().await {
            output += &String::from_utf8_lossy(&frame.unwrap().into_data().unwrap());
        }
    };
    assert!(timeout(Duration::from_millis(1_500), reading).await.is_err());
    assert!(output.contains("one\n") && output.contains("four\n") && !output.contains("three\n"), "{output}");
    assert_eq!(output.matches("the logs on node-b are missing: ask a manager").count(), 1, "{output}");
}

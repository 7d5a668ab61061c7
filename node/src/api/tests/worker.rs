//! What users of a worker's API get, and what they do not.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, Request, StatusCode};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use shoal_cluster::membership::member::Role;
use tokio::time::timeout;
use tower::ServiceExt;

use super::ask;
use super::cluster::Shoal;
use crate::api::router::router;
use crate::tasks::TaskError;
use crate::tasks::tests::Scripted;
use crate::testing::views;

/// What a service has in its environment and a config in its bytes, and the same in base 64.
const SECRET: &str = "sesame";
const ENCODED: &str = "c2VzYW1l";

/// A worker, `node-a`, in a shoal with the config `conf`.
async fn worker() -> Shoal {
    let mut views = views();
    Arc::make_mut(&mut views.members[0].meta).role = Role::Worker;
    views.services[1].spec.task.env = vec![format!("KEY={SECRET}")];
    let shoal = Shoal::with(views);
    let config = json!({ "Name": "conf", "Data": ENCODED }).to_string();
    assert_eq!(ask(&shoal, Method::POST, "/configs/create", config).await.0, StatusCode::CREATED);
    shoal
}

#[tokio::test]
async fn a_worker_leaves_out_what_may_be_secret_and_says_so() {
    let shoal = worker().await;
    let get = async |path: &str| ask(&shoal, Method::GET, path, "").await.1;
    let hidden = "Env: this node is a worker, ask a manager";
    let service = get("/services/web").await;
    let container = &service["Spec"]["TaskTemplate"]["ContainerSpec"];
    assert_eq!((&container["Hidden"], container.get("Env")), (&json!(hidden), None));
    assert!(!get("/services").await.to_string().contains(SECRET));
    let tasks = get(r#"/tasks?filters={"service":["web"]}"#).await;
    let shown: Vec<bool> = tasks.as_array().unwrap().iter().map(|task| task.to_string().contains(SECRET)).collect();
    assert_eq!(shown, [true, false, false, false, false], "only what runs here");
    let config = get("/configs/conf").await;
    let hidden = "Data: this node is a worker, ask a manager";
    assert_eq!(config["Spec"], json!({ "Name": "conf", "Labels": {}, "Hidden": hidden }));

    // Written back to a manager, it would take the environment away.
    let manager = Shoal::new();
    let (status, answer) = ask(&manager, Method::POST, "/services/create", service["Spec"].to_string()).await;
    let unknown = "this spec was read on a worker, and lacks what ContainerSpec.Hidden names: read it on a manager";
    assert_eq!((status, &answer["message"]), (StatusCode::BAD_REQUEST, &json!(unknown)));
}

#[tokio::test]
async fn a_worker_does_not_say_whether_somebody_has_guessed_a_config() {
    let shoal = worker().await;
    let guess = async |data: &str| {
        let spec = json!({ "Name": "conf", "Data": data }).to_string();
        ask(&shoal, Method::POST, "/configs/conf/update?version=1", spec).await
    };
    let (right, wrong): ((StatusCode, Value), _) = (guess(ENCODED).await, guess("bm8=").await);
    assert_eq!(right, wrong);
    assert_eq!(right.0, StatusCode::SERVICE_UNAVAILABLE, "{right:?}");
}

#[tokio::test]
async fn a_worker_announces_no_command_for_a_task_of_another_node() {
    let shoal = worker().await;
    let body = json!({ "Cmd": ["cat"] }).to_string();
    let (status, answer) = ask(&shoal, Method::POST, "/containers/web.2/exec", body.clone()).await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(answer["message"].as_str().unwrap().contains("run this on node-b, where the task is"), "{answer}");
    assert_eq!(ask(&shoal, Method::POST, "/containers/web.1/exec", body).await.0, StatusCode::CREATED);
}

#[tokio::test]
async fn who_follows_logs_on_a_worker_is_told_once_what_is_missing() {
    let mut shoal = worker().await;
    let (own, tasks) = (shoal.handle.about.id, Arc::clone(&shoal.handle.task_router));
    let refusal = Some(TaskError::NotManager("ask a manager".to_owned()));
    shoal.handle.task_router = Arc::new(move |node| match node == own {
        true => tasks(node),
        false => Arc::new(Scripted { refusal: refusal.clone(), ..Scripted::default() }),
    });
    let request = Request::get("/services/web/logs?stdout=1&stderr=1&follow=1").body(Body::empty()).unwrap();
    let mut body = router(shoal.handle.clone()).oneshot(request).await.unwrap().into_body();
    let mut told = String::new();
    // The stream does not end, and a node that may answer later is asked again each second.
    let reading = async {
        while let Some(frame) = body.frame().await {
            told += &String::from_utf8_lossy(&frame.unwrap().into_data().unwrap());
        }
    };
    assert!(timeout(Duration::from_millis(1_500), reading).await.is_err());
    assert!(told.contains("one\n") && told.contains("four\n") && !told.contains("three\n"), "{told}");
    assert_eq!(told.matches("the logs on node-b are missing: ask a manager").count(), 1, "{told}");
}

//! Tests tasks that are not healthy yet, and tasks that still run an older version of their service.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http_body_util::BodyExt;
use shoal_cluster::intent::model::history::{Ended, Kept};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{NodeId, TaskId};
use shoal_engine::container::health::HealthStatus;
use shoal_engine::tasks::Tasks;
use shoal_engine::testing::tasks::{Scripted, VOLUME, line};

use super::reach::frames;
use super::*;

/// The running task of `web` on the node under test.
const TASK: TaskId = TaskId([2; 16]);

/// Returns views in which [`TASK`] is still starting.
fn starting() -> shoal_cluster::Views {
    let mut views = views();
    views.tasks[1].report.state = TaskState::Starting;
    views
}

#[tokio::test]
async fn starting_task_allows_logs_exec_and_attach() {
    let cluster = TestCluster::with(starting());
    let listed = async || ask(&cluster, Method::GET, "/containers/json", "").await.1;
    assert_eq!(listed().await, json!([]), "the container has not been created yet");

    cluster.handle.health.begin(TASK, HealthStatus::Starting);
    let shown = listed().await;
    assert_eq!((&shown[0]["Id"], &shown[0]["State"]), (&json!(TASK.to_string()), &json!("running")));
    assert!(shown[0]["Status"].as_str().unwrap().ends_with(" (health: starting)"), "{shown}");
    assert_eq!(ask(&cluster, Method::GET, "/info", "").await.1["ContainersRunning"], 1);

    let (_, logs) = ask(&cluster, Method::GET, "/containers/web.1/logs?stdout=1", "").await;
    assert_eq!(frames(&logs), [(1, "two\n".to_owned())]);
    let (status, output) = ask(&cluster, Method::POST, "/containers/web.1/exec", r#"{ "Cmd": ["cat"] }"#).await;
    assert_eq!(status, StatusCode::CREATED, "{output}");

    let (status, output) = ask(&cluster, Method::POST, "/containers/web.1/attach?stream=1&stderr=1", "").await;
    assert_eq!((status, frames(&output)), (StatusCode::OK, vec![(2, "bye\n".to_owned())]));
}

#[tokio::test]
async fn followed_logs_wait_for_the_container() {
    let mut views = starting();
    views.tasks.to_mut().retain(|task| task.report.id == TASK);
    let mut cluster = TestCluster::with(views);
    let is_made = AtomicBool::new(false);
    cluster.handle.cluster.task_router = Arc::new(move |_: NodeId| -> Arc<dyn Tasks> {
        let log = is_made.swap(true, Ordering::Relaxed).then(|| (TASK, vec![line(1, "stdout", "up\n")]));
        Arc::new(Scripted { logs: BTreeMap::from_iter(log), refusal: None })
    });

    let request = Request::get("/services/web/logs?stdout=1&follow=1").body(Body::empty()).unwrap();
    let mut body = router(cluster.handle.clone()).oneshot(request).await.unwrap().into_body();
    let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
    assert!(first.ends_with(b"up\n"), "{first:?}");
}

#[tokio::test]
async fn container_shows_the_revision_it_runs() {
    let mut views = views();
    let web = &mut views.services[1];
    let mut spec = web.spec.clone();
    spec.task.image.reference = "web:old".to_owned();
    spec.task.labels.insert("colour".to_owned(), "blue".to_owned());
    web.history =
        vec![Kept { version: 6, revision: 1, author: web.author, written_ms: 1, ended: Ended::Completed, spec }];
    views.tasks[1].report.revision = 1;

    let cluster = TestCluster::with(views);
    let (_, listed) = ask(&cluster, Method::GET, "/containers/json", "").await;
    assert_eq!((&listed[0]["Image"], &listed[0]["Labels"]["colour"]), (&json!("web:old"), &json!("blue")));

    let (_, shown) = ask(&cluster, Method::GET, "/containers/web.1/json", "").await;
    assert_eq!(shown["Config"]["Image"], format!("web:old@{FAR_DIGEST}"));
}

#[tokio::test]
async fn running_task_protects_its_volume() {
    for is_kept in [true, false] {
        let cluster = TestCluster::running();
        if !is_kept {
            assert_eq!(ask(&cluster, Method::DELETE, "/services/web", "").await.0, StatusCode::OK);
        }

        let volume = json!({ "Name": VOLUME }).to_string();
        assert_eq!(ask(&cluster, Method::POST, "/volumes/create", volume.clone()).await.0, StatusCode::CREATED);
        let (status, output) = ask(&cluster, Method::DELETE, &format!("/volumes/{VOLUME}"), "").await;
        assert_eq!(status, if is_kept { StatusCode::CONFLICT } else { StatusCode::NO_CONTENT }, "{output}");
        ask(&cluster, Method::POST, "/volumes/create", volume).await;
        let (_, pruned) = ask(&cluster, Method::POST, r#"/volumes/prune?filters={"all":["true"]}"#, "").await;
        assert_eq!(pruned["VolumesDeleted"], if is_kept { json!([]) } else { json!([VOLUME]) });
    }
}

//! Tests the requests for exports and backups that are rejected before any snapshot is taken.

use super::*;

#[tokio::test]
async fn older_node_cannot_pause() {
    let mut views = shoal_engine::testing::views();
    for member in &mut views.members {
        std::sync::Arc::make_mut(&mut member.meta).wire_version = 5;
    }

    let cluster = TestCluster::with(views);
    let (status, error) = ask(&cluster, Method::GET, "/shoal/volumes/data/archive?node=node-b&pause=1000", "").await;
    assert_eq!(status, StatusCode::CONFLICT, "{error}");
    assert!(error.to_string().contains("node node-b: its release cannot pause tasks"), "{error}");
}

#[tokio::test]
async fn pause_is_limited() {
    for pause in ["0", "3600001", "soon"] {
        let (status, error) = send(Method::GET, &format!("/shoal/volumes/data/archive?pause={pause}"), "").await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{error}");
    }
}

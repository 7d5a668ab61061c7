//! Tests the requests for exports and backups that are rejected before any snapshot is taken.

use super::*;

#[tokio::test]
async fn pause_is_limited() {
    for pause in ["0", "3600001", "soon"] {
        let (status, error) = send(Method::GET, &format!("/shoal/volumes/data/archive?pause={pause}"), "").await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{error}");
    }
}

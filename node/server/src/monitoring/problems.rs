//! Handles `GET /shoal/problems`.

use axum::Json;
use axum::extract::State;
use shoal_api::problems::Problem;
use shoal_operations::monitoring::MonitoringAccess;
use shoal_operations::problems::with_warnings;

/// `GET /shoal/problems`
pub(crate) async fn list(State(node): State<MonitoringAccess>) -> Json<Vec<Problem>> {
    Json(with_warnings(&node, &node.cluster.views()))
}

//! Handles `/shoal/progress`.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use shoal_api::progress::{Progress, ProgressRequest, ProgressResponse, Write, WriteResult};
use shoal_api::timestamp::now_ms;
use shoal_cluster::Views;
use shoal_cluster::limits::SERVICES_MAX;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::progress;
use tokio::time::{Instant, timeout_at};

use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::lookup;

/// The longest time for which a request waits for a change.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// `POST /shoal/progress` changes nothing. It has a body because a stack can have thousands of services.
pub(crate) async fn show(
    State(mut cluster): State<ClusterAccess>,
    Parsed(request): Parsed<ProgressRequest>,
) -> Result<Json<ProgressResponse>, ApiError> {
    if request.services.len() > SERVICES_MAX {
        return Err(ApiError::BadRequest(format!("a request can name at most {SERVICES_MAX} services")));
    }

    let deadline = Instant::now() + Duration::from_millis(request.wait_ms).min(WAIT_MAX);
    loop {
        let views = cluster.views.borrow_and_update().clone();
        let response = respond(&views, &request.services)?;
        drop(views);

        let is_due = request.seen.as_ref() != Some(&response.digest) || Instant::now() >= deadline;
        if is_due || !matches!(timeout_at(deadline, cluster.views.changed()).await, Ok(Ok(()))) {
            return Ok(Json(response));
        }
    }
}

fn respond(views: &Views, writes: &BTreeMap<String, Write>) -> Result<ProgressResponse, ApiError> {
    let mut services = BTreeMap::new();
    let mut answered = BTreeSet::new();
    for (name, write) in writes {
        let progress = match lookup::service(views, name) {
            Ok(service) if answered.insert(service.id) => progress::of(views, service, *write, now_ms()),
            // Every prefix of an ID names its service, and must not multiply the response.
            Ok(_) => continue,
            Err(ApiError::NotFound(_)) => Progress { result: WriteResult::Removed, ..Progress::default() },
            Err(error) => return Err(error),
        };
        services.insert(name.clone(), progress);
    }

    let mut hasher = DefaultHasher::new();
    services.hash(&mut hasher);
    Ok(ProgressResponse { services, digest: format!("{:016x}", hasher.finish()) })
}

//! Rejects a service that asks for the read-only socket, but whose tasks would get the full socket.

use std::path::Path;

use shoal_api::SOCKET;
use shoal_api::access::API_LABEL;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::MountSource;
use shoal_engine::executor::socket::{self, RestrictionError};

/// Checks that the label `shoal.api` restricts the tasks of a spec.
///
/// Earlier releases accepted such specs. A service that already has the same mistake can therefore still be updated.
pub fn check_api_label(previous: Option<&ServiceSpec>, spec: &ServiceSpec) -> Result<(), RestrictionError> {
    let known = previous.map_or_default(mistakes);
    mistakes(spec).into_iter().find(|mistake| !known.contains(mistake)).map_or(Ok(()), Err)
}

fn mistakes(spec: &ServiceSpec) -> Vec<RestrictionError> {
    if !spec.task.labels.contains_key(API_LABEL) {
        return spec.labels.contains_key(API_LABEL).then_some(RestrictionError::OnService).into_iter().collect();
    }

    let mut mistakes = Vec::new();
    for mount in &spec.task.container.mounts {
        if let MountSource::Bind(path) | MountSource::BindSlave(path) = &mount.source {
            // The manager does not know whether another node has its socket in an unusual place.
            mistakes.extend(socket::check_bind(Path::new(path), Path::new(SOCKET)).err());
        }
    }
    mistakes
}

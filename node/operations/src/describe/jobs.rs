//! Reports the progress and the iteration of jobs in Docker's format.

use bollard::models::{ObjectVersion, ServiceJobStatus};
use shoal_api::timestamp::rfc3339;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::plan::placement::Job;
use shoal_cluster::view::Views;

/// Returns the number of completed slots of a job, or zero if the service is not a job.
pub fn completed(views: &Views, service: &Service) -> u64 {
    let Some(slots) = views.completed.get(&service.id) else { return 0 };
    let done = if service.spec.mode.is_global() { slots.count() } else { slots.below(service.spec.replicas) };
    u64::from(done)
}

/// Returns a job's current iteration and its start time.
pub fn status(service: &Service) -> Option<ServiceJobStatus> {
    let started_ms = match &service.scheduled {
        Some(scheduled) => scheduled.runs.recent.first().map(|run| run.started_ms),
        None => Some(service.rollout.map_or(service.created_ms, |rollout| rollout.started_ms)),
    };
    service.spec.mode.is_job().then(|| ServiceJobStatus {
        job_iteration: Some(iteration(service.revision)),
        last_execution: started_ms.map(rfc3339),
    })
}

/// Derives a job's iteration number from its revision. Clients only compare these numbers for equality.
pub fn iteration(revision: u64) -> ObjectVersion {
    const BITS: u32 = 31;
    ObjectVersion { index: Some(revision >> (u64::BITS - BITS)) }
}

/// Returns the slots of a replicated job that should be running now.
pub fn open(views: &Views, service: &Service) -> Vec<u32> {
    if service.is_idle() {
        return Vec::new();
    }

    let done = views.completed.get(&service.id).cloned().unwrap_or_default();
    let runners = service.spec.runners();
    let job = Job { slots: service.spec.replicas, done };
    (1..=runners).filter_map(|runner| job.turn(runners, runner)).collect()
}

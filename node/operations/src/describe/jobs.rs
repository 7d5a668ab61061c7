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
        job_iteration: Some(iteration(service, service.revision)),
        last_execution: started_ms.map(rfc3339),
    })
}

/// Returns the iteration in which a job's tasks have this revision. A later run has a greater number, but the numbers
/// have gaps. The first run is 0, and so is a run that the job no longer remembers.
pub fn iteration(service: &Service, revision: u64) -> ObjectVersion {
    let index = match &service.scheduled {
        Some(scheduled) => scheduled.runs.find(revision).map_or(0, |run| run.order),
        None => first_version(service, revision),
    };
    ObjectVersion { index: Some(index) }
}

/// Returns the version of the service that started the run with this revision, or 0 for the first run.
fn first_version(service: &Service, revision: u64) -> u64 {
    let is_current = revision == service.revision;
    let mut from_run = service.history.iter().skip_while(|kept| !is_current && kept.revision != revision);
    match from_run.find(|kept| kept.revision != revision) {
        Some(previous) => previous.version.saturating_add(1),
        // The earlier specs were too large for the history.
        None if is_current && service.rollout.is_some() => service.version,
        None => 0,
    }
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

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::history::Ended;
    use shoal_engine::testing::views;

    use super::*;

    fn update(job: &mut Service, revision: u64) {
        job.history = job.history_with(Ended::Completed, &job.spec);
        job.version += 1;
        job.revision = revision;
    }

    #[test]
    fn iteration_increases_with_each_run_and_only_then() {
        let mut job = views().services[1].clone();
        let mut runs = vec![(job.revision, iteration(&job, job.revision).index)];

        // Revisions are hashes, and have no order.
        for revision in [u64::MAX, 5, u64::MAX / 2] {
            update(&mut job, revision);
            let started = iteration(&job, revision).index;
            assert!(started > runs.last().unwrap().1, "{started:?} after {runs:?}");
            runs.push((revision, started));

            update(&mut job, revision);
            for (revision, index) in &runs {
                assert_eq!(iteration(&job, *revision).index, *index);
            }
        }
    }
}

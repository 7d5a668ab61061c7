//! The delay between removing a task from load balancing and sending it the stop signal.
//!
//! See `docs/guides/updates.md#graceful-shutdown`.

use std::sync::Arc;
use std::time::Duration;

use shoal_api::units::parse_duration;
use shoal_cluster::intent::model::service::{STOP_DELAY_LABEL, ServiceSpec};
use shoal_cluster::io::DRAIN;
use shoal_cluster::view::TaskView;
use shoal_cluster::{TaskId, Views};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

const DELAY_MAX: Duration = Duration::from_mins(5);
/// The time that all nodes get to remove a task from their load balancers.
const PROPAGATION: Duration = Duration::from_secs(1);

/// Returns the stop delay of a service, or an error if its label is invalid.
pub fn of_service(spec: &ServiceSpec) -> Result<Duration, String> {
    let Some(text) = spec.labels.get(STOP_DELAY_LABEL) else { return Ok(DRAIN) };
    let delay = parse_duration(text).map_err(|reason| format!("invalid label {STOP_DELAY_LABEL}: {reason}"))?;

    if delay > DELAY_MAX {
        return Err(format!("invalid label {STOP_DELAY_LABEL}={text}: the longest delay is 5m"));
    }
    // After a partition, the majority starts a replacement without allowing for a longer delay.
    if spec.is_fenced() && delay > DRAIN {
        return Err(format!(
            "invalid label {STOP_DELAY_LABEL}={text}: the longest delay for a fenced service is {DRAIN:?}, because its \
             tasks must stop promptly in a partition"
        ));
    }
    Ok(delay)
}

/// Returns the stop delay of a task. It is the default if the service has been removed, or if an older release has
/// accepted an invalid label.
pub fn of_task(views: &Views, task: &TaskView) -> Duration {
    let service = views.service(&task.report.service);
    service.and_then(|service| of_service(&service.spec).ok()).unwrap_or(DRAIN)
}

/// Returns the delay for a task whose clients have no other task to switch to.
///
/// It is just long enough that new connections wait for the replacement instead of being refused by the stopping task.
/// A fenced task gets no delay, because it may have to exit before another node replaces it.
pub(super) fn of_last_task(views: &Views, id: &TaskId) -> Duration {
    let service = views.task(id).and_then(|task| views.service(&task.report.service));
    let spec = service.map(|service| &service.spec).filter(|spec| !spec.is_fenced() && !spec.mode.is_job());
    spec.map_or_default(|spec| of_service(spec).unwrap_or(DRAIN).min(PROPAGATION))
}

/// Waits for a task's stop delay. A change of the label also applies to a task that is already waiting.
pub(super) async fn wait(mut views: watch::Receiver<Arc<Views>>, id: TaskId) {
    let started = Instant::now();
    loop {
        let current = Arc::clone(&views.borrow_and_update());
        let delay = current.task(&id).map_or(DRAIN, |task| of_task(&current, task));
        drop(current);

        let deadline = started + delay;
        if Instant::now() >= deadline || !matches!(timeout_at(deadline, views.changed()).await, Ok(Ok(()))) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::service::PARTITION_LABEL;

    use super::*;

    #[test]
    fn last_task_waits_only_for_the_load_balancers() {
        let delay = |label: &str, value: &str| {
            let mut views = crate::testing::views();
            views.tasks[0].report.service = views.services[0].id;
            views.services[0].spec.labels.insert(label.to_owned(), value.to_owned());
            of_last_task(&views, &views.tasks[0].report.id)
        };

        assert_eq!(delay(STOP_DELAY_LABEL, "20s"), PROPAGATION);
        assert_eq!(delay(STOP_DELAY_LABEL, "0"), Duration::ZERO);
        assert_eq!(delay(PARTITION_LABEL, "fenced"), Duration::ZERO);
    }

    #[test]
    fn label_is_validated_and_limited() {
        let mut spec = crate::testing::views().services[0].spec.clone();
        assert_eq!(of_service(&spec), Ok(DRAIN));
        let mut with = |label: &str, value: &str| {
            spec.labels.insert(label.to_owned(), value.to_owned());
            of_service(&spec)
        };

        assert_eq!(with(STOP_DELAY_LABEL, "0"), Ok(Duration::ZERO));
        for invalid in ["", "20", "-1s", "soon"] {
            assert!(with(STOP_DELAY_LABEL, invalid).unwrap_err().contains("is not a duration"), "{invalid}");
        }
        assert!(with(STOP_DELAY_LABEL, "5m1s").unwrap_err().contains("the longest delay is 5m"));
        assert_eq!(with(STOP_DELAY_LABEL, "5m"), Ok(DELAY_MAX));
        assert!(with(PARTITION_LABEL, "fenced").unwrap_err().contains("fenced service is 1.5s"));
    }
}

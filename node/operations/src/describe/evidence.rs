//! Decides whether anything shows that a running service works.

use shoal_cluster::Views;
use shoal_cluster::intent::model::service::health::HealthTest;
use shoal_cluster::intent::model::service::{Service, TaskSpec};
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::reports::task::TaskState;

use super::advice::{Change, Edit};

/// Returns `true` if a service runs, but has no health check, published port or route.
pub fn is_unchecked(views: &Views, service: &Service) -> bool {
    let runs = views.tasks_of(&service.id).iter().any(|task| task.reachable && task.report.state == TaskState::Running);
    runs && !service.spec.mode.is_job() && !has_health_check(views, service) && !has_clients(service)
}

/// Returns `true` if a service has a health check of its own, or if one of its tasks runs the check of its image.
pub fn has_health_check(views: &Views, service: &Service) -> bool {
    if names_check(&service.spec.task) {
        return true;
    }

    let mut reports = views.tasks_of(&service.id).iter().filter_map(|task| views.symptoms.get(&task.node));
    reports.any(|symptoms| symptoms.contains_key(&Symptom::CheckedByImage(service.id)))
}

/// Returns `true` if a spec has a health check that does not depend on the image.
pub(crate) fn names_check(task: &TaskSpec) -> bool {
    task.health.as_ref().is_some_and(|check| !matches!(check.test, HealthTest::None | HealthTest::Image))
}

/// Returns `true` if a service has a published port or an HTTPS route.
pub(crate) fn has_clients(service: &Service) -> bool {
    let spec = &service.spec;
    service.https_claims().next().is_some() || spec.endpoint.ports.iter().any(|port| port.outside().is_some())
}

/// Suggests a health check for a service that [`is_unchecked`].
pub fn suggestion(views: &Views, service: &Service) -> Option<String> {
    if !is_unchecked(views, service) {
        return None;
    }

    let change = Change::update(&service.spec, "--health-cmd COMMAND", &[Edit::Set("healthcheck.test", "COMMAND")]);
    Some(format!(
        "{} is running, not checked: it has no health check, published port or route, so shoal cannot tell whether it \
         works. To add a health check, {change}",
        service.spec.name
    ))
}

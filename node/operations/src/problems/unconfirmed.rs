//! Lists the routes that have failed, and have had too few requests since to show that they work.

use shoal_api::problems::{Problem, ProblemKind};
use shoal_api::timestamp::rfc3339;
use shoal_cluster::Views;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::symptoms::Symptom;

use super::{Fix, problem, quoted, reporters};
use crate::canary::is_judge;

/// A route works again after this many successes in a row, however it has failed.
pub(crate) const SUCCESSES_MIN: u64 = 20;
/// The first format whose managers report [`Symptom::RoutesJudged`].
const FORMAT_WITH_DOUBTS: u16 = 19;

/// Returns a problem for each service in doubt, unless the service has an error that is known to last.
pub(super) fn routes(views: &Views, known: &[Problem]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for service in views.services.iter() {
        let Some((route, failed_ms)) = doubt(views, service) else { continue };

        let name = service.spec.name.as_str();
        let mut all = known.iter().flat_map(Problem::with_effects);
        if all.any(|problem| problem.subject == name && problem.kind.is_critical()) || ignores_doubts(service) {
            continue;
        }

        let summary = format!("HTTPS requests to service {name} have failed, and may still fail");
        let cause = format!("Not confirmed since {}: too few requests for {route} have succeeded.", rfc3339(failed_ms));
        // curl repeats the request for each number, and does not send the fragment.
        let url = quoted(&format!("https://{}#[1-{SUCCESSES_MIN}]", route.replacen('*', "www", 1)));
        let fix = Fix::new(
            "Use the site, or send it requests. The problem ends if they succeed:",
            format!("curl --silent --show-error --output /dev/null --write-out '%{{http_code}} ' {url}"),
        );
        problems.push(problem(ProblemKind::RouteUnconfirmed, name, &summary, &cause, fix));
    }
    problems
}

/// Returns `true` if a label says that the routes of a service need no confirmation.
pub(crate) fn ignores_doubts(service: &Service) -> bool {
    let labels = &service.spec.labels;
    ProblemKind::RouteFailing.is_ignored_by(labels) || ProblemKind::RouteUnconfirmed.is_ignored_by(labels)
}

/// Returns `true` if a service has no routes, or if a manager has judged them and has no doubt about them.
pub(super) fn has_no_doubt(views: &Views, service: &Service) -> bool {
    if service.https_claims().next().is_none() {
        return true;
    }

    // A judge of the previous release reports only failures. Its alerts could otherwise not end during an upgrade.
    let mut previous = views.members.iter().filter(|member| member.meta.wire_version < FORMAT_WITH_DOUBTS);
    let is_judged = reporters(views, Symptom::RoutesJudged).any(|(node, _)| views.is_manager(node))
        || previous.any(|member| is_judge(views, member.id));
    is_judged && doubt(views, service).is_none()
}

/// Returns a route of the service that needs requests, and the time of its last failure.
fn doubt(views: &Views, service: &Service) -> Option<(String, u64)> {
    let first = Symptom::RouteInDoubt(service.id, None);
    let (route, text) =
        views.symptoms.iter().find_map(|(node, symptoms)| match symptoms.range(&first..).next()? {
            (Symptom::RouteInDoubt(id, route), text) if *id == service.id && views.is_manager(node) => {
                Some((route, text))
            }
            _ => None,
        })?;

    let mut routes = service.https_claims().map(|(route, ..)| route.to_string());
    Some((routes.find(|own| route.as_ref().is_none_or(|route| route == own))?, text.parse().ok()?))
}

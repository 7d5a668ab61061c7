//! Decides whether a problem that is not listed has ended, or only cannot be seen at the moment.
//!
//! Alerts and the history end a problem only with [`Finding::Works`]. See `docs/internals/operations.md#findings`.

use shoal_api::problems::{Extent, Finding, Problem, ProblemKind, SubjectKind};
use shoal_cluster::Views;
use shoal_cluster::intent::model::runs::Outcome;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::membership::member::Member;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::wire::extension::FORMAT;

use super::{certificates, clients, endpoints, releases, unconfirmed};
use crate::describe::workers;
use crate::status::ServiceStatus;

/// The results of all checks at one moment.
pub struct Findings<'a> {
    views: &'a Views,
    problems: &'a [Problem],
    now_ms: u64,
}

/// The object that a check looks at.
#[derive(Clone, Copy)]
enum Subject<'a> {
    Service(&'a Service),
    /// A node, or one of its standalone containers.
    Node(&'a Member),
    /// The cluster, or a record in intent such as a backup schedule. A removed record has no problems.
    Cluster,
}

impl<'a> Subject<'a> {
    /// Returns `None` if the subject was removed.
    fn find(views: &'a Views, kind: ProblemKind, name: &str) -> Option<Self> {
        let node = match kind.subject_kind() {
            SubjectKind::Service => return views.services.named(name).map(Self::Service),
            SubjectKind::Node => name,
            SubjectKind::Container => name.split_once('/')?.0,
            SubjectKind::Cluster if kind == ProblemKind::CertificateExpiring && name != certificates::ROOT => name,
            SubjectKind::Cluster | SubjectKind::Host | SubjectKind::Conflict => return Some(Self::Cluster),
        };

        // A new machine can have the name of a node that is down.
        let members = views.listed().filter(|member| !views.removed.contains_key(&member.id));
        let named = members.filter(|member| member.meta.name.as_str() == node);
        named.max_by_key(|member| member.state.is_up()).map(Self::Node)
    }
}

impl<'a> Findings<'a> {
    /// `problems` are the current problems of these views.
    pub fn new(views: &'a Views, problems: &'a [Problem], now_ms: u64) -> Self {
        Self { views, problems, now_ms }
    }

    /// Returns the result of the check for the problem with this code and subject.
    pub fn of(&self, code: &str, name: &str) -> Finding {
        let Some(kind) = ProblemKind::ALL.into_iter().find(|kind| kind.word() == code) else {
            // Only a later release can run its own checks. The checks of earlier releases were removed.
            let has_later_release = self.views.members.iter().any(|member| member.meta.wire_version > FORMAT);
            return if has_later_release { Finding::Unknown } else { Finding::Works };
        };
        if let Some(problem) = self.listed(kind, name) {
            return problem.finding();
        }

        let has_ended = match Subject::find(self.views, kind, name) {
            None => true,
            Some(Subject::Node(member)) => member.state.is_up(),
            Some(Subject::Service(service)) => self.can_check_service(kind, service),
            Some(Subject::Cluster) => self.can_check_cluster(kind, name),
        };
        if has_ended { Finding::Works } else { Finding::Unknown }
    }

    /// Returns how much of its service a problem affects.
    pub fn extent(&self, problem: &Problem) -> Extent {
        let Self { views, now_ms, .. } = *self;
        let Some(service) = views.services.named(&problem.subject) else { return Extent::Unmeasured };

        match problem.kind {
            ProblemKind::ServiceDegraded => {
                let status = ServiceStatus::of(views, service, now_ms);
                if status.working() == 0 { Extent::Whole } else { Extent::Tasks(status.missing().count()) }
            }
            ProblemKind::RouteFailing if clients::is_route_down(views, service) => Extent::Whole,
            ProblemKind::PortNotListening if endpoints::has_several_closed_ports(views, service, now_ms) => {
                Extent::Whole
            }
            ProblemKind::RouteFailing | ProblemKind::PortNotListening => {
                let reported = views.tasks_of(&service.id).iter();
                Extent::Tasks(reported.filter(|task| clients::failure_of_task(views, task).is_some()).count())
            }
            _ => Extent::Unmeasured,
        }
    }

    fn listed(&self, kind: ProblemKind, name: &str) -> Option<&Problem> {
        let mut all = self.problems.iter().flat_map(Problem::with_effects);
        all.find(|problem| problem.kind == kind && problem.subject == name)
    }

    /// Lists the evidence that each kind needs. A kind that is missing here never ends, which a test notices.
    fn can_check_service(&self, kind: ProblemKind, service: &Service) -> bool {
        use ProblemKind as Kind;

        if kind.is_ignored_by(&service.spec.labels) {
            return true;
        }

        let Self { views, now_ms, .. } = *self;
        let name = service.spec.name.as_str();
        let status = ServiceStatus::of(views, service, now_ms);
        let is_job = service.spec.mode.is_job();
        // A global service has no slot on a node that is away, and so lacks no task there.
        let has_lost_failure = has_failed_on_missing_node(views, service);
        let is_degraded =
            self.listed(Kind::ServiceDegraded, name).is_some() || status.without_node.is_some() || has_lost_failure;
        // The remaining tasks of a degraded service still show whether it works.
        let has_tasks = !is_degraded || status.working() > 0;

        match kind {
            Kind::PortAddressMissing
            | Kind::ObjectMissing
            | Kind::UpdatePaused
            | Kind::UpdateRolledBack
            | Kind::CanaryInconclusive
            | Kind::JobSlow
            | Kind::JobMissed
            | Kind::EndpointConflict
            | Kind::LabelInactive => true,
            // A task that is starting may fail like the last one. A worker is expected to pause between two runs.
            Kind::ServiceDegraded if is_degraded => is_job,
            Kind::ServiceDegraded => {
                is_job || status.missing().all(|slot| workers::exits_on_purpose(views, service, slot.number))
            }
            Kind::PlacementBlocked => !is_degraded,
            Kind::CrashLoop => !is_degraded && self.listed(Kind::OutOfMemory, name).is_none(),
            Kind::OutOfMemory | Kind::ProcessLimit | Kind::SecretOutdated | Kind::ReloadFailed => has_tasks,
            // A restart of a task or of its daemon begins a new grace period, which does not open the port.
            Kind::PortNotListening => has_tasks && !endpoints::is_still_closed(views, service, now_ms),
            Kind::RouteFailing | Kind::RouteUnconfirmed => has_tasks && unconfirmed::has_no_doubt(views, service),
            Kind::JobFailed => !is_job || (has_succeeded(&status) && !has_lost_failure),
            _ => false,
        }
    }

    fn can_check_cluster(&self, kind: ProblemKind, name: &str) -> bool {
        use ProblemKind as Kind;

        match kind {
            Kind::NoMajority
            | Kind::NoManager
            | Kind::FailoverWaiting
            | Kind::FormatHeld
            | Kind::CertificateExpiring
            | Kind::HttpsCertificateMissing
            | Kind::VolumeDiverged
            | Kind::WriteConflict
            | Kind::WriteDiscarded
            | Kind::BackupFailed
            | Kind::BackupDamaged
            | Kind::BackupDiverged
            | Kind::BackupMissing
            | Kind::AlertsFailing
            | Kind::Warning => true,
            // A task that restarts makes the stack look as if the deployment were in progress.
            Kind::DeploymentInterrupted => {
                releases::unfinished(self.views).all(|release| release.stack.as_str() != name)
            }
            Kind::BackupOverdue => self.listed(Kind::BackupFailed, name).is_none(),
            Kind::HttpsCertificateExpiring => self.listed(Kind::HttpsCertificateMissing, name).is_none(),
            _ => false,
        }
    }
}

/// Returns `true` if the current version of a global service or job has failed on a node that is down.
fn has_failed_on_missing_node(views: &Views, service: &Service) -> bool {
    let lost =
        views.tasks_of(&service.id).iter().filter(|task| !task.reachable && !views.removed.contains_key(&task.node));
    let mut current = lost.filter(|task| task.report.revision == service.revision);
    service.spec.mode.is_global() && current.any(|task| task.report.state == TaskState::Failed)
}

/// A job that was started again, or whose run was replaced by the next run, has not succeeded yet.
fn has_succeeded(job: &ServiceStatus<'_>) -> bool {
    let mut runs = job.service.scheduled.iter().flat_map(|scheduled| &scheduled.runs.recent);
    match runs.find_map(|run| run.end) {
        Some((outcome, _)) => outcome == Outcome::Succeeded,
        None => job.wanted() == 0 && job.without_node.is_none(),
    }
}

#[cfg(test)]
mod tests;

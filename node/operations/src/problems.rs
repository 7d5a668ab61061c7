//! Finds the problems of the cluster, each with its cause and a command.
//!
//! All nodes find the same problems in the same views, which lets any manager send the alerts.

mod backups;
mod causes;
mod certificates;
mod clients;
mod conflicts;
mod culprits;
mod effects;
mod endpoints;
mod findings;
mod jobs;
mod managers;
mod nodes;
mod objects;
mod placement;
mod releases;
mod rollouts;
mod services;
mod slots;
mod standing;
mod struggling;
#[cfg(test)]
mod tests;
mod unconfirmed;
mod upgrade;

use shoal_api::escape;
use shoal_api::problems::{Problem, ProblemKind};
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, TaskId, Views};

use crate::cluster::ClusterAccess;
use crate::describe::advice::{Change, in_stack, quoted};
use crate::describe::receivers;
use crate::status;

pub use clients::failure_of_task;
pub(crate) use endpoints::tasks_that_fail_requests;
pub use findings::Findings;
pub use releases::is_abandoned;
pub(crate) use unconfirmed::{SUCCESSES_MIN, ignores_doubts};

/// The maximum length of a cause.
const CAUSE_BYTES_MAX: usize = 4_096;

/// The next step for an operator.
struct Fix {
    advice: String,
    command: String,
}

impl Fix {
    fn new(advice: impl Into<String>, command: impl Into<String>) -> Self {
        Self { advice: advice.into(), command: command.into() }
    }

    /// Advises a change of a service's settings. `purpose` is a sentence without its final punctuation.
    fn change(purpose: &str, change: Change) -> Self {
        match change.edits {
            Some(edits) => Self::new(format!("{purpose}. In the stack file, {edits}, and deploy it:"), change.command),
            None => Self::new(format!("{purpose}:"), change.command),
        }
    }

    fn read_logs(service: &Service) -> Self {
        Self::new("Read the output of the tasks:", format!("shoal service logs --tail 50 {}", service.spec.name))
    }

    fn free_memory() -> Self {
        Self::new("Add memory or limit the largest tasks. Show their usage:", "shoal stats --all")
    }

    fn roll_back(service: &Service) -> Self {
        let advice = match in_stack(&service.spec) {
            Some(_) => "Correct the stack file and deploy it, or return to the previous version until then:",
            None => "Return to the previous version:",
        };
        Self::new(advice, format!("shoal service rollback {}", service.spec.name))
    }
}

/// Returns all problems, starting with the most urgent kind. No two have the same kind and subject.
pub fn current(cluster: &ClusterAccess, views: &Views) -> Vec<Problem> {
    let mut problems = of_cluster(views, now_ms());
    problems.extend(standing::of_own_node(views, &cluster.about, now_ms()));
    problems.extend(struggling::nodes(views, &cluster.about.stalled_disks.nodes()));

    // A problem that may have ended is neither a cause nor an effect.
    let mut grouped = effects::group(views, in_order(problems), now_ms());
    grouped.extend(unconfirmed::routes(views, &grouped));
    in_order(grouped)
}

/// Returns the problems that do not depend on the node which is asked.
pub(crate) fn of_cluster(views: &Views, now_ms: u64) -> Vec<Problem> {
    let mut problems = nodes::all(views);
    problems.extend(standing::failover_waiting(views));
    problems.extend(managers::none_left(views));
    problems.extend(upgrade::held_format(views, now_ms));
    problems.extend(certificates::all(views, now_ms));
    problems.extend(conflicts::all(views));
    problems.extend(backups::all(views, now_ms));
    problems.extend(failing_receivers(views));
    problems.extend(releases::all(views, now_ms));

    for status in status::all(views, now_ms) {
        let service = status.service;
        let mut found = if service.spec.mode.is_job() {
            jobs::of(&status)
        } else {
            let mut found = services::of(&status);
            found.extend(endpoints::of(views, service, now_ms));
            found.extend(rollouts::of(views, service, now_ms));
            found
        };
        found.extend(services::process_limit(views, service));
        found.extend(objects::of(views, service));
        found.retain(|problem| !problem.kind.is_ignored_by(&service.spec.labels));
        problems.extend(found);
    }
    in_order(problems)
}

fn in_order(mut problems: Vec<Problem>) -> Vec<Problem> {
    problems.sort_by(|one, other| (one.kind, &one.subject).cmp(&(other.kind, &other.subject)));
    problems.dedup_by(|one, other| one.kind == other.kind && one.subject == other.subject);
    problems
}

/// Builds a problem. The texts can quote images and other nodes, so control characters are escaped.
fn problem(kind: ProblemKind, subject: &str, summary: &str, cause: &str, fix: Fix) -> Problem {
    Problem {
        kind,
        subject: escape::line(subject),
        summary: escape::line(summary),
        cause: escape::short_line(cause, CAUSE_BYTES_MAX),
        advice: fix.advice,
        command: escape::line(&fix.command),
        effects: Vec::new(),
    }
}

/// Returns the nodes that report a symptom, each with its description.
fn reporters(views: &Views, symptom: Symptom) -> impl Iterator<Item = (&NodeId, &String)> {
    views.symptoms.iter().filter_map(move |(node, symptoms)| Some((node, symptoms.get(&symptom)?)))
}

/// Returns a running task of a service for which its own node reports a symptom, and the node's description.
fn task_with<'a>(
    views: &'a Views,
    service: &Service,
    symptom: fn(TaskId) -> Symptom,
) -> Option<(&'a TaskView, &'a String)> {
    let mut running = views.tasks_of(&service.id).iter().filter(|task| task.report.state == TaskState::Running);
    running.find_map(|task| Some((task, views.symptoms.get(&task.node)?.get(&symptom(task.report.id))?)))
}

fn failing_receivers(views: &Views) -> impl Iterator<Item = Problem> {
    views.monitoring.receivers.iter().filter_map(|receiver| {
        let name = receiver.name.as_str();
        let cause = format!("cannot send alerts to {name}: {}", receivers::last_error(views, receiver)?);
        let fix = Fix::new("Check the receiver, and then send a test message:", format!("shoal alert test {name}"));
        Some(problem(ProblemKind::AlertsFailing, name, &format!("Receiver {name} gets no alerts"), &cause, fix))
    })
}

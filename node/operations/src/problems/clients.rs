//! Reports a service that fails its clients, and names the tasks that do.

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, TaskId, Views};

use super::slots::task_on_node;
use super::{Fix, problem, reporters};
use crate::describe::names::node_name;

/// The maximum number of tasks in one message.
const NAMED_MAX: usize = 3;

/// A task, with a description that completes a sentence which starts with its name.
struct Failing<'a> {
    task: &'a TaskView,
    description: &'a str,
}

/// Returns one problem at most, because a hanging task shows in its requests and in its sockets.
pub(super) fn of(views: &Views, service: &Service) -> Option<Problem> {
    failing_requests(views, service).or_else(|| failing_connections(views, service))
}

fn failing_requests(views: &Views, service: &Service) -> Option<Problem> {
    let name = service.spec.name.as_str();
    let failing = failing_tasks(views, service, Symptom::RequestsFail, |node, _| views.terminates_tls(node));
    let route = reporters(views, Symptom::RouteErrors(service.id)).find(|(node, _)| views.terminates_tls(node));

    let mut causes = Vec::new();
    let summary = if let Some((node, routes)) = route {
        let node = node_name(views, node);
        causes.push(format!("Many of the last requests for {routes} on {node} got status 5xx or no response."));
        format!("Many HTTPS requests to service {name} fail")
    } else {
        summary(views, service, &failing, "HTTPS requests")?
    };

    causes.extend(sentences(views, service, &failing));
    causes.push(format!("`shoal requests --errors {name}` shows the failed requests."));
    Some(problem(ProblemKind::RouteFailing, name, &summary, &causes.join(" "), fix(service, &failing)))
}

fn failing_connections(views: &Views, service: &Service) -> Option<Problem> {
    let failing = failing_tasks(views, service, Symptom::ConnectionsFail, |node, task| *node == task.node);
    let summary = summary(views, service, &failing, "clients")?;
    let cause = sentences(views, service, &failing).join(" ");
    Some(problem(ProblemKind::PortNotListening, service.spec.name.as_str(), &summary, &cause, fix(service, &failing)))
}

/// Returns the running tasks with a symptom. A node is believed only if it `can_observe` that symptom of the task.
fn failing_tasks<'a>(
    views: &'a Views,
    service: &Service,
    symptom: fn(TaskId) -> Symptom,
    can_observe: impl Fn(&NodeId, &TaskView) -> bool,
) -> Vec<Failing<'a>> {
    let mut failing = Vec::new();
    for task in views.tasks_of(&service.id) {
        if task.reachable
            && task.report.state == TaskState::Running
            && let Some((_, description)) =
                reporters(views, symptom(task.report.id)).find(|(node, _)| can_observe(node, task))
        {
            failing.push(Failing { task, description });
        }
    }
    failing
}

fn summary(views: &Views, service: &Service, failing: &[Failing<'_>], victims: &str) -> Option<String> {
    match failing {
        [] => None,
        [only] => Some(format!("Task {} fails its {victims}", task_on_node(views, service, only.task))),
        _ => Some(format!("{} tasks of service {} fail their {victims}", failing.len(), service.spec.name)),
    }
}

fn sentences(views: &Views, service: &Service, failing: &[Failing<'_>]) -> Vec<String> {
    let mut sentences = Vec::new();
    for Failing { task, description } in failing.iter().take(NAMED_MAX) {
        sentences.push(format!("{} {description}.", task_on_node(views, service, task)));
    }
    if failing.len() > NAMED_MAX {
        sentences.push(format!("{} tasks fail in all.", failing.len()));
    }
    sentences
}

fn fix(service: &Service, failing: &[Failing<'_>]) -> Fix {
    match failing {
        [only] => {
            Fix::new("Read the output of the task:", format!("shoal service logs --tail 50 {}", only.task.report.id))
        }
        _ => Fix::read_logs(service),
    }
}

#[cfg(test)]
mod tests {
    use shoal_engine::testing::cluster::node;

    use super::*;

    /// Returns the problem of `web` if a node reports a symptom of the running task on the first node.
    fn reported_by(reporter: NodeId, symptom: fn(TaskId) -> Symptom) -> Option<Problem> {
        let mut views = shoal_engine::testing::views();
        let mut running = views.tasks.iter().filter(|task| task.report.state == TaskState::Running);
        let task = running.find(|task| task.node == node(1)).unwrap().report.id;

        views.symptoms.insert(reporter, [(symptom(task), "hangs".to_owned())].into());
        of(&views, &views.services[1])
    }

    #[test]
    fn problem_names_the_task_and_its_node() {
        let problem = reported_by(node(1), Symptom::ConnectionsFail).unwrap();
        assert_eq!(problem.summary, "Task web.1 on node-a fails its clients");
        assert_eq!(problem.cause, "web.1 on node-a hangs.");
    }

    #[test]
    fn node_cannot_accuse_a_task_that_it_does_not_observe() {
        assert_eq!(reported_by(node(2), Symptom::ConnectionsFail), None);
        assert_eq!(reported_by(node(9), Symptom::RequestsFail), None);
    }
}

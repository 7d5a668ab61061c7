//! Reports a service that fails its clients, and names the tasks that do.

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::Views;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;

use super::slots::task_on_node;
use super::{Fix, problem, reporters};

/// The maximum number of tasks in one message.
const NAMED_MAX: usize = 3;

/// A task, with a description that completes a sentence which starts with its name.
pub(super) struct Failing<'a> {
    pub(super) task: &'a TaskView,
    description: &'a str,
}

/// Leaves out the tasks whose failures another problem explains.
pub(super) fn failing_requests(
    views: &Views,
    service: &Service,
    is_explained: impl Fn(&TaskView) -> bool,
) -> Option<Problem> {
    let name = service.spec.name.as_str();
    let mut failing = failing_tasks(views, service, fails_requests);
    failing.retain(|failing| !is_explained(failing.task));
    let route = reporters(views, Symptom::RouteErrors(service.id)).find(|(node, _)| views.terminates_tls(node));

    let mut causes = Vec::from_iter(route.map(|(_, text)| text.clone()));
    causes.extend(sentences(views, service, &failing));
    let summary = match summary(views, service, &failing, "HTTPS requests") {
        _ if route.is_some() && is_route_down(views, service) => {
            format!("Nearly all HTTPS requests to service {name} fail")
        }
        None if route.is_some() => format!("Many HTTPS requests to service {name} fail"),
        of_tasks => of_tasks?,
    };

    let advice = format!("`shoal requests --errors {name}` lists the failed requests. Read the logs:");
    let fix = Fix { advice, ..fix(service, &failing) };
    Some(problem(ProblemKind::RouteFailing, name, &summary, &causes.join(" "), fix))
}

pub(super) fn is_route_down(views: &Views, service: &Service) -> bool {
    reporters(views, Symptom::RouteDown(service.id)).any(|(node, _)| views.terminates_tls(node))
}

pub(super) fn failing_connections(views: &Views, service: &Service) -> Option<Problem> {
    let failing = failing_tasks(views, service, fails_connections);
    let summary = summary(views, service, &failing, "clients")?;
    let cause = sentences(views, service, &failing).join(" ");
    Some(problem(ProblemKind::PortNotListening, service.spec.name.as_str(), &summary, &cause, fix(service, &failing)))
}

/// Describes how a running task fails its clients, in a sentence without its subject.
pub fn failure_of_task<'a>(views: &'a Views, task: &TaskView) -> Option<&'a String> {
    if !is_running(task) {
        return None;
    }
    fails_requests(views, task).or_else(|| fails_connections(views, task))
}

fn is_running(task: &TaskView) -> bool {
    task.reachable && task.report.state == TaskState::Running
}

pub(super) fn fails_requests<'a>(views: &'a Views, task: &TaskView) -> Option<&'a String> {
    let mut reports = reporters(views, Symptom::RequestsFail(task.report.id));
    reports.find(|(node, _)| views.terminates_tls(node)).map(|(_, description)| description)
}

fn fails_connections<'a>(views: &'a Views, task: &TaskView) -> Option<&'a String> {
    views.symptoms.get(&task.node)?.get(&Symptom::ConnectionsFail(task.report.id))
}

pub(super) fn failing_tasks<'a>(
    views: &'a Views,
    service: &Service,
    failure: fn(&'a Views, &TaskView) -> Option<&'a String>,
) -> Vec<Failing<'a>> {
    let running = views.tasks_of(&service.id).iter().filter(|task| is_running(task));
    running.filter_map(|task| Some(Failing { task, description: failure(views, task)? })).collect()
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
    use shoal_cluster::{NodeId, TaskId};
    use shoal_engine::testing::cluster::node;

    use super::*;

    /// Returns the problem of `web` if a node reports a symptom of the running task on the first node.
    fn reported_by(reporter: NodeId, symptom: fn(TaskId) -> Symptom) -> Option<Problem> {
        let mut views = shoal_engine::testing::views();
        let mut running = views.tasks.iter().filter(|task| task.report.state == TaskState::Running);
        let task = running.find(|task| task.node == node(1)).unwrap().report.id;

        views.symptoms.insert(reporter, [(symptom(task), "hangs".to_owned())].into());
        let web = &views.services[1];
        failing_requests(&views, web, |_| false).or_else(|| failing_connections(&views, web))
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

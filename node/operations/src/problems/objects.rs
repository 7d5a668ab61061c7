//! Finds the services that refer to a removed object, or whose tasks have outdated contents of a secret or config.

use std::collections::BTreeSet;

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::Views;
use shoal_cluster::intent::model::canary::Phase;
use shoal_cluster::intent::model::object::{BUILT_IN, DataKind, ObjectName};
use shoal_cluster::intent::model::service::{Service, TaskSpec};
use shoal_cluster::intent::model::update::Verdict;
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::reports::task::TaskState;

use super::{Fix, problem, slots, task_with};

pub(super) fn of(views: &Views, service: &Service) -> impl Iterator<Item = Problem> {
    let missing = missing_file(views, service).or_else(|| missing_network(views, service));
    missing.into_iter().chain(outdated_secrets(views, service)).chain(failed_reload(views, service))
}

fn failed_reload(views: &Views, service: &Service) -> Option<Problem> {
    let (task, error) = task_with(views, service, Symptom::ReloadFailed)?;
    let name = service.spec.name.as_str();

    let summary = format!("Service {name} cannot reload its files");
    let cause = format!("{} still uses the earlier contents: {error}", slots::task_on_node(views, service, task));
    // A new task would fail on the same contents, so replacing the task is no safe advice.
    let advice = "Correct the secret or config, and update it again. List the files of the service:";
    let fix = Fix::new(advice, format!("shoal service inspect {name}"));
    Some(problem(ProblemKind::ReloadFailed, name, &summary, &cause, fix))
}

fn missing_file(views: &Views, service: &Service) -> Option<Problem> {
    let task = &service.spec.task;
    // The contents of an object that is listed are still on their way.
    let file = task.container.files.iter().find(|file| {
        !views.encrypted.has_mounted(task, &file.id) && !views.data(file.kind).values().any(|data| data.id == file.id)
    })?;

    let name = service.spec.name.as_str();
    let word = file.kind.word();
    let object = &file.name;
    let summary = format!("Service {name} uses {word} {object}, which was removed");
    let cause = "It was removed on a manager that did not know the service. New tasks cannot start.";

    let source = if file.target == object.as_str() {
        object.to_string()
    } else {
        super::quoted(&format!("source={object},target={}", file.target))
    };
    let update = format!("shoal service update --{word}-rm {object} --{word}-add {source} {name}");
    let fix = if views.data(file.kind).contains_key(object) {
        Fix::new(format!("Give the service the new {word} with that name:"), update)
    } else {
        Fix::new(format!("Create the {word} again:"), format!("shoal {word} create {object} FILE && {update}"))
    };
    Some(problem(ProblemKind::ObjectMissing, name, &summary, cause, fix))
}

fn missing_network(views: &Views, service: &Service) -> Option<Problem> {
    let spec = &service.spec;
    let mut networks = spec.networks.iter().map(|attachment| &attachment.network);
    let network = networks.find(|network| network.as_str() != BUILT_IN && !views.networks.contains_key(network))?;

    let name = service.spec.name.as_str();
    let summary = format!("Service {name} uses network {network}, which was removed");
    let cause = "It was removed on a manager that did not know the service.";
    let fix =
        Fix::new("Create the network again, with its earlier options:", format!("shoal network create {network}"));
    Some(problem(ProblemKind::ObjectMissing, name, &summary, cause, fix))
}

/// Configs are left out, because returning to an earlier config is an ordinary rollback and leaks nothing.
fn outdated_secrets(views: &Views, service: &Service) -> Option<Problem> {
    let name = service.spec.name.as_str();
    let verdict = views.verdict(&service.id);

    // No update that is under way helps if new tasks would get the replaced contents too.
    let unwanted = replaced_secrets(views, &service.spec.task);
    if unwanted.is_empty() && (service.spec.mode.is_job() || is_progressing(views, service)) {
        return None;
    }

    let mut secrets = BTreeSet::new();
    let mut count = 0;
    for task in views.tasks_of(&service.id) {
        if !task.reachable || task.report.state != TaskState::Running {
            continue;
        }

        // Tasks that reload their files have one revision for all contents, and follow the wanted spec.
        let spec = service.spec_of(task.report.revision);
        let replaced = spec.map_or_default(|spec| replaced_secrets(views, &spec.task));
        count += usize::from(!replaced.is_empty());
        secrets.extend(replaced);
    }

    let first = unwanted.first().or(secrets.first()).filter(|_| count > 0)?;
    let (cause, fix) = if !unwanted.is_empty() {
        let advice = "Give all services the current contents again:";
        let cause = "The service was rolled back, or was written on a manager that had missed the new contents.";
        (cause, Fix::new(advice, format!("shoal secret update {first} FILE")))
    } else if views.undecided_canary(&service.id).is_some() {
        let fix = Fix::new("Update the other tasks:", format!("shoal service promote {name}"));
        ("The update waits for the promotion of its canary.", fix)
    } else if matches!(verdict, Verdict::Paused | Verdict::RollbackPaused) {
        let fix = Fix::new("Fix the cause, and then resume:", format!("shoal service update {name}"));
        ("The update that replaces these tasks is paused.", fix)
    } else {
        let fix = Fix::new("Find out why the tasks are not replaced:", format!("shoal service ps --no-trunc {name}"));
        ("The update has ended, but some earlier tasks still run.", fix)
    };

    let names: Vec<&str> = secrets.iter().map(|secret| secret.as_str()).collect();
    let summary = format!("Service {name} runs {count} task(s) with replaced contents of secret {}", names.join(", "));
    Some(problem(ProblemKind::SecretOutdated, name, &summary, cause, fix))
}

/// Returns `true` during a rollout that continues without an operator.
fn is_progressing(views: &Views, service: &Service) -> bool {
    let needs_operator = views.undecided_canary(&service.id).is_some_and(|canary| match canary.phase {
        Phase::Holding { .. } => canary.policy.hold_ms.is_none(),
        Phase::Inconclusive { .. } => true,
        Phase::Starting | Phase::Promoted | Phase::Rejected(_) => false,
    });
    views.outcome(&service.id).is_moving() && !needs_operator
}

fn replaced_secrets<'a>(views: &Views, task: &'a TaskSpec) -> BTreeSet<&'a ObjectName> {
    let outdated = views.encrypted.outdated(task).into_iter();
    outdated.filter(|file| file.kind == DataKind::Secret).map(|file| &file.name).collect()
}

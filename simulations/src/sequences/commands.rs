//! The steps that an operator types. Each prints its command line, sends it, and tells the model.

use shoal_cluster::intent::model::canary::CANARY_LABEL;
use shoal_cluster::intent::model::deployment::STACK_LABEL;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::object::DataKind;
use shoal_cluster::plan::forecast::Change;
use shoal_cluster::{Command, CommandError};

use super::console::{config_file, secret_file};
use super::machines::{NOTICE_US, Power};
use super::nodes::Nodes;
use super::requests::{Cause, History, Settings};
use super::rules;
use super::scenario::Scenario;
use super::sequence::Kind;
use super::shop::Service::{self, Web};
use super::shop::{CONSTRAINT_WITH_TYPO, Release, STACK};
use crate::workload::Flaw;

/// The number of tasks in a canary.
const CANARY: u32 = 2;

pub(super) static COMMANDS: [Kind; 23] = [
    Kind::command("deploy", can_deploy, |it, _| deploy(it, None, false)).basic(),
    Kind::command("deploy-crashing", can_deploy, |it, _| deploy(it, Some(Flaw::Exit), false)),
    Kind::command("deploy-flaky", can_deploy, |it, _| deploy(it, Some(Flaw::ExitOnce), false)),
    Kind::command("deploy-unhealthy", can_deploy, |it, _| deploy(it, Some(Flaw::Health), false)),
    Kind::command("deploy-typo", can_deploy, |it, _| deploy(it, None, true)),
    Kind::command("deploy-again", can_deploy_again, deploy_again),
    Kind::command("update", |_, _| true, |it, _| update_image(it, false)),
    Kind::command("canary", can_start_canary, |it, _| update_image(it, true)),
    Kind::command("promote", |it, _| web(it).is_canary_waiting, promote),
    Kind::command("rollback", |it, _| it.requests().services.values().any(|it| it.previous.is_some()), roll_back),
    Kind::command("rollback-to-first", can_roll_back_to_first, roll_back_to_first),
    Kind::command("stack-rollback", |it, _| it.requests().has_deployments(), roll_back_stack),
    Kind::command("scale-up", |it, _| web(it).current.replicas < 5, |it, _| scale(it, web(it).current.replicas + 2)),
    Kind::command("scale-down", |it, _| web(it).current.replicas > 2, |it, _| scale(it, 2)),
    Kind::command("scale-to-0", can_scale_to_0, |it, _| scale(it, 0)),
    Kind::command("replace-config", |_, _| true, |it, _| replace_file(it, DataKind::Config)),
    Kind::command("replace-secret", |_, _| true, |it, _| replace_file(it, DataKind::Secret)),
    Kind::command("remove-secret", can_remove_secret, remove_secret),
    Kind::command("recreate", |it, _| !it.requests().has_strangers(), recreate),
    Kind::command("drain", |it, node| (reached(it) - it.requests().drained).includes(node), drain).on_one().basic(),
    Kind::command("activate", |it, node| it.requests().drained.includes(node), activate).on_one().basic(),
    Kind::command("failover", can_fail_over, fail_over).basic(),
    Kind::command("remove-node", can_remove_node, remove_node).on_one().basic(),
];

fn web(scenario: &Scenario) -> &History {
    scenario.requests().of(Web)
}

fn reached(scenario: &Scenario) -> Nodes {
    scenario.model.machines.side(scenario.at())
}

fn next_release(scenario: &Scenario, flaw: Option<Flaw>) -> Release {
    Release { number: scenario.requests().newest.release.number + 1, flaw }
}

/// A service outside the stack has taken a name that the stack file needs.
fn can_deploy(scenario: &Scenario, _: Nodes) -> bool {
    !scenario.requests().has_strangers()
}

fn deploy(scenario: &mut Scenario, flaw: Option<Flaw>, has_typo: bool) {
    let release = next_release(scenario, flaw);
    let constraint = if has_typo { format!(" CONSTRAINT={CONSTRAINT_WITH_TYPO}") } else { String::new() };
    scenario.type_line(&format!("RELEASE={release}{constraint} shoal stack deploy --detach -c shop.yml {STACK}"));

    scenario.deploy(release.number.into(), &Service::SERVERS, release, has_typo);
    scenario.request(|requests| {
        requests.newest.release = release;
        requests.deploy(release, has_typo);
    });
}

fn can_deploy_again(scenario: &Scenario, nodes: Nodes) -> bool {
    let db = scenario.requests().of(Service::Db);
    let is_paused = db.cause == Cause::Update && db.current.contents.release.flaw == Some(Flaw::Exit);
    scenario.is_quiet && is_paused && can_deploy(scenario, nodes)
}

/// Retries the updates that a crashing release has paused. The operator asks for nothing new, so the model stays as it
/// is, and a stack rollback must undo both attempts.
fn deploy_again(scenario: &mut Scenario, _: Nodes) {
    let release = scenario.requests().of(Service::Db).current.contents.release;
    scenario.type_line(&format!("RELEASE={release} shoal stack deploy --detach -c shop.yml {STACK}"));

    let paused = [Service::Db, Service::Queue, Service::Wiki, Service::Writer, Service::Uploads, Service::Ledger];
    scenario.deploy(u64::MAX - u64::from(release.number), &paused, release, false);
}

/// Whether a first version that has only just started counts as working depends on which reports have arrived.
fn can_start_canary(scenario: &Scenario, _: Nodes) -> bool {
    web(scenario).current.replicas > 1 && web(scenario).has_base
}

fn update_image(scenario: &mut Scenario, has_canary: bool) {
    let release = next_release(scenario, None);
    let image = Web.image(release);
    let tasks = if has_canary { CANARY } else { 0 };
    scenario.type_line(&format!("shoal service update --detach --image {image} --canary {tasks} {}", Web.name()));

    scenario.update(Web, |spec| {
        spec.task.image.reference = image;
        spec.labels.remove(CANARY_LABEL);
        spec.labels.extend(has_canary.then(|| (CANARY_LABEL.to_owned(), tasks.to_string())));
    });
    scenario.request(|requests| {
        requests.newest.release = release;
        let history = requests.history(Web);
        let mut settings = history.current;
        settings.contents.release = release;
        history.update(Settings { has_canary, ..settings });
    });
}

fn promote(scenario: &mut Scenario, _: Nodes) {
    scenario.type_line(&format!("shoal service promote --detach {}", Web.name()));
    let id = scenario.inspect(Web).id;
    scenario.send(Command::PromoteCanary(id));
    scenario.request(|requests| requests.history(Web).is_canary_waiting = false);
}

/// Undoes the last change of each service, or rejects its canary.
fn roll_back(scenario: &mut Scenario, _: Nodes) {
    let mut targets = Vec::new();
    for (service, history) in &scenario.requests().services {
        targets.extend(history.rollback_target().map(|target| (*service, target)));
    }

    let names: Vec<&str> = targets.iter().map(|(service, _)| service.name()).collect();
    scenario.type_line(&format!("for name in {}; do shoal service rollback --detach $name; done", names.join(" ")));
    roll_back_services(scenario, &targets, None);
}

fn can_roll_back_to_first(scenario: &Scenario, _: Nodes) -> bool {
    let history = web(scenario);
    let is_further_back = |first: Settings| Some(first) != history.previous;
    history
        .first
        .is_some_and(|first| is_further_back(first) && !first.contents.differs_only_in_secret(history.current.contents))
}

fn roll_back_to_first(scenario: &mut Scenario, _: Nodes) {
    scenario.type_line(&format!("shoal service rollback --detach --to 1 {}", Web.name()));
    let first = web(scenario).first.expect("version 1 is in the history");
    roll_back_services(scenario, &[(Web, first)], Some(1));
}

fn roll_back_services(scenario: &mut Scenario, targets: &[(Service, Settings)], version: Option<u64>) {
    scenario.model.is_rolling_back = true;
    let removed_secret = scenario.requests().removed_secret;
    let mut accepted = Vec::new();
    for (service, target) in targets {
        let result = scenario.roll_back(*service, version);
        let may_refuse = *service == Web && target.contents.secret <= removed_secret;
        if is_accepted(scenario, result, may_refuse) {
            scenario.model.reset_progress(*service);
            accepted.push((*service, *target));
        }
    }

    scenario.request(|requests| {
        for (service, target) in accepted {
            requests.history(service).roll_back(target, removed_secret);
        }
    });
}

fn roll_back_stack(scenario: &mut Scenario, _: Nodes) {
    scenario.type_line(&format!("shoal stack rollback --detach {STACK}"));
    scenario.model.is_rolling_back = true;
    let recorded = scenario.recorded_releases();
    let result = scenario.roll_back_stack();
    if is_accepted(scenario, result, scenario.requests().has_changed_since_deployment()) {
        scenario.model.progress.clear();
        // Whether a release had already failed when the next one began depends on the timing.
        let continued = recorded.saturating_sub(scenario.recorded_releases() + 1);
        scenario.request(|requests| requests.roll_back_stack(continued));
    }
}

fn is_accepted(scenario: &mut Scenario, result: Result<(), CommandError>, may_refuse: bool) -> bool {
    let is_accepted = result.is_ok();
    if !may_refuse {
        scenario.expect_success(result);
    }
    is_accepted
}

/// Whether a canary without tasks keeps waiting depends on how far it had come.
fn can_scale_to_0(scenario: &Scenario, _: Nodes) -> bool {
    web(scenario).current.replicas > 0 && !web(scenario).is_canary_waiting
}

fn scale(scenario: &mut Scenario, replicas: u32) {
    scenario.type_line(&format!("shoal service scale --detach {}={replicas}", Web.name()));
    if web(scenario).is_canary_waiting {
        // One task keeps the old release, so the last slot may have to go back to it.
        scenario.model.progress.remove(&(Web, replicas));
    }
    scenario.update(Web, |spec| spec.replicas = replicas);
    scenario.request(|requests| {
        let history = requests.history(Web);
        history.update(Settings { replicas, ..history.current });
    });
}

fn replace_file(scenario: &mut Scenario, kind: DataKind) {
    let file = if kind == DataKind::Secret { secret_file(scenario.secret_in_file) } else { config_file() };
    let mut newest = scenario.requests().newest;
    let number = *newest.file(kind) + 1;
    scenario.type_line(&format!("printf {number} | shoal {} update --detach {} -", kind.word(), file.name));

    scenario.replace_file(&file, number);
    request_file(scenario, kind, number, web(scenario).current.has_canary);
}

fn request_file(scenario: &mut Scenario, kind: DataKind, number: u32, has_canary: bool) {
    scenario.request(|requests| {
        *requests.newest.file(kind) = number;
        let history = requests.history(Web);
        let mut settings = history.current;
        *settings.contents.file(kind) = number;
        history.update(Settings { has_canary, ..settings });
    });
}

/// A secret stays in use until an update away from it has completed.
fn can_remove_secret(scenario: &Scenario, _: Nodes) -> bool {
    scenario.is_quiet && rules::has_completed(&scenario.model, reached(scenario), Web)
}

/// Replaces a leaked secret as in Swarm, with a new secret and an update, and removes the old secret.
fn remove_secret(scenario: &mut Scenario, _: Nodes) {
    let old = secret_file(scenario.secret_in_file);
    let number = scenario.requests().newest.secret + 1;
    let new = secret_file(number);
    scenario.type_line(&format!("printf {number} | shoal secret create {} -; export PASSWORD={0}", new.name));
    scenario.create_file(&new, number);
    scenario.secret_in_file = number;

    let options = format!("--canary 0 --secret-rm {} --secret-add source={},target=password", old.name, new.name);
    scenario.type_line(&format!("shoal service update {options} {}", Web.name()));
    scenario.update(Web, |spec| {
        spec.labels.remove(CANARY_LABEL);
        spec.task.container.files = vec![new, config_file()];
    });
    request_file(scenario, DataKind::Secret, number, false);
    scenario.settle();

    scenario.type_line(&format!("shoal secret rm {}", old.name));
    scenario.send(Command::RemoveData { kind: DataKind::Secret, id: old.id });
    scenario.request(|requests| requests.removed_secret = number - 1);
    scenario.model.begin_step();
}

/// Removes services, and creates them again at once, with a new release and outside the stack.
///
/// The queue is not among them, because a new service starts with empty anonymous volumes on purpose.
fn recreate(scenario: &mut Scenario, _: Nodes) {
    let release = next_release(scenario, None);
    let services = [Web, Service::Db, Service::Wiki, Service::Writer];
    for service in services {
        let name = service.name();
        let image = service.image(release);
        scenario.type_line(&format!("shoal service rm {name}"));
        scenario.type_line(&format!("shoal service create --detach --name {name} OPTIONS_OF_THE_STACK_FILE {image}"));

        let id = scenario.inspect(service).id;
        let mut spec = scenario.spec_in_file(service, release, false);
        spec.labels.remove(STACK_LABEL);
        scenario.send(Command::RemoveService(id));
        scenario.send(Command::CreateService(spec));
        scenario.model.reset_progress(service);
    }

    scenario.request(|requests| {
        requests.newest.release = release;
        for service in services {
            *requests.history(service) = History::new(requests.in_file(service, release, false));
        }
    });
}

fn drain(scenario: &mut Scenario, node: Nodes) {
    scenario.ask_plan("--drain", node, Change::Drain);
    scenario.type_line(&format!("shoal node update --availability drain {node}"));
    scenario.model.begin_event();
    scenario.set_availability(node, Availability::Drain);
    scenario.request(|requests| requests.drained = requests.drained | node);
}

fn activate(scenario: &mut Scenario, node: Nodes) {
    scenario.type_line(&format!("shoal node update --availability active {node}"));
    scenario.model.begin_event();
    scenario.set_availability(node, Availability::Active);
    scenario.request(|requests| requests.drained = requests.drained - node);
}

/// The operator confirms only what is true, and only after the manager has noticed it.
fn can_fail_over(scenario: &Scenario, _: Nodes) -> bool {
    let machines = &scenario.model.machines;
    let missing = machines.missing(scenario.at());
    !missing.is_empty()
        && machines.with_power(Power::Off).includes(missing)
        && scenario.model.now_us >= machines.changed_us + NOTICE_US
        && !machines.is_confirmed_recently(scenario.at())
}

fn fail_over(scenario: &mut Scenario, _: Nodes) {
    scenario.type_line("shoal failover now");
    scenario.model.begin_event();
    scenario.send(Command::TakeOver);
    scenario.model.machines.confirm(scenario.at());
}

fn can_remove_node(scenario: &Scenario, node: Nodes) -> bool {
    let machines = &scenario.model.machines;
    (machines.members(scenario.at()) & machines.with_power(Power::Off)).includes(node)
}

fn remove_node(scenario: &mut Scenario, node: Nodes) {
    scenario.type_line(&format!("shoal node rm --force {node}"));
    scenario.model.begin_event();
    for node in node.iter() {
        scenario.send(Command::RemoveNode { node: scenario.world.nodes[node].id, force: true });
    }
    scenario.request(|requests| requests.removed = requests.removed | node);
}

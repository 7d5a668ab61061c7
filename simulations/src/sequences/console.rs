//! Does what the client and the daemon's API do for the operator: it turns requests into commands for a core, and
//! reads what `inspect`, `plan` and `backup run` would print.

use std::collections::BTreeMap;

use shoal_cluster::intent::model::deployment::Deployment;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::object::{DataKind, ObjectName};
use shoal_cluster::intent::model::release::{ReleaseEvent, ReleasePlan};
use shoal_cluster::intent::model::service::file::FileMount;
use shoal_cluster::intent::model::service::{self, ServiceSpec};
use shoal_cluster::knowledge::Step;
use shoal_cluster::plan::forecast::{self, Change, Move};
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Cluster, Command, CommandError, NewObject, NodeId, ObjectId, Views};

use super::model::{Forecast, Readings};
use super::nodes::Nodes;
use super::requests::Requests;
use super::rules::Rule;
use super::scenario::Scenario;
use super::shop::{Release, STACK, Service};
use crate::daemon::Daemon;

pub(super) const CONFIG: &str = "site";

impl Scenario {
    /// Returns the first manager that answers. The operator types all commands there.
    pub(super) fn operator(&self) -> Option<usize> {
        let machines = &self.model.machines;
        (machines.responsive(self.model.now_us) & machines.managers()).iter().next()
    }

    pub(super) fn at(&self) -> usize {
        self.operator().expect("commands apply only while a manager answers")
    }

    /// Returns the requests that the operator's manager knows.
    pub(super) fn requests(&self) -> &Requests {
        self.model.machines.requests(self.at())
    }

    /// Tells the model about a command that was accepted.
    pub(super) fn request(&mut self, change: impl FnOnce(&mut Requests)) {
        self.model.machines.request(self.at(), self.model.now_us, change);
    }

    pub(super) fn type_line(&mut self, line: &str) {
        self.say(format!("node{}$ {line}", self.at()));
    }

    fn core(&self) -> &Cluster {
        self.world.nodes[self.at()].core().expect("the operator's manager answers")
    }

    pub(super) fn try_send(&mut self, command: Command) -> Result<(), CommandError> {
        self.world.command(self.at(), command).expect("the operator's manager answers").map(drop)
    }

    /// Sends a command that every manager must accept, by promise 1.
    pub(super) fn send(&mut self, command: Command) {
        let result = self.try_send(command);
        self.expect_success(result);
    }

    pub(super) fn expect_success(&mut self, result: Result<(), CommandError>) {
        if let Err(error) = result {
            self.model.report(Rule::CautionHasReason.broken("command", format!("the command fails: {error}")));
        }
    }

    pub(super) fn inspect(&mut self, service: Service) -> service::Service {
        self.world.inspect(self.at(), service.name()).expect("the service exists")
    }

    /// Does what `service update` does.
    pub(super) fn update(&mut self, service: Service, change: impl FnOnce(&mut ServiceSpec)) {
        let current = self.inspect(service);
        let mut spec = current.spec.clone();
        change(&mut spec);
        self.send(Command::UpdateService { id: current.id, version: current.index, spec });
    }

    /// Does what `service rollback` does.
    pub(super) fn roll_back(&mut self, service: Service, to: Option<u64>) -> Result<(), CommandError> {
        let current = self.inspect(service);
        self.try_send(Command::RollbackService { id: current.id, version: current.index, to })
    }

    /// Returns the spec of a service in the stack file.
    pub(super) fn spec_in_file(&self, service: Service, release: Release, has_typo: bool) -> ServiceSpec {
        let mut spec = service.spec(release, has_typo);
        if service == Service::Web {
            spec.task.container.files = vec![secret_file(self.secret_in_file), config_file()];
        }
        spec
    }

    /// Creates services of the first deployment.
    pub(super) fn create_in_stack(&mut self, services: &[Service]) {
        for service in services {
            let command = Command::CreateService(self.spec_in_file(*service, Release::FIRST, false));
            self.send_in_deployment(Release::FIRST.number.into(), command);
        }
    }

    /// Does what `stack deploy --detach` does.
    pub(super) fn deploy(&mut self, id: u64, services: &[Service], release: Release, has_typo: bool) {
        let changes = services.iter().map(|service| service.name().to_string()).collect();
        let plan = ReleasePlan { changes, ..ReleasePlan::default() };
        self.send_in_deployment(id, Command::RecordRelease(ReleaseEvent::Started(plan)));

        for &service in services {
            let current = self.inspect(service);
            let mut spec = self.spec_in_file(service, release, has_typo);
            spec.task.force_update = current.spec.task.force_update;
            self.send_in_deployment(id, Command::DeployService { id: current.id, version: current.index, spec });
        }
        self.send_in_deployment(id, Command::RecordRelease(ReleaseEvent::Written));
    }

    fn send_in_deployment(&mut self, id: u64, command: Command) {
        let deployment = Deployment { stack: name(STACK), id };
        self.send(Command::InDeployment { deployment, command: Box::new(command) });
    }

    /// Returns the number of releases that `stack rollback` can undo. A retry is not a release of its own.
    pub(super) fn recorded_releases(&mut self) -> usize {
        let positions = self.core().intent().deployments().positions(&name(STACK));
        positions.iter().filter(|position| u32::try_from(position.id).is_ok()).count()
    }

    /// Does what `stack rollback` does.
    pub(super) fn roll_back_stack(&mut self) -> Result<(), CommandError> {
        let stack = name(STACK);
        let last = self.core().intent().deployments().positions(&stack).pop_last();
        let id = last.expect("the stack was deployed").id;
        self.try_send(Command::RollbackStack(Deployment { stack, id }))
    }

    pub(super) fn create_files(&mut self) {
        self.create_file(&secret_file(1), 1);
        self.create_file(&config_file(), 1);
    }

    /// Creates a secret or config with the contents of this number.
    pub(super) fn create_file(&mut self, file: &FileMount, number: u32) {
        let new = NewObject { id: file.id, name: file.name.clone(), labels: BTreeMap::new() };
        self.file_numbers.insert(file.id, number);
        self.send(Command::CreateData { kind: file.kind, new, plain: plain(number), is_template: false });
    }

    pub(super) fn replace_file(&mut self, file: &FileMount, number: u32) {
        self.send(Command::UpdateData { kind: file.kind, id: file.id, plain: plain(number) });
        if let Some(content) = self.core().intent().encrypted().current(&file.id) {
            self.file_numbers.entry(content.parts).or_insert(number);
        }
    }

    pub(super) fn set_availability(&mut self, nodes: Nodes, availability: Availability) {
        for node in nodes.iter() {
            let answer = self.world.set_availability(self.at(), node, availability);
            self.expect_success(answer.expect("the operator's manager answers").map(drop));
        }
    }

    /// Runs `shoal plan` with an option for each of these nodes, if the operator can trust its answer.
    pub(super) fn ask_plan(&mut self, option: &str, nodes: Nodes, change: fn(NodeId) -> Change) {
        let Some(side) = self.operator().map(|at| self.model.machines.side(at)) else { return };
        if !self.is_quiet || !side.includes(nodes) {
            return;
        }

        let options: Vec<String> = nodes.iter().map(|node| format!("{option} node{node}")).collect();
        self.type_line(&format!("shoal plan {}", options.join(" ")));

        let changes: Vec<Change> = nodes.iter().map(|node| change(self.world.nodes[node].id)).collect();
        let views = self.views(self.at());
        let forecast = forecast::Forecast::of(views.inputs.as_ref().clone(), &changes);
        let before = views.with_lost_tasks(forecast.before.assignments(), &changes);
        let after = forecast.after.assignments();
        let mut slots = views.stopped_by_failures(&after, &changes);
        slots.extend(Move::between(&before, &after).iter().map(|moved| moved.slot));
        let slots = slots.iter().filter_map(|(id, slot)| {
            let name = views.service(id)?.spec.name.as_str();
            Some((Service::all().find(|service| service.name() == name)?, *slot))
        });
        let slots = slots.collect();
        self.model.forecast = Some(Forecast { slots, side });
    }

    fn views(&mut self, manager: usize) -> &Views {
        let Some(Daemon::Current(core)) = &mut self.world.nodes[manager].daemon else {
            panic!("node{manager} runs no daemon in a quiet cluster");
        };
        core.views()
    }

    pub(super) fn read(&mut self, manager: usize) -> Readings {
        let views = self.views(manager);
        let refusal = |step| views.knowledge.doubt(step).map(|doubt| doubt.to_string());
        let mut readings = Readings {
            backup_refusal: refusal(Step::Backup),
            clean_up_refusal: refusal(Step::Deletion),
            ..Readings::default()
        };

        for service in Service::SERVERS {
            let Some(stored) = views.services.named(service.name()) else { continue };
            if views.verdict(&stored.id).is_back() {
                readings.rolled_back.insert(service);
            }
            readings.backed_up.insert(service, Release::of(&views.saved_spec(stored).task));
        }
        readings
    }
}

/// Returns the secret that was created with the contents of this number.
pub(super) fn secret_file(number: u32) -> FileMount {
    file(DataKind::Secret, ObjectId(u128::from(number).to_le_bytes()), &format!("password-{number}"), "password")
}

pub(super) fn config_file() -> FileMount {
    file(DataKind::Config, ObjectId([u8::MAX; 16]), CONFIG, CONFIG)
}

fn file(kind: DataKind, id: ObjectId, object: &str, target: &str) -> FileMount {
    FileMount { kind, id, name: name(object), target: target.to_owned(), uid: 0, gid: 0, mode: 0o444 }
}

fn name(text: &str) -> ObjectName {
    ObjectName::new(text).expect("the name is valid")
}

fn plain(number: u32) -> Plain {
    Plain(number.to_string().into_bytes())
}

//! Prints how each node sees one service whenever that view changes, to help explain a failed run.
//!
//! The environment variable `SHOAL_TRACE_SERVICE` names the service. Printing does not affect the run.

use std::collections::BTreeMap;
use std::fmt::Debug;

use shoal_cluster::intent::model::service::Service;
use shoal_cluster::plan::rollout::{self, Goal};
use shoal_cluster::{Cluster, NodeId};

use super::World;
use crate::workload;

/// The traced service, and the last line that was printed about each node and topic.
#[derive(Clone, Debug)]
pub(super) struct Journal {
    service: String,
    printed: BTreeMap<(usize, &'static str), String>,
}

impl Journal {
    /// Returns `None` if no service is traced.
    pub(super) fn from_environment() -> Option<Self> {
        let service = std::env::var("SHOAL_TRACE_SERVICE").ok()?;
        Some(Self { service, printed: BTreeMap::new() })
    }
}

impl World {
    /// Prints what has changed on a node since the last call.
    pub(super) fn print_changes(&mut self, node: usize) {
        let Some(mut journal) = self.journal.take() else { return };

        for (topic, line) in self.describe(node, &journal.service) {
            if journal.printed.get(&(node, topic)) != Some(&line) {
                eprintln!("{:8.3} node {node} {topic}: {line}", self.at_us as f64 / 1e6);
                journal.printed.insert((node, topic), line);
            }
        }
        self.journal = Some(journal);
    }

    fn describe(&self, node: usize, name: &str) -> Vec<(&'static str, String)> {
        let machine = &self.nodes[node];
        let ours = machine.containers.iter().filter(|container| container.order.service_name.as_str() == name);
        let containers = ours.map(|container| (container.order.slot, short(container.order.revision), container.phase));
        let mut lines = vec![
            ("daemon", format!("run {}, released {}, healed {}", machine.run, machine.core().is_none(), self.healed)),
            ("containers", sorted(containers)),
        ];

        if let Some(core) = machine.core() {
            let up = core.membership().members().keys().filter(|id| core.membership().is_up(id));
            lines.push(("members", sorted(up.map(|id| self.number(id)))));

            lines.extend(self.describe_other_inputs(core));

            let service = core.intent().services().find(|service| service.spec.name.as_str() == name);
            lines.extend(service.into_iter().flat_map(|service| self.describe_service(core, service)));
        }
        lines
    }

    /// Describes the inputs of placement through which other services and nodes affect the traced service.
    fn describe_other_inputs(&self, core: &Cluster) -> [(&'static str, String); 3] {
        let inputs = core.plan().inputs();
        let name = |id| core.intent().service(id).map_or("", |service| service.spec.name.as_str());
        let pins = inputs.pinned.iter().map(|((id, slot), node)| (name(id), slot, self.number(node)));
        let avoided =
            inputs.services.iter().flat_map(|one| one.avoided.iter().map(|node| (name(&one.id), self.number(node))));
        let inactive = inputs.nodes.iter().filter(|node| !node.active).map(|node| self.number(&node.id));

        [("pins", sorted(pins)), ("avoided", sorted(avoided)), ("inactive", sorted(inactive))]
    }

    fn describe_service(&self, core: &Cluster, service: &Service) -> Vec<(&'static str, String)> {
        let verdict = core.intent().verdict(service);
        let goal = Goal::of(service, core.intent().outcome(service));
        let spec = &service.spec;
        let assigned = core.plan().assignments.slots(&service.id).map(|(slot, node)| (slot, self.number(&node)));

        let mut lines = vec![
            ("spec", format!("{:?}", (service.version, spec.mode, spec.replicas, &spec.labels, &spec.placement))),
            ("settings", format!("{:?}", (goal.config, spec.reserved))),
            ("verdict", format!("{verdict:?} of {:?}", service.rollout)),
            ("watermark", format!("{:?}", rollout::watermark(service, &goal, core.state()))),
            ("plan", format!("format {}, {}", core.plan().version, sorted(assigned))),
        ];
        for (topic, aim) in [("target", Some(goal.target)), ("base", goal.base)] {
            let describe = |aim: rollout::Aim<'_>| {
                let flawed = workload::is_flawed(core, aim.task);
                let volumes: Vec<_> = aim.task.container.mounts.iter().map(|mount| &mount.source).collect();
                format!("{}, flawed {flawed}, {:?}, {volumes:?}", short(aim.revision), aim.task.restart)
            };
            lines.push((topic, aim.map_or_else(|| "none".to_owned(), describe)));
        }

        if let Some(report) = core.reports().of(&core.membership().own().id) {
            let attempts = report.attempts_in(service.id, 0..=u32::MAX);
            let attempts = attempts.map(|((_, slot, revision), past)| (slot, short(*revision), past.ended, past.next));
            let failures = report.failures.iter().filter(|((id, _), _)| *id == service.id);
            let unable = report.start_failures.iter().filter(|((id, _), _)| *id == service.id);
            lines.push(("cannot start", sorted(unable.map(|((_, revision), failure)| (short(*revision), failure)))));
            lines.push(("attempts", sorted(attempts)));
            lines.push(("failures", sorted(failures.map(|(_, failures)| &failures.slots))));
        }

        let inputs = core.plan().inputs();
        let locations = inputs.locations.iter().filter(|location| location.slot.0 == service.id);
        lines.push(("locations", sorted(locations.map(|at| (at.slot.1, self.number(&at.node), at.phase)))));
        lines.push(("stability", sorted(inputs.stability.iter().map(|(id, state)| (self.number(id), state)))));
        lines
    }

    /// Returns the number of a node, or -1 if its machine has rejoined as another node.
    fn number(&self, id: &NodeId) -> i64 {
        self.nodes.iter().position(|node| node.id == *id).map_or(-1, |index| index as i64)
    }
}

/// Shortens a revision to its last digits.
fn short(revision: u64) -> u64 {
    revision % 10_000
}

fn sorted<T: Debug>(items: impl Iterator<Item = T>) -> String {
    let mut items: Vec<String> = items.map(|item| format!("{item:?}")).collect();
    items.sort();
    items.join(" ")
}

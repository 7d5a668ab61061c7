//! Plays the part of the daemons and their proxies in a rollout with a canary, and checks which slots are updated.

use shoal_cluster::intent::model::canary::{CANARY_LABEL, Comparison, ERROR_RATE_LABEL, HOLD_LABEL, Phase, Sample};
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::https::HTTPS_LABEL;
use shoal_cluster::membership::member::Role;
use shoal_cluster::plan::canary::Evidence;
use shoal_cluster::{Cluster, Command, ServiceId};

use super::Ending;
use crate::world::World;

/// The number of canaries. It is not a multiple of the parallelism.
const TASKS: u32 = 3;
const JUDGE_INTERVAL_US: u64 = 1_000_000;

pub(super) fn add_labels(spec: &mut ServiceSpec) {
    spec.labels.insert(CANARY_LABEL.to_owned(), TASKS.to_string());
    for (key, value) in [(HOLD_LABEL, "10s"), (ERROR_RATE_LABEL, "2%"), (HTTPS_LABEL, "web.example.com:80")] {
        spec.labels.insert(key.to_owned(), value.to_owned());
    }
}

/// Advances the world, and lets the first manager that is up judge the canary once per second.
pub(super) fn run_until(world: &mut World, id: ServiceId, ending: Ending, end_us: u64) {
    loop {
        let next_us = (world.at_us + 1).next_multiple_of(JUDGE_INTERVAL_US);
        world.run_until(next_us.min(end_us));
        if next_us > end_us {
            return;
        }

        let judgement = world.up().find_map(|(node, core)| Some((node, judgement(core, id, ending)?)));
        if let Some((node, command)) = judgement {
            world.command(node, command);
        }
    }
}

/// Returns the command of a node that is the first manager in its own view.
fn judgement(core: &Cluster, id: ServiceId, ending: Ending) -> Option<Command> {
    let members = core.membership().members().values();
    let managers = members.filter(|member| {
        member.state.is_up() && core.intent().role_log().manages(member.id, member.meta.role == Role::Manager)
    });
    if managers.min_by_key(|member| member.meta.name.as_str())?.id != core.membership().own().id {
        return None;
    }

    let service = core.intent().service(&id)?;
    let is_holding = core.intent().undecided_canary(service)?.phase != Phase::Starting;
    let old = Sample { requests: 1_000, errors: 100 };
    let new = if ending == Ending::Rejection && is_holding { Sample { errors: 900, ..old } } else { old };

    let evidence = Evidence { total: vec![Comparison { old, new }], recent: Vec::new() };
    Some(Command::JudgeCanary { service: id, rollout: service.rollout?.id, evidence })
}

/// Returns a violation if a node runs the new revision beyond the canaries without having stored a promotion.
pub(crate) fn violation(world: &World, node: usize, id: ServiceId) -> Option<String> {
    let intent = world.nodes[node].core()?.intent();
    let service = intent.service(&id).filter(|service| service.spec.labels.contains_key(CANARY_LABEL))?;
    if intent.ruling(service).is_some_and(|(ruling, _)| ruling.canary == Phase::Promoted) {
        return None;
    }

    // After a rejection, the service's own revision is the old one.
    let revision = service.failed_update().map_or(service.revision, |rejected| rejected.revision);
    let mut running = world.nodes[node].containers.running();
    let early = running.find(|order| order.revision == revision && order.slot > TASKS)?;
    Some(format!("slot {} runs the new revision before the promotion", early.slot))
}

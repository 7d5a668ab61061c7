//! Promise 4: while one host cannot start containers, tasks run on the other nodes and updates complete.

use shoal_cluster::intent::model::service::{ImageRef, Mode, ServiceSpec, TaskSpec};
use shoal_cluster::intent::model::update::Verdict;
use shoal_cluster::name::Name;
use shoal_cluster::{Command, Receipt, ServiceId};

use super::{CHECK_INTERVAL, micros, settle};
use crate::checkers::replicas;
use crate::report::Outcome;
use crate::world::World;

/// Breaks one host, updates a replicated and a global service, creates another service, and repairs the host.
pub(super) fn run(world: &mut World) -> Result<(), Outcome> {
    let Some(broken) = choose_host(world) else { return Ok(()) };
    let at = world.manager(broken + 1);
    let replicas = 1 + world.options.stream("broken replicas").below(4) as u32;

    let updated = [spec("updated", Mode::Replicated, replicas), spec("everywhere", Mode::Global, 1)];
    let ids = updated.into_iter().map(|spec| create(world, at, spec)).collect::<Result<Vec<_>, _>>()?;
    settle(world)?;

    world.nodes[broken].refuses_until_us = u64::MAX;
    for id in &ids {
        update(world, at, *id)?;
    }
    create(world, at, spec("created", Mode::Replicated, replicas))?;
    await_updates(world, at, broken, &ids)?;

    world.count("updates that completed beside a broken host");
    world.nodes[broken].refuses_until_us = 0;
    settle(world).map(drop)
}

/// Returns an active node, if the cluster has another active node.
fn choose_host(world: &World) -> Option<usize> {
    let (_, core) = world.up().next()?;
    let inputs = core.plan().inputs();
    let is_active = |index: &usize| inputs.nodes.iter().any(|node| node.id == world.nodes[*index].id && node.active);
    let active: Vec<usize> = (0..world.nodes.len()).filter(is_active).collect();

    (active.len() >= 2).then(|| active[world.options.stream("broken").below(active.len() as u64) as usize])
}

fn spec(name: &str, mode: Mode, replicas: u32) -> ServiceSpec {
    let image = ImageRef { reference: "whoami:latest".to_owned(), digest: None };
    let mut spec = ServiceSpec::new(Name::new(name).expect("the name is valid"), replicas, TaskSpec::new(image));
    spec.mode = mode;
    spec.update.monitor_ms = 300;
    spec
}

fn create(world: &mut World, at: usize, spec: ServiceSpec) -> Result<ServiceId, Outcome> {
    match world.command(at, Command::CreateService(spec)) {
        Some(Ok(Receipt::Service { id, .. })) => Ok(id),
        other => Err(Outcome::Failed(vec![format!("broken host: creating a service returned {other:?}")])),
    }
}

fn update(world: &mut World, at: usize, id: ServiceId) -> Result<(), Outcome> {
    let nodes = world.nodes.len() as u32;
    let service = world.core(at).and_then(|core| core.intent().service(&id).cloned());
    let answer = service.and_then(|mut service| {
        service.spec.task.env.push("UPDATED=1".to_owned());
        // A global update must end in time even if each node takes seconds to pull the image.
        service.spec.update.parallelism = nodes.div_ceil(4);
        world.command(at, Command::UpdateService { id, version: service.index, spec: service.spec })
    });

    match answer {
        Some(Ok(_)) => Ok(()),
        other => Err(Outcome::Failed(vec![format!("broken host: updating a service returned {other:?}")])),
    }
}

/// Waits until the updates have completed, all replicas run, and the broken node shows a condition.
fn await_updates(world: &mut World, at: usize, broken: usize, ids: &[ServiceId]) -> Result<(), Outcome> {
    let end = world.at_us + micros(world.options.liveness_max());
    loop {
        world.run_until(world.at_us + micros(CHECK_INTERVAL * world.options.pace));
        if !world.ledger.violations.is_empty() {
            return Err(Outcome::Failed(world.ledger.violations.clone()));
        }

        match check_updates(world, at, broken, ids).and_then(|()| replicas::check(world)) {
            Ok(()) => return Ok(()),
            Err(what) if world.at_us > end => return Err(Outcome::NoProgress(vec![format!("broken host: {what}")])),
            Err(_) => {}
        }
    }
}

fn check_updates(world: &World, at: usize, broken: usize, ids: &[ServiceId]) -> Result<(), String> {
    let core = world.nodes[at].core().ok_or("the manager is down")?;
    for service in ids.iter().filter_map(|id| core.intent().service(id)) {
        let verdict = core.intent().verdict(service);
        if verdict != Verdict::Completed {
            return Err(format!("the update of {} is {verdict:?} beside node {broken}", service.spec.name));
        }
    }

    let report = core.reports().of(&world.nodes[broken].id);
    if report.is_none_or(|report| report.all_conditions().is_empty()) {
        return Err(format!("node {broken} shows no condition"));
    }
    Ok(())
}

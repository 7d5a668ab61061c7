//! Incidents that happen during a rolling update.

use std::time::Duration;

use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::RestartCondition;
use shoal_cluster::intent::model::update::{FailureAction, UpdateOrder};

use super::site::Defect;
use super::{Harm, PAST_MS, Site, deploy, service};

const OLD: &str = "app:1";
const NEW: &str = "app:2";
const REPLICAS: u32 = 3;

/// Deploys the old release, and starts the update on the first machine. Returns after a random part of the update.
fn start_update(site: &mut Site, condition: RestartCondition) -> Result<(), Harm> {
    let mut web = service("web");
    web.replicas = REPLICAS;
    web.task.restart.condition = condition;
    web.update.failure_action = FailureAction::Rollback;
    web.update.monitor_ms = 15_000;
    if site.random.below(2) == 0 {
        web.update.order = UpdateOrder::StartFirst;
    }
    deploy(site, site.machines[0], &web)?;

    site.update(site.machines[0], "web", |spec| NEW.clone_into(&mut spec.task.image.reference))?;
    let delay = 1 + site.random.below(8);
    site.wait(delay)
}

fn any_machine(site: &mut Site) -> usize {
    site.machines[site.random.below(site.machines.len() as u64) as usize]
}

/// Makes a machine fail in a way that the seed chooses.
fn inject_fault(site: &mut Site) {
    let machine = any_machine(site);
    match site.random.below(4) {
        0 => site.world.unplug(machine),
        1 => site.world.kill(machine, Duration::from_secs(1 + site.random.below(20))),
        2 => site.world.network.split([machine].into()),
        _ => site.world.nodes[machine].clock.set(PAST_MS),
    }
}

fn expect_image(site: &Site, image: &str, replicas: u32) -> Result<(), Harm> {
    let running = site.model.running("web", replicas as usize)?;
    match running.iter().find(|(_, order)| order.spec.image.reference != image) {
        Some((_, order)) => Err(Harm::WrongRelease(order.spec.image.reference.clone())),
        None => Ok(()),
    }
}

/// The new release needs a database, which the cut-off machine cannot reach.
pub(super) fn cut_off_manager(site: &mut Site) -> Result<(), Harm> {
    start_update(site, RestartCondition::Any)?;
    let isolated = any_machine(site);
    site.world.network.split([isolated].into());
    site.wait(3)?;
    site.defect = Some(Defect { image: NEW, machine: Some(isolated), exit_code: 1 });
    site.wait(120)?;

    site.defect = None;
    site.recover()?;
    site.wait(60)?;
    expect_image(site, NEW, REPLICAS)
}

/// The new release exits with 0, like a server that puts itself in the background.
pub(super) fn stopped_server(site: &mut Site) -> Result<(), Harm> {
    site.defect = Some(Defect { image: NEW, machine: None, exit_code: 0 });
    start_update(site, RestartCondition::OnFailure)?;
    inject_fault(site);
    site.wait(60)?;
    site.recover()?;
    expect_image(site, OLD, REPLICAS)
}

/// One replica has no node until the others have run the new release for a while, and then fails on its machine.
pub(super) fn late_replica(site: &mut Site) -> Result<(), Harm> {
    let late = any_machine(site);
    site.set_availability(late, Availability::Drain)?;

    let mut web = service("web");
    web.replicas = site.machines.len() as u32;
    web.placement.replicas_per_node_max = 1;
    web.update.failure_action = FailureAction::Rollback;
    deploy(site, late, &web)?;
    site.update(late, "web", |spec| NEW.clone_into(&mut spec.task.image.reference))?;
    site.wait(40)?;

    site.defect = Some(Defect { image: NEW, machine: Some(late), exit_code: 1 });
    site.set_availability(late, Availability::Active)?;
    site.wait(30)?;
    site.defect = None;
    site.wait(70)?;
    expect_image(site, NEW, web.replicas)
}

/// The first version has never had a replica, so a failed update has nothing to return to.
pub(super) fn untried_first_version(site: &mut Site) -> Result<(), Harm> {
    let mut web = service("web");
    web.replicas = 0;
    web.update.failure_action = FailureAction::Rollback;
    deploy(site, site.machines[0], &web)?;

    site.defect = Some(Defect { image: NEW, machine: None, exit_code: 1 });
    site.update(site.machines[0], "web", |spec| {
        spec.replicas = 1;
        NEW.clone_into(&mut spec.task.image.reference);
    })?;
    site.wait(15)?;
    site.defect = None;
    site.wait(45)?;
    expect_image(site, NEW, 1)
}

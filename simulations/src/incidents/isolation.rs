//! Incidents in which a node does not reach the others.

use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::schedule::SCHEDULE_LABEL;
use shoal_cluster::intent::model::service::container::{Mount, VolumeName, VolumeOptions};
use shoal_cluster::intent::model::service::{REBALANCE_LABEL, RestartCondition, ServiceSpec};
use shoal_cluster::intent::model::verbatim::HEARTBEAT;
use shoal_cluster::{Command, TrustCommand};

use super::{Harm, Site, database, deploy, job, service};
use crate::step::Step;
use crate::workload::JOB;

/// Deploys services that do not run on `spared`, but could.
fn deploy_elsewhere(site: &mut Site, spared: usize, specs: &[ServiceSpec]) -> Result<(), Harm> {
    site.set_availability(spared, Availability::Drain)?;
    site.wait(2)?;
    for spec in specs {
        let mut spec = spec.clone();
        spec.labels.insert(REBALANCE_LABEL.to_owned(), "off".to_owned());
        deploy(site, spared, &spec)?;
    }
    site.set_availability(spared, Availability::Active)?;
    site.wait(10)
}

fn share_writer() -> ServiceSpec {
    let name = VolumeName::new("share").expect("the name is valid");
    let options = VolumeOptions { kind: "nfs".to_owned(), device: ":/data".to_owned(), options: String::new() };
    let mut spec = service("writer");
    spec.task.container.volume_options.insert(name.clone(), options);
    spec.task.container.mounts.push(Mount::volume(name));
    spec
}

pub(super) fn late_link(site: &mut Site) -> Result<(), Harm> {
    let stale = site.machines[0];
    let operator = site.machines[1];
    deploy_elsewhere(site, stale, &[service("mailer"), service("billing")])?;
    site.world.unplug(stale);
    site.wait(15)?;

    let id = site.inspect(operator, "mailer")?.id;
    site.command(operator, Command::RemoveService(id))?;
    site.update(operator, "billing", |spec| spec.task.force_update += 1)?;
    site.wait(20)?;

    site.model.expects_no_start = true;
    site.world.network.split([stale].into());
    site.world.boot(stale);
    let delay = 15 + site.random.below(200);
    site.wait(delay)?;
    site.recover()
}

pub(super) fn lost_link(site: &mut Site) -> Result<(), Harm> {
    let isolated = site.machines[0];
    deploy_elsewhere(site, isolated, &[service("billing")])?;

    site.model.expects_no_start = true;
    site.world.set_link_down(isolated, true);
    site.wait(60)?;
    site.world.set_link_down(isolated, false);
    site.wait(30)
}

pub(super) fn isolated_worker(site: &mut Site) -> Result<(), Harm> {
    let worker = site.machines[0];
    deploy_elsewhere(site, worker, &[service("billing")])?;
    site.command(site.machines[1], Command::Trust(TrustCommand::Demote(site.world.nodes[worker].id)))?;
    site.wait(10)?;

    site.model.expects_no_start = true;
    site.world.network.split([worker].into());
    site.wait(90)?;
    site.recover()
}

pub(super) fn isolated_manager(site: &mut Site) -> Result<(), Harm> {
    let isolated = site.machines[0];
    let mut tick = job(site, "tick");
    tick.labels.insert(SCHEDULE_LABEL.to_owned(), "* * * * *".to_owned());
    let specs = [share_writer(), job(site, "migration"), tick];
    let chosen = site.random.below(3) as usize;
    deploy_elsewhere(site, isolated, &specs[chosen..=chosen])?;

    site.world.network.split([isolated].into());
    site.wait(120)?;
    site.recover()
}

/// The link fails in one direction or in both, for times that end at any stage of the failover.
pub(super) fn isolated_writer(site: &mut Site) -> Result<(), Harm> {
    deploy(site, site.machines[0], &share_writer())?;

    for _ in 0..3 {
        let writer = site.model.running("writer", 1)?[0].0;
        let directions = site.random.below(3);
        for _ in 0..=site.random.below(3) {
            for other in site.machines.iter().filter(|other| **other != writer) {
                if directions != 0 {
                    site.world.network.cut(writer, *other);
                }
                if directions != 1 {
                    site.world.network.cut(*other, writer);
                }
            }
            let outage = 5 + site.random.below(60);
            site.wait(outage)?;

            site.world.network.join();
            let respite = site.random.below(4);
            site.wait(respite)?;
        }
        site.wait(90)?;
    }

    // The majority takes over by itself.
    let writer = site.model.running("writer", 1)?[0].0;
    site.world.network.split([writer].into());
    site.wait(90)?;
    site.model.running("writer", 1).map(drop)
}

pub(super) fn staggered_boot(site: &mut Site) -> Result<(), Harm> {
    let mut once = service("once");
    once.task.restart.condition = RestartCondition::None;
    once.task.env.push(JOB.to_owned());
    let db = database(site);
    deploy(site, site.machines[0], &once)?;
    deploy(site, site.machines[0], &db)?;
    site.model.write_rows("db")?;

    site.model.count_effects("once");
    for machine in &site.machines {
        site.world.unplug(*machine);
    }
    for machine in site.machines.clone() {
        site.world.boot(machine);
        site.wait(25)?;
    }
    site.model.expect_effects(0)?;
    site.model.read_rows()
}

pub(super) fn short_freeze(site: &mut Site) -> Result<(), Harm> {
    let verbatim = [(HEARTBEAT.to_owned(), "30000000000".to_owned())].into();
    site.command(site.machines[0], Command::UpdateSettings { version: 1, verbatim })?;
    deploy(site, site.machines[0], &service("billing"))?;

    let node = site.model.running("billing", 1)?[0].0;
    site.model.expects_no_start = true;
    site.world.step(&Step::Pause { node, ms: 10_000 + site.random.below(60_000) });
    site.wait(100)?;

    site.model.expects_no_start = false;
    site.world.unplug(node);
    site.wait(140)?;
    site.model.running("billing", 1).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writer_stops_although_a_peer_was_heard_for_a_moment() {
        isolated_writer(&mut Site::new(24, false).unwrap()).unwrap();
    }

    #[test]
    fn writer_does_not_start_because_a_peer_was_heard_for_a_moment() {
        isolated_writer(&mut Site::new(459, false).unwrap()).unwrap();
    }

    #[test]
    fn returning_manager_does_not_start_the_job_of_the_other_side() {
        isolated_manager(&mut Site::new(178, false).unwrap()).unwrap();
    }
}

//! Incidents with host paths and anonymous volumes. The explorer has no operator who gives such data up, no readers,
//! and no files from before the first deployment.

use std::collections::BTreeMap;

use shoal_cluster::Command;
use shoal_cluster::intent::model::service::container::{Mount, MountSource, VolumeName};
use shoal_cluster::intent::model::service::{REBALANCE_LABEL, ServiceSpec};

use super::{Harm, Site, deploy, job, service};
use crate::files::{self, SHARED_DIRECTORY};

const HOST_PATH: &str = "/srv/db";
const TARGET: &str = "/data";

fn mounting(mut spec: ServiceSpec, source: MountSource, read_only: bool) -> ServiceSpec {
    spec.task.container.mounts.push(Mount { target: TARGET.to_owned(), read_only, source });
    spec
}

fn host_path() -> MountSource {
    MountSource::Bind(HOST_PATH.to_owned())
}

/// Returns a service that writes to a `VOLUME` of its image.
fn with_image_volume(name: &str) -> ServiceSpec {
    let mut spec = service(name);
    files::write_to_volume(&mut spec.task, TARGET);
    spec
}

/// Returns a service that writes to an anonymous volume in its spec, which the previous release sees too.
pub(super) fn with_anonymous_volume(name: &str) -> ServiceSpec {
    let source = MountSource::Volume { name: None, no_copy: false, labels: BTreeMap::new() };
    mounting(with_image_volume(name), source, false)
}

/// Returns the name under which `volume ls` lists the data of the database.
fn claim(site: &mut Site, operator: usize) -> Result<VolumeName, Harm> {
    let db = site.inspect(operator, "db")?;
    let claims = site.world.core(operator).map_or_default(|core| core.intent().claims().of_slot(&db, &db.spec.task, 1));
    let first = claims.into_iter().next().map(|(name, _)| name);
    first.ok_or_else(|| Harm::CommandFailed("db has no volume".to_owned()))
}

/// The database waits until its machine returns, or until the operator gives its data up.
pub(super) fn power_loss(site: &mut Site) -> Result<(), Harm> {
    let has_path = site.random.below(2) == 0;
    let db = if has_path { mounting(service("db"), host_path(), false) } else { with_image_volume("db") };
    deploy(site, site.machines[0], &db)?;
    site.model.write_rows("db")?;

    let holder = site.model.running("db", 1)?[0].0;
    let operator = site.machines[usize::from(site.machines[0] == holder)];
    site.world.unplug(holder);
    site.wait(30)?;
    if site.model.running("db", 0).is_err() {
        return Err(Harm::DataLost("db".to_owned()));
    }

    let name = claim(site, operator)?;
    match site.random.below(4) {
        0 => {
            site.world.boot(holder);
            site.wait(30)?;
            return site.model.read_rows();
        }
        1 => {
            site.command(operator, Command::PlaceVolume { name, node: site.world.nodes[operator].id })?;
            site.wait(30)?;
            return expect_machine(site, "db", operator);
        }
        2 => site.command(operator, Command::ReleaseVolume(name))?,
        _ => site.update(operator, "db", |spec| {
            spec.labels.insert(REBALANCE_LABEL.to_owned(), "on".to_owned());
        })?,
    }
    site.wait(30)?;
    site.model.running("db", 1).map(drop)
}

/// A database, a reader and a job all find the files on one machine, and a second replica does not write to them.
pub(super) fn existing_files(site: &mut Site) -> Result<(), Harm> {
    let holder = site.machines[site.random.below(2) as usize];
    let operator = site.machines[0];
    site.world.nodes[holder].files.filled_paths.insert(HOST_PATH.to_owned());

    let backup = job(site, "backup");
    for (spec, read_only) in [(service("db"), false), (service("viewer"), true), (backup, true)] {
        site.command(operator, Command::CreateService(mounting(spec, host_path(), read_only)))?;
    }
    site.wait(15)?;
    site.update(operator, "db", |spec| spec.replicas = 2)?;
    site.wait(10)?;

    for name in ["db", "viewer", "backup"] {
        expect_machine(site, name, holder)?;
    }
    site.model.expect_effects(1)
}

fn expect_machine(site: &Site, name: &str, machine: usize) -> Result<(), Harm> {
    if site.model.running(name, 1)?[0].0 == machine { Ok(()) } else { Err(Harm::DataLost(name.to_owned())) }
}

/// Checks the price of the rule: a service whose mounts hold no data on one machine still fails over.
pub(super) fn failover(site: &mut Site) -> Result<(), Harm> {
    site.world.options.shares = true;
    let tmpfs = MountSource::Tmpfs { bytes_max: None, mode: None };
    let share = MountSource::Bind(SHARED_DIRECTORY.to_owned());
    let (spec, seconds) = match site.random.below(4) {
        0 => (mounting(with_image_volume("app"), tmpfs, false), 20),
        1 => (mounting(service("app"), host_path(), true), 20),
        2 => (ServiceSpec { replicas: 3, ..with_image_volume("app") }, 20),
        _ => (mounting(service("app"), share, false), 90),
    };
    deploy(site, site.machines[0], &spec)?;

    let replicas = spec.replicas as usize;
    let machine = site.model.running("app", replicas)?[0].0;
    site.world.unplug(machine);
    site.wait(seconds)?;
    site.model.running("app", replicas).map(drop)
}

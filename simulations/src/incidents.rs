//! Hand-written incidents that the explorer of [`crate::sequences`] cannot reach, such as conflicting commands, wrong
//! clocks and long jobs. A [`model`] judges them as a user would.
//!
//! The seed chooses the size of the cluster, the machines, the boot order, the kind of storage and the commands. The
//! model has no exceptions. See `docs/internals/testing.md#incidents`.

mod data;
mod isolation;
mod model;
pub mod removals;
mod reservations;
mod site;
mod updates;

use std::time::Duration;

use shoal_cluster::Command;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::schedule::SCHEDULE_LABEL;
use shoal_cluster::intent::model::service::container::{Mount, VolumeName};
use shoal_cluster::intent::model::service::volume_template::VolumeTemplate;
use shoal_cluster::intent::model::service::{ImageRef, Mode, RestartCondition, ServiceSpec, TaskSpec};
use shoal_cluster::name::Name;

pub use self::model::Harm;
use self::site::Site;
use crate::parallel;

type Incident = fn(&mut Site) -> Result<(), Harm>;

const INCIDENTS: [(&str, Incident); 26] = [
    ("a stale manager deploys a database again", stale_deployment),
    ("a node returns with a volume that nobody knew", forgotten_volume),
    ("a node becomes active next to anonymous volumes", rebalancing),
    ("a machine with a host path or an image's volume loses power", data::power_loss),
    ("one machine has files before the first deployment", data::existing_files),
    ("a machine with mounts but no data loses power", data::failover),
    ("a stale manager updates a service", stale_update),
    ("two operators update a service at once", two_operators),
    ("a node is drained during a job", drain_during_job),
    ("a daemon crashes during a job", crash_during_job),
    ("a manager boots with its clock in the past", clock_at_boot),
    ("a node boots before its network", isolation::late_link),
    ("a manager loses its link", isolation::lost_link),
    ("a worker is cut off", isolation::isolated_worker),
    ("a manager is cut off from jobs and a share", isolation::isolated_manager),
    ("a writer on a share is cut off", isolation::isolated_writer),
    ("all nodes boot one after another", isolation::staggered_boot),
    ("a machine freezes within the failover delay", isolation::short_freeze),
    ("a reservation has a typing error", reservations::typing_error),
    ("a reservation needs the room of another service", reservations::greedy_service),
    ("a stale manager removes a dead manager", removals::stale_removal),
    ("a machine is replaced again and again", removals::replacements),
    ("a manager is cut off during an update", updates::cut_off_manager),
    ("a machine fails during an update to a server that exits with 0", updates::stopped_server),
    ("a late replica fails after its version has worked", updates::late_replica),
    ("an update fails after a first version that never ran", updates::untried_first_version),
];

/// Commands that each change another setting.
const EDITS: [fn(&mut ServiceSpec); 6] = [
    |spec| spec.replicas = 3,
    |spec| "app:2".clone_into(&mut spec.task.image.reference),
    |spec| spec.task.env.push("ADDED=1".to_owned()),
    |spec| spec.task.env.retain(|variable| variable != "OLD=1"),
    |spec| spec.task.limits.memory_bytes = Some(1 << 30),
    |spec| spec.task.force_update += 1,
];

/// The error of a clock that has no battery, in milliseconds.
const PAST_MS: i64 = -400 * 24 * 60 * 60 * 1_000;

/// The result of one incident.
#[derive(Debug)]
pub struct Findings {
    pub incident: &'static str,
    /// The harm that each failed seed has shown.
    pub harms: Vec<(u64, Harm)>,
}

/// Runs every incident with each seed, on the current core or on the previous release.
pub fn run(seeds: &[u64], is_released: bool) -> Vec<Findings> {
    let mut all = Vec::new();
    for (incident, happen) in INCIDENTS {
        let results = parallel::each(seeds, |seed| happen(&mut Site::new(*seed, is_released)?), |_| true);
        let harms = seeds.iter().zip(results).filter_map(|(seed, result)| Some((*seed, result.err()?))).collect();
        all.push(Findings { incident, harms });
    }
    all
}

/// Returns the first incident that does harm with one of these seeds on the current core.
pub fn first_harm(seeds: std::ops::RangeInclusive<u64>) -> Option<(&'static str, Harm)> {
    seeds.into_iter().find_map(|seed| {
        INCIDENTS.into_iter().find_map(|(incident, happen)| {
            Some((incident, Site::new(seed, false).and_then(|mut site| happen(&mut site)).err()?))
        })
    })
}

fn service(name: &str) -> ServiceSpec {
    let task = TaskSpec::new(ImageRef { reference: "app:1".to_owned(), digest: None });
    let mut spec = ServiceSpec::new(Name::new(name).expect("the name is valid"), 1, task);
    spec.task.env.push("OLD=1".to_owned());
    spec
}

/// Returns a service with a named volume or a volume per slot.
fn database(site: &mut Site) -> ServiceSpec {
    let mut spec = service("db");
    let mut name = VolumeName::new("data").expect("the name is valid");
    if site.random.below(2) == 0 {
        let template = VolumeTemplate::per_slot("data");
        name = template.stand_in().expect("the name is valid");
        spec.task.container.volume_templates.insert(name.clone(), template);
    }
    spec.task.container.mounts.push(Mount::volume(name));
    spec
}

/// Returns a job that works until the incident is over.
fn job(site: &mut Site, name: &str) -> ServiceSpec {
    site.model.count_effects(name);
    let mut spec = service(name);
    spec.mode = Mode::ReplicatedJob { concurrent: 1 };
    spec.task.restart.condition = RestartCondition::None;
    spec
}

fn deploy(site: &mut Site, machine: usize, spec: &ServiceSpec) -> Result<(), Harm> {
    site.command(machine, Command::CreateService(spec.clone()))?;
    site.wait(15)
}

fn stale_deployment(site: &mut Site) -> Result<(), Harm> {
    let stale = site.machines[0];
    let db = database(site);
    site.world.unplug(stale);
    deploy(site, site.machines[1], &db)?;
    site.model.write_rows("db")?;

    if site.random.below(3) == 0 {
        site.world.nodes[stale].clock.set(PAST_MS);
    }
    site.boot_alone(stale)?;
    deploy(site, stale, &db)?;
    site.recover()?;
    site.model.read_rows()
}

/// The older volume must lose here.
fn forgotten_volume(site: &mut Site) -> Result<(), Harm> {
    let isolated = site.machines[0];
    let db = database(site);
    site.world.network.split([isolated].into());
    site.wait(30)?;
    deploy(site, isolated, &db)?;
    site.world.unplug(isolated);

    deploy(site, site.machines[1], &db)?;
    site.model.write_rows("db")?;
    site.boot_alone(isolated)?;
    site.recover()?;
    site.model.read_rows()
}

fn rebalancing(site: &mut Site) -> Result<(), Harm> {
    let idle = site.machines[0];
    let names = ["db1", "db2", "db3", "db4", "db5", "db6"];
    site.set_availability(idle, Availability::Drain)?;
    for name in names {
        site.command(idle, Command::CreateService(data::with_anonymous_volume(name)))?;
    }
    site.wait(15)?;
    for name in names {
        site.model.write_rows(name)?;
    }

    site.set_availability(idle, Availability::Active)?;
    site.wait(30)?;
    site.model.read_rows()
}

fn stale_update(site: &mut Site) -> Result<(), Harm> {
    let stale = site.machines[0];
    let edits = draw_edits(site);
    deploy(site, stale, &service("web"))?;

    site.world.unplug(stale);
    site.update(site.machines[1], "web", edits[0])?;
    site.update(site.machines[1], "web", edits[1])?;
    site.wait(15)?;

    site.boot_alone(stale)?;
    site.update(stale, "web", edits[2])?;
    site.recover()?;
    expect_edits(site, &edits[..3])
}

fn two_operators(site: &mut Site) -> Result<(), Harm> {
    let edits = draw_edits(site);
    deploy(site, site.machines[0], &service("web"))?;

    site.update(site.machines[0], "web", edits[0])?;
    site.update(site.machines[1], "web", edits[1])?;
    site.wait(30)?;
    expect_edits(site, &edits[..2])
}

fn draw_edits(site: &mut Site) -> Vec<fn(&mut ServiceSpec)> {
    let mut edits = EDITS.to_vec();
    edits.sort_by_cached_key(|_| site.random.next());
    edits
}

/// Checks that the containers are what the commands would have produced one after another.
fn expect_edits(site: &Site, edits: &[fn(&mut ServiceSpec)]) -> Result<(), Harm> {
    let mut expected = service("web");
    for edit in edits {
        edit(&mut expected);
    }

    let running = site.model.running("web", expected.replicas as usize)?;
    if running.iter().any(|(_, order)| order.spec != expected.task) {
        return Err(Harm::ChangeLost("web".to_owned()));
    }
    Ok(())
}

fn drain_during_job(site: &mut Site) -> Result<(), Harm> {
    let migration = job(site, "migration");
    deploy(site, site.machines[0], &migration)?;

    let machine = site.stop_slowly("migration")?;
    site.set_availability(machine, Availability::Drain)?;
    site.wait(20)?;
    site.model.running("migration", 1).map(drop)
}

fn crash_during_job(site: &mut Site) -> Result<(), Harm> {
    let invoices = job(site, "invoices");
    deploy(site, site.machines[0], &invoices)?;

    let machine = site.model.running("invoices", 1)?[0].0;
    site.world.kill(machine, Duration::from_secs(1 + site.random.below(20)));
    site.wait(60)?;
    site.model.expect_effects(1)
}

fn clock_at_boot(site: &mut Site) -> Result<(), Harm> {
    let machine = site.machines[0];
    let hour = (site.world.nodes[machine].now(site.world.at_us).wall_ms / 3_600_000 + 12) % 24;
    let mut daily = job(site, "daily");
    daily.labels.insert(SCHEDULE_LABEL.to_owned(), format!("0 {hour} * * *"));
    deploy(site, machine, &daily)?;

    site.world.unplug(machine);
    site.world.nodes[machine].clock.set(PAST_MS);
    site.boot_alone(machine)?;
    site.recover()?;
    site.model.expect_effects(0)
}

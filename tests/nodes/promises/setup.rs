//! Creates the cluster with which every case begins.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};

use super::application::{BACKUPS_KEPT, SPARE_SECRET, VOLUME};
use super::history::{Number, Request, Role};
use super::storage::TARGETS;
use super::tasks::Behaviour;
use super::world::{FIRST, Step, World};
use super::{checker, receiver, writers};

/// The row that the writers get as soon as they run, so that their claims are due before the set-up ends.
const FIRST_ROW: Number = 0;

/// The nodes of a cluster. The first node is a manager.
pub(super) struct Layout {
    pub(super) name: &'static str,
    /// The roles of the nodes after the first.
    roles: &'static [&'static str],
    has_direct_cable: bool,
}

/// `.ci/nightly` lists these names, because it runs one part for each layout.
pub(super) const LAYOUTS: [Layout; 5] = [
    Layout { name: "two", roles: &["manager"], has_direct_cable: false },
    Layout { name: "three", roles: &["manager", "manager"], has_direct_cable: false },
    Layout { name: "cable", roles: &["manager"], has_direct_cable: true },
    Layout { name: "worker", roles: &["worker", "manager"], has_direct_cable: false },
    Layout { name: "one", roles: &["worker"], has_direct_cable: false },
];

/// Starts the nodes. With an old binary, all nodes begin with it, and all but the last are upgraded.
pub(super) fn create_cluster(world: &mut World, layout: &Layout, old: Option<&Path>) -> Result<()> {
    let current = world.program.clone();
    let program = old.unwrap_or(&current);
    world.machines.add("node1", program, &[])?;
    for role in layout.roles {
        world.last = world.join(role, program.to_owned())?;
    }

    if layout.has_direct_cable {
        world.machines.use_direct_cable()?;
    }
    world.wait_for_agreement(FIRST);

    if old.is_some() {
        for machine in FIRST..world.last {
            world.machines.upgrade(machine, &current)?;
        }
        world.wait_for_agreement(FIRST);
    }
    Ok(())
}

/// Deploys the writers and three releases, and backs up three rows.
///
/// The last release and the last row come after `prepare_fault`, so that a fault can affect them. That release is
/// the first to restrict its ports, so a rollback could open them again.
pub(super) fn install_application(world: &mut World, prepare_fault: Step) -> Result<()> {
    deploy_writers(world)?;
    let spare = world.next_number();
    let file = world.application.number_file(spare)?;
    world.require(&format!("shoal secret create {SPARE_SECRET} {file}"), Request::Other)?;
    world.deploy()?;
    world.deploy()?;

    world.require(&receiver::add_line(), Request::Other)?;
    world.write_row()?;
    world.add_backup_targets()?;
    writers::wait_for_claim(world);
    schedule_backups(world)?;
    world.wait_for_agreement(FIRST);

    prepare_fault(world)?;
    world.application.is_restricted = true;
    world.deploy()?;
    world.write_row()?;
    world.back_up_rows()?;
    world.wait_for_agreement(FIRST);

    ensure!(checker::check(&world.history.entries()).is_empty(), "the cluster does not work before the case begins");
    Ok(())
}

fn deploy_writers(world: &mut World) -> Result<()> {
    let create = format!("shoal volume create {VOLUME}");
    world.terminal_of(world.last).ask(&create)?;
    world.wait_for_agreement(FIRST);

    // Beside a node of the previous release, only a constraint keeps a writer with its host path or its image's
    // volume.
    world.has_writers_on_last = world.machines.host(world.last).program == world.program;
    let home = if world.has_writers_on_last { world.last } else { FIRST };

    let image = world.release_with(Behaviour::Works, true)?.image;
    let nodes: Vec<String> = (FIRST..=world.last).map(|machine| world.machines.name(machine)).collect();
    let file = world.application.data_stack(&image, &nodes, &nodes[home])?;
    world.require(&format!("shoal stack deploy -c {file} data"), Request::Other)?;
    world.tasks.write(FIRST_ROW)?;

    // These writers have started on the last node. From now on, only their data can keep them there.
    let constraint = format!("node.hostname=={}", nodes[world.last]);
    if world.has_writers_on_last {
        for role in Role::WITHOUT_BACKUP {
            let line = format!("shoal service update --detach --constraint-rm {constraint} {}", role.service());
            world.require(&line, Request::Other)?;
        }
    }
    let line = format!("shoal service update --constraint-rm {constraint} {}", Role::Share.service());
    world.require(&line, Request::Other).map(drop)
}

/// Schedules daily backups. They are due in about twelve hours, so that only a clock that jumps starts one.
fn schedule_backups(world: &mut World) -> Result<()> {
    let hours = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() / 3600;
    let cron = format!("'0 {} * * *'", (hours + 12) % 24);
    for (index, target) in TARGETS.into_iter().enumerate() {
        let schedule = format!("shoal backup schedule --target {target} --keep-last {BACKUPS_KEPT} --pause");
        // The rows count as backed up once all targets have them.
        let request = if index + 1 == TARGETS.len() { Request::BackUpRows } else { Request::Other };
        world.require(&format!("{schedule} --cron {cron} {VOLUME}"), request)?;

        // The checker has to know which state was saved last, so only commands back up the state.
        let exclusion = writers::exclusion(world)?;
        world.require(&format!("{schedule} --cron @never --cluster {exclusion}"), Request::Other)?;
    }
    Ok(())
}

//! The states in which a cluster can be when a fault and a command arrive.

use anyhow::Result;

use super::application::{REPLICAS, SPARE_SECRET};
use super::commands;
use super::history::{Request, Role};
use super::machines::{Link, Power};
use super::operator::PATIENT_SECONDS;
use super::tasks::Behaviour;
use super::world::{FIRST, Step, World};

pub(super) struct State {
    pub(super) name: &'static str,
    /// Whether the last node runs the previous release of shoal.
    pub(super) has_old_node: bool,
    pub(super) enter: Step,
    /// Brings back the missing nodes, and upgrades the old node. An unfinished update stays as it is.
    pub(super) leave: Step,
}

const SETTLED: State = State { name: "settled", has_old_node: false, enter: |_| Ok(()), leave: |_| Ok(()) };

pub(super) const STATES: [State; 7] = [
    SETTLED,
    State { name: "updating", enter: begin_update, ..SETTLED },
    State { name: "canary", enter: hold_canary, ..SETTLED },
    State { name: "paused", enter: pause_update, ..SETTLED },
    State { name: "stale", enter: make_node_stale, leave: reconnect_stale_node, ..SETTLED },
    State { name: "lost", enter: lose_node, leave: bring_back_lost_node, ..SETTLED },
    State { name: "mixed", has_old_node: true, leave: finish_upgrade, ..SETTLED },
];

/// The update cannot get past its first task until the fault has begun.
fn begin_update(world: &mut World) -> Result<()> {
    let release = world.release(Behaviour::NeedsNetwork)?;
    let line = world.deploy_line(&release)?;
    world.history.note(format!("{line} starts in the background"));
    world.deployment = Some(world.terminal()?.start(&line, Request::Deploy(release.number), false, PATIENT_SECONDS));
    world.has_unfinished_update = true;

    world.expect("the update has begun", |world| world.tasks.was_tried(release.number));
    world.wait_for_agreement(FIRST);
    Ok(())
}

fn hold_canary(world: &mut World) -> Result<()> {
    world.has_unfinished_update = true;
    world.deploy_canary()?;
    world.wait_for_agreement(FIRST);
    Ok(())
}

fn pause_update(world: &mut World) -> Result<()> {
    world.has_unfinished_update = true;
    world.deploy_broken(Behaviour::NeverHealthy, Request::DeployAndPause)?;
    world.wait_for_agreement(FIRST);
    Ok(())
}

/// The last node is cut off and misses a change to every kind of object. If it is a manager, the operator moves there.
fn make_node_stale(world: &mut World) -> Result<()> {
    world.set_link(world.last, Link::Partitioned)?;
    world.wait_for_membership(FIRST);

    world.deploy()?;
    world.deploy()?;
    let line = format!("shoal service update --secret-add {SPARE_SECRET} {}", Role::Files.service());
    world.require(&line, Request::UseSpareSecret)?;
    commands::keep_all_backups(world)?;
    world.back_up_cluster()?;

    world.operator = world.last_manager();
    world.wait_for_membership(world.operator);
    world.expect_web_tasks(REPLICAS as usize);
    Ok(())
}

fn reconnect_stale_node(world: &mut World) -> Result<()> {
    world.reconnect(world.last)
}

fn lose_node(world: &mut World) -> Result<()> {
    world.machines.cut_power(&[world.last])?;
    world.wait_for_membership(FIRST);
    world.expect_web_tasks(REPLICAS as usize);

    // A node does not sync the records of its tasks. This stands for the kernel's writeback, which takes up to 30 s.
    for machine in world.machines.with_power(Power::On) {
        world.machines.disk(machine).sync()?;
    }
    Ok(())
}

fn bring_back_lost_node(world: &mut World) -> Result<()> {
    if world.machines.power(world.last) == Power::Off {
        world.machines.boot(world.last)?;
    }
    Ok(())
}

/// The probes judge the binary under test, because the faults of a released binary cannot be fixed.
pub(super) fn finish_upgrade(world: &mut World) -> Result<()> {
    if world.machines.power(world.last) == Power::On {
        world.wait_for_agreement(FIRST);
        world.history.note(format!("{} is upgraded", world.machines.name(world.last)));
        world.machines.upgrade(world.last, &world.program)?;
    }
    Ok(())
}

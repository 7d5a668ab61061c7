//! The faults, which begin before the command and end after it.
//!
//! To add one, write its steps and append it to [`FAULTS`]. Most faults strike [`World::target`].

use std::time::Duration;

use anyhow::Result;

use super::application::VOLUME;
use super::history::{Event, Request, Role};
use super::machines::{Link, Power};
use super::operator::PATIENT_SECONDS;
use super::states;
use super::world::{FIRST, Step, World};
use crate::support::registry::Registry;
use crate::support::skip;

const HOUR: i64 = 3600;
const YEAR: i64 = 365 * 24 * HOUR;

pub(super) struct Fault {
    pub(super) name: &'static str,
    pub(super) sets_clocks: bool,
    pub(super) fills_memory: bool,
    /// Whether the end must follow the command immediately, which leaves no time for probes during the fault.
    pub(super) ends_at_once: bool,
    /// Runs before the last deployment and the last backup of the set-up.
    pub(super) prepare: Step,
    pub(super) begin: Step,
    pub(super) end: Step,
}

const NONE: Fault = Fault {
    name: "none",
    sets_clocks: false,
    fills_memory: false,
    ends_at_once: false,
    prepare: |_| Ok(()),
    begin: |_| Ok(()),
    end: |_| Ok(()),
};

/// New faults go to the end, which keeps the existing cases of the grid.
pub(super) const FAULTS: [Fault; 15] = [
    NONE,
    Fault { name: "partition", begin: partition, end: end_partition, ..NONE },
    Fault { name: "bad-cable", begin: unplug, end: plug_in_badly, ..NONE },
    Fault { name: "hung-daemon", begin: hang_daemon, end: resume_and_kill_daemon, ..NONE },
    Fault { name: "power-cut", ends_at_once: true, begin: cut_power_of_one, end: cut_power_of_all, ..NONE },
    Fault { name: "reboot", begin: reboot_in_order, ..NONE },
    Fault { name: "old-disk", prepare: take_snapshot, begin: revert_disk, ..NONE },
    Fault { name: "clock-forward", sets_clocks: true, begin: jump_a_year, end: jump_back, ..NONE },
    Fault { name: "clock-back", sets_clocks: true, prepare: set_clock_ahead, begin: correct_clock, ..NONE },
    Fault { name: "failed-read", begin: fail_read, end: back_up_and_repair_storage, ..NONE },
    Fault { name: "registry-outage", prepare: start_registry, begin: stop_registry, ..NONE },
    Fault { name: "join", begin: join, ..NONE },
    Fault { name: "pause", begin: |world| without_loss(world, pause), ..NONE },
    Fault { name: "full-memory", fills_memory: true, begin: |world| without_loss(world, fill_memory), ..NONE },
    Fault { name: "stalled-disk", begin: |world| without_loss(world, stall_disk), ..NONE },
];

/// Returns the machine that a fault strikes: the last that runs, but the operator's only if no other runs.
pub(super) fn choose_target(world: &World) -> usize {
    world
        .machines
        .with_power(Power::On)
        .into_iter()
        .rfind(|machine| *machine != world.operator)
        .unwrap_or(world.operator)
}

fn partition(world: &mut World) -> Result<()> {
    world.set_link(world.target, Link::Partitioned)
}

fn end_partition(world: &mut World) -> Result<()> {
    world.reconnect(world.target)
}

fn unplug(world: &mut World) -> Result<()> {
    world.set_link(world.target, Link::Unplugged)
}

/// The link loses packets for as long as the nodes need to find each other again.
fn plug_in_badly(world: &mut World) -> Result<()> {
    world.machines.set_packet_loss(world.target, 30)?;
    world.reconnect(world.target)?;
    world.wait_for_membership(world.target);
    world.machines.set_packet_loss(world.target, 0)
}

fn hang_daemon(world: &mut World) -> Result<()> {
    world.machines.hang(world.target)
}

fn resume_and_kill_daemon(world: &mut World) -> Result<()> {
    if world.machines.power(world.target) != Power::Hung {
        return Ok(());
    }

    world.machines.resume(world.target)?;
    world.wait_for_membership(world.target);
    world.machines.kill_and_restart_daemon(world.target)
}

fn cut_power_of_one(world: &mut World) -> Result<()> {
    world.machines.cut_power(&[world.target])
}

/// The rest of the site loses its power right after the command. Then the power returns.
fn cut_power_of_all(world: &mut World) -> Result<()> {
    let mut machines = world.machines.with_power(Power::On);
    world.machines.cut_power(&machines)?;

    if world.machines.power(world.target) == Power::Off && !machines.contains(&world.target) {
        machines.insert(0, world.target);
    }
    for machine in machines {
        world.machines.boot(machine)?;
    }
    Ok(())
}

fn reboot_in_order(world: &mut World) -> Result<()> {
    world.machines.shut_down(world.operator)?;
    world.machines.boot(world.operator)
}

fn take_snapshot(world: &mut World) -> Result<()> {
    world.machines.take_snapshot(world.last)
}

/// The machine with the database is reverted to a snapshot. If it is lost, it later returns in that state.
fn revert_disk(world: &mut World) -> Result<()> {
    let is_on = world.machines.power(world.last) == Power::On;
    if is_on {
        world.machines.cut_power(&[world.last])?;
    }
    world.machines.revert_to_snapshot(world.last)?;
    world.history.record(Event::DiskWentBack);

    if world.operator == world.last {
        // A node that boots alone starts only the tasks that its disk knows of, for five minutes.
        world.tasks_during_fault = 1;
    }
    if is_on { world.machines.boot(world.last) } else { Ok(()) }
}

/// The jump makes a backup due, so it strikes the machine with the database if that is on.
fn jump_a_year(world: &mut World) -> Result<()> {
    if world.machines.power(world.last) != Power::On {
        return world.machines.set_clock(world.target, YEAR);
    }

    world.target = world.last;
    world.machines.set_clock(world.target, YEAR)?;

    // Asking for that backup is a way to wait for it.
    let line = format!("shoal backup run {VOLUME}");
    world.terminal_of(world.last_manager()).start(&line, Request::BackUpRows, false, PATIENT_SECONDS).wait().map(drop)
}

fn jump_back(world: &mut World) -> Result<()> {
    world.machines.set_clock(world.target, 0)
}

fn set_clock_ahead(world: &mut World) -> Result<()> {
    world.machines.set_clock(FIRST, HOUR)
}

fn correct_clock(world: &mut World) -> Result<()> {
    world.machines.set_clock(FIRST, 0)
}

fn fail_read(world: &mut World) -> Result<()> {
    world.history.note("one file in the backup storage cannot be read".to_owned());
    world.storage.fail_read()
}

fn back_up_and_repair_storage(world: &mut World) -> Result<()> {
    // The previous release removes the backup that it cannot read.
    if world.machines.host(world.last).program != world.program {
        states::finish_upgrade(world)?;
        world.wait_for_agreement(FIRST);
    }

    world.back_up_rows()?;
    world.history.note("the backup storage works again".to_owned());
    world.storage.repair()
}

/// The release that runs when the case begins comes from a registry, which only the first node reaches.
fn start_registry(world: &mut World) -> Result<()> {
    if !Registry::is_installed() {
        return skip("docker-registry and skopeo are not installed");
    }

    let namespace = &world.machines.host(FIRST).node.namespace;
    world.registry = Some(Registry::start(namespace, world.machines.directory().join("registry"))?);
    Ok(())
}

fn stop_registry(world: &mut World) -> Result<()> {
    world.history.note("the registry fails for good".to_owned());
    world.registry = None;
    Ok(())
}

fn join(world: &mut World) -> Result<()> {
    world.join("manager", world.program.clone()).map(drop)
}

/// Runs a fault that passes by itself, and that must not cost a healthy cluster any task.
fn without_loss(world: &mut World, fault: Step) -> Result<()> {
    let is_promised = world.is_well() && is_upgraded(world);
    let mut before = world.tasks.serving();
    before.retain(|task| task.role != Role::Job && !(task.role == Role::Web && world.has_unfinished_update));

    fault(world)?;
    if is_promised {
        world.wait_for_agreement(FIRST);
        let after = world.tasks.serving();
        for task in before.iter().filter(|task| after.iter().all(|other| other.id != task.id)) {
            world.history.record(Event::Outage(format!("{} has lost a task on {}", task.role.service(), task.node)));
        }
    }
    Ok(())
}

fn is_upgraded(world: &World) -> bool {
    world
        .machines
        .with_power(Power::On)
        .into_iter()
        .all(|machine| world.machines.host(machine).program == world.program)
}

fn pause(world: &mut World) -> Result<()> {
    world.machines.pause(world.target, Duration::from_secs(6))
}

/// A container without a limit grows until the kernel kills it.
fn fill_memory(world: &mut World) -> Result<()> {
    let number = world.next_number();
    let image = world.application.image(number, false)?;
    let terminal = world.terminal_of(world.target);
    terminal.ask(&format!("shoal image load {}", image.archive.display()))?;

    world.history.note(format!("a container fills the memory of {}", terminal.node.name));
    let id = terminal.ask(&format!("shoal run --detach --network none {} leak", image.id))?;
    if terminal.ask(&format!("shoal wait {}", id.trim())).ok().as_deref() != Some("137\n") {
        world.history.record(Event::Outage(format!("{} has not survived its full memory", terminal.node.name)));
    }
    Ok(())
}

/// The disk hangs until the node itself says so, which the previous release never does.
fn stall_disk(world: &mut World) -> Result<()> {
    let name = world.machines.name(world.target);
    world.history.note(format!("the disk of {name} hangs"));
    let _frozen = world.machines.disk(world.target).freeze()?;
    if world.machines.host(world.target).program != world.program {
        std::thread::sleep(Duration::from_secs(10));
        return Ok(());
    }

    let summary = format!("The disk of node {name} does not respond");
    for machine in world.machines.reachable_from(world.target) {
        if world.machines.host(machine).program == world.program {
            world.expect(&format!("{} names the disk", world.machines.name(machine)), |world| {
                world.status_of(machine).is_ok_and(|status| status["problems"].to_string().contains(&summary))
            });
        }
    }
    Ok(())
}

//! The commands that an operator gives while the fault lasts.
//!
//! To add one, write a function and append it to [`COMMANDS`]. If a rule must know its effect, add a [`Request`].

use anyhow::{Result, ensure};

use super::application::{PASSWORD, REPLICAS, SPARE_SECRET, VOLUME};
use super::history::{Request, Role};
use super::operator::PATIENT_SECONDS;
use super::storage::TARGETS;
use super::tasks::Behaviour;
use super::world::{FIRST, Step, World};
use super::writers;

pub(super) struct Command {
    pub(super) name: &'static str,
    pub(super) run: Step,
}

/// New commands go to the end, which keeps the existing cases of the grid.
pub(super) const COMMANDS: [Command; 18] = [
    Command { name: "deploy", run: preview_and_deploy },
    Command { name: "update", run: update_with_docker },
    Command { name: "crash", run: deploy_crashing_release },
    Command { name: "new-canary", run: World::deploy_canary },
    Command { name: "pipelines", run: deploy_twice_at_once },
    Command { name: "service-rollback", run: roll_back_service },
    Command { name: "stack-rollback", run: roll_back_stack },
    Command { name: "scale", run: scale },
    Command { name: "rotate", run: rotate_secret },
    Command { name: "secret-rm", run: remove_spare_secret },
    Command { name: "schedule", run: keep_all_backups },
    Command { name: "backup", run: back_up },
    Command { name: "restore", run: restore_rows },
    Command { name: "place", run: start_database_empty },
    Command { name: "leave", run: drain_and_leave },
    Command { name: "node-rm", run: remove_dead_node },
    Command { name: "exit", run: deploy_exiting_release },
    Command { name: "undelete", run: restore_removed_service },
];

/// Whatever the fault, a dry run must pass if the deployment does, and must not store the release.
fn preview_and_deploy(world: &mut World) -> Result<()> {
    let release = world.release(Behaviour::Works)?;
    let line = world.deploy_line(&release)?;
    world.require(&format!("{line} --dry-run"), Request::Other)?;

    let format = "{{.Spec.TaskTemplate.ContainerSpec.Image}}";
    let stored = world.terminal()?.ask(&format!("shoal service inspect --format {format} {}", Role::Web.service()))?;
    ensure!(stored.trim().split('@').next() != Some(&release.image), "the dry run has deployed {stored}");

    world.require(&line, Request::Deploy(release.number)).map(drop)
}

/// The update keeps the settings of an unfinished update, so it may wait at a canary.
fn update_with_docker(world: &mut World) -> Result<()> {
    let release = world.release(Behaviour::Works)?;
    let line = format!("docker service update --quiet --image {} {}", release.image, Role::Web.service());
    world.require_if(!world.has_unfinished_update, &line, Request::UpdateImage(release.number)).map(drop)
}

fn deploy_crashing_release(world: &mut World) -> Result<()> {
    world.deploy_broken(Behaviour::Crashes, Request::DeployAndRollBack)
}

fn deploy_exiting_release(world: &mut World) -> Result<()> {
    world.deploy_broken(Behaviour::Exits, Request::DeployAndRollBack)
}

/// Either deployment may fail, because the other has replaced it. They use two managers if two are reachable.
fn deploy_twice_at_once(world: &mut World) -> Result<()> {
    let mut pipelines = Vec::new();
    let operator = world.operator;
    let other = world.last_manager();
    let is_other_reachable = world.machines.reachable_from(operator).contains(&other);

    for manager in [operator, if is_other_reachable { other } else { operator }] {
        world.operator = manager;
        let release = world.release(Behaviour::Works)?;
        pipelines.push((world.terminal()?, world.deploy_line(&release)?, Request::Deploy(release.number)));
    }
    world.operator = operator;

    let mut running = Vec::new();
    for (terminal, line, request) in pipelines {
        running.push(terminal.start(&line, request, false, PATIENT_SECONDS));
    }
    for pipeline in running {
        pipeline.wait()?;
    }
    Ok(())
}

fn roll_back_service(world: &mut World) -> Result<()> {
    world.require(&format!("shoal service rollback {}", Role::Web.service()), Request::RollBackService).map(drop)
}

pub(super) fn roll_back_stack(world: &mut World) -> Result<()> {
    // After `service update`, or a concurrent deployment, the last recorded deployment cannot be undone.
    let plan = world.terminal()?.ask("shoal stack rollback --dry-run shop");
    if plan.is_err_and(|error| error.to_string().contains("another command has changed")) {
        world.deploy()?;
    }
    world.require("shoal stack rollback shop", Request::RollBackStack).map(drop)
}

fn scale(world: &mut World) -> Result<()> {
    let replicas = REPLICAS + 1;
    let line = format!("shoal service scale --detach {}={replicas}", Role::Web.service());
    world.require(&line, Request::Scale(replicas)).map(drop)
}

/// Replaces a leaked password, and destroys its earlier versions. That may be refused while tasks still use them.
fn rotate_secret(world: &mut World) -> Result<()> {
    let secret = world.next_number();
    let line = format!("shoal secret update --detach {PASSWORD} {}", world.application.number_file(secret)?);
    world.require_if(!world.has_unfinished_update, &line, Request::RotateSecret(secret))?;
    world.require_if(false, &format!("shoal secret destroy {PASSWORD}"), Request::Other).map(drop)
}

/// A manager that is cut off cannot know that the secret is unused, so it may refuse.
fn remove_spare_secret(world: &mut World) -> Result<()> {
    let is_current = !world.machines.is_isolated(world.operator);
    world.require_if(is_current, &format!("shoal secret rm {SPARE_SECRET}"), Request::RemoveSpareSecret).map(drop)
}

pub(super) fn keep_all_backups(world: &mut World) -> Result<()> {
    for target in TARGETS {
        let line = format!("shoal backup schedule --detach --keep-all --target {target} {VOLUME}");
        world.require(&line, Request::KeepAllBackups)?;
    }
    if world.storage.is_readable() { world.record_backups() } else { Ok(()) }
}

fn back_up(world: &mut World) -> Result<()> {
    world.back_up_rows()?;
    world.back_up_cluster()
}

pub(super) fn restore_rows(world: &mut World) -> Result<()> {
    world.require_if(world.is_well(), &format!("shoal backup restore --force {VOLUME}"), Request::RestoreRows).map(drop)
}

/// Removes the database's service by mistake, and brings it back from the backup of the cluster.
fn restore_removed_service(world: &mut World) -> Result<()> {
    let service = Role::Database.service();
    let backups = world.terminal()?.ask("shoal backup snapshots --quiet --cluster")?;
    let backup = backups.lines().last().unwrap_or_default();
    world.require(&format!("shoal service rm {service}"), Request::RemoveDatabase)?;

    let line = format!("shoal backup restore --cluster --detach --snapshot {backup} --service {service}");
    if !world.require_if(world.is_well(), &line, Request::RestoreDatabase)? {
        world.postponed = Some(line);
    }
    Ok(())
}

fn start_database_empty(world: &mut World) -> Result<()> {
    let line = format!("shoal volume place --force {VOLUME} {}", world.machines.name(FIRST));
    if world.require(&line, Request::DiscardRows)? && world.machines.are_all_well() {
        world.expect("the database runs on its new node", |world| {
            let node = world.machines.name(FIRST);
            world.tasks.serving().iter().any(|task| task.role == Role::Database && task.node == node)
        });
    }
    Ok(())
}

/// Takes the last machine out of service as the guide describes. If the drain fails, the operator undoes it.
fn drain_and_leave(world: &mut World) -> Result<()> {
    let name = world.machines.name(world.last);
    let drain = format!("shoal node drain --move-volumes {name}");
    world.terminal()?;
    if world.has_writers_on_last && world.machines.reachable_from(FIRST).contains(&world.last) {
        // A drain moves volumes, but no host directories.
        world.require_if(false, &drain, Request::LeaveDataBehind)?;
        writers::move_directory(world)?;
    }

    // The replacement of a task whose release is broken never runs, so the drain may not end.
    let is_required = world.is_well() && !world.has_unfinished_update;
    if !world.require_if(is_required, &drain, Request::Other)?
        || !world.machines.reachable_from(FIRST).contains(&world.last)
    {
        return world.require(&format!("shoal node update --availability active {name}"), Request::Other).map(drop);
    }

    world.terminal_of(world.last).start("shoal leave --force", Request::Other, true, PATIENT_SECONDS).wait()?;
    world.machines.retire(world.last)
}

/// The last machine dies, and the operator removes it. The database comes back from its backup when all else is well.
fn remove_dead_node(world: &mut World) -> Result<()> {
    world.operator = FIRST;
    world.terminal()?;
    world.machines.retire(world.last)?;
    world.history.note(format!("{} dies for good", world.machines.name(world.last)));
    world.wait_for_membership(FIRST);

    world.has_lost_database = true;
    world.require(&format!("shoal node rm --force {}", world.machines.name(world.last)), Request::Other).map(drop)
}

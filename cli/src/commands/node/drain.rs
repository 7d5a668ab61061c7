//! `shoal node drain` empties a node for maintenance, and reports when its machine is safe to reboot.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use bollard::models::NodeSpecAvailabilityEnum;
use clap::Args;
use shoal_api::status::Stored;
use shoal_api::storage::{BlockedService, DrainStatus, PlannedMove};
use shoal_api::units::parse_duration;
use shoal_client::Client;

use super::jobs::{Jobs, UNREPORTED};
use super::{Availability, NodeUpdateArgs, store};
use crate::commands::input::{ask, is_interactive};
use crate::commands::machines::health::PATIENCE;
use crate::commands::output::Output;
use crate::commands::volume::relocate::{Relocation, describe};

/// How often the node is polled.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for the next image. The images are not lost by a reboot, so the drain succeeds without them.
const IMAGE_WAIT_MAX: Duration = Duration::from_mins(2);
/// The maximum number of tasks that a progress line names.
const NAMED_MAX: usize = 5;

#[derive(Debug, Args)]
pub struct DrainArgs {
    /// Move the volumes of the node's services to other nodes. Their tasks stop while the data is copied.
    #[arg(long)]
    move_volumes: bool,
    /// Node to move the volumes to [default: a suitable node with few tasks].
    #[arg(long, value_name = "NODE", requires = "move_volumes")]
    to: Option<String>,
    /// Do not prompt, and drain the node even if jobs are running, or if services that cannot move stop.
    #[arg(short, long)]
    force: bool,
    /// Fail if the tasks have not moved after this long. The time for copying volumes is not counted.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "10m")]
    timeout: Duration,
    /// Node name or ID, or `self`.
    node: String,
}

pub(super) async fn run(args: &DrainArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let status = fetch(args, client).await?;
    for blocked in waiting(&status.blocked) {
        output.note(&format!("While {} is drained, {}", status.node, blocked.describe()));
    }
    for job in status.jobs.iter().flatten() {
        output.note(&format!("Job {} is running on {}", job.service, status.node));
    }
    for warning in &status.left_behind {
        output.warning(warning);
    }
    if status.jobs.is_none() {
        output.warning(UNREPORTED);
    }

    if let Some(risk) = majority_risk(&status)
        && !args.force
    {
        output.warning(&risk);
        ensure!(
            ask(&format!("Drain {} anyway?", status.node))?,
            "{} is not safe to reboot, and nothing was changed. Use --force to drain it anyway",
            status.node
        );
    }

    let accepted = clear_way(args, &status, &[], client, output).await?;
    let earlier = availability(args, client).await?;
    if !status.drained {
        begin(args, &status, client, output).await?;
    }

    // A task can write its first data as it stops, and is tied to the node only from then on.
    let mut status = wait(args, client, output).await?;
    if stopping(&status.blocked, &[]).iter().any(|service| !accepted.contains(service)) {
        if let Err(error) = clear_way(args, &status, &accepted, client, output).await {
            if earlier != Availability::Drain {
                set_availability(args, earlier, client).await?;
                output.note(&format!("The drain of {} was cancelled, so that its services run again", status.node));
            }
            return Err(error);
        }
        status = wait(args, client, output).await?;
    }

    let node = &status.node;
    for blocked in waiting(&status.blocked) {
        output.warning(format!("{} has {} task(s) that wait for {node}", blocked.service, blocked.tasks));
    }
    if !status.images.is_empty() {
        output.warning(format!(
            "no active node has copied these images yet, so do not remove {node}: {}",
            status.images.join(", ")
        ));
    }

    match majority_risk(&status) {
        Some(risk) => output.line(&format!("{node} is drained, but {risk}."))?,
        None if status.jobs.is_none() => output.line(&format!("{node} is drained."))?,
        None => output.line(&format!("{node} is drained and safe to reboot."))?,
    }
    output.note(&format!("To use it again, run: shoal node update --availability active {node}"));
    Ok(ExitCode::SUCCESS)
}

/// Lets the running jobs finish, and sets the node's availability. `status` is the forecast that the user has seen.
async fn begin(args: &DrainArgs, status: &DrainStatus, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    // Jobs are checked last, because a scheduled job can start while a volume is being copied.
    let patience = if args.force { Duration::ZERO } else { args.timeout.min(PATIENCE) };
    let cleared = Jobs::new("Drain", args.force).clear(&args.node, Instant::now() + patience, client, output).await;
    let mut shown = cleared.with_context(|| format!("{} was not drained, and is not safe to reboot", status.node))?;
    shown.extend(status.blocked.iter().map(BlockedService::describe));
    shown.extend_from_slice(&status.left_behind);

    // The write names a job that has started since that check.
    let stored = set_availability(args, Availability::Drain, client).await?;
    for warning in stored.warnings.iter().flatten().filter(|warning| !shown.contains(warning)) {
        output.warning(warning);
    }
    Ok(())
}

/// Moves the volumes that the user wants to move, and returns the services that stop nevertheless. Fails unless the
/// user accepts that. The services in `accepted` are skipped.
async fn clear_way(
    args: &DrainArgs,
    status: &DrainStatus,
    accepted: &[String],
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<Vec<String>> {
    let mut blocked = status.blocked.clone();
    blocked.retain(|blocked| !accepted.contains(&blocked.service));

    let moves = choose_moves(args, status, &blocked, client, output).await?;
    let stopping = stopping(&blocked, &moves);
    if !stopping.is_empty() && !args.force {
        let question = format!("Drain {} anyway, and stop {}?", status.node, stopping.join(", "));
        let has_volumes = !args.move_volumes && waiting(&blocked).any(|blocked| !blocked.volumes.is_empty());
        ensure!(
            ask(&question)?,
            "{}: {} cannot move. Use {}--force to accept the downtime",
            refusal(status),
            stopping.join(", "),
            if has_volumes { "--move-volumes to move the volumes, or " } else { "" }
        );
    }

    // The volumes move before the drain, so that their services keep running until their own copy begins.
    for volume in moves.iter().filter_map(|planned| planned.volumes.first()) {
        // Check again, because the previous move has changed the free space and the load of the nodes.
        let relocation = relocation(args, volume);
        let planned = relocation.check(client).await?;
        relocation.run(&planned, client, output).await?;
    }
    Ok(stopping)
}

fn refusal(status: &DrainStatus) -> String {
    let outcome = if status.drained { "" } else { ", and nothing was changed" };
    format!("{} is not safe to reboot{outcome}", status.node)
}

async fn availability(args: &DrainArgs, client: &Client) -> anyhow::Result<Availability> {
    Ok(match client.node(&args.node).await?.spec.and_then(|spec| spec.availability) {
        Some(NodeSpecAvailabilityEnum::DRAIN) => Availability::Drain,
        Some(NodeSpecAvailabilityEnum::PAUSE) => Availability::Pause,
        Some(NodeSpecAvailabilityEnum::ACTIVE | NodeSpecAvailabilityEnum::EMPTY) | None => Availability::Active,
    })
}

async fn set_availability(args: &DrainArgs, availability: Availability, client: &Client) -> anyhow::Result<Stored> {
    let update = NodeUpdateArgs { availability: Some(availability), node: args.node.clone(), ..Default::default() };
    store(&update, client).await
}

fn majority_risk(status: &DrainStatus) -> Option<String> {
    let DrainStatus { node, needed_by, .. } = status;
    (!needed_by.is_empty()).then(|| {
        format!(
            "a shutdown of {node} stops {}, because the other nodes have no majority without it. Start or remove the \
             missing nodes first",
            needed_by.join(", ")
        )
    })
}

async fn fetch(args: &DrainArgs, client: &Client) -> anyhow::Result<DrainStatus> {
    let status = client.drain_status(&args.node).await;
    status.with_context(|| format!("cannot check the tasks of node {}", args.node))
}

fn relocation<'a>(args: &'a DrainArgs, volume: &'a str) -> Relocation<'a> {
    // The `--force` of a drain accepts downtime. It never replaces data on the destination.
    Relocation { volume, node: args.to.as_deref().unwrap_or_default(), force: false }
}

/// Returns the moves that are possible and that the user wants.
async fn choose_moves(
    args: &DrainArgs,
    status: &DrainStatus,
    blocked: &[BlockedService],
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<Vec<PlannedMove>> {
    let mut moves: Vec<PlannedMove> = Vec::new();
    if !args.move_volumes && (args.force || !is_interactive()) {
        return Ok(moves);
    }

    for volume in blocked.iter().flat_map(|blocked| &blocked.volumes) {
        if moves.iter().any(|planned| planned.volumes.contains(volume)) {
            continue;
        }
        match relocation(args, volume).check(client).await {
            Ok(planned) if planned.volumes.is_empty() => bail!("--to must name another node than {}", status.node),
            Ok(planned) => moves.push(planned),
            Err(error) if args.move_volumes && !args.force => bail!("{}: {error}", refusal(status)),
            Err(error) => output.warning(error),
        }
    }

    if !args.move_volumes {
        let mut accepted = Vec::new();
        for planned in moves {
            if ask(&format!("Move {}?", describe(&planned)))? {
                accepted.push(planned);
            }
        }
        return Ok(accepted);
    }
    Ok(moves)
}

/// Leaves out the services whose tasks have completed. The node lists them only because of their volumes.
fn waiting(blocked: &[BlockedService]) -> impl Iterator<Item = &BlockedService> {
    blocked.iter().filter(|blocked| blocked.tasks > 0)
}

/// Returns the services that would have no task left, even after these moves.
fn stopping(blocked: &[BlockedService], moves: &[PlannedMove]) -> Vec<String> {
    let is_moved = |volume: &String| moves.iter().any(|planned| planned.volumes.contains(volume));
    let stops = |blocked: &&BlockedService| blocked.remaining == 0 && !blocked.volumes.iter().any(is_moved);
    waiting(blocked).filter(stops).map(|blocked| blocked.service.clone()).collect()
}

/// Waits until the node has no tasks, their replacements run, and other nodes have its images.
async fn wait(args: &DrainArgs, client: &Client, output: &mut Output) -> anyhow::Result<DrainStatus> {
    let started = Instant::now();
    let mut images = Vec::new();
    let mut images_changed = started;
    loop {
        let status = fetch(args, client).await?;
        let node = &status.node;
        ensure!(status.drained, "{node} is not safe to reboot: another client has changed its availability");
        ensure!(status.up, "{node} is drained, but it is not reachable, so its tasks may still be running");

        if status.images != images {
            images.clone_from(&status.images);
            images_changed = Instant::now();
        }

        let is_late = started.elapsed() >= args.timeout;
        // A reboot does not lose the images, so a timeout fails the command only if tasks are pending.
        let waits_for_images = !images.is_empty() && !is_late && images_changed.elapsed() < IMAGE_WAIT_MAX;
        let pending = match pending(&status) {
            Some(pending) if is_late => {
                output.clear_progress();
                bail!(
                    "{node} is not safe to reboot yet: {pending}. The drain continues: run this command again to wait"
                );
            }
            Some(pending) => pending,
            None if waits_for_images => format!("copying {} image(s) to other nodes", images.len()),
            None => return Ok(status),
        };

        output.progress(&pending);
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            _ = tokio::signal::ctrl_c() => bail!("interrupted: the drain of {node} continues in the background"),
        }
    }
}

/// Describes the tasks that the drain is waiting for, if there are any.
fn pending(status: &DrainStatus) -> Option<String> {
    let mut parts = Vec::new();
    for (what, tasks) in [("still on the node", &status.running), ("starting elsewhere", &status.starting)] {
        if !tasks.is_empty() {
            let more = if tasks.len() > NAMED_MAX { ", …" } else { "" };
            let named = tasks[..tasks.len().min(NAMED_MAX)].join(", ");
            parts.push(format!("{} task(s) {what} ({named}{more})", tasks.len()));
        }
    }
    (!parts.is_empty()).then(|| parts.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_services_without_any_task_need_consent() {
        let blocked = |service: &str, remaining, volume: Option<&str>| BlockedService {
            service: service.to_owned(),
            tasks: 1,
            remaining,
            volumes: volume.map(str::to_owned).into_iter().collect(),
            ..BlockedService::default()
        };
        let blocked = [blocked("db", 0, Some("data")), blocked("etcd", 2, Some("etcd-1")), blocked("pinned", 0, None)];
        assert_eq!(stopping(&blocked, &[]), ["db", "pinned"]);

        let moved = PlannedMove { volumes: vec!["data".to_owned()], ..PlannedMove::default() };
        assert_eq!(stopping(&blocked, &[moved]), ["pinned"]);
    }

    #[test]
    fn completed_service_needs_no_consent() {
        let completed = BlockedService { tasks: 0, volumes: vec!["data".to_owned()], ..BlockedService::default() };
        assert!(stopping(&[completed], &[]).is_empty());
    }
}

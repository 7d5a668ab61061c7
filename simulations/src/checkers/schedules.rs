//! Each tick of a scheduled job runs once, or is reported as skipped or missed.
//!
//! The workload schedules its jobs for every minute, so this checker computes the ticks without a cron parser. It
//! checks that all tasks of a tick belong to one run, and [`super::jobs`] checks that no slot of that run completes
//! twice.

use std::collections::BTreeMap;

use shoal_cluster::intent::key::Kind;
use shoal_cluster::intent::model::runs::{Outcome, Run, Runs};
use shoal_cluster::intent::model::schedule::OVERLAP_LABEL;
use shoal_cluster::{Cluster, ServiceId, TaskOrder};

use super::assertions::Assertion;
use super::exceptions::Exception;
use super::rollouts::has_manager;
use crate::options::Fault;
use crate::world::World;

pub(crate) const MINUTE_MS: u64 = 60_000;
/// How long a tick may stay unhandled in a healed world. This covers the failover to another manager.
pub(crate) const START_MAX_MS: u64 = 20_000;
/// How long after a turn of the core its task commands may arrive. They wait until its records are on the disk.
const COMMAND_DELAY_MAX_MS: u64 = 100;

/// The revision of the first task that started for each job and tick.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ticks(BTreeMap<(ServiceId, u64), u64>);

impl Ticks {
    /// Checks that a task of a scheduled job belongs to an open run, and that its tick has no other run. Returns
    /// `true` if this is the first task of a tick.
    pub(crate) fn starts(&mut self, core: &Cluster, order: &TaskOrder, now_ms: u64) -> Result<bool, String> {
        let name = &order.service_name;
        let Some(scheduled) = core.intent().service(&order.service).and_then(|job| job.scheduled.as_ref()) else {
            return Ok(false);
        };
        let Some(run) = scheduled.runs.find(order.revision).filter(|run| may_start_tasks(run, now_ms)) else {
            return Err(format!("starts a task of {name} outside a run"));
        };
        let Some(tick_ms) = run.tick_ms else { return Ok(false) };
        if !tick_ms.is_multiple_of(MINUTE_MS) {
            return Err(format!("runs {name} at {tick_ms}, which is not in its schedule"));
        }

        Assertion::SchedulesTicks.reach();
        match self.0.insert((order.service, tick_ms), run.revision) {
            Some(first) if first != run.revision => Err(format!("starts a second run of {name} for tick {tick_ms}")),
            first => Ok(first.is_none()),
        }
    }
}

/// Returns `true` if a run is open. A manager may also start a task and then replace its run in the same turn.
fn may_start_tasks(run: &Run, now_ms: u64) -> bool {
    match run.end {
        None => true,
        Some((Outcome::Replaced, ended_ms)) => now_ms.abs_diff(ended_ms) <= COMMAND_DELAY_MAX_MS,
        Some((Outcome::Failed | Outcome::Succeeded, _)) => false,
    }
}

/// Checks that no tick is overdue, that no result is wrong, and that runs cause no conflicts.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let Some((index, core)) = world.up().next() else { return Err("no node is up".to_owned()) };
    let now_ms = world.nodes[index].now(world.at_us).wall_ms;
    let last_tick_ms = (now_ms - START_MAX_MS) / MINUTE_MS * MINUTE_MS;
    let has_wrong_clocks = world.options.has(Fault::Step) || world.options.has(Fault::Jump);

    for (job, scheduled) in core.intent().scheduled_jobs() {
        let name = &job.spec.name;
        let is_fenced_off = Exception::NoMajority.when(job.spec.is_fenced() && !core.membership().has_majority());
        let is_queued = !job.is_idle() && job.spec.labels.get(OVERLAP_LABEL).is_some_and(|policy| policy == "queue");
        let is_overdue = scheduled.handled_ms() < last_tick_ms && !is_fenced_off && !is_queued;
        Assertion::SchedulesDue.reach_if(!is_fenced_off && !is_queued);
        if is_overdue && !Exception::SchedulesNoManager.when(!has_manager(world, core)) {
            return Err(format!("tick {last_tick_ms} of {name} was neither started nor skipped"));
        }
        if scheduled.handled_ms() > now_ms + 3 * 60 * MINUTE_MS {
            return Err(format!("a wrong clock has suspended {name} until {}", scheduled.handled_ms()));
        }
        if unreported(&scheduled.runs) > 0
            && !Exception::SchedulesAfterFault.when(has_wrong_clocks || world.may_have_hidden_reports())
        {
            return Err(format!("ticks of {name} did not run and were not reported: {:?}", scheduled.runs));
        }

        let succeeded = scheduled.runs.recent.first().filter(|run| matches!(run.end, Some((Outcome::Succeeded, _))));
        let has_slots = job.spec.mode.is_global() || (job.version == 1 && job.spec.replicas > 0);
        if succeeded.is_some_and(|run| !world.watch.done.has_any(job.id, run.revision))
            && !Exception::SchedulesNoSlots.when(!has_slots)
        {
            return Err(format!("the last run of {name} is recorded as successful, but no task completed"));
        }
    }

    if core.intent().scheduled_jobs().next().is_some()
        && core.conflicts().iter().any(|conflict| conflict.key.kind() == Some(Kind::Runs))
    {
        return Err("concurrent runs are reported as a conflict".to_owned());
    }
    Ok(())
}

/// Returns the number of ticks since the oldest remembered run that have no run and were not counted.
fn unreported(runs: &Runs) -> u64 {
    let Some(first_ms) = runs.recent.iter().filter_map(|run| run.tick_ms).min() else { return 0 };
    let ticks = runs.handled_ms.saturating_sub(first_ms) / MINUTE_MS + 1;
    let reported: u64 = runs.recent.iter().map(|run| 1 + u64::from(run.missed) + u64::from(run.skipped)).sum();
    ticks.saturating_sub(reported)
}

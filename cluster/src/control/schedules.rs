//! Starts the runs of scheduled jobs when they are due, and records how they end.
//!
//! One manager is responsible for each job, and the next manager takes over if it fails. Two managers that start the
//! same tick write the same run. See `docs/internals/rollouts.md#scheduled-jobs`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use super::Context;
use crate::clock::{Instant, Now};
use crate::hash;
use crate::id::ServiceId;
use crate::intent::key::Key;
use crate::intent::model::runs::{Run, Runs, Scheduled};
use crate::intent::model::schedule::{Due, Overlap, Schedule};
use crate::intent::model::service::Service;
use crate::io::{CommandError, Event, Receipt};
use crate::knowledge::Step;
use crate::mutation::{self, Mutation};
use crate::plan;
use crate::plan::runs::{has_live_task, outcome};
use crate::reports::standing::Standing;

/// How long a node waits before it starts a tick that it noticed more than this long after its time.
///
/// The node was paused or has just started, so another manager may already have started the tick.
const LATE: Duration = Duration::from_secs(5);

/// If the handled ticks are further than this in the future, they came from a wrong clock, and the schedule continues
/// from the current time. After a smaller step backwards the schedule waits, so that no tick is repeated.
const CLOCK_STEP_MAX_MS: u64 = 3 * 60 * 1_000;

/// How long the runs of an unknown job are kept. The job's own entry may still be in transit.
const ORPHAN_GRACE: Duration = Duration::from_mins(1);

#[derive(Clone, Debug, Default)]
pub(crate) struct ScheduleController {
    /// The change counter of the specs at the last check.
    seen: Option<u64>,
    /// The time of the next evaluation, or `None` if the cluster has no scheduled job.
    due: Option<Instant>,
    timers: BTreeMap<ServiceId, Timer>,
    /// When this node first saw each orphaned register.
    orphans: BTreeMap<ServiceId, Instant>,
}

/// The parsed schedule of one job and its next tick.
#[derive(Clone, Debug)]
struct Timer {
    /// The index of the service and the handled time from which this timer was computed.
    source: (u64, u64),
    /// `None` if this release cannot parse the schedule.
    schedule: Option<Schedule>,
    next_ms: Option<u64>,
    /// When this node first saw that the next tick is due.
    noticed: Option<Instant>,
}

impl ScheduleController {
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.due
    }

    /// Evaluates all schedules at the start of each second. Returns `true` if it wrote anything.
    ///
    /// Polling follows a wall clock that jumps, and limits the writes to one per job and second.
    pub(crate) fn reconcile(&mut self, ctx: &mut Context) -> bool {
        if self.seen != Some(ctx.intent.spec_changes()) {
            self.seen = Some(ctx.intent.spec_changes());
            if ctx.intent.scheduled_jobs().next().is_some() || ctx.intent.orphaned_runs().next().is_some() {
                self.due.get_or_insert(next_second(ctx.now));
            } else {
                *self = Self { seen: self.seen, ..Self::default() };
            }
        }
        if self.due.is_none_or(|due| due > ctx.now.mono) {
            return false;
        }

        self.due = Some(next_second(ctx.now));
        if !ctx.is_ready() || ctx.is_removed() || ctx.intent.signatory().is_none() {
            self.timers.clear();
            return false;
        }

        let written = ctx.intent.changes();
        self.advance_jobs(ctx);
        self.delete_orphans(ctx);
        ctx.intent.changes() != written
    }

    fn advance_jobs(&mut self, ctx: &mut Context) {
        let mut previous = core::mem::take(&mut self.timers);
        let mut writes = Vec::new();
        let trusts_clock = trusts_clock(ctx);

        for (job, scheduled) in ctx.intent.scheduled_jobs() {
            let is_fenced_off = job.spec.is_fenced() && !ctx.membership.has_majority();
            if is_fenced_off || ctx.intent.is_frozen(&job.id) {
                continue;
            }

            let source = (job.index, scheduled.reached_ms(ctx.now.wall_ms));
            let known = previous.remove(&job.id).filter(|timer| timer.source == source);
            let mut timer = known.unwrap_or_else(|| Timer::new(job, source));

            let is_due = trusts_clock && may_start_ticks(ctx, job) && timer.is_due(ctx.now);
            let has_work = is_due || scheduled.runs.open().is_some() || is_ahead(scheduled, ctx.now);
            if has_work && is_responsible(ctx, &job.id) {
                let (runs, event) = advance(ctx, job, scheduled, timer.schedule.as_ref().filter(|_| is_due));
                if runs != scheduled.runs {
                    writes.push((job.id, runs, event));
                }
            }
            self.timers.insert(job.id, timer);
        }

        for (id, runs, event) in writes {
            let entry = ctx.intent.write_runs(ctx.now.wall_ms, &id, &runs);
            ctx.publish(entry);
            if let Some(event) = event {
                ctx.outbox.notify(event);
            }
        }
    }

    fn delete_orphans(&mut self, ctx: &mut Context) {
        let first_seen = |id: ServiceId| (id, self.orphans.get(&id).copied().unwrap_or(ctx.now.mono));
        self.orphans = ctx.intent.orphaned_runs().map(first_seen).collect();

        for (id, since) in &self.orphans {
            if ctx.now.mono.since(*since) >= ORPHAN_GRACE && is_responsible(ctx, id) {
                ctx.delete(Key::runs(id));
            }
        }
    }
}

impl Timer {
    fn new(job: &Service, source: (u64, u64)) -> Self {
        let schedule = Schedule::of(&job.spec).ok().flatten();
        let next_ms = schedule.as_ref().and_then(|schedule| schedule.next_after(source.1));
        Self { source, schedule, next_ms, noticed: None }
    }

    /// Returns `true` if the next tick may be handled now.
    fn is_due(&mut self, now: Now) -> bool {
        let Some(late_ms) = self.next_ms.and_then(|next_ms| now.wall_ms.checked_sub(next_ms)) else {
            self.noticed = None;
            return false;
        };

        let noticed = *self.noticed.get_or_insert(now.mono);
        Duration::from_millis(late_ms) <= LATE || now.mono.since(noticed) >= LATE
    }
}

/// Starts a run of a scheduled job at an operator's request.
pub(super) fn run_now(ctx: &mut Context, id: &ServiceId) -> Result<Receipt, CommandError> {
    let job = ctx.intent.service(id).ok_or(CommandError::NoSuchService(*id))?;
    let name = &job.spec.name;
    let scheduled = job.scheduled.as_ref().ok_or_else(|| CommandError::NotScheduled(name.clone()))?;

    let mut runs = with_outcome(ctx, job, scheduled);
    let replaces = Schedule::of(&job.spec)?.is_some_and(|schedule| schedule.overlap == Overlap::Replace);
    if is_busy(ctx, job, &runs) && !replaces {
        return Err(CommandError::StillRunning(name.clone()));
    }

    let dot = ctx.intent.next_dot();
    let parts: [&[u8]; 3] = [&dot.actor.node.0, &dot.actor.epoch.to_be_bytes(), &dot.counter.to_be_bytes()];
    runs.start(new_run(job, hash::rank64("manual-run", &parts), ctx.now));

    let entry = ctx.intent.write_runs(ctx.now.wall_ms, id, &runs);
    ctx.publish(entry);
    ctx.outbox.notify(Event::RunStarted { service: *id, missed: 0 });
    Ok(Receipt::Done)
}

/// Returns the next value of a job's register. `schedule` is `None` unless a tick is due.
fn advance(ctx: &Context, job: &Service, scheduled: &Scheduled, schedule: Option<&Schedule>) -> (Runs, Option<Event>) {
    let mut runs = with_outcome(ctx, job, scheduled);
    if is_ahead(scheduled, ctx.now) && trusts_clock(ctx) {
        return (Runs { handled_ms: ctx.now.wall_ms, since_ms: scheduled.since_ms, ..runs }, None);
    }
    let Some(schedule) = schedule else { return (runs, None) };

    // A queued tick simply stays due.
    let is_busy = is_busy(ctx, job, &runs);
    if is_busy && schedule.overlap == Overlap::Queue {
        return (runs, None);
    }
    let Some(Due { tick_ms, missed }) = schedule.due(scheduled.reached_ms(ctx.now.wall_ms), ctx.now.wall_ms) else {
        return (runs, None);
    };

    runs.handled_ms = tick_ms;
    runs.since_ms = scheduled.since_ms;
    let revision = tick_revision(ctx, job, tick_ms);
    if runs.find(revision).is_some() {
        // A manager whose clock was ahead has already started this tick.
        return (runs, None);
    }

    if let Some(current) = runs.recent.first_mut().filter(|_| is_busy && schedule.overlap == Overlap::Skip) {
        let count = missed + 1;
        current.skipped = current.skipped.saturating_add(count);
        return (runs, Some(Event::TicksSkipped { service: job.id, count }));
    }

    runs.start(Run { order: tick_ms, tick_ms: Some(tick_ms), missed, ..new_run(job, revision, ctx.now) });
    (runs, Some(Event::RunStarted { service: job.id, missed }))
}

/// Returns the runs of a job, with the outcome of the open run if that run has ended.
fn with_outcome(ctx: &Context, job: &Service, scheduled: &Scheduled) -> Runs {
    let mut runs = scheduled.runs.clone();
    if let Some(open) = runs.recent.first_mut().filter(|run| run.end.is_none()) {
        open.end = outcome(job, ctx.state()).map(|outcome| (outcome, ctx.now.wall_ms));
    }
    runs
}

/// Returns `true` if a new run would stop the newest run. A task can outlast its run if its node was down.
fn is_busy(ctx: &Context, job: &Service, runs: &Runs) -> bool {
    runs.open().is_some() || (!runs.recent.is_empty() && has_live_task(job, ctx.state()))
}

fn new_run(job: &Service, revision: u64, now: Now) -> Run {
    Run {
        revision,
        order: now.wall_ms,
        spec: job.spec_revision(),
        tick_ms: None,
        started_ms: now.wall_ms,
        missed: 0,
        skipped: 0,
        end: None,
    }
}

/// Returns the revision of a tick's run. All releases must derive the same revision.
fn tick_revision(ctx: &Context, job: &Service, tick_ms: u64) -> u64 {
    let author: &[u8] = if mutation::on(Mutation::TickRepeated) { &ctx.own.0 } else { &[] };
    hash::rank64("tick", &[&job.id.0, &tick_ms.to_be_bytes(), author])
}

/// Returns `false` if a manager on the other side of a partition may be starting the same ticks.
fn may_start_ticks(ctx: &Context, job: &Service) -> bool {
    let cluster = ctx.state();
    match ctx.standing() {
        Standing::Majority | Standing::TakenOver => true,
        _ if job.spec.runs_on_both_sides() || mutation::on(Mutation::MinorityTakesAll) => true,
        Standing::Minority => {
            // The plan ties a job to its volumes only during a run. A global job has its volumes on every node.
            let task = &job.spec.task;
            let claims = ctx.intent.claims();
            let homes = claims.unnamed_of_slot(job, task, 0).into_iter().map(|(_, node)| node);
            let mut holders = task.container.volumes().filter_map(|name| claims.node_of(name)).chain(homes);
            let has_volume = holders.any(|holder| cluster.other_side().all(|member| member.id != holder));
            (has_volume && !job.spec.mode.is_global())
                || cluster.other_side().all(|member| !plan::manages(&ctx.intent, member))
                || !cluster.could_run_on_other_side(&job.id)
        }
        Standing::NoManager | Standing::Unsynced | Standing::LinkDown => false,
    }
}

fn is_ahead(scheduled: &Scheduled, now: Now) -> bool {
    scheduled.handled_ms().saturating_sub(now.wall_ms) > CLOCK_STEP_MAX_MS
}

fn trusts_clock(ctx: &Context) -> bool {
    ctx.may_take(Step::Timed)
}

/// A manager whose clock is wrong is responsible only if all managers' clocks are wrong.
fn is_responsible(ctx: &Context, job: &ServiceId) -> bool {
    let subject = hash::rank64("schedule", &[&job.0]);
    let preferred = ctx.responsible_manager_among(subject, |member| !ctx.reports.has_wrong_clock(&member.id));
    preferred.or_else(|| ctx.responsible_manager(subject)) == Some(ctx.own)
}

fn next_second(now: Now) -> Instant {
    now.mono + Duration::from_millis(1_000 - now.wall_ms % 1_000)
}

//! Decides from the completions and the reports whether the run of a scheduled job has ended.

use super::placement::Job;
use super::{StateRef, attempts};
use crate::intent::model::runs::Outcome;
use crate::intent::model::service::Service;
use crate::reports::attempts::Next;

/// Returns the outcome of a job's open run, or `None` while some slot can still complete.
pub(crate) fn outcome(job: &Service, cluster: StateRef<'_>) -> Option<Outcome> {
    let done = cluster.intent.completed(job);
    let has_given_up = |slot: u32| {
        attempts::known(cluster.reports, job, slot, job.revision).is_some_and(|known| known.next == Next::GivenUp)
    };

    let (open, given_up) = if job.spec.mode.is_global() {
        // The slots of a global job come from the plan, which may not include this run yet.
        let input = cluster.plan.inputs().services.iter().find(|input| input.id == job.id)?;
        let is_current = input.global && input.job.as_ref().is_some_and(|progress| progress.done == done);
        let slots = || cluster.plan.assignments.slots(&job.id).map(|(slot, _)| slot);
        let waits_for_a_node = done.count() == 0 && slots().next().is_none();
        if !is_current || waits_for_a_node {
            return None;
        }
        (slots().count(), slots().take_while(|slot| has_given_up(*slot)).count())
    } else {
        let runners = job.spec.runners();
        let progress = Job { slots: job.spec.replicas, done };
        let slots = || (1..=runners).filter_map(|runner| progress.turn(runners, runner));
        (slots().count(), slots().take_while(|slot| has_given_up(*slot)).count())
    };

    if open == 0 {
        Some(Outcome::Succeeded)
    } else {
        (given_up == open && !has_live_task(job, cluster)).then_some(Outcome::Failed)
    }
}

/// Returns `true` if a node that is up reports an unfinished task of the job's newest run.
pub(crate) fn has_live_task(job: &Service, cluster: StateRef<'_>) -> bool {
    let reports = cluster.reports.iter().filter(|(node, _)| cluster.membership.is_up(node));
    let mut tasks = reports.flat_map(|(_, report)| report.tasks_in(job.id, 0..=u32::MAX));
    tasks.any(|task| task.revision == job.revision && !task.state.is_final())
}

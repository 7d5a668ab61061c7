//! Collects what the reports and the plan say about a revision that this node cannot start.

use core::time::Duration;

use crate::id::NodeId;
use crate::intent::model::service::{ImageRef, Service};
use crate::plan::placement::{Binding, NodeInput};
use crate::plan::rollout::{self, Aim, Goal};
use crate::plan::{StateRef, attempts};
use crate::reports::NodeReport;
use crate::reports::attempts::{Attempts, Next};
use crate::reports::task::{TaskReport, TaskState};

/// The facts from which a node decides whether its host or the revision is at fault.
#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence {
    /// Whether the revision is the target of a rollout that is in progress.
    pub(super) is_rolling_out: bool,
    /// Whether the revision has started on another node that has no trouble with it.
    pub(super) starts_elsewhere: bool,
    /// Whether a task of the revision still runs on this node.
    pub(super) runs_here: bool,
    /// Whether another node cannot start the revision either.
    pub(super) fails_elsewhere: bool,
    /// Whether another node is starting a task of the revision at the moment.
    pub(super) is_starting_elsewhere: bool,
    /// The longest restart delay that a slot on another node must wait for before it tries the revision.
    pub(super) delay_elsewhere: Duration,
    /// Whether the rollout has yet to reach a slot on another node.
    pub(super) others_follow: bool,
    /// Whether placement could move the slots to a node on which the service has not failed.
    pub(super) can_move: bool,
    /// The number of slots that are assigned to this node, and to other nodes.
    pub(super) slots_here: usize,
    pub(super) slots_elsewhere: usize,
}

impl Evidence {
    pub(super) fn of(own: NodeId, service: &Service, revision: u64, goal: &Goal<'_>, cluster: StateRef<'_>) -> Self {
        let is_rolling_out = goal.direction().is_some() && goal.target.revision == revision;
        let is_current = |node: &NodeId| cluster.membership.is_up(node) && cluster.reports.is_confirmed(node);
        let others = || {
            let reports = cluster.reports.iter().filter(move |(node, _)| **node != own && is_current(node));
            reports.map(|(_, report)| report)
        };
        let fails = |report: &NodeReport| report.start_failures.contains_key(&(service.id, revision));
        let has_task = |report: &NodeReport, wanted: fn(&TaskReport) -> bool| {
            report.tasks_in(service.id, 0..=u32::MAX).any(|task| task.revision == revision && wanted(task))
        };

        // A rollout may return to a revision that ran long ago, so the history of tasks proves nothing there.
        let has_exited = |report: &NodeReport| match goal.direction().filter(|_| is_rolling_out) {
            Some(direction) => {
                let mut attempts = report.attempts_in(service.id, 0..=u32::MAX);
                attempts.any(|((.., of), past)| *of == revision && past.next == Next::Done)
                    || report.failures.contains_key(&(service.id, direction))
            }
            None => has_task(report, has_exited),
        };
        let is_running = |task: &TaskReport| task.state == TaskState::Running;
        let starts = |report: &NodeReport| !fails(report) && (has_task(report, is_running) || has_exited(report));

        let slots = || cluster.plan.assignments.slots(&service.id);
        let will_start = |(slot, node): (u32, NodeId)| {
            let past = cluster.reports.of(&node).and_then(|report| report.attempts.get(&(service.id, slot, revision)));
            node != own && !past.is_some_and(Attempts::is_over) && !rollout::passes_over(service, goal, cluster, &node)
        };
        let slots_here = slots().filter(|(_, node)| *node == own).count();

        Self {
            is_rolling_out,
            starts_elsewhere: others().any(starts),
            runs_here: cluster.reports.of(&own).is_some_and(|report| has_task(report, is_running)),
            fails_elsewhere: others().any(fails),
            is_starting_elsewhere: others().any(|report| has_task(report, |task| task.state < TaskState::Running)),
            delay_elsewhere: delay_elsewhere(own, service, revision, goal, cluster),
            others_follow: is_rolling_out && slots().any(will_start),
            can_move: can_move(own, service, revision, cluster),
            slots_here,
            slots_elsewhere: slots().count() - slots_here,
        }
    }

    /// Returns `true` if another node is going to try the revision, or can be made to.
    pub(super) fn has_alternative(&self) -> bool {
        self.others_follow || self.can_move
    }

    /// Returns `true` if this node has no slots, and no other node has a slot in which to try the rollout's target.
    /// The slots are then unassigned, or have used up their attempts.
    pub(super) fn has_no_slot_to_try(&self) -> bool {
        let is_tried_elsewhere = self.others_follow || self.starts_elsewhere || self.fails_elsewhere;
        self.is_rolling_out && self.slots_here == 0 && (self.slots_elsewhere == 0 || !is_tried_elsewhere)
    }
}

/// Returns `true` if the process of a task has run, and has ended without being asked to.
pub(crate) fn has_exited(task: &TaskReport) -> bool {
    matches!(task.state, TaskState::Complete | TaskState::Failed) && task.may_have_run()
}

/// Returns `true` if a node reports the image.
pub(crate) fn has_image(report: &NodeReport, image: &ImageRef) -> bool {
    report.images.iter().any(|known| match &image.digest {
        Some(digest) => known.ends_with(digest.as_str()),
        None => known.split_once('@').is_some_and(|(reference, _)| reference == image.reference),
    })
}

fn delay_elsewhere(own: NodeId, service: &Service, revision: u64, goal: &Goal<'_>, cluster: StateRef<'_>) -> Duration {
    let Some(aim) = in_use(goal, revision) else { return Duration::ZERO };

    let elsewhere = cluster.plan.assignments.slots(&service.id).filter(|(_, node)| *node != own);
    let known = elsewhere.filter_map(|(slot, _)| attempts::known(cluster.reports, service, slot, revision));
    known.filter(|past| !past.is_over()).map(|past| aim.task.restart.delay(past.in_a_row)).max().unwrap_or_default()
}

fn can_move(own: NodeId, service: &Service, revision: u64, cluster: StateRef<'_>) -> bool {
    let inputs = cluster.plan.inputs();
    let Some(input) = inputs.services.iter().find(|input| input.id == service.id) else { return false };

    let is_paused = !inputs.nodes.iter().any(|node| node.id == own && node.active);
    let holds_volumes = input.bindings.values().any(|binding| *binding == Binding::Node(own));
    if input.global || is_paused || holds_volumes {
        return false;
    }

    let has_failed = |report: &NodeReport| {
        // Placement ignores all requests to be avoided if every node makes one, whichever revisions they are about.
        let mut failures = report.start_failures.iter().filter(|((id, _), _)| *id == service.id);
        report.is_blocked(&service.id) || failures.any(|((_, failed), failure)| *failed == revision || failure.avoid)
    };
    let is_candidate = |node: &NodeInput| {
        let is_eligible = node.active && input.may_run_on(node) && input.reserved.fits(&node.capacity);
        is_eligible && !input.avoided.contains(&node.id) && !cluster.reports.of(&node.id).is_some_and(has_failed)
    };
    inputs.nodes.iter().any(|node| node.id != own && is_candidate(node))
}

/// Returns the spec of a revision, if slots may still start that revision.
pub(super) fn in_use<'a>(goal: &Goal<'a>, revision: u64) -> Option<Aim<'a>> {
    [Some(goal.target), goal.base].into_iter().flatten().find(|aim| aim.revision == revision)
}

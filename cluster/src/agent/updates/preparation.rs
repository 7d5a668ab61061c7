//! Keeps a healthy task running until the image, secrets and configs of its successor are on the node.
//!
//! A *preparation* is a task that only fetches these. It is reported like any task, so operators see the download and
//! its failure counts as a failed start. After a success it is forgotten, and the successor is a new task that must
//! pass all the usual checks. See `docs/internals/rollouts.md#preparation`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use crate::agent::history::attempts::Restarts;
use crate::agent::history::start_failures::evidence::has_image;
use crate::agent::outbox::Outbox;
use crate::agent::storage::anonymous::exits_before_move;
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::{Slot, Task};
use crate::agent::turn::Turn;
use crate::id::NodeId;
use crate::intent::model::service::{Service, TaskSpec};
use crate::limits::IMAGES_PER_NODE_MAX;
use crate::plan::StateRef;
use crate::plan::rollout::{Aim, Stage};
use crate::reports::task::TaskState;

/// How often a departing task checks the images of its new node. Their reports do not wake the agent.
pub(crate) const PREPARATION_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The last preparation of a slot. It is dropped when the slot starts a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Preparation {
    revision: u64,
    is_done: bool,
}

/// Returns `true` if a single-writer task on node `from` keeps running because node `to` lacks the image, a file or
/// the key of its successor. Both nodes evaluate this.
pub(crate) fn awaits_preparation(cluster: StateRef<'_>, from: &NodeId, to: &NodeId, task: &TaskSpec) -> bool {
    let members = cluster.membership.members();
    let can_wait = members.get(from).is_some_and(|member| member.state.is_up() && !member.meta.leaving);
    let (Some(old), Some(new)) = (cluster.reports.of(from), cluster.reports.of(to)) else { return false };

    // The lists prove nothing if they omit even the image of the running task, or have been cut off.
    let are_images_known = !old.images.is_empty() && new.images.len() < IMAGES_PER_NODE_MAX;
    let lacks_image = task.image.digest.is_some() && !has_image(new, &task.image);
    let lacks_file = task.container.files.iter().any(|file| !cluster.intent.encrypted().can_open(task, &file.id, to));
    let lacks_key = !cluster.intent.encrypted().can_decrypt_values(task, to);
    can_wait && (lacks_key || (are_images_known && (lacks_image || lacks_file)))
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Preparations {
    preparations: BTreeMap<Slot, Preparation>,
}

impl Preparations {
    /// Records that a slot has begun to prepare a revision, or has finished.
    pub(crate) fn set(&mut self, slot: Slot, revision: u64, is_done: bool) {
        self.preparations.insert(slot, Preparation { revision, is_done });
    }

    pub(crate) fn remove(&mut self, slot: Slot) {
        self.preparations.remove(&slot);
    }

    /// Returns `true` if this node is known to have the image and the files of a slot's next task.
    pub(crate) fn is_prepared(&self, tasks: &Tasks, service: &Service, slot: u32, aim: Aim<'_>) -> bool {
        self.has_prepared((service.id, slot), aim) || tasks.values().any(|task| vouches_for(task, service, aim))
    }

    fn has_prepared(&self, slot: Slot, aim: Aim<'_>) -> bool {
        self.preparations.get(&slot) == Some(&Preparation { revision: aim.revision, is_done: true })
    }

    /// Returns `true` if the slot's task on another node waits until this node has the image and the files.
    pub(crate) fn is_awaited(&self, turn: &Turn<'_>, slot: Slot, aim: Aim<'_>) -> bool {
        let cluster = turn.cluster;
        !self.has_prepared(slot, aim)
            && cluster.reports.iter().any(|(node, report)| {
                *node != turn.own
                    && report.tasks_in(slot.0, slot.1..=slot.1).any(|task| task.state == TaskState::Running)
                    && awaits_preparation(cluster, node, &turn.own, aim.task)
            })
    }

    /// Drops the preparations that lead nowhere, and schedules a check for the tasks that wait for another node.
    pub(crate) fn watch(&mut self, turn: &Turn<'_>, tasks: &Tasks, restarts: &mut Restarts, outbox: &mut Outbox) {
        let Turn { now, cluster, ref goals, .. } = *turn;
        self.preparations.retain(|slot, _| cluster.plan.assignments.get(slot) == Some(&turn.own));

        let mut abandoned = Vec::new();
        for task in tasks.values().filter(|task| task.report.state == TaskState::Running) {
            let slot = task.slot();
            let Some(service) = cluster.intent.service(&slot.0) else { continue };
            let goal = goals.of(service);

            if let Some(preparation) = self.preparations.get(&slot) {
                let ends_canary = goals.ends_canary(service, slot.1, Some(task.report.revision));
                let next = if ends_canary { goal.base } else { Some(goal.target) };
                if goal.stage == Stage::Frozen || next.is_none_or(|next| next.revision != preparation.revision) {
                    abandoned.push((slot, service, task.report.revision));
                }
            }

            if let Some(node) = cluster.plan.assignments.get(&slot).filter(|node| **node != turn.own)
                && exits_before_move(task, cluster, service, &goal)
                && awaits_preparation(cluster, &turn.own, node, goals.aim(service, slot.1, None).task)
            {
                outbox.wake(now.mono + PREPARATION_POLL_INTERVAL);
            }
        }

        // The slot was never updated. If its task exits, it must not switch to a revision that cannot start.
        for (slot, service, revision) in abandoned {
            self.preparations.remove(&slot);
            restarts.follow(slot, service, revision);
        }
    }
}

/// Returns `true` if a task shows that its node has everything that `aim` needs.
fn vouches_for(task: &Task, service: &Service, aim: Aim<'_>) -> bool {
    let report = &task.report;
    if report.service != service.id || report.state != TaskState::Running {
        return false;
    }

    report.revision == aim.revision || (task.image == aim.task.image && aim.task.container.files.is_empty())
}

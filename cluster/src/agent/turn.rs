//! What does the cluster ask of this node now?

pub(super) mod evacuation;
pub(super) mod goals;

use alloc::vec::Vec;

use self::evacuation::is_evacuating;
use self::goals::Goals;
use super::tasks::task::Slot;
use crate::address::Block;
use crate::clock::Now;
use crate::id::NodeId;
use crate::intent::model::service::volume_template::TemplateValues;
use crate::intent::model::service::{Service, TaskSpec};
use crate::plan::StateRef;
use crate::reports::task::TaskReport;

/// Everything that one turn of the agent reads from outside the agent.
pub(crate) struct Turn<'a> {
    pub(crate) now: Now,
    pub(crate) own: NodeId,
    pub(crate) cluster: StateRef<'a>,
    /// This node's block, if it has an IPv4 range.
    pub(crate) block: Option<Block>,
    pub(crate) goals: Goals<'a>,
}

impl<'a> Turn<'a> {
    pub(crate) fn new(now: Now, own: NodeId, cluster: StateRef<'a>) -> Self {
        let block = cluster.plan.blocks.get(&own).copied().filter(|block| block.v4.is_some());
        Self { now, own, cluster, block, goals: Goals::new(cluster) }
    }

    /// Returns `true` if this node is drained or is leaving the cluster.
    pub(crate) fn is_evacuating(&self) -> bool {
        is_evacuating(self.cluster.membership.own(), self.cluster)
    }

    /// Returns `true` if a task whose slot is not assigned here cannot stay. That is the case if this node is
    /// drained or leaving, does not meet the constraints, lacks the slot's volumes, or should not run this global
    /// service.
    pub(crate) fn must_go(&self, report: &TaskReport) -> bool {
        let global = self.cluster.intent.service(&report.service).is_some_and(|service| service.spec.mode.is_global());
        self.is_evacuating() || global || !self.cluster.plan.may_run_slot(&self.own, &(report.service, report.slot))
    }

    /// Returns the slots that are assigned here, in order, with their services. Skips services whose spec is too new
    /// for this node.
    pub(crate) fn assigned(&self) -> Vec<(Slot, &'a Service)> {
        let own = self.cluster.plan.assignments.of(&self.own).filter(|slot| !self.cluster.intent.is_frozen(&slot.0));
        own.filter_map(|slot| Some((slot, self.cluster.intent.service(&slot.0)?))).collect()
    }

    /// Returns a task spec in which the templates in volume names are expanded for a slot on this node.
    pub(crate) fn with_volume_names(&self, slot: u32, task: &TaskSpec) -> TaskSpec {
        let hostname = self.cluster.membership.own().meta.name.as_str();
        let mut task = task.clone();
        task.container.expand_volumes(TemplateValues { slot, node: self.own, hostname });
        task
    }

    /// Returns `true` if this node cannot decrypt the values of a task yet.
    pub(crate) fn lacks_key(&self, task: &TaskSpec) -> bool {
        !self.cluster.intent.encrypted().can_decrypt_values(task, &self.own)
    }
}

//! Runs commands on a copy of a node's state, to show what they would do. See `docs/internals/operations.md#previews`.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::control::{Context, commands, verdicts};
use crate::intent::model::object::ObjectName;
use crate::intent::model::update::{Outcome, Ruling};
use crate::io::{Command, CommandError, Receipt};
use crate::plan;
use crate::view::{self, Views};

/// A copy of a node's state that accepts commands like the node itself. See [`crate::Cluster::preview`].
///
/// It has no controllers and returns no actions, so nothing is stored or sent, no task starts, and time stands still.
#[derive(Debug)]
pub struct Preview {
    ctx: Context,
    reported: view::Reported,
    /// The value of `Intent::spec_changes` for which the plan was computed.
    planned: u64,
}

impl Preview {
    pub(crate) fn new(mut ctx: Context, reported: view::Reported) -> Self {
        ctx.is_rehearsal = true;
        ctx.assigned_before_preview = Some(ctx.plan.assignments.clone());
        Self { planned: ctx.intent.spec_changes(), ctx, reported }
    }

    /// Runs an operator's command on the copy. Later commands see its writes.
    pub fn apply(&mut self, command: Command) -> Result<Receipt, CommandError> {
        if needs_plan(&command) {
            self.replan();
        }
        Ok(commands::run(&mut self.ctx, command)?.receipt)
    }

    /// Assumes that the updates of a stack's services succeed, which frees the objects of their earlier versions.
    pub fn complete_rollouts(&mut self, stack: &ObjectName) {
        let intent = &self.ctx.intent;
        let mut rulings = Vec::new();
        for service in intent.awaiting_verdict() {
            if service.spec.is_in_stack(stack) && !intent.verdict(service).is_back() {
                rulings.push(Ruling::new(service.id, service.rollout_id(), Outcome::DONE));
            }
        }

        for ruling in &rulings {
            verdicts::write(&mut self.ctx, ruling);
        }
    }

    /// Returns the views of the copy. The assignments and names may lack the last commands.
    pub fn views(&mut self) -> Arc<Views> {
        self.reported.update(self.ctx.state());
        let conflicts = self.ctx.intent.conflicts(self.ctx.config.tombstone_horizon);
        Arc::new(view::compute::views(&self.ctx, &self.reported, conflicts))
    }

    /// Brings the plan up to date. This is by far the most expensive step in a large cluster.
    fn replan(&mut self) {
        let Context { config, intent, membership, reports, plan: current, .. } = &mut self.ctx;
        if config.plans && self.planned != intent.spec_changes() {
            *current = plan::follow(core::mem::take(current), &config.shoal, intent, membership, reports);
            self.planned = intent.spec_changes();
        }
    }
}

/// Returns `false` for the commands of a deployment whose result does not depend on where the earlier commands have
/// placed slots. A stack without reservations therefore needs no plan at all.
fn needs_plan(command: &Command) -> bool {
    match command {
        Command::ByUser { command, .. } | Command::InDeployment { command, .. } => needs_plan(command),
        Command::CreateService(spec) | Command::UpdateService { spec, .. } | Command::DeployService { spec, .. } => {
            !commands::reserves_nothing(spec)
        }
        Command::RemoveService(_)
        | Command::PlaceVolume { .. }
        | Command::PlaceVolumes { .. }
        | Command::CreateNetwork { .. }
        | Command::RemoveNetwork(_)
        | Command::CreateData { .. }
        | Command::UpdateData { .. }
        | Command::LabelData { .. }
        | Command::RemoveData { .. } => false,
        _ => true,
    }
}

//! Keeps the reservations of one service from taking tasks away from other services.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::control::Context;
use crate::id::{NodeId, ServiceId};
use crate::intent::model::service::{Reserved, Service, ServiceSpec};
use crate::io::CommandError;
use crate::mutation::{self, Mutation};
use crate::reports::task::TaskState;

/// The maximum number of services that an error names.
const NAMED_MAX: usize = 8;

/// Returns the value of [`Service::reserved_before`] for the next version of a service.
pub(super) fn before(ctx: &Context, current: &Service, next: &ServiceSpec) -> Option<Reserved> {
    if mutation::on(Mutation::NewestReservationCounts) {
        return None;
    }

    let is_placed = ctx.plan.assignments.slots(&current.id).count() >= current.spec.runners() as usize;
    let held = if is_placed { current.spec.reserved } else { current.stranded_reservation() };
    Some(held.least(next.reserved)).filter(|held| *held != next.reserved)
}

/// Rejects a version that would leave running tasks of other services without room. The same applies to the tasks of
/// a global service itself, which cannot wait without a slot.
pub(super) fn check(ctx: &Context, service: &Service) -> Result<(), CommandError> {
    let spec = &service.spec;
    let current = ctx.intent.service(&service.id);
    let is_raised = current.is_none_or(|current| is_raised(current, spec));
    let current = current.map(|current| &current.spec);
    let may_grow = is_raised || current.is_some_and(|it| it.replicas < spec.replicas || it.placement != spec.placement);

    if !may_grow || reserves_nothing(spec) || mutation::on(Mutation::RoomTaken) {
        return Ok(());
    }

    let placement = ctx.state().placement_with(service);
    let after = placement.assignments();
    let inputs = placement.inputs();

    let mut displaced = BTreeSet::new();
    for (slot, node) in ctx.plan.assignments.iter().filter(|(slot, _)| after.get(slot).is_none()) {
        let is_wanted = if slot.0 == service.id {
            let input = inputs.services.iter().find(|input| input.id == service.id && input.global);
            input.zip(inputs.nodes.iter().find(|at| at.id == node)).is_some_and(|(input, at)| input.may_run_on(at))
        } else {
            true
        };

        if is_wanted && has_live_task(ctx, &node, slot) {
            displaced.extend(ctx.intent.service(&slot.0).map(|other| other.spec.name.as_str()));
        }
    }

    if displaced.is_empty() {
        return Ok(());
    }
    let names: Vec<&str> = displaced.into_iter().take(NAMED_MAX).collect();
    Err(CommandError::TakesRoom { name: spec.name.clone(), displaced: names.join(", ") })
}

pub(crate) fn reserves_nothing(spec: &ServiceSpec) -> bool {
    spec.reserved == Reserved::default() && spec.task.container.generic_resources.is_empty()
}

/// Returns `true` if each task of the next version reserves more CPU, memory or generic resources.
fn is_raised(current: &Service, next: &ServiceSpec) -> bool {
    let held = &current.spec.task.container.generic_resources;
    let mut wanted = next.task.container.generic_resources.iter();

    current.spec.reserved.least(next.reserved) != next.reserved
        || wanted.any(|(kind, count)| held.get(kind).is_none_or(|held| held < count))
}

fn has_live_task(ctx: &Context, node: &NodeId, (service, slot): (ServiceId, u32)) -> bool {
    // A preview starts no tasks. The slots that its earlier commands have placed would have them by now,
    // unless they can end by themselves, like a migration that later services wait for.
    if ctx.assigned_before_preview.as_ref().is_some_and(|before| before.get(&(service, slot)) != Some(node)) {
        return ctx.intent.service(&service).is_some_and(|it| !it.spec.mode.is_job() && !it.spec.can_complete());
    }

    let report = ctx.reports.of(node);
    report.is_some_and(|report| report.tasks_in(service, slot..=slot).any(|task| task.state < TaskState::Stopping))
}

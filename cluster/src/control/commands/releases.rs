//! The command that keeps the history of a stack's deployments.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;

use super::rows;
use crate::control::Context;
use crate::intent::model::deployment::{Deployment, Position};
use crate::intent::model::object::ObjectName;
use crate::intent::model::release::{FORMAT_WITH_RELEASES, Release, ReleaseEvent, ReleasePlan, Stage, revision_hash};
use crate::io::{CommandError, Receipt};
use crate::limits::RELEASES_MAX;

// With these limits, a record fits into one value.
const CHANGES_MAX: usize = 100;
const LINE_BYTES_MAX: usize = 240;
const AWAITED_MAX: usize = 100;
const REVISIONS_MAX: usize = 3_000;

/// Records an event of the deployment to which the command belongs.
pub(super) fn record(ctx: &mut Context, event: ReleaseEvent) -> Result<Receipt, CommandError> {
    let Some(deployment) = ctx.deployment.clone() else { return Ok(Receipt::Done) };
    if ctx.intent.format() < FORMAT_WITH_RELEASES {
        return Ok(Receipt::Done);
    }

    match event {
        ReleaseEvent::Started(plan) => start(ctx, deployment, plan),
        ReleaseEvent::Written => advance(ctx, &deployment, Stage::Written),
        ReleaseEvent::Succeeded => advance(ctx, &deployment, Stage::Succeeded),
        ReleaseEvent::Failed => advance(ctx, &deployment, Stage::Failed),
    }?;
    Ok(Receipt::Done)
}

fn start(ctx: &mut Context, deployment: Deployment, plan: ReleasePlan) -> Result<(), CommandError> {
    let Deployment { stack, id } = deployment;
    let table = ctx.intent.releases().clone();
    let history = table.of_stack(&stack);
    let continues = history.first().is_some_and(|last| is_unfinished(ctx, last));

    // A pipeline that deploys the same files every few minutes must not push the real changes out of the history.
    let is_known = history.iter().any(|release| release.position.id == id);
    if is_known || (plan.changes.is_empty() && !continues) {
        return Ok(());
    }

    let sequence = history.first().map_or(1, |last| last.position.sequence.saturating_add(1));
    let release = Release {
        stack: stack.clone(),
        position: Position { sequence, started_ms: ctx.now.wall_ms, id },
        author: shortened(ctx.user.clone().unwrap_or_default()),
        plan: limited(plan),
        stage: Stage::Started,
        continues,
        revisions: BTreeSet::new(),
    };
    rows::write(ctx, &release)?;

    if let Some(expired) = history.get(RELEASES_MAX - 1) {
        rows::remove(ctx, &table, |release| release.stack == stack && release.position <= expired.position);
    }
    Ok(())
}

fn is_unfinished(ctx: &Context, release: &Release) -> bool {
    match release.stage {
        Stage::Started | Stage::Failed => true,
        Stage::Succeeded | Stage::Undone => false,
        // No client has waited for the result, so the services have to show it.
        Stage::Written => {
            let deployment = Deployment { stack: release.stack.clone(), id: release.position.id };
            let changes = ctx.intent.deployments().changes(&deployment);
            let mut services = changes.iter().filter_map(|undo| ctx.intent.service_named(undo.change.service()?));
            services.any(|service| service.failed_update().is_some() || ctx.intent.outcome(service).verdict.is_paused())
        }
    }
}

fn limited(mut plan: ReleasePlan) -> ReleasePlan {
    if plan.changes.len() > CHANGES_MAX {
        let more = plan.changes.split_off(CHANGES_MAX - 1).len();
        plan.changes.push(format!("and {more} more"));
    }

    ReleasePlan {
        commit: shortened(plan.commit),
        changes: plan.changes.into_iter().map(shortened).collect(),
        awaited: plan.awaited.into_iter().take(AWAITED_MAX).collect(),
    }
}

fn shortened(mut line: String) -> String {
    if line.len() > LINE_BYTES_MAX {
        line.truncate(line.floor_char_boundary(LINE_BYTES_MAX));
        line.push('…');
    }
    line
}

fn advance(ctx: &mut Context, deployment: &Deployment, stage: Stage) -> Result<(), CommandError> {
    let history = ctx.intent.releases().of_stack(&deployment.stack);
    let found = history.into_iter().find(|release| release.position.id == deployment.id && release.stage < stage);
    let Some(mut release) = found.cloned() else { return Ok(()) };

    release.stage = stage;
    if stage == Stage::Written {
        // An update that has already been rolled back has left its service with an earlier release.
        let services = ctx.intent.services().filter(|service| service.spec.is_in_stack(&deployment.stack));
        let deployed = services.filter(|service| service.failed_update().is_none());
        release.revisions = deployed.take(REVISIONS_MAX).map(revision_hash).collect();
    }
    rows::write(ctx, &release)
}

/// Marks the deployments with these IDs as undone, together with the later deployments, which have changed nothing.
pub(super) fn mark_undone(ctx: &mut Context, stack: &ObjectName, ids: &[u64]) -> Result<(), CommandError> {
    let table = ctx.intent.releases().clone();
    let history = table.of_stack(stack);
    let count = history.iter().rposition(|release| ids.contains(&release.position.id)).map_or(0, |last| last + 1);

    for &release in history[..count].iter().filter(|release| release.stage != Stage::Undone) {
        rows::write(ctx, &Release { stage: Stage::Undone, ..release.clone() })?;
    }
    Ok(())
}

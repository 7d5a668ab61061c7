//! `shoal stack rollback` undoes the last deployment of a stack, from the records that the cluster keeps.

use std::process::ExitCode;
use std::time::Instant;

use clap::Args;
use shoal_api::versions::{RollbackAction, RollbackStep};
use shoal_client::Client;

use super::name::StackName;
use crate::commands::output::Output;
use crate::commands::service::{INTERRUPTED, WaitArgs, converge, overwritten};
use crate::commands::words::ago;

#[derive(Debug, Args)]
pub struct RollbackArgs {
    /// Print the changes without applying them.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitArgs,
    /// Stack name.
    stack: StackName,
}

pub(super) async fn run(args: &RollbackArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let stack = args.stack.as_str();
    let plan = client.plan_stack_rollback(stack).await?;
    output.line(&format!("Deployment to undo: {}", ago(Some(&plan.deployed_at))))?;
    for step in &plan.steps {
        output.line(&line(step))?;
    }
    for warning in &plan.warnings {
        output.warning(warning);
    }
    if args.dry_run {
        client.require_current_release().await?;
        for warning in client.preview_roll_back_stack(stack, &plan.deployment).await?.warnings {
            output.warning(warning);
        }
        return Ok(ExitCode::SUCCESS);
    }

    output.stored(&client.roll_back_stack(stack, &plan.deployment).await?);

    let mut restored = Vec::new();
    for step in plan.steps.iter().filter(|step| step.runs_tasks) {
        restored.extend(client.service(&step.name).await?.spec);
    }

    let started = Instant::now();
    let mut result = ExitCode::SUCCESS;
    for step in plan.steps.iter().filter(|step| step.runs_tasks) {
        let timeout = args.wait.timeout.map(|total| total.saturating_sub(started.elapsed()));
        let code = converge(WaitArgs { timeout, ..args.wait }, &step.name, client, output).await?;
        if code != ExitCode::SUCCESS {
            result = code;
        }
        if code == ExitCode::from(INTERRUPTED) {
            break;
        }
    }

    if result != ExitCode::SUCCESS {
        output.note("The rollback is stored. Running this command again would undo another deployment.");
        return Ok(result);
    }

    for spec in &restored {
        overwritten::check_restored(spec, client).await?;
    }
    Ok(result)
}

fn line(step: &RollbackStep) -> String {
    let action = match step.action {
        RollbackAction::Create => "create",
        RollbackAction::Update => "update",
        RollbackAction::Remove => "remove",
        RollbackAction::Leave => "keep",
    };
    let line = format!("{action:<6}  {:<7}  {}", step.kind, step.name);
    if step.notes.is_empty() { line } else { format!("{line}  ({})", step.notes.join(", ")) }
}

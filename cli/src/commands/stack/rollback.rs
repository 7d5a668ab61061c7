//! `shoal stack rollback` undoes the last deployment of a stack, from the records that the cluster keeps.

use std::process::ExitCode;

use clap::Args;
use shoal_api::progress::Write;
use shoal_api::versions::{RollbackAction, RollbackStep};
use shoal_client::Client;

use super::name::StackName;
use super::project;
use crate::commands::output::Output;
use crate::commands::service::{Goal, WaitArgs, Waiter, overwritten, version_of};
use crate::commands::words::ago;

#[derive(Debug, Args)]
pub struct RollbackArgs {
    /// Print the changes without applying them.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitArgs,
    /// Stack name [default: the name of the project in this directory].
    stack: Option<StackName>,
}

pub(super) async fn run(args: &RollbackArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let stack = project::stack_name(args.stack.as_ref())?;
    let stack = stack.as_str();
    if args.stack.is_none() {
        output.note(&format!("Using the stack name {stack}"));
    }

    let plan = client.plan_stack_rollback(stack).await?;
    let continued = match plan.continued {
        0 => String::new(),
        1 => ", and the unfinished deployment that it continued".to_owned(),
        count => format!(", and the {count} unfinished deployments that it continued"),
    };
    output.line(&format!("Deployment to undo: {}{continued}", ago(Some(&plan.deployed_at))))?;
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

    let names: Vec<String> = plan.steps.iter().filter(|step| step.runs_tasks).map(|step| step.name.clone()).collect();
    let mut waiter = Waiter::before_writing(args.wait, &names, client).await?;
    output.stored(&client.roll_back_stack(stack, &plan.deployment).await?);

    let mut restored = Vec::new();
    for name in &names {
        let service = client.service(name).await?;
        waiter.follow_service(&service, Write::version(version_of(&service)), Goal::Change);
        restored.extend(service.spec);
    }

    let result = waiter.finish(output).await?;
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

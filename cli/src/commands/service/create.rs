//! `shoal service create` accepts the flags of `docker service create` that shoal supports.

use std::process::ExitCode;

use bollard::models::ServiceSpec;
use clap::Args;
use shoal_api::progress::Write;
use shoal_client::Client;

use super::canary::CanaryArgs;
use super::flags::SharedArgs;
use super::mode::ModeArgs;
use super::options::{ListArgs, PolicyArgs, labels};
use super::rolling::RollingArgs;
use super::schedule::ScheduleArgs;
use super::uses::UseArgs;
use super::{CompatibilityArgs, Goal, WaitArgs, Waiter, ties};
use crate::commands::output::Output;
use crate::logins;

#[derive(Debug, Args)]
pub struct ServiceCreateArgs {
    /// Service name, which is also its DNS name [default: generated from the image name].
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    mode: ModeArgs,
    #[command(flatten)]
    rolling: RollingArgs,
    /// Set a service label (repeatable).
    #[arg(short, long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    #[command(flatten)]
    policy: PolicyArgs,
    #[command(flatten)]
    schedule: ScheduleArgs,
    #[command(flatten)]
    canary: CanaryArgs,
    #[command(flatten)]
    lists: ListArgs,
    #[command(flatten)]
    uses: UseArgs,
    #[command(flatten)]
    shared: SharedArgs,
    #[command(flatten)]
    compatibility: CompatibilityArgs,
    #[command(flatten)]
    wait: WaitArgs,
    /// Image to run.
    pub(in crate::commands) image: String,
    /// Command and arguments that replace the image's CMD.
    #[arg(value_name = "ARG", trailing_var_arg = true, allow_hyphen_values = true)]
    pub(in crate::commands) args: Vec<String>,
}

pub(super) async fn run(args: ServiceCreateArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let client = &args.compatibility.apply(client);
    let wait = args.wait;
    let uses = args.uses.resolve(client).await?;
    let mut spec = spec(args)?;
    uses.apply(&mut spec);

    let mut waiter = Waiter::before_writing(wait, &[], client).await?;
    let created = logins::logged_in(client, super::image_of(&spec)).await.create_service(&spec).await?;
    output.line(&created.id)?;
    output.stored(&created.stored);
    if wait.detach {
        return Ok(ExitCode::SUCCESS);
    }

    // The node chooses a name if the spec has none.
    let name = match spec.name {
        Some(name) if !name.is_empty() => name,
        _ => client.service(&created.id).await?.spec.and_then(|spec| spec.name).unwrap_or_default(),
    };
    waiter.follow(&created.id, &name, Write::version(1), Goal::Change);

    let code = waiter.finish(output).await?;
    if code == ExitCode::SUCCESS && !wait.quiet {
        ties::print(&[&name], client, output).await;
    }
    Ok(code)
}

fn spec(args: ServiceCreateArgs) -> anyhow::Result<ServiceSpec> {
    let mut spec = ServiceSpec { name: args.name, labels: Some(labels(&args.label)), ..ServiceSpec::default() };
    args.policy.apply(&mut spec);
    args.canary.apply(&mut spec)?;
    args.schedule.apply(&mut spec)?;
    args.shared.apply(&mut spec)?;
    args.lists.apply(&mut spec)?;

    let container = spec.task_template.get_or_insert_default().container_spec.get_or_insert_default();
    container.image = Some(args.image);
    container.args = (!args.args.is_empty()).then_some(args.args);

    args.mode.apply(&mut spec)?;
    args.rolling.edit(&mut spec);
    Ok(spec)
}

//! `shoal service update` changes the fields that its flags name and leaves the rest of the spec unchanged.

mod removals;

use std::process::ExitCode;

use anyhow::{Context, bail};
use bollard::models::{ServiceSpec, ServiceUpdateStatusStateEnum as UpdateState};
use clap::Parser;
use shoal_api::progress::Write;
use shoal_client::{Client, ClientError};

use super::canary::CanaryArgs;
use super::flags::SharedArgs;
use super::given::GivenFlags;
use super::mode::{set_concurrent, set_replicas};
use super::options::{EditArgs, PolicyArgs, labels, split_command};
use super::rolling::{self, RollbackArgs, RollingArgs};
use super::schedule::ScheduleArgs;
use super::uses::{UseEditArgs, Uses};
use super::{CompatibilityArgs, Goal, WaitArgs, Waiter, change, force_update, overwritten, ties, version_of};
use crate::commands::output::Output;

/// The arguments that can be combined with `--rollback`.
const WITH_ROLLBACK: [&str; 7] = ["rollback", "service", "detach", "quiet", "timeout", "socket", "with-registry-auth"];

#[derive(Debug, Parser)]
pub struct ServiceUpdateArgs {
    #[command(flatten)]
    given: GivenFlags,
    /// Revert to the previous version, like `shoal service rollback`.
    #[arg(long)]
    rollback: bool,
    /// New image for the service.
    #[arg(long)]
    image: Option<String>,
    /// Command and arguments that replace the image's CMD, quoted as in a shell. An empty value removes them.
    #[arg(long, value_name = "ARGUMENTS", allow_hyphen_values = true)]
    args: Option<String>,
    /// Add or update a service label (repeatable).
    #[arg(long, value_name = "KEY=VALUE")]
    label_add: Vec<String>,
    /// Remove a service label (repeatable).
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    #[command(flatten)]
    policy: PolicyArgs,
    #[command(flatten)]
    schedule: ScheduleArgs,
    #[command(flatten)]
    canary: CanaryArgs,
    /// Number of tasks.
    #[arg(long)]
    replicas: Option<u32>,
    /// Number of tasks of a replicated job that may run at the same time.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    max_concurrent: Option<u32>,
    #[command(flatten)]
    lists: EditArgs,
    #[command(flatten)]
    uses: UseEditArgs,
    #[command(flatten)]
    shared: SharedArgs,
    #[command(flatten)]
    rolling: RollingArgs,
    /// Replace the tasks even if nothing has changed.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    compatibility: CompatibilityArgs,
    #[command(flatten)]
    wait: WaitArgs,
    /// Service name or ID.
    service: String,
}

pub(super) async fn run(args: ServiceUpdateArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    if args.rollback {
        if let Some(flag) = args.given.0.iter().find(|flag| !WITH_ROLLBACK.contains(&flag.name.as_str())) {
            bail!("--rollback cannot be combined with --{}", flag.name);
        }
        return rolling::rollback(&RollbackArgs { to: None, wait: args.wait, service: args.service }, client, output)
            .await;
    }

    let client = &args.compatibility.apply(client);
    let uses = args.uses.resolve(client).await?;
    removals::check(&args, &uses, client, output).await?;

    let mut waiter = Waiter::before_writing(args.wait, std::slice::from_ref(&args.service), client).await?;
    let is_stuck = is_paused_by_given_up_slot(&args.service, client).await?;
    let service = change(client, output, &args.service, |spec| {
        edit(spec, &args, &uses)?;
        if is_stuck && !args.force {
            force_update(spec);
        }
        Ok(())
    })
    .await?;
    output.line(&args.service)?;
    let id = service.id.as_deref().unwrap_or(&args.service);
    if args.wait.detach {
        return Ok(ExitCode::SUCCESS);
    }

    let written = client.service(id).await?.spec.unwrap_or_default();
    waiter.follow_service(&service, Write::version(version_of(&service) + 1), Goal::Change);
    let code = waiter.finish(output).await?;
    if code == ExitCode::SUCCESS {
        let current = client.service(id).await?.spec.unwrap_or_default();
        overwritten::check(&written, &current, |spec| edit(spec, &args, &uses))?;
        if !args.wait.quiet {
            ties::print(current.name.as_deref().as_slice(), client, output).await;
        }
    }
    Ok(code)
}

/// Returns `true` if only a new revision can resume the update, because a slot gets no further task of this revision.
async fn is_paused_by_given_up_slot(name: &str, client: &Client) -> anyhow::Result<bool> {
    let service = client.service(name).await?;
    if service.update_status.as_ref().and_then(|status| status.state) != Some(UpdateState::PAUSED) {
        return Ok(false);
    }

    // The previous release cannot say, and --detach must work there.
    if let Err(ClientError::OldNode(_)) = client.require_current_release().await {
        return Ok(false);
    }
    let current = client.current_progress(&[name.to_owned()]).await?;
    Ok(current.values().any(|progress| progress.needs_forced_update))
}

fn edit(spec: &mut ServiceSpec, args: &ServiceUpdateArgs, uses: &Uses) -> anyhow::Result<()> {
    let map = spec.labels.get_or_insert_default();
    map.extend(labels(&args.label_add));
    map.retain(|key, _| !args.label_rm.contains(key));
    args.policy.apply(spec);
    args.canary.apply(spec)?;
    args.schedule.apply(spec)?;

    if let Some(replicas) = args.replicas {
        set_replicas(spec, replicas)?;
    }
    if let Some(concurrent) = args.max_concurrent {
        set_concurrent(spec, concurrent)?;
    }
    args.rolling.edit(spec);

    if args.force {
        force_update(spec);
    }
    let task = spec.task_template.get_or_insert_default();
    let container = task.container_spec.as_mut().context("the service runs no container")?;
    if let Some(image) = &args.image {
        container.image = Some(image.clone());
    }
    if let Some(text) = &args.args {
        container.args = Some(split_command(text)?);
    }

    args.shared.apply(spec)?;
    args.lists.apply(spec)?;
    uses.apply(spec);
    Ok(())
}

#[cfg(test)]
mod tests {
    use bollard::models::{TaskSpec, TaskSpecContainerSpec};

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: ServiceUpdateArgs,
    }

    #[test]
    fn only_given_flags_change_the_spec() {
        let container = TaskSpecContainerSpec {
            image: Some("web:1".to_owned()),
            env: Some(vec!["A=1".to_owned(), "B=2".to_owned()]),
            user: Some("www".to_owned()),
            ..TaskSpecContainerSpec::default()
        };
        let task = TaskSpec { container_spec: Some(container), ..TaskSpec::default() };
        let mut spec = ServiceSpec { task_template: Some(task), ..ServiceSpec::default() };

        let line = ["x", "--image", "web:2", "--env-add", "A=3", "--env-rm", "B", "--args", "-p 80", "--force", "web"];
        edit(&mut spec, &Line::parse_from(line).args, &Uses::default()).unwrap();

        let task = spec.task_template.unwrap();
        let container = task.container_spec.unwrap();
        assert_eq!(container.image.as_deref(), Some("web:2"));
        assert_eq!(container.env.unwrap(), ["A=3"]);
        assert_eq!(container.args.unwrap(), ["-p", "80"]);
        assert_eq!((container.user.as_deref(), task.force_update), (Some("www"), Some(1)));
    }
}

//! `shoal service restart` replaces the tasks of services without changing their settings.

use std::process::ExitCode;

use anyhow::ensure;
use bollard::models::ServiceSpec;
use clap::Args;
use shoal_api::progress::Write;
use shoal_client::Client;
use shoal_compose::is_scheduled;

use super::{Goal, WaitArgs, Waiter, change, version_of};
use crate::commands::output::Output;

#[derive(Debug, Args)]
pub struct RestartArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Service names or IDs.
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
}

pub(super) async fn run(args: &RestartArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    // Check all names first, so that a typo restarts nothing.
    let mut ids = Vec::new();
    let mut names = Vec::new();
    for name in &args.services {
        let service = client.service(name).await?;
        ensure!(
            !service.spec.as_ref().is_some_and(is_scheduled),
            "cannot restart {name} because it is a scheduled job: run it now with `shoal service run {name}`"
        );

        let id = service.id.unwrap_or_else(|| name.clone());
        if !ids.contains(&id) {
            ids.push(id);
            names.push(name);
        }
    }

    let mut waiter = Waiter::before_writing(args.wait, &ids, client).await?;
    for (id, name) in ids.iter().zip(names) {
        let restart = |spec: &mut ServiceSpec| {
            force_update(spec);
            Ok(())
        };
        let service = change(client, output, id, restart).await?;
        output.line(name)?;
        waiter.follow_service(&service, Write::version(version_of(&service) + 1), Goal::Change);
    }
    waiter.finish(output).await
}

/// Changes a spec so that writing it replaces all tasks, or runs a job again.
pub(in crate::commands) fn force_update(spec: &mut ServiceSpec) {
    let task = spec.task_template.get_or_insert_default();
    task.force_update = Some(task.force_update.unwrap_or_default().wrapping_add(1));
}

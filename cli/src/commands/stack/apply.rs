//! Executes the steps of a deployment plan through the node's API.

use std::process::ExitCode;
use std::time::Instant;

use anyhow::Context;
use shoal_api::error::ErrorCode;
use shoal_client::{Client, ClientError};
use shoal_compose::Stack;

use super::existing::Existing;
use super::rollout::Rollout;
use super::step::{Change, Step};
use super::writer::Writer;
use crate::commands::objects::ObjectKind;
use crate::commands::output::Output;
use crate::commands::service::{Reloading, WaitArgs};

/// Executes all steps and waits until the services are running.
///
/// Unused secrets, configs and networks are removed last. The old tasks need them until the update has finished, and a
/// rollback needs them too.
pub(super) async fn deploy(
    steps: Vec<Step>,
    name: &str,
    stack: &Stack,
    existing: &Existing,
    wait: WaitArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let is_late = |step: &Step| matches!(step.change, Change::Remove { .. }) && step.kind != ObjectKind::Service;
    let (late, steps): (Vec<Step>, Vec<Step>) = steps.into_iter().partition(is_late);
    let reloading = if wait.detach { Vec::new() } else { reloading(&steps, existing, client).await? };
    let mut writer = Writer::new(name, stack, existing, wait.detach, client);
    let mut services = Vec::new();
    for step in steps {
        services.extend(writer.prepare(step, output).await?);
    }

    let mut code = if wait.detach {
        for step in services {
            writer.deploy(step, output).await?;
        }
        writer.finish(output).await?;
        ExitCode::SUCCESS
    } else {
        Rollout::new(services, name, stack, existing, wait, client).run(&mut writer, output).await?
    };

    let deployed_at = Instant::now();
    for service in &reloading {
        if code == ExitCode::SUCCESS {
            code = service.watch("its files", deployed_at, wait.timeout, client, output).await?;
        }
    }

    let has_unused = writer.has_unpruned() || !late.is_empty();
    let mut failures = writer.failures;
    if code != ExitCode::SUCCESS {
        if has_unused {
            output.note("Unused objects were not removed. When the stack is running, deploy it again with --prune.");
        }
        let _ = failures.done()?;
        return Ok(code);
    }

    for step in &late {
        match remove(step, client, output).await {
            Ok(()) => {}
            Err(error) if wait.detach && is_in_use(&error) => output.note(&format!(
"The {} {} was not removed because services that are being updated still use it. Deploy the stack again \
                 with --prune.",
                step.kind.word(),
                step.name
            )),
            Err(error) => failures.add(error, output),
        }
    }
    failures.done()
}

/// Returns the services that may reload a secret or config during the deployment.
async fn reloading(steps: &[Step], existing: &Existing, client: &Client) -> anyhow::Result<Vec<Reloading>> {
    let mut reloading = Vec::new();
    if steps.iter().any(|step| matches!(step.change, Change::ReplaceData { .. })) {
        let services = steps.iter().filter(|step| step.kind == ObjectKind::Service);
        for service in services.filter_map(|step| existing.service(&step.name)) {
            reloading.extend(Reloading::of(service, client).await?);
        }
    }
    Ok(reloading)
}

fn is_in_use(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ClientError>().is_some_and(|error| error.has_code(ErrorCode::InUse))
}

/// Executes a [`Change::Remove`] step. Other steps are ignored.
pub(super) async fn remove(step: &Step, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let Change::Remove { id } = &step.change else { return Ok(()) };
    match step.kind.remove(id, client).await {
        Ok(Some(stored)) => output.stored(&stored),
        Ok(None) => {}
        // Another client has already removed the object.
        Err(error) if error.is_status(404) => {}
        Err(error) => return Err(error).context(format!("cannot remove the {} {}", step.kind.word(), step.name)),
    }
    Ok(())
}

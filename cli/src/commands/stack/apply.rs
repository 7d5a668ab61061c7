//! Executes the steps of a deployment plan through the node's API.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Context;
use shoal_api::error::ErrorCode;
use shoal_client::{Client, ClientError};
use shoal_cluster::intent::model::release::{ReleaseEvent, ReleasePlan};
use shoal_compose::Stack;

use super::existing::Existing;
use super::rollout::Rollout;
use super::step::{Change, Step};
use super::writer::Writer;
use crate::commands::objects::{Failures, ObjectKind};
use crate::commands::output::Output;
use crate::commands::service::{Exit, Reloading, WaitArgs};

/// A planned deployment.
pub(super) struct Deployment<'a> {
    pub(super) name: &'a str,
    pub(super) stack: &'a Stack,
    pub(super) existing: Existing,
    pub(super) steps: Vec<Step>,
    pub(super) wait: WaitArgs,
}

impl Deployment<'_> {
    /// Makes all writes of [`Self::run`] on a copy of the cluster's state, as if every service converged at once.
    pub(super) async fn preview(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let client = &client.open_preview().await?.in_deployment(self.name);
        let mut writer = Writer::new(self.name, self.stack, &self.existing, true, client);
        let services = self.prepare(&mut writer, output).await?;
        self.write_at_once(services, &mut writer, output).await?;

        if !self.wait.detach && self.steps.iter().any(is_late) {
            client.assume_converged(self.name).await?;
        }
        self.remove_unused(writer.failures, client, output).await.map(drop)
    }

    /// Executes all steps, waits until the services are running, and records the result in the stack's history.
    pub(super) async fn run(
        &self,
        plan: ReleasePlan,
        client: &Client,
        output: &mut Output,
    ) -> anyhow::Result<ExitCode> {
        let client = &client.in_deployment(self.name);
        client.record_release(self.name, &ReleaseEvent::Started(plan)).await?;
        let exit = self.execute(client, output).await;

        // Without an end, the stage that the deployment has reached says whether the cluster can finish it alone.
        let end = match exit {
            Ok(Exit::Succeeded) if self.wait.detach => None,
            Ok(Exit::Succeeded) => Some(ReleaseEvent::Succeeded),
            Ok(Exit::Interrupted | Exit::TimedOut) => None,
            Ok(Exit::Failed) | Err(_) => Some(ReleaseEvent::Failed),
        };
        if let Some(end) = end
            && let Err(error) = client.record_release(self.name, &end).await
            && exit.is_ok()
        {
            output.warning(format!("the result is missing from `shoal stack history`: {error}"));
        }
        Ok(exit?.into())
    }

    async fn execute(&self, client: &Client, output: &mut Output) -> anyhow::Result<Exit> {
        let Self { name, stack, existing, steps, wait } = self;
        let reloading = if wait.detach { Vec::new() } else { reloading(steps, existing, client).await? };
        let mut writer = Writer::new(name, stack, existing, wait.detach, client);
        let services = self.prepare(&mut writer, output).await?;

        let mut exit = if wait.detach {
            self.write_at_once(services, &mut writer, output).await?;
            client.record_release(name, &ReleaseEvent::Written).await?;
            Exit::Succeeded
        } else {
            Rollout::new(services, name, stack, existing, *wait, client).run(&mut writer, output).await?
        };

        let deployed_at = Instant::now();
        for service in &reloading {
            if exit == Exit::Succeeded {
                let code = service.watch("its files", deployed_at, wait.timeout, client, output).await?;
                let known = [Exit::Succeeded, Exit::Interrupted].into_iter().find(|exit| code == (*exit).into());
                exit = known.unwrap_or(Exit::Failed);
            }
        }

        if exit != Exit::Succeeded {
            if writer.has_unpruned() || steps.iter().any(is_late) {
                output
                    .note("Unused objects were not removed. When the stack is running, deploy it again with --prune.");
            }
            let _ = writer.failures.done()?;
            return Ok(exit);
        }
        self.remove_unused(writer.failures, client, output).await.map(|_| exit)
    }

    /// Executes or queues the steps that precede the services. Returns the steps that deploy a service.
    async fn prepare(&self, writer: &mut Writer<'_>, output: &mut Output) -> anyhow::Result<Vec<Step>> {
        let mut services = Vec::new();
        for step in self.steps.iter().filter(|step| !is_late(step)) {
            services.extend(writer.prepare(step.clone(), output).await?);
        }
        Ok(services)
    }

    /// Writes the services in the order of their dependencies, without waiting for any task.
    async fn write_at_once(
        &self,
        mut services: Vec<Step>,
        writer: &mut Writer<'_>,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        while !services.is_empty() {
            let unwritten: BTreeSet<String> = services.iter().map(|step| step.name.clone()).collect();
            let is_ready = |step: &mut Step| {
                let mut dependencies = self.stack.dependencies.get(&step.name).into_iter().flatten();
                dependencies.all(|dependency| !unwritten.contains(&dependency.service))
            };
            let ready: Vec<Step> = services.extract_if(.., is_ready).collect();
            assert!(!ready.is_empty(), "Compose files with a cycle of dependencies are rejected");

            for step in ready {
                writer.deploy(step, output).await?;
            }
        }
        writer.finish(output).await
    }

    async fn remove_unused(
        &self,
        mut failures: Failures,
        client: &Client,
        output: &mut Output,
    ) -> anyhow::Result<ExitCode> {
        for step in self.steps.iter().filter(|step| is_late(step)) {
            match remove(step, client, output).await {
                Ok(()) => {}
                Err(error) if self.wait.detach && is_in_use(&error) => output.note(&format!(
                    "The {} {} was not removed because services that are being updated still use it. Deploy the \
                     stack again with --prune.",
                    step.kind.word(),
                    step.name
                )),
                Err(error) => failures.add(error, output),
            }
        }
        failures.done()
    }
}

/// Unused secrets, configs and networks are removed last. The old tasks need them until the update has finished, and a
/// rollback needs them too.
fn is_late(step: &Step) -> bool {
    matches!(step.change, Change::Remove { .. }) && step.kind != ObjectKind::Service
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

//! Writes the steps of a deployment to the node's API, one service at a time.
//!
//! Three kinds of change are delayed until a service needs them, so that a deployment that stops early leaves the old
//! version intact: new contents of secrets and configs, moved ports and routes, and the removal of services.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use bollard::models::{
    MountType, NetworkCreateRequest, SecretSpec, ServiceSpec, Task, TaskSpecContainerSpec, TaskState,
};
use shoal_api::error::ErrorCode;
use shoal_client::options::Filters;
use shoal_client::{Client, ClientError};
use shoal_compose::{Network, SecretOrConfig, Stack};

use super::apply::remove;
use super::claims::Moved;
use super::existing::Existing;
use super::plan::{RERUN_LABEL, changed_contents_error, fill_ids, mounts_file, runs_when_deployed};
use super::specs::{container, mounts};
use super::step::{Change, Step};
use super::volumes;
use crate::commands::objects::{Failures, ObjectKind};
use crate::commands::output::Output;
use crate::commands::service::{self, INTERVAL, image_of, is_job};
use crate::commands::{data, network};
use crate::logins;

/// How long a removed service's tasks may take to stop, in addition to their stop grace period.
const STOP_MARGIN: Duration = Duration::from_secs(30);
/// The stop grace period of a service that does not set one.
const DEFAULT_GRACE: Duration = Duration::from_secs(10);

/// The writes of a deployment in progress.
pub(super) struct Writer<'a> {
    name: &'a str,
    stack: &'a Stack,
    existing: &'a Existing,
    client: &'a Client,
    /// Whether the command must not wait for tasks.
    detach: bool,
    /// The IDs of the secrets and configs that this deployment has created.
    created: BTreeMap<(ObjectKind, String), String>,
    /// The new contents of secrets and configs that have not been written yet.
    edited: Vec<(ObjectKind, SecretOrConfig)>,
    /// The steps that remove services and have not been executed yet.
    pruned: Vec<Step>,
    /// The services that are no longer in the files, and that stay without `--prune`.
    unpruned: BTreeSet<String>,
    /// The services whose own step has begun.
    written: BTreeSet<String>,
    /// The services that this deployment has changed ahead of their own step.
    pub(super) touched: BTreeSet<String>,
    pub(super) failures: Failures,
}

impl<'a> Writer<'a> {
    pub(super) fn new(
        name: &'a str,
        stack: &'a Stack,
        existing: &'a Existing,
        detach: bool,
        client: &'a Client,
    ) -> Self {
        Self {
            name,
            stack,
            existing,
            client,
            detach,
            created: BTreeMap::new(),
            edited: Vec::new(),
            pruned: Vec::new(),
            unpruned: BTreeSet::new(),
            written: BTreeSet::new(),
            touched: BTreeSet::new(),
            failures: Failures::default(),
        }
    }

    /// Executes or queues a step that precedes the services. Returns the step if it deploys a service.
    pub(super) async fn prepare(&mut self, step: Step, output: &mut Output) -> anyhow::Result<Option<Step>> {
        let kind = step.kind;
        let failed = refusal(step.change.word(), step.kind, step.name.clone());

        match step.change {
            Change::Unchanged { .. } if kind != ObjectKind::Service => {}
            Change::NotPruned if kind == ObjectKind::Service => drop(self.unpruned.insert(step.name)),
            Change::NotPruned => {}
            Change::CreateNetwork(declared) => {
                let created = self.client.create_network(&request(declared)).await.map_err(failed)?;
                if !created.warning.is_empty() {
                    output.warning(created.warning);
                }
            }
            Change::CreateData(blob) => {
                let id = self.client.create_data(kind.data(), &spec(blob)).await.map_err(failed)?.id;
                self.created.insert((kind, step.name), id);
            }
            Change::CompareData { id, version, blob } | Change::LabelData { id, version, blob } => {
                match self.client.update_data(kind.data(), &id, version, &spec(blob)).await {
                    Err(error) if error.has_code(ErrorCode::Immutable) => {
                        bail!(changed_contents_error(kind, &step.name))
                    }
                    done => done.map_err(failed)?,
                }
            }
            Change::ReplaceData { id, version, blob, same_labels } => {
                if !same_labels {
                    let labels = SecretSpec { data: None, ..spec(blob.clone()) };
                    self.client.update_data(kind.data(), &id, version, &labels).await.map_err(failed)?;
                }
                self.edited.push((kind, blob));
            }
            Change::Remove { .. } => self.pruned.push(step),
            Change::Unchanged { .. }
            | Change::Restart { .. }
            | Change::CreateService(_)
            | Change::UpdateService { .. } => return Ok(Some(step)),
        }
        Ok(None)
    }

    /// Deploys one service, after the changes that it needs. Returns the service's ID.
    pub(super) async fn deploy(&mut self, step: Step, output: &mut Output) -> anyhow::Result<String> {
        let failed = refusal(step.change.word(), step.kind, step.name.clone());
        let stack = self.stack;
        let declared = stack.services.iter().find(|spec| spec.name.as_ref() == Some(&step.name));
        let is_mounted = |kind, name: &str| declared.is_some_and(|spec| mounts_file(spec, kind, name));
        if let Change::CreateService(spec) | Change::UpdateService { spec, .. } = &step.change {
            volumes::place(self.name, stack, spec, self.client, output).await?;
        }
        self.replace_contents(is_mounted, output).await?;
        self.written.insert(step.name.clone());

        match step.change {
            Change::CreateService(spec) => {
                self.remove_predecessors(&spec, output).await?;
                self.take_claims(&spec, output).await?;

                let client = logins::logged_in(self.client, image_of(&spec)).await;
                let created = client.create_service(&self.with_ids(*spec)).await.map_err(failed)?;
                output.stored(&created.stored);
                Ok(created.id)
            }
            Change::UpdateService { id, mut version, mut spec } => {
                self.take_claims(&spec, output).await?;
                if self.touched.contains(&step.name) {
                    version = self.catch_up(&id, &mut spec).await?;
                }

                let client = logins::logged_in(self.client, image_of(&spec)).await;
                let stored = client.deploy_service(&id, version, &self.with_ids(*spec)).await.map_err(failed)?;
                output.stored(&stored);
                Ok(id)
            }
            Change::Unchanged { id } | Change::Restart { id } => {
                if self.touched.contains(&step.name) || self.existing.outdated.iter().any(|file| file.service_id == id)
                {
                    self.touched.insert(step.name);
                    self.renew_contents(&id, output).await.map_err(failed)?;
                }
                Ok(id)
            }
            _ => unreachable!("`prepare` returns only the steps that deploy a service"),
        }
    }

    /// Gives a service the current version of its secrets and configs, unless the node has already done that.
    async fn renew_contents(&self, id: &str, output: &mut Output) -> Result<(), ClientError> {
        if self.client.outdated_files(self.name).await?.iter().any(|file| file.service_id == id) {
            let service = self.client.service(id).await?;
            let version = service.version.and_then(|version| version.index).unwrap_or_default();
            output.stored(&self.client.deploy_service(id, version, &service.spec.unwrap_or_default()).await?);
        }
        Ok(())
    }

    /// Executes the queued steps that no service has needed. Call this when all services have been deployed.
    pub(super) async fn finish(&mut self, output: &mut Output) -> anyhow::Result<()> {
        self.prune(output).await;
        self.replace_contents(|_, _| true, output).await
    }

    /// Removes the services that are no longer in the files.
    pub(super) async fn prune(&mut self, output: &mut Output) {
        for step in std::mem::take(&mut self.pruned) {
            if let Err(error) = remove(&step, self.client, output).await {
                self.failures.add(error, output);
            }
        }
    }

    /// Returns `true` if services that are no longer in the files have yet to be removed.
    pub(super) fn has_unpruned(&self) -> bool {
        !self.pruned.is_empty()
    }

    /// Writes the new contents of the matching secrets and configs.
    async fn replace_contents(
        &mut self,
        matches: impl Fn(ObjectKind, &str) -> bool,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let (due, later): (Vec<_>, Vec<_>) = self.edited.drain(..).partition(|(kind, blob)| matches(*kind, &blob.name));
        self.edited = later;

        for (kind, blob) in due {
            let failed = format!("cannot update the {} {}", kind.word(), blob.name);
            let users = self.existing.specs().filter(|spec| mounts_file(spec, kind, &blob.name));
            self.touched.extend(users.filter_map(|spec| spec.name.clone()));
            self.mark_jobs(kind, &blob.name, output).await.context(failed.clone())?;

            let name = blob.name.clone();
            let stored = self.client.replace_data(kind.data(), &name, &spec(blob)).await.context(failed)?;
            output.stored(&stored);
        }
        Ok(())
    }

    /// Labels the jobs that use a secret or config whose contents are about to change. The node does not run them
    /// again, and after an interruption the next deployment would otherwise see no difference.
    async fn mark_jobs(&mut self, kind: ObjectKind, name: &str, output: &mut Output) -> anyhow::Result<()> {
        let jobs = self.stack.services.iter().filter(|spec| runs_when_deployed(spec) && mounts_file(spec, kind, name));
        for job in jobs.filter_map(|spec| spec.name.as_ref()).filter(|job| self.existing.service(job).is_some()) {
            let mark = |spec: &mut ServiceSpec| {
                spec.labels.get_or_insert_default().insert(RERUN_LABEL.to_owned(), true.to_string());
                Ok(())
            };
            service::change(self.client, output, job, mark).await?;
            self.touched.insert(job.clone());
        }
        Ok(())
    }

    /// Takes the ports and routes that a service is about to claim from the services that lose them later in this
    /// deployment. Their tasks keep running.
    async fn take_claims(&mut self, spec: &ServiceSpec, output: &mut Output) -> anyhow::Result<()> {
        let existing = self.existing;
        for old in existing.specs() {
            let Some(holder) = old.name.as_ref().filter(|name| !self.written.contains(*name)) else { continue };
            let next = self.stack.services.iter().find(|declared| declared.name == old.name);
            let moved = Moved::between(old, next, spec);
            let Some(claim) = moved.describe() else { continue };

            ensure!(
                !self.unpruned.contains(holder),
                "the service {} needs {claim} of the service {holder}: deploy with --prune to remove that service",
                spec.name.as_deref().unwrap_or_default()
            );
            if next.is_some() || self.pruned.iter().any(|step| step.name == *holder) {
                let release = |spec: &mut ServiceSpec| {
                    moved.release(spec);
                    Ok(())
                };
                let changed = service::change(self.client, output, holder, release).await;
                changed.with_context(|| format!("cannot move {claim} away from the service {holder}"))?;
                self.touched.insert(holder.clone());
            }
        }
        Ok(())
    }

    /// Removes the pruned services that write to the same data as a new service, and waits until their tasks have
    /// stopped. A renamed database must not run twice.
    async fn remove_predecessors(&mut self, spec: &ServiceSpec, output: &mut Output) -> anyhow::Result<()> {
        let existing = self.existing;
        let spec_of = |step: &Step| existing.service(&step.name).and_then(|service| service.spec.as_ref());
        let is_predecessor = |step: &Step| spec_of(step).is_some_and(|old| succeeds(spec, old));
        let (predecessors, others): (Vec<Step>, Vec<Step>) = self.pruned.drain(..).partition(is_predecessor);
        self.pruned = others;

        for step in &predecessors {
            remove(step, self.client, output).await?;
        }
        for step in predecessors.iter().filter(|_| !self.detach) {
            let Change::Remove { id } = &step.change else { continue };
            let limit = stop_limit(spec_of(step).and_then(container));

            output.progress(&format!("{}: waiting for its tasks to stop", step.name));
            if !self.wait_until_stopped(id, limit).await? {
                bail!(
                    "the removed service {} still has running tasks, so {} would be a second writer of its data: check \
                     its nodes with `shoal node ls`, and deploy again when the tasks have stopped",
                    step.name,
                    spec.name.as_deref().unwrap_or_default()
                );
            }
        }
        Ok(())
    }

    /// Returns `false` if a removed service still has running tasks after `limit`.
    async fn wait_until_stopped(&self, id: &str, limit: Duration) -> anyhow::Result<bool> {
        let is_running = |task: &Task| {
            let state = task.status.as_ref().and_then(|status| status.state);
            task.service_id.as_deref() == Some(id) && matches!(state, Some(TaskState::STARTING | TaskState::RUNNING))
        };

        let started = Instant::now();
        while started.elapsed() < limit {
            // The API cannot filter by a service that no longer exists.
            let tasks = self.client.tasks(&Filters::none()).await?;
            if !tasks.iter().any(is_running) {
                return Ok(true);
            }
            tokio::time::sleep(INTERVAL).await;
        }
        Ok(false)
    }

    /// Adapts a planned update to the writes that this deployment has caused since. Returns the current version.
    async fn catch_up(&self, id: &str, spec: &mut ServiceSpec) -> anyhow::Result<u64> {
        let current = self.client.service(id).await?;
        let counter = current.spec.and_then(|spec| spec.task_template?.force_update);
        let task = spec.task_template.get_or_insert_default();
        task.force_update = task.force_update.max(counter);
        Ok(current.version.and_then(|version| version.index).unwrap_or_default())
    }

    /// Adds the IDs of newly created secrets and configs to a spec.
    fn with_ids(&self, mut spec: ServiceSpec) -> ServiceSpec {
        fill_ids(&mut spec, |kind, name| self.created.get(&(kind, name.to_owned())).cloned());
        spec
    }
}

/// Returns how long the tasks of a removed service may take to stop.
pub(super) fn stop_limit(container: Option<&TaskSpecContainerSpec>) -> Duration {
    let grace_ns = container.and_then(|container| u64::try_from(container.stop_grace_period?).ok());
    grace_ns.map_or(DEFAULT_GRACE, Duration::from_nanos) + STOP_MARGIN
}

/// Returns a function that names the step in its error. Some errors of the node begin with the object's name already.
fn refusal(verb: &'static str, kind: ObjectKind, name: String) -> impl FnOnce(ClientError) -> anyhow::Error {
    move |mut error| {
        let object = format!("{} {name}", kind.word());
        if let ClientError::Rejected { message, .. } = &mut error
            && let Some(rest) = message.strip_prefix(&format!("{object}: "))
        {
            *message = rest.to_owned();
        }
        anyhow::Error::new(error).context(format!("cannot {verb} the {object}"))
    }
}

/// Returns `true` if a new service writes to the same data as an old service. A job only works next to a service.
fn succeeds(new: &ServiceSpec, old: &ServiceSpec) -> bool {
    !is_job(new) && !written_sources(new).is_disjoint(&written_sources(old))
}

/// Returns the volumes and host paths that a service mounts for writing, except for sockets.
fn written_sources(spec: &ServiceSpec) -> BTreeSet<&str> {
    let written =
        mounts(spec).iter().filter(|mount| mount.read_only != Some(true) && mount.typ != Some(MountType::TMPFS));
    let sources = written.filter_map(|mount| mount.source.as_deref());
    sources.filter(|source| !source.is_empty() && !source.ends_with(".sock")).collect()
}

fn request(declared: Network) -> NetworkCreateRequest {
    NetworkCreateRequest {
        name: declared.name,
        ipam: network::ipam(declared.subnets),
        driver: Some(network::DRIVER.to_owned()),
        attachable: Some(declared.attachable),
        internal: Some(declared.internal),
        labels: Some(declared.labels),
        ..NetworkCreateRequest::default()
    }
}

fn spec(blob: SecretOrConfig) -> SecretSpec {
    let bytes = blob.data.unwrap_or_default();
    SecretSpec {
        labels: Some(blob.labels),
        templating: data::templating(blob.template_driver),
        ..data::spec(blob.name, &bytes)
    }
}

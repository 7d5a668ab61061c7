//! Executes the steps of a deployment plan through the node's API.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Context, bail};
use bollard::models::{NetworkCreateRequest, ServiceSpec};
use shoal_api::status::{Created, Stored};

use super::plan::{changed_contents_error, fill_ids};
use super::step::{Change, Step};
use crate::client::{Client, encoded};
use crate::commands::data;
use crate::commands::network;
use crate::commands::objects::{Failures, ObjectKind};
use crate::commands::output::Output;
use crate::commands::service::{self, WaitArgs, image_of};
use crate::compose::{Network, SecretOrConfig};

/// Part of the error that shoal and Docker return when an update would change the contents of a secret or config.
const CONTENTS_CHANGED: &str = "only updates to Labels are allowed";
/// Part of the error for removing a network, secret or config that tasks may still need.
const IN_USE: &str = "is in use by the following services";

/// Executes all steps and waits until the services are running.
///
/// Unused secrets, configs and networks are removed last. The old tasks need them until the update has finished, and a
/// rollback needs them too.
pub(super) async fn deploy(
    steps: Vec<Step>,
    wait: WaitArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let is_late = |step: &Step| matches!(step.change, Change::Remove { .. }) && step.kind != ObjectKind::Service;
    let (late, steps): (Vec<Step>, Vec<Step>) = steps.into_iter().partition(is_late);
    let mut run =
        Deployment { client, output, created: BTreeMap::new(), services: Vec::new(), failures: Failures::default() };
    for step in steps {
        run.execute(step).await?;
    }

    let Deployment { services, mut failures, .. } = run;
    let code = service::converge_all(wait, &services, client, output).await?;
    if code != ExitCode::SUCCESS {
        if !late.is_empty() {
            output.note("Unused objects were not removed. When the stack is running, deploy it again with --prune.");
        }
        failures.done()?;
        return Ok(code);
    }

    for step in &late {
        match remove(step, client, output).await {
            Ok(()) => {}
            Err(error) if wait.detach && format!("{error:#}").contains(IN_USE) => output.note(&format!(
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

/// Executes a [`Change::Remove`] step. Other steps are ignored.
pub(super) async fn remove(step: &Step, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let Change::Remove { id } = &step.change else { return Ok(()) };
    let path = step.kind.path(id);
    let done = match step.kind {
        ObjectKind::Service => client.delete::<Stored>(&path).await.map(|stored| output.stored(&stored)),
        ObjectKind::Network | ObjectKind::Secret | ObjectKind::Config => client.delete_without_response(&path).await,
    };
    match done {
        // Another client has already removed the object.
        Err(error) if error.is_status(404) => Ok(()),
        done => done.with_context(|| format!("cannot remove the {} {}", step.kind.word(), step.name)),
    }
}

/// The state of a deployment in progress.
struct Deployment<'a> {
    client: &'a Client,
    output: &'a mut Output,
    /// The IDs of the secrets and configs that this deployment has created.
    created: BTreeMap<(ObjectKind, String), String>,
    /// The IDs of the services to wait for.
    services: Vec<String>,
    failures: Failures,
}

impl Deployment<'_> {
    async fn execute(&mut self, step: Step) -> anyhow::Result<()> {
        let kind = step.kind;
        let name = step.name.clone();
        let failed = format!("cannot {} the {} {name}", step.change.word(), kind.word());

        match step.change {
            Change::Unchanged { id } => {
                if kind == ObjectKind::Service {
                    self.services.push(id);
                }
            }
            Change::NotPruned => {}
            Change::CreateNetwork(declared) => {
                network::create(&request(declared), self.client, self.output).await.context(failed)?;
            }
            Change::CreateData(blob) => {
                let id = data::create(kind, &spec(blob), self.client).await.context(failed)?;
                self.created.insert((kind, name), id);
            }
            Change::CompareData { id, version, blob } | Change::LabelData { id, version, blob } => {
                let path = format!("{}/update?version={version}", kind.path(&id));
                match self.client.post_without_response(&path, &spec(blob)).await {
                    Err(error) if error.to_string().contains(CONTENTS_CHANGED) => {
                        bail!(changed_contents_error(kind, &name))
                    }
                    done => done.context(failed)?,
                }
            }
            Change::CreateService(spec) => {
                let client = self.client.logged_in(image_of(&spec)).await;
                let created: Created = client.post("/services/create", &self.with_ids(*spec)).await.context(failed)?;
                self.output.stored(&created.stored);
                self.services.push(created.id);
            }
            Change::UpdateService { id, version, spec } => {
                let path = format!("/services/{}/update?version={version}", encoded(&id));
                let client = self.client.logged_in(image_of(&spec)).await;
                let stored: Stored = client.post(&path, &self.with_ids(*spec)).await.context(failed)?;
                self.output.stored(&stored);
                self.services.push(id);
            }
            Change::Remove { .. } => {
                if let Err(error) = remove(&step, self.client, self.output).await {
                    self.failures.add(error, self.output);
                }
            }
        }
        Ok(())
    }

    /// Adds the IDs of newly created secrets and configs to a spec.
    fn with_ids(&self, mut spec: ServiceSpec) -> ServiceSpec {
        fill_ids(&mut spec, |kind, name| self.created.get(&(kind, name.to_owned())).cloned());
        spec
    }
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

fn spec(blob: SecretOrConfig) -> bollard::models::SecretSpec {
    let bytes = blob.data.unwrap_or_default();
    bollard::models::SecretSpec { labels: Some(blob.labels), ..data::spec(blob.name, &bytes) }
}

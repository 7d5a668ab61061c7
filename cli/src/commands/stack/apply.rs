//! Takes the steps of a plan, through the API of the node that is asked.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Context, bail};
use bollard::models::{NetworkCreateRequest, ServiceSpec};
use shoal_api::status::{Created, Stored};

use super::plan::{identify, other_bytes};
use super::step::{Change, Step};
use crate::client::{Client, encoded};
use crate::commands::data;
use crate::commands::network;
use crate::commands::objects::{Failures, ObjectKind};
use crate::commands::output::Output;
use crate::commands::service::{self, WaitArgs, image_of};
use crate::compose::{Network, SecretOrConfig};

/// What a node says, Docker's included, when the bytes of a secret or config would change.
const OTHER_BYTES: &str = "only updates to Labels are allowed";
/// What it says of a network, secret or config that tasks may need.
const IN_USE: &str = "is in use by the following services";

/// Takes all steps, and waits until the services run.
///
/// Secrets, configs and networks that the stack no longer uses go last: until the services have moved on, their tasks
/// may need them, and so does an update that is taken back.
pub(super) async fn deploy(
    steps: Vec<Step>,
    wait: WaitArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let is_late = |step: &Step| matches!(step.change, Change::Remove { .. }) && step.kind != ObjectKind::Service;
    let (late, steps): (Vec<Step>, Vec<Step>) = steps.into_iter().partition(is_late);
    let mut run = Run { client, output, made: BTreeMap::new(), services: Vec::new(), failures: Failures::default() };
    for step in steps {
        run.take(step).await?;
    }
    let Run { services, mut failures, .. } = run;
    let code = service::converge_all(wait, &services, client, output).await?;
    if code != ExitCode::SUCCESS {
        if !late.is_empty() {
            output.note("What the stack no longer uses was not removed: deploy it again with --prune once it runs.");
        }
        failures.done()?;
        return Ok(code);
    }
    for step in &late {
        match remove(step, client, output).await {
            Ok(()) => {}
            Err(error) if wait.detach && format!("{error:#}").contains(IN_USE) => output.note(&format!(
                "The {} {} was not removed, as services still move away from it: deploy the stack again with --prune.",
                step.kind.word(),
                step.name
            )),
            Err(error) => failures.add(error, output),
        }
    }
    failures.done()
}

/// Takes a step that removes something.
pub(super) async fn remove(step: &Step, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let Change::Remove { id } = &step.change else { return Ok(()) };
    let path = step.kind.path(id);
    let done = match step.kind {
        ObjectKind::Service => client.delete::<Stored>(&path).await.map(|stored| output.stored(&stored)),
        ObjectKind::Network | ObjectKind::Secret | ObjectKind::Config => client.discard(&path).await,
    };
    match done {
        // Somebody else was quicker.
        Err(error) if error.is_status(404) => Ok(()),
        done => done.with_context(|| format!("cannot remove the {} {}", step.kind.word(), step.name)),
    }
}

/// The steps as far as they have been taken.
struct Run<'a> {
    client: &'a Client,
    output: &'a mut Output,
    /// Ids of the secrets and configs that were made.
    made: BTreeMap<(ObjectKind, String), String>,
    /// Ids of the services that are to run.
    services: Vec<String>,
    failures: Failures,
}

impl Run<'_> {
    async fn take(&mut self, step: Step) -> anyhow::Result<()> {
        let (kind, name) = (step.kind, step.name.clone());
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
                self.made.insert((kind, name), id);
            }
            Change::CompareData { id, version, blob } | Change::LabelData { id, version, blob } => {
                let path = format!("{}/update?version={version}", kind.path(&id));
                match self.client.tell(&path, &spec(blob)).await {
                    Err(error) if error.to_string().contains(OTHER_BYTES) => bail!(other_bytes(kind, &name)),
                    done => done.context(failed)?,
                }
            }
            Change::CreateService(spec) => {
                let client = self.client.logged_in(image_of(&spec)).await;
                let created: Created =
                    client.post("/services/create", &self.identified(*spec)).await.context(failed)?;
                self.output.stored(&created.stored);
                self.services.push(created.id);
            }
            Change::UpdateService { id, version, spec } => {
                let path = format!("/services/{}/update?version={version}", encoded(&id));
                let client = self.client.logged_in(image_of(&spec)).await;
                let stored: Stored = client.post(&path, &self.identified(*spec)).await.context(failed)?;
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

    /// Names the secrets and configs by id that were made only now.
    fn identified(&self, mut spec: ServiceSpec) -> ServiceSpec {
        identify(&mut spec, |kind, name| self.made.get(&(kind, name.to_owned())).cloned());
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

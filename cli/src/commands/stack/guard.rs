//! Stops a deployment when another client changes the stack.
//!
//! The node says what becomes of the deployment's own writes. This check also notices changes that leave the tasks
//! alone, and changes to services that the deployment has not reached yet.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{bail, ensure};
use bollard::models::{Service, ServiceSpec, ServiceUpdateStatusStateEnum as UpdateState};
use shoal_client::Client;
use shoal_cluster::intent::model::object::DataKind;
use shoal_compose::{IMAGE_LABEL, Stack};

use super::existing::Existing;
use super::plan::runs_when_deployed;
use super::query;
use super::step::{Change, Step};
use crate::commands::data::decoded;
use crate::commands::service::{image_of, version_of};

/// What a deployment expects to find when it next reads a service.
enum Expected {
    /// The service as it was last read.
    Seen(Box<Service>),
    /// The deployment may have written this spec, and has not seen yet how the node completes it.
    Written(Box<ServiceSpec>),
    /// Like `Written`, for an update of the service as it was last read.
    Updated { spec: Box<ServiceSpec>, before: Box<Service> },
}

/// The expected state of the services in the files, keyed by service name.
pub(super) struct Guard(BTreeMap<String, Expected>);

impl Guard {
    pub(super) fn new(steps: &[Step], existing: &Existing) -> Self {
        let mut expected = BTreeMap::new();
        for step in steps {
            if let Some(service) = existing.service(&step.name) {
                expected.insert(step.name.clone(), Expected::Seen(Box::new(service.clone())));
            }
        }
        Self(expected)
    }

    /// Expects the result of a step, and of the writes that the deployment has made to the `touched` services.
    pub(super) fn expect(&mut self, step: Step, touched: &BTreeSet<String>) {
        let before = match self.0.get(&step.name) {
            Some(Expected::Seen(service)) => Some(service.clone()),
            _ => None,
        };

        for name in touched.iter().chain([&step.name]) {
            if let Some(Expected::Seen(service)) = self.0.get(name) {
                let spec = service.spec.clone().unwrap_or_default();
                self.0.insert(name.clone(), Expected::Written(Box::new(spec)));
            }
        }
        if let Change::CreateService(spec) | Change::UpdateService { spec, .. } = step.change {
            let expected = match before {
                Some(before) => Expected::Updated { spec, before },
                None => Expected::Written(spec),
            };
            self.0.insert(step.name, expected);
        }
    }

    /// Fails if another client has changed a service since the last check.
    pub(super) fn check(&mut self, service: &Service) -> anyhow::Result<()> {
        let Some(spec) = &service.spec else { return Ok(()) };
        let name = spec.name.as_deref().unwrap_or_default();
        let Some(expected) = self.0.get_mut(name) else { return Ok(()) };

        // An automatic rollback changes the spec but not the version. The deployment reports it as a failure later.
        let is_own = match &*expected {
            Expected::Seen(seen) => seen.version == service.version || is_only_scaled(seen, service),
            Expected::Written(written) => is_rolling_back(service) || runs_same_program(written, spec),
            Expected::Updated { spec: written, before } => {
                is_rolling_back(service) || runs_same_program(written, spec) || is_kept(before, service)
            }
        };
        ensure!(
            is_own,
            "another command changed the service {name} during this deployment, so this deployment has stopped: see \
             `shoal service history {name}`"
        );

        *expected = Expected::Seen(Box::new(service.clone()));
        Ok(())
    }
}

/// Returns `true` if the deployment's own write has left the program as it was. For a deploy key, the node keeps the
/// image of a service that reaches the host.
fn is_kept(before: &Service, after: &Service) -> bool {
    let is_only_write = version_of(after) <= version_of(before) + 1;
    is_only_write && before.spec.as_ref().zip(after.spec.as_ref()).is_some_and(|(old, new)| runs_same_program(old, new))
}

/// An autoscaler must not stop a deployment.
fn is_only_scaled(before: &Service, after: &Service) -> bool {
    let (Some(old), Some(new)) = (&before.spec, &after.spec) else { return false };
    if runs_when_deployed(old) {
        return old == new && run_of(before) == run_of(after);
    }
    *old == ServiceSpec { mode: old.mode.clone(), ..new.clone() }
}

fn run_of(job: &Service) -> Option<u64> {
    job.job_status.as_ref()?.job_iteration.as_ref()?.index
}

pub(super) fn is_rolling_back(service: &Service) -> bool {
    let state = service.update_status.as_ref().and_then(|status| status.state);
    matches!(
        state,
        Some(UpdateState::ROLLBACK_STARTED | UpdateState::ROLLBACK_PAUSED | UpdateState::ROLLBACK_COMPLETED)
    )
}

/// Compares the image, the command and the environment, which the node returns as they were written.
fn runs_same_program(written: &ServiceSpec, found: &ServiceSpec) -> bool {
    let has_same_digest = digest(written).zip(digest(found)).is_none_or(|(written, found)| written == found);
    has_same_digest && Program::of(written) == Program::of(found)
}

fn digest(spec: &ServiceSpec) -> Option<&str> {
    Some(image_of(spec)?.split_once('@')?.1)
}

#[derive(PartialEq)]
struct Program<'a> {
    image: Option<&'a String>,
    words: Vec<&'a String>,
    variables: BTreeSet<&'a String>,
}

impl<'a> Program<'a> {
    fn of(spec: &'a ServiceSpec) -> Option<Self> {
        let container = spec.task_template.as_ref()?.container_spec.as_ref()?;
        Some(Self {
            image: spec.labels.as_ref().and_then(|labels| labels.get(IMAGE_LABEL)),
            words: container.command.iter().chain(&container.args).flatten().filter(|word| !word.is_empty()).collect(),
            variables: container.env.iter().flatten().filter(|entry| entry.contains('=')).collect(),
        })
    }
}

/// Fails if a secret or config no longer has the contents in the files. New contents need not change any spec.
pub(super) async fn check_contents(stack: &Stack, client: &Client) -> anyhow::Result<()> {
    for secret in &stack.secrets {
        if query::compare(secret, client).await? == Some(false) {
            bail!("another command replaced the secret {} during this deployment: see `shoal audit`", secret.name);
        }
    }

    for config in stack.configs.iter().filter(|config| config.data.is_some()) {
        let found = client.data(DataKind::Config, &config.name).await?.spec.as_ref().and_then(decoded);
        if found.is_some() && found != config.data {
            bail!("another command replaced the config {} during this deployment: see `shoal audit`", config.name);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn service(version: u64, image: &str, replicas: u32) -> Service {
        let spec = json!({
            "Name": "web",
            "Mode": { "Replicated": { "Replicas": replicas } },
            "TaskTemplate": { "ContainerSpec": { "Image": image } },
        });
        serde_json::from_value(json!({ "Version": { "Index": version }, "Spec": spec })).unwrap()
    }

    fn after_writing(image: &str) -> Guard {
        Guard([("web".to_owned(), Expected::Written(Box::new(service(0, image, 1).spec.unwrap())))].into())
    }

    #[test]
    fn only_a_foreign_version_stops_the_deployment() {
        let mut guard = after_writing("web:2");
        guard.check(&service(2, "web:2@b", 1)).expect("the node pins the image");
        guard.check(&service(3, "web:2@b", 5)).expect("the service is scaled");
        guard.check(&service(3, "web:1@a", 5)).expect("the update is rolled back automatically");
        assert!(guard.check(&service(4, "web:3@c", 5)).is_err());
    }

    #[test]
    fn node_may_keep_the_image_but_another_client_must_not_restore_it() {
        let at = |writes: u64| service(writes << 20, "web@a", 1);
        let after_update = || {
            let spec = Box::new(service(0, "web@b", 1).spec.unwrap());
            Guard([("web".to_owned(), Expected::Updated { spec, before: Box::new(at(1)) })].into())
        };
        after_update().check(&at(2)).unwrap();
        assert!(after_update().check(&at(3)).is_err());
    }

    #[test]
    fn write_before_the_first_read_is_detected() {
        assert!(after_writing("web@b").check(&service(3, "web@a", 1)).is_err());
    }
}

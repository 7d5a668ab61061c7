//! Queries a node for the objects that belong to a stack or that its Compose files refer to.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::Context;
use bollard::models::{Network, Secret, Service, Task};
use futures::StreamExt;
use serde_json::Value;
use shoal_api::services::Compared;
use shoal_compose::{IMAGE_LABEL, NAMESPACE_LABEL, SecretOrConfig, Stack};

use super::existing::{Existing, stack_of};
use super::name::StackName;
use crate::client::{Client, encoded};
use crate::commands::objects::{FilterArgs, ObjectKind};
use crate::commands::output::Output;
use crate::commands::{data, service};

/// Maximum number of concurrent image lookups.
const CONCURRENT_REQUESTS_MAX: usize = 8;

/// Fetches the objects that are needed to plan a deployment.
pub(super) async fn existing(name: &StackName, stack: &Stack, client: &Client) -> anyhow::Result<Existing> {
    let names = |blobs: &[SecretOrConfig]| FilterArgs::names(blobs.iter().map(|blob| blob.name.as_str()));
    let secrets = data(ObjectKind::Secret, name, &names(&stack.secrets), client).await?;
    let configs = data(ObjectKind::Config, name, &names(&stack.configs), client).await?;

    let mut existing = all(secrets, configs, client).await?;
    existing.tasks = tasks(name.as_str(), client).await?;
    for secret in &stack.secrets {
        let found = existing.data(ObjectKind::Secret).get(&secret.name).and_then(|found| found.spec.as_ref());
        let is_own = found.is_some_and(|found| stack_of(found.labels.as_ref()) == Some(name.as_str()));
        if is_own && let Some(equal) = compare(secret, client).await? {
            existing.equal_secrets.insert(secret.name.clone(), equal);
        }
    }
    Ok(existing)
}

/// Asks the node whether a secret has the contents in the files. Returns `None` for an external secret, and if the
/// node runs an older release.
async fn compare(secret: &SecretOrConfig, client: &Client) -> anyhow::Result<Option<bool>> {
    let Some(bytes) = &secret.data else { return Ok(None) };
    let path = format!("/shoal{}/compare", ObjectKind::Secret.path(&secret.name));
    match client.post::<Compared>(&path, &data::spec(secret.name.clone(), bytes)).await {
        Ok(compared) => Ok(Some(compared.equal)),
        Err(error) if error.is_status(404) => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot compare the secret {}", secret.name)),
    }
}

/// Fetches the services of a stack with their task counts, by ID.
pub(super) async fn states(stack: &str, client: &Client) -> anyhow::Result<BTreeMap<String, Service>> {
    let path = format!("{}&status=true", FilterArgs::label(NAMESPACE_LABEL, stack).path(ObjectKind::Service));
    let services: Vec<Service> = service::get_json(client, &path).await?;
    Ok(services.into_iter().filter_map(|service| Some((service.id.clone()?, service))).collect())
}

/// Fetches the tasks of a stack, by service ID.
pub(super) async fn tasks(stack: &str, client: &Client) -> anyhow::Result<BTreeMap<String, Vec<Task>>> {
    let path = format!("/tasks{}", FilterArgs::label(NAMESPACE_LABEL, stack).query());
    let mut tasks: BTreeMap<String, Vec<Task>> = BTreeMap::new();
    for task in service::get_json::<Vec<Task>>(client, &path).await? {
        tasks.entry(task.service_id.clone().unwrap_or_default()).or_default().push(task);
    }
    Ok(tasks)
}

/// Fetches all objects of a stack. The result also includes the networks and services of other stacks.
pub(super) async fn objects_of(name: &StackName, client: &Client) -> anyhow::Result<Existing> {
    let none = FilterArgs::default();
    let secrets = data(ObjectKind::Secret, name, &none, client).await?;
    let configs = data(ObjectKind::Config, name, &none, client).await?;
    all(secrets, configs, client).await
}

async fn all(secrets: Vec<Secret>, configs: Vec<Secret>, client: &Client) -> anyhow::Result<Existing> {
    // Services cannot use this node's local networks, such as the networks of a Compose project.
    let mut networks: Vec<Network> = client.get_json(ObjectKind::Network.collection()).await?;
    networks.retain(|network| network.scope.as_deref() != Some("local") || network.name.as_deref() == Some("host"));

    let services: Vec<Service> = service::get_json(client, "/services?status=true").await?;
    Ok(Existing::new(networks, secrets, configs, services))
}

/// Fetches the secrets or configs that belong to the stack or match `names`. Listing all of them would be expensive,
/// because a list of configs includes their contents.
async fn data(kind: ObjectKind, name: &StackName, names: &FilterArgs, client: &Client) -> anyhow::Result<Vec<Secret>> {
    let own = FilterArgs::label(NAMESPACE_LABEL, name.as_str());
    let mut found: Vec<Secret> = client.get_json(&own.path(kind)).await?;
    if !names.is_empty() {
        found.extend(client.get_json::<Vec<Secret>>(&names.path(kind)).await?);
    }
    Ok(found)
}

/// Resolves each selected image name to its current digest, or to the error that the lookup returned.
/// Prints the node's warnings.
pub(super) async fn images(
    stack: &Stack,
    should_resolve: impl Fn(&str) -> bool,
    client: &Client,
    output: &mut Output,
) -> BTreeMap<String, Result<String, String>> {
    let names: BTreeSet<&String> =
        stack.services.iter().filter_map(|spec| spec.labels.as_ref()?.get(IMAGE_LABEL)).collect();
    let lookups = names.into_iter().filter(|name| should_resolve(name)).map(async |name| {
        let client = client.logged_in(Some(name)).await;
        (name, client.get_json::<Value>(&format!("/distribution/{}/json", encoded(name))).await)
    });
    let found: BTreeMap<_, _> =
        futures::stream::iter(lookups).buffer_unordered(CONCURRENT_REQUESTS_MAX).collect().await;

    let mut digests = BTreeMap::new();
    for (name, found) in found {
        if let Some(warning) = found.as_ref().ok().and_then(|found| found["Warning"].as_str()) {
            output.warning_once(warning);
        }
        let digest = found.map(|found| found["Descriptor"]["digest"].as_str().unwrap_or_default().to_owned());
        digests.insert(name.clone(), digest.map_err(|why| why.to_string()));
    }
    digests
}

/// Returns the names of a stack's services by ID.
pub(super) async fn services(name: &StackName, client: &Client) -> anyhow::Result<HashMap<String, String>> {
    let filter = FilterArgs::label(NAMESPACE_LABEL, name.as_str());
    let services: Vec<Service> = service::get_json(client, &filter.path(ObjectKind::Service)).await?;
    let names = services.into_iter().filter_map(|service| Some((service.id?, service.spec?.name?)));
    Ok(names.collect())
}

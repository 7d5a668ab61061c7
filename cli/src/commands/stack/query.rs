//! Queries a node for the objects that belong to a stack or that its Compose files refer to.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bollard::models::{DistributionInspect, Network, Secret, Service};
use futures::StreamExt;

use super::existing::Existing;
use super::name::StackName;
use crate::client::{Client, encoded};
use crate::commands::objects::{FilterArgs, ObjectKind};
use crate::commands::service;
use crate::compose::{IMAGE_LABEL, NAMESPACE_LABEL, SecretOrConfig, Stack};

/// Maximum number of concurrent image lookups.
const CONCURRENT_REQUESTS_MAX: usize = 8;

/// Fetches the objects that are needed to plan a deployment.
pub(super) async fn existing(name: &StackName, stack: &Stack, client: &Client) -> anyhow::Result<Existing> {
    let names = |blobs: &[SecretOrConfig]| FilterArgs::names(blobs.iter().map(|blob| blob.name.as_str()));
    let secrets = data(ObjectKind::Secret, name, &names(&stack.secrets), client).await?;
    let configs = data(ObjectKind::Config, name, &names(&stack.configs), client).await?;
    all(secrets, configs, client).await
}

/// Fetches all objects of a stack. The result also includes the networks and services of other stacks.
pub(super) async fn objects_of(name: &StackName, client: &Client) -> anyhow::Result<Existing> {
    let none = FilterArgs::default();
    let secrets = data(ObjectKind::Secret, name, &none, client).await?;
    let configs = data(ObjectKind::Config, name, &none, client).await?;
    all(secrets, configs, client).await
}

async fn all(secrets: Vec<Secret>, configs: Vec<Secret>, client: &Client) -> anyhow::Result<Existing> {
    let networks: Vec<Network> = client.get_json(ObjectKind::Network.collection()).await?;
    let services: Vec<Service> = service::get_json(client, ObjectKind::Service.collection()).await?;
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

/// Resolves each image name to its current digest, or to the error that the lookup returned.
pub(super) async fn images(stack: &Stack, client: &Client) -> BTreeMap<String, Result<String, String>> {
    let names: BTreeSet<&String> =
        stack.services.iter().filter_map(|spec| spec.labels.as_ref()?.get(IMAGE_LABEL)).collect();
    let lookups = names.into_iter().map(async |name| {
        let client = client.logged_in(Some(name)).await;
        let found = client.get_json::<DistributionInspect>(&format!("/distribution/{}/json", encoded(name))).await;
        (name.clone(), found.map(|found| found.descriptor.digest.unwrap_or_default()).map_err(|why| why.to_string()))
    });
    futures::stream::iter(lookups).buffer_unordered(CONCURRENT_REQUESTS_MAX).collect().await
}

/// Returns the names of a stack's services by ID.
pub(super) async fn services(name: &StackName, client: &Client) -> anyhow::Result<HashMap<String, String>> {
    let filter = FilterArgs::label(NAMESPACE_LABEL, name.as_str());
    let services: Vec<Service> = service::get_json(client, &filter.path(ObjectKind::Service)).await?;
    let names = services.into_iter().filter_map(|service| Some((service.id?, service.spec?.name?)));
    Ok(names.collect())
}

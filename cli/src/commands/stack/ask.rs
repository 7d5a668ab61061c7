//! What a node is asked about a stack: which objects there are that it has, or that it names.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bollard::models::{DistributionInspect, Network, Secret, Service};
use futures::StreamExt;

use super::name::StackName;
use super::present::Present;
use crate::client::{Client, encoded};
use crate::commands::objects::{FilterArgs, ObjectKind};
use crate::commands::service;
use crate::compose::{IMAGE_LABEL, NAMESPACE_LABEL, SecretOrConfig, Stack};

/// Images that are asked for at once.
const ASKED_AT_ONCE: usize = 8;

/// Returns the objects that matter to the deployment of a stack.
pub(super) async fn present(name: &StackName, stack: &Stack, client: &Client) -> anyhow::Result<Present> {
    let names = |blobs: &[SecretOrConfig]| FilterArgs::names(blobs.iter().map(|blob| blob.name.as_str()));
    let secrets = data(ObjectKind::Secret, name, &names(&stack.secrets), client).await?;
    let configs = data(ObjectKind::Config, name, &names(&stack.configs), client).await?;
    all(secrets, configs, client).await
}

/// Returns the objects that a stack has, and some that it has not.
pub(super) async fn present_of(name: &StackName, client: &Client) -> anyhow::Result<Present> {
    let none = FilterArgs::default();
    let secrets = data(ObjectKind::Secret, name, &none, client).await?;
    let configs = data(ObjectKind::Config, name, &none, client).await?;
    all(secrets, configs, client).await
}

async fn all(secrets: Vec<Secret>, configs: Vec<Secret>, client: &Client) -> anyhow::Result<Present> {
    let networks: Vec<Network> = client.ask(ObjectKind::Network.collection()).await?;
    let services: Vec<Service> = service::ask(client, ObjectKind::Service.collection()).await?;
    Ok(Present::new(networks, secrets, configs, services))
}

/// Returns the secrets or configs that the stack has, and those with these names. Not all there are: a list of configs
/// has their bytes in it.
async fn data(kind: ObjectKind, name: &StackName, names: &FilterArgs, client: &Client) -> anyhow::Result<Vec<Secret>> {
    let own = FilterArgs::label(NAMESPACE_LABEL, name.as_str());
    let mut found: Vec<Secret> = client.ask(&own.path(kind)).await?;
    if !names.is_empty() {
        found.extend(client.ask::<Vec<Secret>>(&names.path(kind)).await?);
    }
    Ok(found)
}

/// Returns the digest that each name of an image means now, or why it means none.
pub(super) async fn images(stack: &Stack, client: &Client) -> BTreeMap<String, Result<String, String>> {
    let names: BTreeSet<&String> =
        stack.services.iter().filter_map(|spec| spec.labels.as_ref()?.get(IMAGE_LABEL)).collect();
    let asked = names.into_iter().map(async |name| {
        let client = client.logged_in(Some(name)).await;
        let found = client.ask::<DistributionInspect>(&format!("/distribution/{}/json", encoded(name))).await;
        (name.clone(), found.map(|found| found.descriptor.digest.unwrap_or_default()).map_err(|why| why.to_string()))
    });
    futures::stream::iter(asked).buffer_unordered(ASKED_AT_ONCE).collect().await
}

/// Returns the ids and names of a stack's services.
pub(super) async fn services(name: &StackName, client: &Client) -> anyhow::Result<HashMap<String, String>> {
    let filter = FilterArgs::label(NAMESPACE_LABEL, name.as_str());
    let services: Vec<Service> = service::ask(client, &filter.path(ObjectKind::Service)).await?;
    let names = services.into_iter().filter_map(|service| Some((service.id?, service.spec?.name?)));
    Ok(names.collect())
}

//! Queries a node for the objects that belong to a stack or that its Compose files refer to.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::Context;
use bollard::models::{Network, Secret, Service};
use futures::StreamExt;
use shoal_client::Client;
use shoal_client::options::Filters;
use shoal_cluster::intent::model::object::DataKind;
use shoal_compose::{IMAGE_LABEL, NAMESPACE_LABEL, SecretOrConfig, Stack};

use super::existing::{Existing, stack_of};
use super::name::StackName;
use crate::commands::data;
use crate::commands::objects::ObjectKind;
use crate::commands::output::Output;
use crate::logins;

/// Maximum number of concurrent image lookups.
const CONCURRENT_REQUESTS_MAX: usize = 8;

/// Fetches the objects that are needed to plan a deployment.
pub(super) async fn existing(name: &StackName, stack: &Stack, client: &Client) -> anyhow::Result<Existing> {
    let secrets = data(DataKind::Secret, name, &stack.secrets, client).await?;
    let configs = data(DataKind::Config, name, &stack.configs, client).await?;
    let services = relevant_services(name, client).await?;
    let ids: Vec<String> = services.iter().filter_map(|service| service.id.clone()).collect();

    let mut existing = Existing::new(networks(client).await?, secrets, configs, services);
    existing.progress = client.current_progress(&ids).await?;
    existing.outdated = client.outdated_files(name.as_str()).await?;
    for secret in &stack.secrets {
        let found = existing.data(ObjectKind::Secret).get(&secret.name).and_then(|found| found.spec.as_ref());
        let is_own = found.is_some_and(|found| stack_of(found.labels.as_ref()) == Some(name.as_str()));
        if is_own && let Some(equal) = compare(secret, client).await? {
            existing.equal_secrets.insert(secret.name.clone(), equal);
        }
    }
    Ok(existing)
}

/// Asks the node whether a secret has the contents in the files. Returns `None` for an external secret.
pub(super) async fn compare(secret: &SecretOrConfig, client: &Client) -> anyhow::Result<Option<bool>> {
    let Some(bytes) = &secret.data else { return Ok(None) };
    let compared = client.compare_secret(&secret.name, &data::spec(secret.name.clone(), bytes)).await;
    Ok(Some(compared.with_context(|| format!("cannot compare the secret {}", secret.name))?.equal))
}

fn in_stack(stack: &str) -> Filters {
    Filters::by("label", &format!("{NAMESPACE_LABEL}={stack}"))
}

/// Fetches the services of a stack, by ID.
pub(super) async fn states(stack: &str, client: &Client) -> anyhow::Result<BTreeMap<String, Service>> {
    let services = client.services(&in_stack(stack)).await?;
    Ok(services.into_iter().filter_map(|service| Some((service.id.clone()?, service))).collect())
}

/// Fetches all objects of a stack. The result also includes the networks of other stacks.
pub(super) async fn objects_of(name: &StackName, client: &Client) -> anyhow::Result<Existing> {
    let secrets = data(DataKind::Secret, name, &[], client).await?;
    let configs = data(DataKind::Config, name, &[], client).await?;
    let services = client.services(&in_stack(name.as_str())).await?;
    Ok(Existing::new(networks(client).await?, secrets, configs, services))
}

/// Fetches the services of the stack, and the services whose name the stack could claim.
async fn relevant_services(name: &StackName, client: &Client) -> anyhow::Result<Vec<Service>> {
    let mut found = client.services(&in_stack(name.as_str())).await?;
    found.extend(client.services(&Filters::by("name", &format!("{name}_"))).await?);
    Ok(found)
}

async fn networks(client: &Client) -> anyhow::Result<Vec<Network>> {
    // Services cannot use this node's local networks, such as the networks of a Compose project.
    let mut networks = client.networks(&Filters::none()).await?;
    networks.retain(|network| network.scope.as_deref() != Some("local") || network.name.as_deref() == Some("host"));
    Ok(networks)
}

/// Fetches the secrets or configs that belong to the stack or are `declared`. Listing all of them would be expensive,
/// because a list of configs includes their contents.
async fn data(
    kind: DataKind,
    name: &StackName,
    declared: &[SecretOrConfig],
    client: &Client,
) -> anyhow::Result<Vec<Secret>> {
    let mut found = client.list_data(kind, &in_stack(name.as_str())).await?;
    if !declared.is_empty() {
        let names = declared.iter().map(|blob| blob.name.clone()).collect();
        found.extend(client.list_data(kind, &Filters::none().replace("names", names)).await?);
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
        let mut client = logins::logged_in(client, Some(name)).await;
        if stack.unpulled.contains(name) {
            client = client.without_resolving_images();
        }
        (name, client.resolve_image(name).await)
    });
    let found: BTreeMap<_, _> =
        futures::stream::iter(lookups).buffer_unordered(CONCURRENT_REQUESTS_MAX).collect().await;

    let mut digests = BTreeMap::new();
    for (name, found) in found {
        if let Some(warning) = found.as_ref().ok().and_then(|found| found.warning.as_deref()) {
            output.warning_once(warning);
        }
        let digest = found.map(|found| found.descriptor.digest.unwrap_or_default());
        digests.insert(name.clone(), digest.map_err(|why| why.to_string()));
    }
    digests
}

/// Returns the names of a stack's services by ID.
pub(super) async fn services(name: &StackName, client: &Client) -> anyhow::Result<HashMap<String, String>> {
    let services = client.services(&in_stack(name.as_str())).await?;
    let names = services.into_iter().filter_map(|service| Some((service.id?, service.spec?.name?)));
    Ok(names.collect())
}

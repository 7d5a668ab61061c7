//! Checks the `--…-rm` options of `shoal service update` that match nothing.
//!
//! Such an option is either repeated by a script, or it is mistyped and leaves in place what it was meant to remove.

use std::collections::HashMap;

use anyhow::{Context, bail, ensure};
use bollard::models::ServiceSpec;
use clap::Parser;
use shoal_api::labels::{Place, known};
use shoal_client::Client;
use shoal_cluster::intent::model::service::host_network;

use super::{ServiceUpdateArgs, edit};
use crate::commands::output::Output;
use crate::commands::service::given::GivenFlag;
use crate::commands::service::options::labels;
use crate::commands::service::uses::Uses;

/// The prefix of the labels that shoal interprets, such as the routes in `shoal.https`.
const OWN_LABELS: &str = "shoal.";

/// Fails if a removal is unclear or probably mistyped. Warns about the other removals that match nothing.
pub(super) async fn check(
    args: &ServiceUpdateArgs,
    uses: &Uses,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<()> {
    let removals: Vec<&GivenFlag> = args.given.0.iter().filter(|flag| flag.name.ends_with("-rm")).collect();
    if removals.is_empty() {
        return Ok(());
    }

    let service = &args.service;
    let current = client.service(service).await?.spec.unwrap_or_default();
    uses.check_removed_ports(&current)?;

    let mut updated = current.clone();
    edit(&mut updated, args, uses)?;
    let mut added = ServiceSpec { labels: Some(labels(&args.label_add)), ..ServiceSpec::default() };
    args.lists.apply(&mut added)?;
    uses.apply(&mut added);

    for flag @ GivenFlag { name, value } in removals {
        if matches(name, value, &current, client).await? {
            ensure!(
                name != "publish-rm" || !uses_host_network(&updated),
                "--publish-rm cannot close a port on the host network, where the program listens directly: move \
                 service {service} to another network with --network-rm host"
            );
            continue;
        }
        if let Some(other) = other_label_option(name)
            && matches(other, value, &current, client).await?
        {
            bail!("{value} is another kind of label: write `--{other} {value}`");
        }
        if let Some((key, _)) = value.split_once('=')
            && takes_key(name)
            && matches(name, key, &current, client).await?
        {
            bail!("--{name} takes a name without a value: write `--{name} {key}`");
        }

        let see = format!("`shoal service inspect --pretty {service}`");
        let may_mean_another = grants(flag, &updated) > grants(flag, &added);
        if may_mean_another && !was_removed(flag, service, client).await? {
            bail!("--{name} {value} matches nothing, so service {service} was not updated: compare it with {see}");
        }
        output.warning(format!("--{name} {value} matches nothing: see {see}"));
    }
    Ok(())
}

fn uses_host_network(spec: &ServiceSpec) -> bool {
    let networks = spec.task_template.iter().flat_map(|task| task.networks.iter().flatten());
    let mut targets = networks.filter_map(|network| network.target.as_deref());
    targets.any(|target| target == host_network::NAME || target == host_network::id().to_string())
}

/// Returns the option that removes the other kind of label.
fn other_label_option(option: &str) -> Option<&'static str> {
    match option {
        "label-rm" => Some("container-label-rm"),
        "container-label-rm" => Some("label-rm"),
        _ => None,
    }
}

/// Returns `true` if an option takes only a name, while its `--…-add` option takes `NAME=VALUE`.
fn takes_key(option: &str) -> bool {
    ["env-rm", "label-rm", "container-label-rm", "sysctl-rm", "ulimit-rm", "generic-resource-rm"].contains(&option)
}

/// Counts the items that an option could remove from a spec and that grant access to the service or to its tasks.
fn grants(flag: &GivenFlag, spec: &ServiceSpec) -> usize {
    let task = spec.task_template.as_ref();
    let container = task.and_then(|task| task.container_spec.as_ref());
    let count = match flag.name.as_str() {
        "publish-rm" => spec.endpoint_spec.as_ref().and_then(|endpoint| endpoint.ports.as_ref()).map(Vec::len),
        "network-rm" => task.and_then(|task| task.networks.as_ref()).map(Vec::len),
        "secret-rm" => container.and_then(|container| container.secrets.as_ref()).map(Vec::len),
        "config-rm" => container.and_then(|container| container.configs.as_ref()).map(Vec::len),
        "mount-rm" => container.and_then(|container| container.mounts.as_ref()).map(Vec::len),
        "group-rm" => container.and_then(|container| container.groups.as_ref()).map(Vec::len),
        "label-rm" if is_misspelt(&flag.value, Place::Service) => spec.labels.as_ref().map(own_labels),
        "container-label-rm" if is_misspelt(&flag.value, Place::Task) => {
            container.and_then(|container| container.labels.as_ref()).map(own_labels)
        }
        _ => None,
    };
    count.unwrap_or_default()
}

/// A correctly spelt label that is absent is no mistake.
fn is_misspelt(label: &str, place: Place) -> bool {
    label.starts_with(OWN_LABELS) && known(place).all(|name| name != label)
}

fn own_labels(labels: &HashMap<String, String>) -> usize {
    labels.keys().filter(|key| key.starts_with(OWN_LABELS)).count()
}

/// Returns `true` if an earlier version of a service has what an option removes.
async fn was_removed(flag: &GivenFlag, service: &str, client: &Client) -> anyhow::Result<bool> {
    for spec in client.service_history(service, true).await?.into_iter().filter_map(|version| version.spec) {
        let spec = serde_json::from_value(spec).context("cannot read the history of the service")?;
        if matches(&flag.name, &flag.value, &spec, client).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns `true` if an option with this value removes something from a spec.
async fn matches(option: &str, value: &str, spec: &ServiceSpec, client: &Client) -> anyhow::Result<bool> {
    // An update also fills in empty lists, so the result is compared with an update that names nothing.
    let unchanged = with_flag(spec.clone(), "--quiet", client).await?;
    Ok(with_flag(spec.clone(), &format!("--{option}={value}"), client).await? != unchanged)
}

/// Returns the spec that an update with only this flag would write.
async fn with_flag(mut spec: ServiceSpec, flag: &str, client: &Client) -> anyhow::Result<ServiceSpec> {
    let args = ServiceUpdateArgs::try_parse_from(["update", flag, "service"])?;
    spec.endpoint_spec.get_or_insert_default().ports.get_or_insert_default();
    edit(&mut spec, &args, &args.uses.resolve(client).await?)?;
    Ok(spec)
}

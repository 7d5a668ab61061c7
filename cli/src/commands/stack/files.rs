//! Validates the stack of a project, and implements `shoal stack config`, which does not contact a node.

use std::collections::BTreeMap;
use std::process::ExitCode;

use bollard::models::ServiceSpec;
use clap::Args;
use serde_json::json;
use shoal_api::cron;
use shoal_api::labels::{Place, without_effect};
use shoal_api::timestamp::now_ms;
use shoal_compose::{Dependency, Network, SecretOrConfig, Stack};

use super::name::StackName;
use super::project::{Project, Reading};
use super::sources::SourceArgs;
use crate::commands::output::Output;

#[derive(Debug, Args)]
pub struct ConfigArgs {
    #[command(flatten)]
    sources: SourceArgs,
    /// Also validate the `build` keys, as `stack deploy --build` does. Nothing is built.
    #[arg(long)]
    build: bool,
    /// Stack name, which is used as a prefix for the names of the stack's objects.
    #[arg(default_value = "stack")]
    stack: StackName,
}

pub(super) fn config(args: &ConfigArgs) -> anyhow::Result<ExitCode> {
    let stack = read_with(&args.sources, args.stack.as_str(), args.build, &validate_offline)?;
    let mut output = Output::new();
    for warning in &stack.warnings {
        output.warning(warning);
    }
    output.json(&shown(&stack))?;
    Ok(ExitCode::SUCCESS)
}

/// Returns how a deployment reads its files. It validates the services as a node would.
pub(super) fn for_deployment(stack: &str, build: bool) -> Reading<'_> {
    Reading { stack, name_variable: Some(stack), build, check: &validate_offline, convert: shoal_compose::read }
}

#[cfg(feature = "node")]
fn validate_offline(spec: &ServiceSpec) -> Result<(), String> {
    shoal_node::validate_offline(spec).map_err(|why| why.to_string())
}

/// A client without the node's code leaves the checks to the node.
#[cfg(not(feature = "node"))]
fn validate_offline(_: &ServiceSpec) -> Result<(), String> {
    Ok(())
}

/// Reads a stack that is not deployed, with a custom check. Unset variables only cause a warning.
pub(in crate::commands) fn read_with(
    sources: &SourceArgs,
    stack: &str,
    build: bool,
    check: &dyn Fn(&ServiceSpec) -> Result<(), String>,
) -> anyhow::Result<Stack> {
    let project = Project::load(sources)?;
    project.sources.announce();
    read(&project, Reading { check, convert: shoal_compose::preview, ..for_deployment(stack, build) })
}

/// Reads a stack with all its warnings, and says which services are skipped.
pub(super) fn read(project: &Project, reading: Reading<'_>) -> anyhow::Result<Stack> {
    let mut stack = project.read(reading)?;
    stack.warnings = [label_warnings(&stack), stack.warnings].concat();
    if !stack.skipped.is_empty() {
        Output::new().note(&format!("Skipping {}: use --profile to select their profiles", stack.skipped.join(", ")));
    }
    Ok(stack)
}

/// Checks the labels of all objects. The node would check only the objects that a deployment writes.
fn label_warnings(stack: &Stack) -> Vec<String> {
    let mut warnings = Vec::new();
    for spec in &stack.services {
        let name = spec.name.as_deref().unwrap_or_default();
        if let Some(labels) = &spec.labels {
            warnings.extend(without_effect(Place::Service, name, labels));
            warnings.extend(cron::warning(name, labels, now_ms()));
        }

        let Some(container) = spec.task_template.as_ref().and_then(|task| task.container_spec.as_ref()) else {
            continue;
        };
        warnings.extend(without_effect(Place::Task, name, container.labels.iter().flatten()));
        for mount in container.mounts.iter().flatten() {
            let labels = mount.volume_options.iter().flat_map(|options| options.labels.iter().flatten());
            warnings.extend(without_effect(Place::Volume, mount.source.as_deref().unwrap_or_default(), labels));
        }
    }

    for network in &stack.networks {
        warnings.extend(without_effect(Place::Network, &network.name, &network.labels));
    }
    for secret in &stack.secrets {
        warnings.extend(without_effect(Place::Secret, &secret.name, &secret.labels));
    }
    for config in &stack.configs {
        warnings.extend(without_effect(Place::Config, &config.name, &config.labels));
    }
    warnings
}

/// Converts a stack to JSON, without the contents of its secrets and configs.
fn shown(stack: &Stack) -> serde_json::Value {
    let blob =
        |blob: &SecretOrConfig| json!({ "Name": blob.name, "Labels": blob.labels, "External": blob.data.is_none() });
    let network = |network: &Network| {
        json!({
            "Name": network.name,
            "Labels": network.labels,
            "External": network.external,
            "Attachable": network.attachable,
            "Internal": network.internal,
        })
    };
    let dependency = |dependency: &Dependency| {
        json!({
            "Service": dependency.service,
            "Condition": dependency.condition.word(),
            "Required": dependency.required,
        })
    };
    let lists = stack.dependencies.iter().map(|(name, list)| (name, list.iter().map(dependency).collect::<Vec<_>>()));
    json!({
        "Services": stack.services,
        "Dependencies": lists.collect::<BTreeMap<_, _>>(),
        "Networks": stack.networks.iter().map(network).collect::<Vec<_>>(),
        "Secrets": stack.secrets.iter().map(blob).collect::<Vec<_>>(),
        "Configs": stack.configs.iter().map(blob).collect::<Vec<_>>(),
    })
}

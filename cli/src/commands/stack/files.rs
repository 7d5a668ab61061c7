//! Loads Compose files from disk, and implements `shoal stack config`, which does not contact a node.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use bollard::models::ServiceSpec;
use clap::Args;
use serde_json::json;
use shoal_api::cron;
use shoal_api::labels::{Place, without_effect};
use shoal_api::timestamp::now_ms;
use shoal_compose::{ComposeError, Dependency, FILE_BYTES_MAX, Network, ReadContext, SecretOrConfig, Stack};

use super::name::StackName;
use super::sources::{SourceArgs, Sources};
use crate::commands::input;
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

/// Reads Compose files for a deployment, and validates the services as a node would.
pub(super) fn read(sources: &SourceArgs, stack: &str, build: bool) -> anyhow::Result<Stack> {
    load(sources, stack, build, &validate_offline, shoal_compose::read)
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

/// Like [`read`], for a stack that is not deployed, and with a custom check. Unset variables only cause a warning.
pub(in crate::commands) fn read_with(
    sources: &SourceArgs,
    stack: &str,
    build: bool,
    check: &dyn Fn(&ServiceSpec) -> Result<(), String>,
) -> anyhow::Result<Stack> {
    load(sources, stack, build, check, shoal_compose::preview)
}

/// Converts the files with `convert`. Relative paths are resolved against the directory of the first file.
fn load(
    sources: &SourceArgs,
    stack: &str,
    build: bool,
    check: &dyn Fn(&ServiceSpec) -> Result<(), String>,
    convert: fn(&[String], &ReadContext<'_>) -> Result<Stack, ComposeError>,
) -> anyhow::Result<Stack> {
    let Sources { files, variables, profiles } = sources.resolve()?;
    let texts = files.iter().map(|path| input::text(path, FILE_BYTES_MAX)).collect::<anyhow::Result<Vec<_>>>()?;
    let folder = files.first().and_then(|path| path.parent()).unwrap_or(Path::new(""));
    let absolute = std::path::absolute(folder.join("."))?;

    let context = ReadContext {
        stack,
        build,
        check,
        folder: &absolute,
        profiles: &profiles,
        variables: &|name| variables.get(name),
        read: &|path, bytes_max| {
            let bytes = input::limited(std::fs::File::open(folder.join(path))?, bytes_max)?;
            bytes.ok_or_else(|| io::Error::other(format!("it has more than {bytes_max} bytes")))
        },
    };

    let names: Vec<String> = files.iter().map(|path| path.display().to_string()).collect();
    let mut stack = convert(&texts, &context).with_context(|| names.join(", "))?;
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

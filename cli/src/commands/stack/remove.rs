//! `shoal stack rm` removes the objects of stacks, and on request their volumes.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bollard::models::ServiceSpec;
use clap::Args;
use shoal_api::storage::ClusterVolume;
use shoal_api::units::size;
use shoal_api::volumes::HOME_DRIVER;
use shoal_client::options::Filters;
use shoal_client::{Client, ClientError};
use shoal_cluster::intent::model::service::anonymous;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_compose::NAMESPACE_LABEL;

use super::name::StackName;
use super::specs::{container, mounts};
use super::writer::stop_limit;
use super::{apply, plan, query, report_empty};
use crate::commands::input;
use crate::commands::objects::Failures;
use crate::commands::output::Output;
use crate::commands::service::INTERVAL;

#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// Also delete the stacks' volumes and their data on all nodes. The command lists them and asks first.
    #[arg(short, long)]
    volumes: bool,
    /// Do not ask before deleting volumes.
    #[arg(short, long, requires = "volumes")]
    force: bool,
    /// Stack names.
    #[arg(required = true, value_name = "STACK")]
    stacks: Vec<StackName>,
}

pub(super) async fn run(args: &RemoveArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let volumes = if args.volumes { confirmed_volumes(args, client, output).await? } else { Vec::new() };

    let mut failures = Failures::default();
    let mut limit = stop_limit(None);
    for stack in &args.stacks {
        let existing = query::objects_of(stack, client).await?;
        limit = existing.specs().map(|spec| stop_limit(container(spec))).fold(limit, Duration::max);

        let steps = plan::removal(&existing, stack.as_str());
        if steps.is_empty() && volumes.is_empty() {
            let _ = report_empty(stack, output);
        }
        for step in steps {
            output.line(&format!("Removing {} {}", step.kind.word(), step.name))?;
            if let Err(error) = apply::remove(&step, client, output).await {
                failures.add(error, output);
            }
        }
    }

    let deadline = Instant::now() + limit;
    for volume in &volumes {
        output.line(&format!("Removing volume {}", volume.name))?;
        if let Err(error) = remove_volume(volume, deadline, client).await {
            failures.add(error, output);
        }
    }
    failures.done()
}

/// Lists the volumes of the stacks, and asks whether to delete them. Changes nothing.
async fn confirmed_volumes(
    args: &RemoveArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<Vec<ClusterVolume>> {
    let mut specs = Vec::new();
    for stack in &args.stacks {
        specs.extend(query::states(stack.as_str(), client).await?.into_values().filter_map(|service| service.spec));
    }
    let services: Vec<&String> = specs.iter().filter_map(|spec| spec.name.as_ref()).collect();

    let listed = client.cluster_volumes(&Filters::none()).await?;
    let mut volumes = listed.volumes;
    volumes.retain(|volume| is_of_stacks(volume, &args.stacks, &specs));

    for volume in &volumes {
        let name = &volume.name;
        if let Some(other) = volume.services.iter().find(|service| !services.contains(service)) {
            anyhow::bail!(
                "the service {other} also uses the volume {name}: remove that service first, or omit --volumes"
            );
        }
        ensure!(
            !volume.lost,
            "the node of the volume {name} is down: give the volume up with `shoal volume rm --force {name}`"
        );

        ensure!(volume.containers == 0, "a container uses the volume {name}: remove it first, or omit --volumes");

        let node = volume.node.as_ref().map_or_default(|node| format!(" on {node}"));
        let bytes = volume.bytes.map_or_default(|bytes| format!(", {}", size(bytes)));
        output.line(&format!("Volume {name}{node}{bytes}"))?;
    }
    for (node, reason) in &listed.unanswered {
        output.warning(format!("any copies on {node} are kept: {reason}"));
    }

    if !volumes.is_empty() && !args.force {
        ensure!(input::is_interactive(), "nothing was changed: pass --force to delete these volumes and their data");
        input::confirm(false, "This deletes these volumes and their data")?;
    }
    Ok(volumes)
}

fn is_of_stacks(volume: &ClusterVolume, stacks: &[StackName], specs: &[ServiceSpec]) -> bool {
    let is_own = |label: Option<&String>| stacks.iter().any(|stack| label.is_some_and(|it| it == stack.as_str()));
    // The files of a host path are not shoal's to delete.
    if volume.driver == HOME_DRIVER {
        return false;
    }

    // The mounts know best: a volume that has become external keeps its label, and a node that is down reports none.
    let mut own_mounts = specs.iter().flat_map(mounts).filter(|mount| mount.source.as_ref() == Some(&volume.name));
    if let Some(mount) = own_mounts.next() {
        let labels = mount.volume_options.as_ref().and_then(|options| options.labels.as_ref());
        let label = volume.labels.get(NAMESPACE_LABEL);
        return is_own(labels.and_then(|labels| labels.get(NAMESPACE_LABEL))) && (label.is_none() || is_own(label));
    }

    let owner = VolumeName::new(&volume.name).ok().and_then(|name| anonymous::owner(&name));
    let mut names = specs.iter().filter_map(|spec| spec.name.as_ref());
    owner.is_some_and(|(service, _)| names.any(|name| name.eq_ignore_ascii_case(service.as_str())))
        || is_own(volume.labels.get(NAMESPACE_LABEL))
        || (volume.lost && stacks.iter().any(|stack| volume.name.starts_with(&format!("{stack}_"))))
}

/// Deletes a volume with its copies, as soon as the tasks that use it have stopped.
async fn remove_volume(volume: &ClusterVolume, deadline: Instant, client: &Client) -> anyhow::Result<()> {
    let name = &volume.name;
    let holder = volume.node.as_ref().filter(|_| volume.driver == "local");
    // A copy can be removed only while the volume's own node has the data.
    let places = volume.copies.iter().map(|copy| Some(&copy.node)).chain([holder]);

    for place in places {
        loop {
            let result: Result<(), ClientError> = match place {
                Some(node) => client.remove_volume_on(name, node, true).await,
                None => client.remove_volume(name, false).await,
            };
            match result {
                Err(error) if error.is_status(409) && Instant::now() < deadline => tokio::time::sleep(INTERVAL).await,
                Err(error) if error.is_status(404) => break,
                result => break result.with_context(|| format!("cannot remove the volume {name}"))?,
            }
        }
    }
    Ok(())
}

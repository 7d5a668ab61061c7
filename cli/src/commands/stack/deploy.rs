//! `shoal stack deploy` plans a deployment, previews all its writes on the node, and only then makes them.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::ensure;
use shoal_api::preview::UNBUILT_DIGEST;
use shoal_client::Client;
use shoal_cluster::CommandError;
use shoal_compose::Stack;

use super::apply::Deployment;
use super::plan::{self, PlanOptions};
use super::{DeployArgs, ResolveImage, builds, files, query, shortfalls, step, volumes};
use crate::commands::output::Output;
use crate::commands::service;

pub(super) async fn run(args: &DeployArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut client = client.clone();
    if args.resolve_image == ResolveImage::Never {
        client = client.without_resolving_images();
    }
    if args.dry_run {
        client = client.without_recording_images();
    }
    let client = &client;
    let stack = files::read(&args.sources, args.stack.as_str(), args.build)?;

    // A worker does not return the full specs of services, so every service would appear to have changed.
    ensure!(client.info().await?.swarm.control_available != Some(false), CommandError::NotManager);
    client.require_current_release().await?;
    shortfalls::check_unpulled(&stack, client).await?;
    for warning in &stack.warnings {
        output.warning_once(warning);
    }
    volumes::check(args.stack.as_str(), &stack, client).await?;

    if !args.dry_run && !stack.builds.is_empty() {
        // A build takes long, and moves its tags.
        let muted = &mut Output::muted();
        prepare(args, &stack, &builds::unbuilt(&stack)?, client, muted).await?.preview(client, muted).await?;
    }
    let built = builds::run(&stack, args, client, output).await?;
    let deployment = prepare(args, &stack, &built, client, output).await?;

    for step in &deployment.steps {
        output.line(&step.line())?;
    }
    output.line(&step::summary(&deployment.steps))?;
    if args.wait.detach && plan::is_ordered(&stack, &deployment.steps) {
        output.warning("--detach ignores the order of `depends_on`: all services are deployed at once");
    }

    if args.dry_run {
        deployment.preview(client, output).await?;
        return Ok(ExitCode::SUCCESS);
    }
    // The real writes report their own warnings.
    deployment.preview(client, &mut Output::muted()).await?;

    let code = deployment.run(client, output).await?;
    if code == ExitCode::SUCCESS && !args.wait.detach && !args.wait.quiet {
        let names: Vec<&str> = stack.services.iter().filter_map(|spec| spec.name.as_deref()).collect();
        service::ties::print(&names, client, output).await;
    }
    Ok(code)
}

/// Compares the files with the cluster, and pins the images. `built` has the digests of the images that are built.
async fn prepare<'a>(
    args: &'a DeployArgs,
    stack: &'a Stack,
    built: &BTreeMap<String, String>,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<Deployment<'a>> {
    let name = args.stack.as_str();
    let should_resolve = |image: &str| args.resolve_image == ResolveImage::Always && !built.contains_key(image);
    let mut existing = query::existing(&args.stack, stack, client).await?;
    existing.images = query::images(stack, should_resolve, client, output).await;

    // An image that has not been built is no reason to update its services.
    let mut digests = BTreeMap::new();
    for (image, digest) in built {
        let known = if digest == UNBUILT_DIGEST { &mut digests } else { &mut existing.images };
        known.insert(image.clone(), Ok(digest.clone()));
    }

    let mut steps = plan::deploy(stack, name, &existing, PlanOptions { prune: args.prune })?;
    shortfalls::check_variables(&stack.services, &existing)?;
    shortfalls::check_images(&existing.images)?;
    if args.wait.detach {
        shortfalls::check_detached(&stack.dependencies, &steps)?;
    }

    // The node would ask the registry again for each service, one after the other. It also reports the failures.
    let unpinned = plan::unpinned_images(&steps);
    let is_unknown = |image: &str| unpinned.contains(image) && !built.contains_key(image);
    digests.extend(query::images(stack, is_unknown, client, output).await);
    plan::pin_images(&mut steps, &digests);

    Ok(Deployment { name, stack, existing, steps, wait: args.wait })
}

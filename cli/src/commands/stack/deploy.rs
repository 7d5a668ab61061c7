//! `shoal stack deploy` plans a deployment, previews all its writes on the node, and only then makes them.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::ensure;
use shoal_api::plan_table;
use shoal_api::preview::UNBUILT_DIGEST;
use shoal_client::Client;
use shoal_cluster::CommandError;
use shoal_cluster::intent::model::release::ReleasePlan;
use shoal_cluster::name::Name;
use shoal_compose::{Condition, Stack};

use super::apply::Deployment;
use super::name::StackName;
use super::paths::{self, Translated};
use super::plan::{self, PlanOptions};
use super::project::{Project, Reading};
use super::step::{Change, Step};
use super::{DeployArgs, ResolveImage, builds, files, query, renamed, shortfalls, step, volumes};
use crate::commands::output::Output;
use crate::commands::service;

/// The stack that the files ask for, given what the cluster already has.
struct Wanted {
    name: StackName,
    stack: Stack,
    /// The images whose services keep their digest.
    kept_images: BTreeSet<String>,
    paths: Translated,
}

pub(super) async fn run(args: &DeployArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut client = client.clone();
    if args.resolve_image == Some(ResolveImage::Never) {
        client = client.without_resolving_images();
    }
    if args.dry_run {
        client = client.without_recording_images();
    }
    let client = &client;

    let project = Project::load(&args.sources)?;
    project.sources.announce();
    let wanted = read(args, &project, client, output).await?;
    let Wanted { name, stack, .. } = &wanted;
    shortfalls::check_unpulled(stack, client).await?;
    for warning in &stack.warnings {
        output.warning_once(warning);
    }
    volumes::check(name.as_str(), stack, client).await?;

    if !args.dry_run && !stack.builds.is_empty() {
        // A build takes long, and moves its tags.
        let muted = &mut Output::muted();
        prepare(args, &wanted, &builds::unbuilt(stack)?, client, muted).await?.preview(client, muted).await?;
    }
    let built = builds::run(stack, args, client, output).await?;
    let deployment = prepare(args, &wanted, &built, client, output).await?;

    let changes = print_plan(&wanted, &deployment.steps, output)?;
    if args.wait.detach && plan::is_ordered(stack, &deployment.steps) {
        output.warning("--detach ignores the order of `depends_on`: all services are deployed at once");
    }

    if args.dry_run {
        deployment.preview(client, output).await?;
        return Ok(ExitCode::SUCCESS);
    }
    // The real writes report their own warnings.
    deployment.preview(client, &mut Output::muted()).await?;

    let names = stack.services.iter().filter_map(|spec| spec.name.as_deref());
    let awaited = names.filter(|name| stack.is_awaited(name, Condition::Completed));
    let awaited = awaited.filter_map(|name| Name::new(name).ok()).collect();
    let plan = ReleasePlan { commit: project.commit().unwrap_or_default(), changes, awaited };

    let code = deployment.run(plan, client, output).await?;
    if code == ExitCode::SUCCESS && !args.wait.detach && !args.wait.quiet {
        let names: Vec<&str> = stack.services.iter().filter_map(|spec| spec.name.as_deref()).collect();
        service::ties::print(&names, client, output).await;
    }
    Ok(code)
}

async fn read(args: &DeployArgs, project: &Project, client: &Client, output: &mut Output) -> anyhow::Result<Wanted> {
    let name = args.stack.clone().map_or_else(|| project.name(), Ok)?;
    if args.stack.is_none() {
        output.note(&format!("Using the stack name {name}"));
    }
    let reading = files::for_deployment(name.as_str(), args.build);
    let mut stack = files::read(project, reading)?;

    // A worker does not return the full specs of services, so every service would appear to have changed.
    ensure!(client.info().await?.swarm.control_available != Some(false), CommandError::NotManager);
    client.require_current_release().await?;
    let deployed: Vec<_> = query::states(name.as_str(), client).await?.into_values().filter_map(|it| it.spec).collect();
    renamed::check(project, reading, &stack, &deployed, client).await?;

    let mut kept_images = BTreeSet::new();
    if !args.build {
        if args.resolve_image != Some(ResolveImage::Always) {
            kept_images = builds::keep_deployed(&mut stack, &deployed);
            stack.unpulled.retain(|image| !kept_images.contains(image));
        }

        if !kept_images.is_empty() {
            builds::check_unfinished(&stack, &kept_images, &client.stack_history(name.as_str()).await?)?;
        }

        // As in Compose, the first deployment builds what it needs. Later, code changes only with --build.
        let missing = builds::missing(&stack, &kept_images, args.resolve_image.is_none(), client).await;
        if let Some(image) = missing.first() {
            ensure!(deployed.is_empty(), "the stack has no build of the image {image}: deploy with --build");
            stack.builds = project.read(Reading { build: true, ..reading })?.builds;
            stack.builds.retain(|image, _| missing.contains(image));
        }
    }

    let paths = paths::translate(&mut stack, name.as_str(), &project.folder, &deployed, client).await?;
    Ok(Wanted { name, stack, kept_images, paths })
}

/// Prints the plan, and returns its changes for the stack's history.
fn print_plan(wanted: &Wanted, steps: &[Step], output: &mut Output) -> anyhow::Result<Vec<String>> {
    output.lines(&wanted.paths.lines)?;
    for image in &wanted.kept_images {
        output.line(&plan_table::line("keep", "image", image, "--build builds it again"))?;
    }

    // The secrets that carry the project's files appear as those files, in the steps of their services.
    let shown = steps.iter().filter(|step| !wanted.paths.files.contains_key(&step.name));
    let mut changes = Vec::new();
    for step in shown.clone() {
        let mut line = step.line();
        for (secret, path) in &wanted.paths.files {
            line = line.replace(&format!("secret {secret}"), path);
        }
        output.line(&line)?;

        if !matches!(step.change, Change::Unchanged { .. } | Change::NotPruned | Change::CompareData { .. }) {
            changes.push(line.split_whitespace().collect::<Vec<_>>().join(" "));
        }
    }
    // A service that reloads a file has no step of its own.
    if changes.is_empty() {
        let edited = steps.iter().filter(|step| matches!(step.change, Change::ReplaceData { .. }));
        changes.extend(edited.filter_map(|step| Some(format!("update {}", wanted.paths.files.get(&step.name)?))));
    }

    output.line(&step::summary(shown))?;
    Ok(changes)
}

/// Compares the files with the cluster, and pins the images. `built` has the digests of the images that are built.
async fn prepare<'a>(
    args: &'a DeployArgs,
    wanted: &'a Wanted,
    built: &BTreeMap<String, String>,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<Deployment<'a>> {
    let Wanted { stack, kept_images, .. } = wanted;
    let name = wanted.name.as_str();
    let follows_tags = matches!(args.resolve_image, None | Some(ResolveImage::Always));
    let should_resolve = |image: &str| follows_tags && !built.contains_key(image) && !kept_images.contains(image);
    let mut existing = query::existing(&wanted.name, stack, client).await?;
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

//! Builds the images of `stack deploy --build`.

use std::collections::BTreeMap;

use anyhow::Context;
use shoal_api::preview::UNBUILT_DIGEST;
use shoal_client::Client;
use shoal_compose::{IMAGE_LABEL, Stack};
use shoal_images::Reference;

use super::DeployArgs;
use crate::commands::build::build;
use crate::commands::output::Output;

/// Builds the images of a stack. Returns the digest for each image name of a service that refers to a built image.
pub(super) async fn run(
    stack: &Stack,
    args: &DeployArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<BTreeMap<String, String>> {
    if args.dry_run {
        for image in stack.builds.keys() {
            output.line(&format!("build   image    {image}  (its services are updated if the image changes)"))?;
        }
        return unbuilt(stack);
    }

    let mut by_tag = BTreeMap::new();
    for (image, instructions) in &stack.builds {
        output.line(&format!("build   image    {image}"))?;
        let built = build(instructions, args.wait.quiet, client, output).await;
        let id = built.with_context(|| format!("cannot build {image}, so nothing was deployed"))?;

        // The tag could resolve to a registry's image, or to the build of another pipeline.
        let found = client.resolve_image(&id).await;
        let found = found.with_context(|| format!("cannot find the new build of {image}, so nothing was deployed"))?;
        let digest = found.descriptor.digest.context("the node returned an image without a digest")?;
        for tag in &instructions.tags {
            by_tag.insert(tag.parse()?, digest.clone());
        }
    }

    Ok(by_name(stack, &by_tag))
}

/// Like [`run`], but builds nothing, and returns a digest that only a preview accepts.
pub(super) fn unbuilt(stack: &Stack) -> anyhow::Result<BTreeMap<String, String>> {
    let mut by_tag = BTreeMap::new();
    for tag in stack.builds.values().flat_map(|instructions| &instructions.tags) {
        by_tag.insert(tag.parse()?, UNBUILT_DIGEST.to_owned());
    }
    Ok(by_name(stack, &by_tag))
}

fn by_name(stack: &Stack, by_tag: &BTreeMap<Reference, String>) -> BTreeMap<String, String> {
    let names = stack.services.iter().filter_map(|spec| spec.labels.as_ref()?.get(IMAGE_LABEL));
    names.filter_map(|name| Some((name.clone(), by_tag.get(&name.parse().ok()?)?.clone()))).collect()
}

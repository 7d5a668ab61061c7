//! Builds the images of a stack. Without `--build`, a service that has a `build` key keeps its code.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail};
use bollard::models::ServiceSpec;
use shoal_api::preview::UNBUILT_DIGEST;
use shoal_api::releases::StackHistory;
use shoal_client::Client;
use shoal_compose::Stack;
use shoal_images::Reference;

use super::plan::{image_label, matches_name};
use super::specs::{container_mut, namesake};
use super::{DeployArgs, query};
use crate::commands::build::build;
use crate::commands::output::Output;
use crate::commands::service::image_of;

/// Pins each image that the files can build to the digest that the stack has. Returns the names of these images.
///
/// Their tags say nothing about this stack, because another stack may have built a branch under the same name.
pub(super) fn keep_deployed(stack: &mut Stack, deployed: &[ServiceSpec]) -> BTreeSet<String> {
    let mut kept = BTreeSet::new();
    for spec in &mut stack.services {
        let Some(name) = image_label(spec).filter(|name| stack.buildable.contains(*name)).cloned() else { continue };
        // A service that is new to the image gets the code of the others.
        let mut images = namesake(deployed, spec).into_iter().chain(deployed).filter_map(image_of);
        if let Some(image) = images.find(|image| image.contains('@') && matches_name(image, &name)) {
            container_mut(spec).image = Some(image.to_owned());
            kept.insert(name);
        }
    }
    kept
}

/// Returns the images that the files can build, and of which no code is known for this stack.
///
/// With `distrusts_latest`, that includes the names without a registry or a version, under which any stack may build.
pub(super) async fn missing(
    stack: &Stack,
    kept: &BTreeSet<String>,
    distrusts_latest: bool,
    client: &Client,
) -> BTreeSet<String> {
    let is_bare = |image: &String| distrusts_latest && !image.trim_suffix(":latest").contains(['/', ':']);
    let (mut missing, others): (BTreeSet<String>, BTreeSet<String>) =
        stack.buildable.difference(kept).cloned().partition(is_bare);

    let found = query::images(stack, |image| others.contains(image), client, &mut Output::muted()).await;
    missing.extend(found.into_iter().filter(|(_, digest)| digest.is_err()).map(|(image, _)| image));
    missing
}

/// Fails if an unfinished release has given new code to some services, and the others would keep their old code.
pub(super) fn check_unfinished(stack: &Stack, kept: &BTreeSet<String>, history: &StackHistory) -> anyhow::Result<()> {
    let keeping = stack.services.iter().filter(|spec| image_label(spec).is_some_and(|image| kept.contains(image)));
    let (written, left): (Vec<&String>, Vec<&String>) =
        keeping.filter_map(|spec| spec.name.as_ref()).partition(|name| history.new_images.contains(*name));

    if let (Some(new), Some(old)) = (written.first(), left.first()) {
        bail!(
            "the last deployment gave {new} new code, but ended before it had deployed all services, and {old} would \
             keep its code: deploy with --build, or run `shoal stack rollback`"
        );
    }
    Ok(())
}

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
    let names = stack.services.iter().filter_map(image_label);
    names.filter_map(|name| Some((name.clone(), by_tag.get(&name.parse().ok()?)?.clone()))).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_compose::IMAGE_LABEL;

    use super::*;

    #[test]
    fn release_that_has_reached_only_some_built_services_needs_a_build() {
        let service = |name: &str, image: &str| json!({ "Name": name, "Labels": { IMAGE_LABEL: image } });
        let services = json!([service("migrate", "app"), service("web", "app"), service("db", "postgres")]);
        let stack = Stack { services: serde_json::from_value(services).unwrap(), ..Stack::default() };

        for (written, is_accepted) in
            [(&[][..], true), (&["db"], true), (&["migrate"], false), (&["migrate", "web"], true)]
        {
            let history =
                StackHistory { new_images: written.iter().map(ToString::to_string).collect(), ..Default::default() };
            assert_eq!(
                check_unfinished(&stack, &["app".to_owned()].into(), &history).is_ok(),
                is_accepted,
                "{written:?}"
            );
        }
    }
}

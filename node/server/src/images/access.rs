//! Applies the limits of the deploy role to the images that a request runs, loads or builds.

use std::collections::BTreeSet;

use shoal_images::registry::Login;
use shoal_images::{Digest, Loaded, Reference};
use shoal_operations::access::{Ownership, Permissions};

use super::{ImageAccess, blocking, digests};
use crate::access::denied;
use crate::http::error::{ApiError, abbreviate, with_causes};

/// Checks that the caller may run the image to which a name has resolved.
///
/// The image must belong to the caller or to nobody. Otherwise, its registry must be willing to send it to the caller.
pub(super) async fn check_use(
    node: &ImageAccess,
    permissions: &Permissions,
    name: &str,
    digest: Digest,
    login: Option<&Login>,
) -> Result<(), ApiError> {
    let Permissions::Deploy(scope) = permissions else { return Ok(()) };

    let mut known_digests = BTreeSet::from([digest.to_string()]);
    let mut names = BTreeSet::new();
    for image in blocking(&node.images, |images| Ok(images.list())).await? {
        if digests(&image).any(|known| *known == digest) {
            known_digests.extend(digests(&image).map(ToString::to_string));
            names.extend(image.references);
        }
    }

    let views = node.cluster.views();
    let ownership = Ownership::new(&views, scope);
    if ownership.may_run(&known_digests, names) {
        return Ok(());
    }

    let reference = super::parse_name(name)?;
    let mut registries = node.sources.registries();
    if ownership.is_foreign_repository(&reference) {
        registries = registries.without_stored_logins();
    }
    registries.check_readable(&reference, digest, login).await.map_err(|error| {
        denied(format!(
            "image {} does not belong to your stacks, and its registry does not provide it ({}): send your \
             credentials with --with-registry-auth, or push the image under a name like STACK-web",
            abbreviate(name),
            with_causes(&error)
        ))
    })
}

/// Checks that the caller may give these names to a new image.
pub(super) fn check_tags(node: &ImageAccess, permissions: &Permissions, tags: &[Reference]) -> Result<(), ApiError> {
    let Permissions::Deploy(scope) = permissions else { return Ok(()) };
    if tags.is_empty() {
        return Err(denied("the deploy role cannot add an image without a name: tag it like STACK-web"));
    }

    let views = node.cluster.views();
    let ownership = Ownership::new(&views, scope);
    for tag in tags {
        if tag.digest().is_some() {
            return Err(denied(format!("the image name {tag} must not contain a digest")));
        }
        ownership.check_tag(tag)?;
    }
    Ok(())
}

/// Checks the names of all images in an archive.
pub(super) fn check_loaded(node: &ImageAccess, permissions: &Permissions, images: &[Loaded]) -> Result<(), ApiError> {
    images.iter().try_for_each(|image| check_tags(node, permissions, &image.references))
}

/// Checks the options of a build.
pub(super) fn check_build(permissions: &Permissions, network: &str, is_remote: bool) -> Result<(), ApiError> {
    let Permissions::Deploy(scope) = permissions else { return Ok(()) };
    if !scope.may_build {
        return Err(denied(
            "this key cannot build on the nodes: build elsewhere and run `shoal image push`, or ask an administrator \
             for a key with --allow-build",
        ));
    }
    if is_remote || !matches!(network, "default" | "bridge" | "none") {
        return Err(denied("the deploy role cannot choose the network of a build, or use a remote context"));
    }
    Ok(())
}

//! Decides which images a deploy key may name and run. All stacks share the images and the tags of the cluster.

use std::collections::BTreeSet;

use shoal_cluster::intent::model::access::Scope;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_engine::driver::commands::ApplyError;
use shoal_images::Reference;

use super::{Ownership, deny};

/// The characters that can follow the name of a stack in the name of its images.
const SEPARATORS: &[char] = &['-', '_', '/'];

impl Ownership<'_> {
    /// Checks that the key may load or build an image with this name.
    pub fn check_tag(&self, reference: &Reference) -> Result<(), ApplyError> {
        if self.has_repository(reference) {
            return Ok(());
        }

        let name = reference.familiar_name();
        deny(format!(
            "the image name {name} does not belong to this key: use a name like STACK-web that no other stack uses, \
             or ask an administrator for a key with `--image {name}`"
        ))
    }

    fn has_repository(&self, reference: &Reference) -> bool {
        lists(self.scope, reference)
            || reference.domain() == "docker.io"
                && self.has_name(&reference.familiar_name(), SEPARATORS)
                && !self.is_foreign_repository(reference)
                && !self.protected().any(|spec| uses_repository(spec, reference))
    }

    /// Returns `true` if a repository is named after another stack, is granted to it, or is used by it.
    pub fn is_foreign_repository(&self, reference: &Reference) -> bool {
        if lists(self.scope, reference) {
            return false;
        }

        let owners = self.owners_of(&reference.familiar_name(), SEPARATORS);
        let mut scopes = self.views.monitoring.grants.iter().map(|grant| &grant.scope);
        owners.iter().any(|stack| !self.scope.has_stack(stack))
            || scopes.any(|other| other.stacks.is_disjoint(&self.scope.stacks) && lists(other, reference))
            || self.outside.iter().any(|spec| uses_repository(spec, reference))
    }

    /// Returns `true` if the key may run an image that the cluster has.
    ///
    /// A client can combine any name with any digest, so only the names under which the cluster knows the image
    /// apply. `digests` are the image's manifest and indexes, and `names` are its names on this node.
    pub fn may_run(&self, digests: &BTreeSet<String>, mut names: BTreeSet<Reference>) -> bool {
        let mut is_used_outside = false;
        for service in self.views.services.iter() {
            let mut used = service.versions().filter_map(|(_, spec)| spec.task.image.digest.as_ref());
            if used.any(|digest| digests.contains(digest)) {
                if self.has_object(&service.spec.labels) {
                    return true;
                }
                is_used_outside = true;
            }
        }

        for recorded in self.views.image_tags.iter().filter(|recorded| digests.contains(&recorded.tag.digest)) {
            names.extend(recorded.tag.reference.parse::<Reference>().ok());
        }

        let is_unclaimed = !is_used_outside && !names.iter().any(|name| self.is_foreign_repository(name));
        names.iter().any(|name| is_unclaimed || self.has_repository(name))
    }
}

fn lists(scope: &Scope, reference: &Reference) -> bool {
    let name = reference.familiar_name();
    scope.images.iter().any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == *pattern,
    })
}

fn uses_repository(spec: &ServiceSpec, reference: &Reference) -> bool {
    spec.task.image.reference.parse().is_ok_and(|used: Reference| used.familiar_name() == reference.familiar_name())
}

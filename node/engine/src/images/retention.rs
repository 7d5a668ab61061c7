//! Decides which images a node keeps. See `docs/guides/images.md#disk-space`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_cluster::intent::conflict::{Conflict, Written};
use shoal_cluster::intent::model::history::Ended;
use shoal_cluster::intent::model::service::{ImageRef, Service, ServiceSpec};
use shoal_cluster::limits::HISTORY_MAX;
use shoal_cluster::{NodeId, Views};
use shoal_images::{Deployed, Digest, Reference, Registered, Usage};

use super::source_order;

/// How long an image is kept after the last version that used it has disappeared, or after it has lost its tags.
const GRACE: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// How long the image of a removed service is kept, because the service may be deployed again.
const GRACE_OF_REMOVED: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// How long a full disk keeps an untagged image that no service has used, and the image of a removed service.
const GRACE_WHEN_FULL: Duration = Duration::from_secs(60 * 60);

/// The reason why services need an image, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// A version in a service's history refers to the image.
    Stored,
    /// The next rollback of a service or stack may return to the image.
    Previous,
    /// Tasks can start from the image at any time.
    Current,
}

/// The images that services need.
#[derive(Debug, Default)]
pub struct Needs {
    images: BTreeMap<Digest, Need>,
    /// A name under which each image is needed.
    names: BTreeMap<Digest, String>,
    /// For each service and name of an image, the number of the service's versions that are newer than its last use.
    uses: BTreeMap<Digest, BTreeMap<(String, Reference), usize>>,
    services: BTreeSet<String>,
}

impl Needs {
    pub fn of(views: &Views) -> Self {
        let mut needs = Self::default();
        for service in views.services.iter() {
            let id = service.id.to_string();
            let verdict = views.verdict(&service.id);
            for (position, (_, spec)) in service.versions().enumerate() {
                needs.add(spec, Need::Stored);
                needs.add_use(&id, &spec.task.image, position);
            }

            // Updates that keep the image must not push out the last image that worked before it.
            let working = service.last_working(verdict);
            needs.add(&working, Need::Previous);
            let mut completed = service.history.iter().filter(|kept| kept.ended == Ended::Completed);
            let before = completed.find(|kept| kept.spec.task.image.digest != working.task.image.digest);
            for kept in [service.history.first(), before].into_iter().flatten() {
                needs.add(&kept.spec, Need::Previous);
            }

            for spec in service.in_use(verdict) {
                needs.add(spec, Need::Current);
            }
            needs.services.insert(id);
        }

        for spec in views.deployments.iter().filter_map(|undo| undo.change.spec()) {
            needs.add(spec, Need::Stored);
        }
        for spec in views.deployments.restorable_specs() {
            needs.add(spec, Need::Previous);
        }

        // An operator may repeat an update that has lost. A revoked manager cannot make other nodes copy its images.
        for (writes, need) in [(&views.conflicts, Need::Previous), (&views.revoked_writes, Need::Stored)] {
            for service in writes.iter().flat_map(written_services) {
                needs.add(&service.spec, need);
                for kept in &service.history {
                    needs.add(&kept.spec, Need::Stored);
                }
            }
        }
        needs
    }

    fn add(&mut self, spec: &ServiceSpec, need: Need) {
        if let Some(digest) = digest_of(&spec.task.image) {
            let strongest = self.images.entry(digest).or_insert(need);
            *strongest = need.max(*strongest);
            self.names.entry(digest).or_insert_with(|| spec.task.image.reference.clone());
        }
    }

    fn add_use(&mut self, service: &str, image: &ImageRef, position: usize) {
        if let (Some(digest), Ok(name)) = (digest_of(image), image.reference.parse()) {
            self.uses.entry(digest).or_default().entry((service.to_owned(), name)).or_insert(position);
        }
    }

    /// Returns the images that are needed for this reason or a stronger reason.
    pub fn at_least(&self, weakest: Need) -> BTreeSet<Digest> {
        self.images.iter().filter(|(_, need)| **need >= weakest).map(|(digest, _)| *digest).collect()
    }

    pub(super) fn of_digest(&self, digest: &Digest) -> Option<Need> {
        self.images.get(digest).copied()
    }

    /// Returns the name under which a service uses an image.
    pub(super) fn name_of(&self, digest: &Digest) -> Option<&str> {
        self.names.get(digest).map(String::as_str)
    }

    /// Returns the usage to record for an image. `observed` is the time that has not been counted yet.
    pub(super) fn usage_of(&self, image: &Registered, observed: Duration) -> Usage {
        let need = self.of_image(image);
        let mut deployed = BTreeSet::new();
        for ((service, name), position) in image.digests().filter_map(|digest| self.uses.get(digest)).flatten() {
            let is_oldest = need == Some(Need::Stored) && position + 1 >= HISTORY_MAX;
            deployed.insert(Deployed { service: service.clone(), name: name.clone(), is_oldest });
        }

        // While the image is in use, an earlier record is needed only to explain another tag.
        let current: BTreeSet<Reference> = deployed.iter().map(|deployed| deployed.name.clone()).collect();
        for earlier in &image.usage.deployed {
            if current.is_empty() || (image.references.contains(&earlier.name) && !current.contains(&earlier.name)) {
                deployed.insert(earlier.clone());
            }
        }

        let unused_for = match image.usage.unused_for {
            _ if need.is_some() || image.is_held || !can_expire(image) => None,
            Some(counted) => Some(counted.saturating_add(observed)),
            // The image may have been in use for most of the observed time.
            None => (!observed.is_zero()).then_some(Duration::ZERO),
        };
        Usage { deployed, unused_for }
    }

    fn of_image(&self, image: &Registered) -> Option<Need> {
        image.digests().filter_map(|digest| self.of_digest(digest)).max()
    }

    /// Returns `true` if an image has outlived its purpose, even if it is the last copy.
    pub(super) fn has_expired(&self, image: &Registered, is_full: bool) -> bool {
        let weakest = if is_full { Need::Previous } else { Need::Stored };
        if self.of_image(image) >= Some(weakest) || !can_expire(image) {
            return false;
        }

        let graces = image.usage.deployed.iter().map(|deployed| self.grace(deployed, is_full));
        let grace = graces.max().unwrap_or(if is_full { GRACE_WHEN_FULL } else { GRACE });
        image.usage.unused_for.unwrap_or_default() >= grace
    }

    /// Returns how long an image is kept for a service that no longer refers to it.
    fn grace(&self, deployed: &Deployed, is_full: bool) -> Duration {
        if !self.services.contains(&deployed.service) {
            return if is_full { GRACE_WHEN_FULL } else { GRACE_OF_REMOVED };
        }

        // Only the oldest versions leave a history because of later updates. Any other version was dropped by a merge
        // or a revocation, or while this node was not looking.
        if deployed.is_oldest || is_full { Duration::ZERO } else { GRACE }
    }

    /// Returns `true` if no task or rollback needs an image soon, and another node keeps it.
    pub(super) fn is_spare(&self, image: &Registered, views: &Views, own: NodeId) -> bool {
        let retaining_nodes = source_order::retaining_nodes(views, &image.digest);
        self.of_image(image) < Some(Need::Previous) && !retaining_nodes.is_empty() && !retaining_nodes.contains(&own)
    }
}

/// Returns `false` if an image has a name that no service has used, because it may be the next release.
fn can_expire(image: &Registered) -> bool {
    let deployed = &image.usage.deployed;
    if deployed.is_empty() {
        return image.references.is_empty();
    }

    let mut tags = image.references.iter().filter(|name| name.digest().is_none());
    tags.all(|tag| deployed.iter().any(|deployed| deployed.name == *tag))
}

fn written_services(conflict: &Conflict) -> impl Iterator<Item = Box<Service>> {
    conflict.versions.iter().filter_map(|version| match version.written(&conflict.key) {
        Written::Service(service) => Some(service),
        _ => None,
    })
}

/// Returns the current and previous images of services that no other live node has.
pub fn irreplaceable(views: &Views, own: NodeId) -> BTreeSet<Digest> {
    let mut images = Needs::of(views).at_least(Need::Previous);
    images.retain(|digest| source_order::holders(&views.images, digest).iter().all(|node| *node == own));
    images
}

pub(super) fn digest_of(image: &ImageRef) -> Option<Digest> {
    image.digest.as_ref()?.parse().ok()
}

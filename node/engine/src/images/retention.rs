//! Decides which images a node keeps. See `docs/reference/images.md#image-retention`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_cluster::intent::conflict::{Conflict, Written};
use shoal_cluster::intent::model::deployment::Undo;
use shoal_cluster::intent::model::history::Ended;
use shoal_cluster::intent::model::service::{ImageRef, Service, ServiceSpec};
use shoal_cluster::intent::model::table::Table;
use shoal_cluster::intent::model::update::Verdict;
use shoal_cluster::limits::HISTORY_MAX;
use shoal_cluster::maps::changed_keys;
use shoal_cluster::view::{RolloutView, Services};
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_images::{Deployed, Digest, Reference, Registered, Usage};

use super::source_order;

/// How long an image is kept after the last version that used it has disappeared, or after it has lost its tags.
const GRACE: Duration = Duration::from_hours(7 * 24);
/// How long the image of a removed service is kept, because the service may be deployed again.
const GRACE_OF_REMOVED: Duration = Duration::from_hours(30 * 24);
/// How long a full disk keeps an untagged image that no service has used, and the image of a removed service.
const GRACE_WHEN_FULL: Duration = Duration::from_hours(1);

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

/// The images that services need. [`Self::follow`] updates them for the services that have changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// The services that use each image, by their displayed ids. No entry is empty.
    uses: BTreeMap<Digest, BTreeMap<String, Use>>,
    /// The images of every service, by its displayed id.
    services: BTreeMap<String, BTreeSet<Digest>>,
    /// The images of earlier deployments and of lost writes, each with a name.
    restorable: BTreeMap<Digest, (Need, String)>,
    sources: Sources,
}

/// How one service uses one image.
#[derive(Debug, PartialEq, Eq)]
struct Use {
    need: Need,
    /// The lowercase name of the service.
    service: String,
    /// The name of the image in the newest version that has it.
    reference: String,
    /// For each name of the image, the number of the service's versions that are newer than its last use.
    positions: BTreeMap<Reference, usize>,
}

/// The parts of the views from which the needs were computed.
#[derive(Debug, Default, PartialEq, Eq)]
struct Sources {
    services: Services,
    rollouts: BTreeMap<ServiceId, RolloutView>,
    deployments: Table<Undo>,
    conflicts: Vec<Conflict>,
    revoked_writes: Vec<Conflict>,
}

impl Needs {
    pub fn of(views: &Views) -> Self {
        let mut needs = Self::default();
        needs.follow(views);
        needs
    }

    /// Catches up with any other views. The result is the same as from [`Self::of`].
    pub(super) fn follow(&mut self, views: &Views) {
        let current = Sources {
            services: views.services.clone(),
            rollouts: views.rollouts.clone(),
            deployments: views.deployments.clone(),
            conflicts: views.conflicts.clone(),
            revoked_writes: views.revoked_writes.clone(),
        };
        let earlier = std::mem::replace(&mut self.sources, current);

        let mut changed = views.services.changed(&earlier.services);
        changed.extend(changed_keys(&views.rollouts, &earlier.rollouts));
        for id in &changed {
            self.remove_service(&id.to_string());
        }
        // A faulty manager can give two services one id, and a lookup would miss the images of the second.
        for service in views.services.iter().filter(|service| changed.contains(&service.id)) {
            self.add_service(service, views.verdict(&service.id));
        }

        if views.deployments != earlier.deployments
            || views.conflicts != earlier.conflicts
            || views.revoked_writes != earlier.revoked_writes
        {
            self.restorable = restorable(views);
        }
    }

    fn remove_service(&mut self, id: &str) {
        for digest in self.services.remove(id).unwrap_or_default() {
            let users = self.uses.get_mut(&digest).expect("each image of a service has a use");
            users.remove(id);
            if users.is_empty() {
                self.uses.remove(&digest);
            }
        }
    }

    fn add_service(&mut self, service: &Service, verdict: Verdict) {
        let id = service.id.to_string();
        let digests = self.services.entry(id.clone()).or_default();
        let mut add = |spec: &ServiceSpec, need: Need, position: Option<usize>| {
            let image = &spec.task.image;
            let Some(digest) = digest_of(image) else { return };
            digests.insert(digest);

            let known = self.uses.entry(digest).or_default().entry(id.clone()).or_insert_with(|| Use {
                need,
                service: service.spec.name.folded().to_owned(),
                reference: image.reference.clone(),
                positions: BTreeMap::new(),
            });
            known.need = need.max(known.need);
            if let Some(position) = position
                && let Ok(name) = image.reference.parse::<Reference>()
            {
                known.positions.entry(name).or_insert(position);
            }
        };

        for (position, (_, spec)) in service.versions().enumerate() {
            add(spec, Need::Stored, Some(position));
        }

        // Updates that keep the image must not push out the last image that worked before it.
        let working = service.last_working(verdict.into());
        add(&working, Need::Previous, None);
        let mut completed = service.history.iter().filter(|kept| kept.ended == Ended::Completed);
        let before = completed.find(|kept| kept.spec.task.image.digest != working.task.image.digest);
        for kept in [service.earlier_versions().first(), before].into_iter().flatten() {
            add(&kept.spec, Need::Previous, None);
        }

        for spec in service.in_use(verdict) {
            add(spec, Need::Current, None);
        }
    }

    /// Returns the images that are needed for this reason or a stronger reason.
    pub fn at_least(&self, weakest: Need) -> BTreeSet<Digest> {
        let digests = self.uses.keys().chain(self.restorable.keys());
        digests.filter(|digest| self.of_digest(digest) >= Some(weakest)).copied().collect()
    }

    pub(super) fn of_digest(&self, digest: &Digest) -> Option<Need> {
        let of_services = self.uses.get(digest).into_iter().flatten().map(|(_, known)| known.need).max();
        of_services.max(self.restorable.get(digest).map(|(need, _)| *need))
    }

    /// Returns the name under which a service uses an image.
    pub(super) fn name_of(&self, digest: &Digest) -> Option<&str> {
        let uses = self.uses.get(digest).into_iter().flat_map(BTreeMap::values);
        let first = uses.min_by_key(|known| known.service.as_str()).map(|known| known.reference.as_str());
        first.or_else(|| self.restorable.get(digest).map(|(_, name)| name.as_str()))
    }

    /// Returns the usage to record for an image. `observed` is the time that has not been counted yet.
    pub(super) fn usage_of(&self, image: &Registered, observed: Duration) -> Usage {
        let need = self.of_image(image);
        let mut deployed = BTreeSet::new();
        let mut current = BTreeSet::new();
        for (service, known) in image.digests().filter_map(|digest| self.uses.get(digest)).flatten() {
            for (name, position) in &known.positions {
                let is_oldest = need == Some(Need::Stored) && position + 1 >= HISTORY_MAX;
                deployed.insert(Deployed { service: service.clone(), name: name.clone(), is_oldest });
                current.insert(name);
            }
        }

        // While the image is in use, an earlier record is needed only to explain another tag.
        for earlier in &image.usage.deployed {
            let explains_other_tag = image.references.contains(&earlier.name) && !current.contains(&earlier.name);
            if current.is_empty() || explains_other_tag {
                deployed.insert(earlier.clone());
            }
        }

        let is_in_use = need.is_some() || image.is_held;
        let is_aging = !is_in_use && can_expire(image);
        let unused_for = match image.usage.unused_for {
            _ if !is_aging => None,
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
        if !self.services.contains_key(&deployed.service) {
            return if is_full { GRACE_WHEN_FULL } else { GRACE_OF_REMOVED };
        }

        // Only the oldest versions leave a history because of later updates. Any other version was dropped by a merge
        // or a revocation, or while this node was not looking.
        if deployed.is_oldest || is_full { Duration::ZERO } else { GRACE }
    }

    /// Returns `true` if no task or rollback needs an image soon, and another node keeps it.
    pub(super) fn is_spare(&self, image: &Registered, views: &Views, own: NodeId) -> bool {
        let retaining_nodes = source_order::retaining_nodes(views, &image.digest);
        let is_kept_elsewhere = !retaining_nodes.is_empty() && !retaining_nodes.contains(&own);
        let is_needed_soon = self.of_image(image) >= Some(Need::Previous);
        is_kept_elsewhere && !is_needed_soon
    }
}

/// Returns the images to which an operator can return although no service may refer to them.
fn restorable(views: &Views) -> BTreeMap<Digest, (Need, String)> {
    let mut images: BTreeMap<Digest, (Need, String)> = BTreeMap::new();
    let mut add = |spec: &ServiceSpec, need: Need| {
        if let Some(digest) = digest_of(&spec.task.image) {
            let (strongest, _) = images.entry(digest).or_insert_with(|| (need, spec.task.image.reference.clone()));
            *strongest = need.max(*strongest);
        }
    };

    for spec in views.deployments.iter().filter_map(|undo| undo.change.spec()) {
        add(spec, Need::Stored);
    }
    for spec in views.deployments.restorable_specs() {
        add(spec, Need::Previous);
    }

    // An operator may repeat an update that has lost. A revoked manager cannot make other nodes copy its images.
    for (writes, need) in [(&views.conflicts, Need::Previous), (&views.revoked_writes, Need::Stored)] {
        for service in writes.iter().flat_map(written_services) {
            add(&service.spec, need);
            for kept in &service.history {
                add(&kept.spec, Need::Stored);
            }
        }
    }
    images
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

//! Decides which copies of an anonymous volume a service still needs.
//!
//! A volume with a claim has one current copy. Without a claim, every node that has run the slot can have a copy.

use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::{Service, anonymous};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{NodeId, Views};

/// Returns the service and the slot that mount an anonymous volume, or would mount it after a scale-up.
pub fn user<'a>(views: &'a Views, name: &VolumeName) -> Option<(&'a Service, u32)> {
    let (owner, slot) = anonymous::owner(name)?;
    let service = views.services.named(owner.as_str())?;
    let mut specs = views.in_use(service);
    specs.any(|spec| views.claims().uses_anonymous(service, &spec.task, slot, name)).then_some((service, slot))
}

/// Returns `true` if a current slot uses the copy on a node, or can start on it. `volume rm` refuses such a copy.
pub fn is_used_on(views: &Views, name: &VolumeName, node: NodeId) -> bool {
    let Some((service, slot)) = user(views, name) else { return false };
    service.spec.has_slot(slot) && !is_left_behind(views, name, node)
}

/// Returns the service for which `volume prune` keeps the copy on a node.
pub fn kept_for<'a>(views: &'a Views, name: &VolumeName, node: NodeId) -> Option<&'a Service> {
    let (service, _) = user(views, name)?;
    // A single replica is not meant to leave its data, so such a copy can have writes that exist nowhere else.
    let is_interchangeable = service.spec.replicas > 1 || service.spec.allows_moves();
    let is_spare = is_interchangeable && !views.volumes.contains_key(name) && is_left_behind(views, name, node);
    (!is_spare).then_some(service)
}

/// Returns `true` if the slot of an anonymous volume continues with a copy on another node.
pub(crate) fn is_left_behind(views: &Views, name: &VolumeName, node: NodeId) -> bool {
    let Some((service, slot)) = user(views, name) else { return false };
    if let Some(holder) = views.volumes.get(name) {
        return *holder != node;
    }

    // Until a task runs on the new node, the slot may still return.
    let Some(assigned) = views.assignments.get(&(service.id, slot)) else { return false };
    let mut tasks = views.tasks_of(&service.id).iter().filter(|task| task.report.slot == slot);
    *assigned != node && tasks.any(|task| task.node == *assigned && task.report.state == TaskState::Running)
}

/// Returns the node on which the slot of an anonymous volume is placed.
pub fn node_of_slot(views: &Views, name: &VolumeName) -> Option<NodeId> {
    let (service, slot) = user(views, name)?;
    views.assignments.get(&(service.id, slot)).copied()
}

/// Returns the claimed anonymous volumes that a service mounts, or would mount after a scale-up.
pub(crate) fn claimed(views: &Views) -> impl Iterator<Item = (&VolumeName, &Service)> {
    views.volumes.keys().filter_map(|name| Some((name, user(views, name)?.0)))
}

/// Returns the name that the volume of a removed service has in the service that was created again under its name.
pub(crate) fn successor(views: &Views, name: &VolumeName) -> Option<VolumeName> {
    let (owner, slot) = anonymous::owner(name)?;
    let service = views.services.named(owner.as_str()).filter(|service| service.anonymous_slot(name).is_none())?;
    let start = anonymous::volume_name(&owner, &service.id, slot, "");
    let path = name.as_str().splitn(4, '.').last()?;
    VolumeName::new(&format!("{start}.{path}")).ok()
}

/// Returns the volume that a service now mounts in place of an anonymous volume, once that volume has a claim.
pub(crate) fn replacement(views: &Views, name: &VolumeName) -> Option<VolumeName> {
    let (owner, slot) = anonymous::owner(name)?;
    let service = views.services.named(owner.as_str())?;
    let current = successor(views, name).unwrap_or_else(|| name.clone());
    let found = views.claims().heir(service, &service.spec.task, slot, &current).unwrap_or(current);
    (found != *name && views.volumes.contains_key(&found)).then_some(found)
}

#[cfg(test)]
pub(crate) mod tests {
    use shoal_cluster::ServiceId;
    use shoal_cluster::intent::model::service::container::{Mount, MountSource};
    use shoal_engine::testing::cluster::{node, views};

    use super::*;

    /// Returns the name of the volume that a slot has at `/data`.
    pub(crate) fn volume_of(service: &Service, slot: u32) -> VolumeName {
        anonymous::volume_name(&service.spec.name, &service.id, slot, "/data")
    }

    #[test]
    fn only_the_copy_that_a_replica_has_left_is_spare() {
        // Slot 2 of `web` runs on node 2.
        let mut views = views();
        let id = views.services[1].id;
        let name = volume_of(&views.services[1], 2);
        let kept = |views: &Views| [1, 2].map(|number| kept_for(views, &name, node(number)).is_some());
        let used = |views: &Views| [1, 2].map(|number| is_used_on(views, &name, node(number)));
        assert_eq!(kept(&views), [true, true], "a pending slot can start on any node");

        views.assignments = [((id, 2), node(1))].into_iter().collect();
        assert_eq!(kept(&views), [true, true], "the slot has not started on its new node");

        views.assignments = [((id, 2), node(2))].into_iter().collect();
        assert_eq!((kept(&views), used(&views)), ([false, true], [false, true]));

        views.volumes.insert(name.clone(), node(2));
        assert_eq!((kept(&views), used(&views)), ([true, true], [false, true]));
    }

    #[test]
    fn only_a_claimed_volume_at_the_same_path_is_a_replacement() {
        let mut views = views();
        let old = volume_of(&views.services[0], 1);
        let [cache, data] = ["cache", "pgdata"].map(|name| VolumeName::new(name).unwrap());
        let mount =
            |name: &VolumeName, target: &str| Mount { target: target.to_owned(), ..Mount::volume(name.clone()) };
        views.volumes.extend([(old.clone(), node(1)), (cache.clone(), node(1))]);
        views.services[0].spec.task.container.mounts = vec![mount(&cache, "/cache")];
        assert_eq!(replacement(&views, &old), None);

        let mut created_again = views.clone();
        created_again.services[0].id = ServiceId([99; 16]);
        assert_eq!(replacement(&created_again, &old), None);
        let new = volume_of(&created_again.services[0], 1);
        created_again.volumes.insert(new.clone(), node(1));
        assert_eq!(replacement(&created_again, &old), Some(new));

        views.services[0].spec.task.container.mounts.push(mount(&data, "/data"));
        assert_eq!(replacement(&views, &old), None);
        views.volumes.insert(data.clone(), node(1));
        assert_eq!(replacement(&views, &old), Some(data));
    }

    #[test]
    fn volume_is_kept_until_its_service_cannot_use_it_again() {
        let mut views = views();
        let name = volume_of(&views.services[0], 1);
        views.services[0].spec.replicas = 0;
        assert!(kept_for(&views, &name, node(1)).is_some() && !is_used_on(&views, &name, node(1)));
        assert_eq!(successor(&views, &name), None);

        let source = MountSource::Tmpfs { bytes_max: None, mode: None };
        let mut hidden = views.clone();
        hidden.services[0].spec.task.container.mounts =
            vec![Mount { target: "/data".to_owned(), read_only: false, source }];
        assert!(kept_for(&hidden, &name, node(1)).is_none());

        views.services[0].id = ServiceId([99; 16]);
        assert!(kept_for(&views, &name, node(1)).is_none());
        assert_eq!(successor(&views, &name), Some(volume_of(&views.services[0], 1)));
    }
}

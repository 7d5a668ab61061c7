//! Checks the volume commands on homes. A home only records a node, so these commands never touch its files.

use shoal_cluster::intent::model::home::{Dependents, Home, HomeKind};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{NodeId, Views};

use crate::describe::names::node_name;

/// The reason why a command was not applied to a home. Nothing was changed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum HomeRefusal {
    #[error("{name} is the home of the host path {path} on node {node}, whose files shoal does not manage: {steps}")]
    NotVolume { name: VolumeName, path: String, node: String, steps: String },
    #[error(
        "{name} only records that the host path {path} is on a network file system, which ties no task to a node: if \
         that has changed, run `shoal volume rm --force {name}`"
    )]
    Shared { name: VolumeName, path: String },
    #[error(
        "placing the home {name} on {to} copies no files, so its service would continue with whatever {to} has \
         at {path}{others}: {steps}"
    )]
    Place { name: VolumeName, to: String, path: String, others: Box<str>, steps: String },
    #[error(
        "service {service} needs the home {name} to find {path} on node {node}, and could start without those files \
         on another node{others}: to give up the home anyway, run `shoal volume rm --force {name}`, which deletes no \
         files"
    )]
    Remove { name: VolumeName, service: String, path: String, node: String, others: Box<str> },
    #[error(
        "{name} records that {path} is on a network file system, which protects service {service} from a second \
         writer: to let the nodes check the path again, run `shoal volume rm --force {name}`"
    )]
    RemoveShared { name: VolumeName, service: String, path: String },
}

/// Returns the service that mounts the path of a home, even if it has no replicas.
pub fn user<'a>(views: &'a Views, name: &VolumeName) -> Option<&'a Service> {
    let (_, home) = views.homes.get(name)?;
    let service = views.services.named(home.service.as_str())?;
    let slot = home.slot.unwrap_or(1);

    let mut classes = views.in_use(service).flat_map(|spec| spec.task.container.classified());
    let is_mounted = classes
        .any(|(_, class)| views.claims().home(&service.spec, slot, class).is_some_and(|(found, ..)| found == name));
    is_mounted.then_some(service)
}

/// Rejects the name of a home in a command that needs the directory of a volume.
pub fn reject(views: &Views, name: &VolumeName) -> Result<(), HomeRefusal> {
    let Some((node, home)) = views.homes.get(name) else { return Ok(()) };
    check_local(name, home)?;
    Err(HomeRefusal::NotVolume {
        name: name.clone(),
        path: home.path.clone(),
        node: node_name(views, node),
        steps: format!("back them up with `shoal backup schedule {name}`. To move them, {}", steps(home, "NODE")),
    })
}

/// Checks that a home may be assigned to the node `to`.
pub fn check_place(views: &Views, name: &VolumeName, to: NodeId, force: bool) -> Result<(), HomeRefusal> {
    let Some((_, home)) = views.homes.get(name) else { return Ok(()) };
    check_local(name, home)?;
    if force {
        return Ok(());
    }

    let Dependents { writers, readers } = Dependents::of(&views.homes, name);
    let others = note("these homes move too", &writers) + &note("these homes are chosen again", &readers);
    let to = node_name(views, &to);
    Err(HomeRefusal::Place {
        name: name.clone(),
        path: home.path.clone(),
        others: others.into(),
        steps: steps(home, &to),
        to,
    })
}

/// Checks that a home may be removed without `--force`: no service uses it, or a home that is removed with it.
pub fn check_remove(views: &Views, name: &VolumeName) -> Result<(), HomeRefusal> {
    let Some((node, home)) = views.homes.get(name) else { return Ok(()) };
    let Dependents { writers, readers } = Dependents::of(&views.homes, name);
    let others = [writers, readers].concat();
    let Some(service) = [name].into_iter().chain(&others).find_map(|name| user(views, name)) else { return Ok(()) };

    let name = name.clone();
    let service = service.spec.name.to_string();
    let path = home.path.clone();
    Err(match home.kind {
        HomeKind::Shared => HomeRefusal::RemoveShared { name, service, path },
        HomeKind::Written | HomeKind::Read => {
            let others = note("these homes are given up too", &others).into();
            HomeRefusal::Remove { name, service, path, node: node_name(views, node), others }
        }
    })
}

/// Says how to move the files of a home to the node `to`.
pub(super) fn steps(home: &Home, to: &str) -> String {
    format!(
        "stop service {}, copy {} to {to} (for example with rsync), and run `shoal volume place --force {} {to}`",
        home.service,
        home.path,
        home.name()
    )
}

fn check_local(name: &VolumeName, home: &Home) -> Result<(), HomeRefusal> {
    match home.kind {
        HomeKind::Shared => Err(HomeRefusal::Shared { name: name.clone(), path: home.path.clone() }),
        HomeKind::Written | HomeKind::Read => Ok(()),
    }
}

fn note(effect: &str, names: &[VolumeName]) -> String {
    if names.is_empty() {
        return String::new();
    }
    format!(" ({effect}: {})", names.iter().map(VolumeName::as_str).collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use shoal_cluster::intent::model::service::container::{Mount, MountSource};
    use shoal_engine::testing::cluster::{node, views};

    use super::*;

    /// Lets the service with this index write to a host path, and gives its first slot a home on the node `on`.
    pub(crate) fn add_home(views: &mut Views, service: usize, path: &str, on: u8) -> VolumeName {
        let spec = &mut views.services[service].spec;
        let source = MountSource::Bind(path.to_owned());
        spec.task.container.mounts.push(Mount { target: "/files".to_owned(), read_only: false, source });

        let service = spec.name.clone();
        let home = Home { service, slot: Some(1), path: path.to_owned(), kind: HomeKind::Written, file_system: None };
        let name = home.name();
        Arc::make_mut(&mut views.homes).insert(name.clone(), (node(on), home));
        name
    }

    #[test]
    fn home_on_a_lost_node_is_placed_only_with_force() {
        let mut views = views();
        let name = add_home(&mut views, 0, "/srv/db", 3);
        add_home(&mut views, 1, "/srv/db/uploads", 3);

        let refusal = check_place(&views, &name, node(1), false).unwrap_err().to_string();
        assert!(refusal.contains("these homes move too: web.1.host.srv.db.uploads"), "{refusal}");
        assert!(refusal.contains("`shoal volume place --force db.1.host.srv.db node-a`"), "{refusal}");
        assert_eq!(check_place(&views, &name, node(1), true), Ok(()));
        assert!(reject(&views, &name).unwrap_err().to_string().contains("/srv/db on node node-c"));
    }

    #[test]
    fn home_is_removed_without_force_once_no_service_needs_it() {
        let mut views = views();
        let name = add_home(&mut views, 0, "/srv/db", 3);
        add_home(&mut views, 1, "/srv/db/uploads", 3);
        views.services[0].spec.replicas = 0;

        for (index, service) in ["db", "web"].into_iter().enumerate() {
            let refusal = check_remove(&views, &name).unwrap_err().to_string();
            assert!(refusal.starts_with(&format!("service {service} needs")), "{refusal}");
            views.services[index].spec.task.container.mounts.clear();
        }
        assert_eq!(check_remove(&views, &name), Ok(()));
    }
}

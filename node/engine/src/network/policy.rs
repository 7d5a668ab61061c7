//! Derives this node's firewall [`Policy`] from the services, tasks and containers in the views.
//!
//! See `docs/guides/networking.md`.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use shoal_cluster::address::Block;
use shoal_cluster::intent::model::object::{BUILT_IN, ObjectName};
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::view::{ContainerView, TaskView};
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_overlay::{Policy, ServicePolicy, VirtualServices};

/// The label of a service or a standalone container that controls access to the cloud provider's metadata service.
pub const METADATA: &str = "shoal.metadata";
/// The valid values of the label. The first is the default.
const METADATA_VALUES: [&str; 2] = ["closed", "open"];

/// Validates the policy labels of a service or a standalone container.
pub fn check(labels: &BTreeMap<String, String>) -> Result<(), String> {
    let [default, other] = METADATA_VALUES;
    match labels.get(METADATA).filter(|value| !METADATA_VALUES.contains(&value.as_str())) {
        Some(value) => Err(format!("{METADATA} is {value:?}: it may be {default:?} (the default) or {other:?}")),
        None => Ok(()),
    }
}

/// Returns `true` if the labels allow access to the metadata service.
pub fn opens_metadata(labels: &BTreeMap<String, String>) -> bool {
    labels.get(METADATA).is_some_and(|value| value == METADATA_VALUES[1])
}

/// Computes the firewall policy. A removed service keeps its policy until its last task has exited.
#[derive(Debug, Default)]
pub struct Policies {
    /// The last known policy of each service that has tasks, without the task addresses.
    known: HashMap<ServiceId, ServicePolicy>,
}

impl Policies {
    /// Returns the policy for node `own`. The caller fills in the virtual services.
    pub fn follow(&mut self, own: &NodeId, views: &Views) -> Policy {
        let with_tasks: BTreeSet<ServiceId> = views.tasks.iter().map(|task| task.report.service).collect();
        let with_tasks = with_tasks.iter().filter_map(|id| views.service(id));
        self.known.extend(with_tasks.map(|service| (service.id, policy(views, &service.spec))));

        let mut services: BTreeMap<ServiceId, ServicePolicy> = BTreeMap::new();
        for TaskView { node, report, .. } in views.tasks.iter().filter(|task| !task.report.state.is_final()) {
            // Ignore a task that claims an address outside its own node's block.
            let is_in_block = |block: &Block| report.addresses.iter().all(|address| block.contains(address));
            if !views.blocks.get(node).is_some_and(is_in_block) {
                continue;
            }
            let Some(known) = self.known.get(&report.service) else { continue };

            let service = services.entry(report.service).or_insert_with(|| known.clone());
            if node == own {
                service.here.push(report.addresses);
            } else {
                service.elsewhere.push(report.addresses);
            }
        }

        self.known.retain(|id, _| services.contains_key(id));
        let local = views.tasks.iter().filter(|task| task.node == *own && !task.report.state.is_final());
        let attached = views.containers.iter().filter(|container| container.node == *own);
        let containers = views.containers.iter().map(|container| container_policy(own, views, container));
        Policy {
            own: views.routes.own,
            tasks: local.map(|task| task.report.id).chain(attached.map(|container| container.report.id)).collect(),
            services: services.into_values().chain(containers).collect(),
            virtual_services: VirtualServices::default(),
        }
    }
}

/// Returns the networks and permissions of a service's tasks.
fn policy(views: &Views, spec: &ServiceSpec) -> ServicePolicy {
    let networks = views.names.networks.get(spec.name.folded());
    ServicePolicy {
        networks: networks.map_or_else(|| [BUILT_IN.to_owned()].into(), |networks| networks.keys().cloned().collect()),
        internal: networks.is_some_and(|networks| networks.keys().all(|name| is_internal(views, name))),
        metadata: opens_metadata(&spec.labels),
        ..ServicePolicy::default()
    }
}

/// Returns the policy of a standalone container, which counts as a service with one task.
fn container_policy(own: &NodeId, views: &Views, ContainerView { node, report, .. }: &ContainerView) -> ServicePolicy {
    ServicePolicy {
        networks: report.networks.keys().cloned().collect(),
        internal: report.networks.keys().all(|name| is_internal(views, name)),
        metadata: false,
        here: Vec::from_iter((node == own).then_some(report.addresses)),
        elsewhere: Vec::from_iter((node != own).then_some(report.addresses)),
    }
}

/// Returns `true` if a cluster network has no outbound access.
pub fn is_internal(views: &Views, network: &str) -> bool {
    let network = ObjectName::new(network).ok().and_then(|name| views.networks.get(&name));
    network.is_some_and(|network| network.spec.internal)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_cluster::reports::task::TaskState;

    use super::*;

    #[test]
    fn removed_service_keeps_policy_until_exit() {
        let mut views = crate::testing::views();
        let own = views.members[0].id;
        let web = views.services[1].clone();
        let addresses = views.blocks[&own].host(7);
        views.tasks.to_mut().retain(|task| task.node == own && task.report.state == TaskState::Running);
        views.tasks[0].report.service = web.id;
        views.tasks[0].report.addresses = addresses;
        let vault = BTreeMap::from([("vault".to_owned(), Default::default())]);
        Arc::make_mut(&mut views.names).networks.insert(web.spec.name.folded().to_owned(), vault);

        let mut policies = Policies::default();
        let before = policies.follow(&own, &views);
        let expected =
            ServicePolicy { networks: ["vault".to_owned()].into(), here: vec![addresses], ..ServicePolicy::default() };
        assert_eq!(before.services, [expected]);

        views.services.retain(|_| false);
        Arc::make_mut(&mut views.names).networks.clear();
        assert_eq!(policies.follow(&own, &views), before);

        views.tasks[0].report.state = TaskState::Failed;
        assert_eq!(policies.follow(&own, &views).services, []);
        assert!(policies.known.is_empty());
    }

    #[test]
    fn task_with_foreign_address_is_ignored() {
        let mut views = crate::testing::views();
        let own = views.members[0].id;
        let theirs = views.blocks[&views.members[1].id].host(7);
        for task in views.tasks.to_mut().iter_mut().filter(|task| task.node == own) {
            task.report.addresses = theirs;
        }

        assert!(Policies::default().follow(&own, &views).services.iter().all(|service| service.here.is_empty()));
    }

    #[test]
    fn invalid_metadata_label_is_rejected() {
        let labels = |value: &str| [(METADATA.to_owned(), value.to_owned())].into();
        assert!(check(&labels("open")).is_ok() && check(&labels("closed")).is_ok() && check(&BTreeMap::new()).is_ok());
        assert!(check(&labels("opne")).unwrap_err().contains("\"closed\" (the default) or \"open\""));
    }
}

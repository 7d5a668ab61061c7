//! Policy: what the packet rules of this node follow, from the present views.
//!
//! Input: services and tasks. Output: a [`Policy`] for the overlay. See `docs/networking.md`.

use std::collections::{BTreeMap, HashMap};

use shoal_cluster::address::Block;
use shoal_cluster::intent::model::object::{BUILT_IN, ObjectName};
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_overlay::{Policy, ServicePolicy, VirtualServices};

/// The label that says whether the tasks of a service may ask for the metadata of the cloud that their host is in.
const METADATA: &str = "shoal.metadata";
/// Its values; the first is the default.
const METADATA_VALUES: [&str; 2] = ["closed", "open"];

/// Checks the labels of a service.
pub fn check(labels: &BTreeMap<String, String>) -> Result<(), String> {
    let [default, other] = METADATA_VALUES;
    match labels.get(METADATA).filter(|value| !METADATA_VALUES.contains(&value.as_str())) {
        Some(value) => Err(format!("{METADATA} is {value:?}: it may be {default:?} (the default) or {other:?}")),
        None => Ok(()),
    }
}

/// What the rules of this node follow. A service that is removed keeps its policy until its last task has ended.
#[derive(Debug, Default)]
pub struct Policies {
    /// The services with tasks, without their addresses.
    known: HashMap<ServiceId, ServicePolicy>,
}

impl Policies {
    /// Returns what the rules of the node `own` follow, without fronts.
    pub fn follow(&mut self, own: &NodeId, views: &Views) -> Policy {
        self.known.extend(views.services.iter().map(|service| (service.id, policy(views, &service.spec))));
        let mut services: BTreeMap<ServiceId, ServicePolicy> = BTreeMap::new();
        for TaskView { node, report, .. } in views.tasks.iter().filter(|task| !task.report.state.is_final()) {
            // Nobody speaks for the addresses of another node.
            let is_at_home = |block: &Block| report.addresses.iter().all(|address| block.contains(address));
            let Some(known) =
                self.known.get(&report.service).filter(|_| views.blocks.get(node).is_some_and(is_at_home))
            else {
                continue;
            };
            let service = services.entry(report.service).or_insert_with(|| known.clone());
            if node == own { &mut service.here } else { &mut service.elsewhere }.push(report.addresses);
        }
        self.known.retain(|id, _| services.contains_key(id));
        Policy {
            own: views.routes.own,
            services: services.into_values().collect(),
            virtual_services: VirtualServices::default(),
        }
    }
}

/// Returns what the tasks of a service may do.
fn policy(views: &Views, spec: &ServiceSpec) -> ServicePolicy {
    let on = views.names.networks.get(spec.name.folded());
    let is_internal = |name: &String| {
        let made = ObjectName::new(name).ok().and_then(|name| views.networks.get(&name));
        made.is_some_and(|network| network.spec.internal)
    };
    ServicePolicy {
        networks: on.map_or_else(|| [BUILT_IN.to_owned()].into(), |on| on.keys().cloned().collect()),
        internal: on.is_some_and(|on| on.keys().all(is_internal)),
        metadata: spec.labels.get(METADATA).is_some_and(|value| value == METADATA_VALUES[1]),
        ..ServicePolicy::default()
    }
}

#[cfg(test)]
mod tests {
    use shoal_cluster::reports::task::TaskState;

    use super::*;

    #[test]
    fn a_service_that_is_removed_keeps_its_policy_until_its_last_task_has_ended() {
        let mut views = crate::testing::views();
        let (own, web) = (views.members[0].id, views.services[1].clone());
        let addresses = views.blocks[&own].host(7);
        views.tasks.retain(|task| task.node == own && task.report.state == TaskState::Running);
        views.tasks[0].report.service = web.id;
        views.tasks[0].report.addresses = addresses;
        let vault = BTreeMap::from([("vault".to_owned(), Default::default())]);
        views.names.networks.insert(web.spec.name.folded().to_owned(), vault);
        let mut policies = Policies::default();
        let before = policies.follow(&own, &views);
        let expected =
            ServicePolicy { networks: ["vault".to_owned()].into(), here: vec![addresses], ..ServicePolicy::default() };
        assert_eq!(before.services, [expected]);
        views.services.retain(|_| false);
        views.names.networks.clear();
        assert_eq!(policies.follow(&own, &views), before);
        views.tasks[0].report.state = TaskState::Failed;
        assert_eq!(policies.follow(&own, &views).services, []);
        assert!(policies.known.is_empty());
    }

    #[test]
    fn a_task_with_the_address_of_another_node_counts_for_nothing() {
        let mut views = crate::testing::views();
        let own = views.members[0].id;
        let theirs = views.blocks[&views.members[1].id].host(7);
        views.tasks.iter_mut().filter(|task| task.node == own).for_each(|task| task.report.addresses = theirs);
        assert!(Policies::default().follow(&own, &views).services.iter().all(|service| service.here.is_empty()));
    }

    #[test]
    fn a_label_with_a_typing_error_is_refused() {
        let labels = |value: &str| [(METADATA.to_owned(), value.to_owned())].into();
        assert!(check(&labels("open")).is_ok() && check(&labels("closed")).is_ok() && check(&BTreeMap::new()).is_ok());
        assert!(check(&labels("opne")).unwrap_err().contains("\"closed\" (the default) or \"open\""));
    }
}

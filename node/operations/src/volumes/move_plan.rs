//! Decides which volumes move together, and whether their services could run on the destination.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use shoal_api::units::size;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::{Mode, Service, ServiceSpec};
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_engine::executor;
use shoal_engine::volumes::inventory::StoredCopy;
use shoal_engine::volumes::users;

use super::homes;
use super::inventories::{Inventories, is_up};
use crate::describe::advice::Change;
use crate::describe::names::node_name;
use crate::describe::{plugins, waits};

/// A move of a volume, and of all volumes that must be on the same node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MovePlan {
    pub(super) to: NodeId,
    /// The volumes that are not on the destination yet, each with its current node.
    pub(super) volumes: BTreeMap<VolumeName, NodeId>,
    /// The slots of replicated services that mount the volumes.
    pub(super) slots: BTreeSet<(ServiceId, u32)>,
}

impl MovePlan {
    pub(super) fn new(views: &Views, name: &VolumeName, to: NodeId) -> Self {
        let located = together_with(views, name).into_iter().filter_map(|name| {
            let holder = *views.volumes.get(&name)?;
            (holder != to).then_some((name, holder))
        });
        let volumes: BTreeMap<VolumeName, NodeId> = located.collect();

        let mut slots = BTreeSet::new();
        for service in views.services.iter().filter(|service| service.spec.mode == Mode::Replicated) {
            let task = &service.spec.task;
            let moves = |slot: &u32| {
                views.claims().of_slot(service, task, *slot).iter().any(|(name, _)| volumes.contains_key(name))
            };
            slots.extend((1..=service.spec.replicas).filter(moves).map(|slot| (service.id, slot)));
        }
        Self { to, volumes, slots }
    }

    /// Returns the nodes that have the volumes now, each with its volumes.
    pub(super) fn sources(&self) -> BTreeMap<NodeId, BTreeSet<VolumeName>> {
        let mut sources: BTreeMap<NodeId, BTreeSet<VolumeName>> = BTreeMap::new();
        for (name, from) in &self.volumes {
            sources.entry(*from).or_default().insert(name.clone());
        }
        sources
    }

    /// Returns the services that mount one of the volumes and have replicas.
    fn services<'a>(&self, views: &'a Views) -> impl Iterator<Item = &'a Service> {
        let users = self.volumes.keys().flat_map(|name| users::services(views, name));
        let by_id: BTreeMap<ServiceId, &Service> = users.map(|service| (service.id, service)).collect();
        by_id.into_values().filter(|service| service.spec.replicas > 0 && !service.spec.mode.is_global())
    }

    /// Returns the bind mount sources and devices that the services need on the destination.
    pub(super) fn host_paths(&self, views: &Views) -> BTreeSet<String> {
        let tasks = self.services(views).map(|service| &service.spec.task);
        tasks.flat_map(executor::host_paths).map(|path| path.display().to_string()).collect()
    }

    /// Returns the reasons why the move would fail or leave a service without tasks, as far as the views show them.
    pub(super) fn problems(&self, views: &Views) -> Vec<String> {
        let mut problems = Vec::new();
        if self.volumes.is_empty() {
            return problems;
        }

        for id in self.sources().keys().chain([&self.to]) {
            if !is_up(views, id) {
                let node = node_name(views, id);
                problems.push(format!("node {node} {}", waits::state_of(views, id).unwrap_or("is down")));
            }
        }

        let drivers = plugins::volumes(views);
        for name in self.volumes.keys() {
            if let Some(driver) = drivers.get(name) {
                problems.push(format!("volume {name} belongs to the volume plugin {}", driver.plugin()));
            }
            if let Some(global) = users::global_service(views, name) {
                problems.push(format!("the global service {} uses a volume {name} on every node", global.spec.name));
            }
        }

        for (_, home) in self.homes_elsewhere(views).iter().filter_map(|name| views.homes.get(name)) {
            problems.push(format!(
                "service {} also needs the host path {}, whose files shoal does not copy: first {}",
                home.service,
                home.path,
                homes::steps(home, &node_name(views, &self.to))
            ));
        }

        if problems.is_empty() {
            problems.extend(self.services(views).filter_map(|service| self.obstacle(views, service)));
            problems.extend(self.lack_of_capacity(views));
            problems.dedup();
        }
        problems
    }

    /// Returns the homes that would keep the slots of the volumes away from the destination.
    fn homes_elsewhere(&self, views: &Views) -> BTreeSet<VolumeName> {
        let mut names: BTreeSet<VolumeName> = self.volumes.keys().flat_map(|name| needed_with(views, name)).collect();
        names.retain(|name| views.homes.get(name).is_some_and(|(node, _)| *node != self.to));
        names
    }

    /// Explains why a service cannot stop now, or could not run on the destination even if that node had room.
    fn obstacle(&self, views: &Views, service: &Service) -> Option<String> {
        let name = &service.spec.name;
        let to = node_name(views, &self.to);
        let Some(node) = views.inputs.nodes.iter().find(|node| node.id == self.to && node.active) else {
            return Some(format!("node {to} {}", waits::state_of(views, &self.to).unwrap_or("accepts no tasks")));
        };

        let mut tasks = self.volumes.keys().flat_map(|name| users::live_tasks(views, name));
        if service.spec.mode.is_job() && tasks.any(|task| task.report.service == service.id) {
            return Some(format!("job {name} is running: wait until it has finished"));
        }

        let spec = &service.spec;
        if let Some(constraint) = spec.placement.constraints.iter().find(|constraint| !node.meets(constraint)) {
            return Some(format!(
                "{to} does not meet the constraint {constraint} of service {name}: choose another node, or {}",
                Change::remove_constraint(spec, &constraint.to_string())
            ));
        }
        if !node.runs(&spec.platforms()) {
            return Some(format!("the image of service {name} does not support {}/{}", node.os, node.architecture));
        }

        let mut conditions = views.conditions.get(&self.to).into_iter().flatten();
        if let Some(condition) = conditions.find(|condition| condition.blocks.contains(&service.id)) {
            return Some(format!("{to} cannot start service {name}: {}", condition.text));
        }

        let limit = if spec.endpoint.is_on_hosts() { 1 } else { spec.placement.replicas_per_node_max as usize };
        let there = views.assignments.slots(&service.id).filter(|(_, at)| *at == self.to).count();
        let moving = self.slots.iter().filter(|(id, _)| *id == service.id).count();
        (limit > 0 && there > 0 && there + moving > limit)
            .then(|| format!("service {name} allows {limit} task(s) per node, and {to} already has {there}"))
    }

    /// Explains why the moving tasks do not fit next to the tasks that are assigned to the destination.
    fn lack_of_capacity(&self, views: &Views) -> Option<String> {
        let node = views.inputs.nodes.iter().find(|node| node.id == self.to).filter(|_| !self.slots.is_empty())?;
        let slots: BTreeSet<(ServiceId, u32)> = views.assignments.of(&self.to).chain(self.slots.clone()).collect();
        let reserved: BTreeMap<ServiceId, _> =
            views.services.iter().map(|service| (service.id, service.spec.reserved)).collect();
        let amounts = || slots.iter().filter_map(|(service, _)| reserved.get(service));
        let memory = amounts().map(|amount| amount.memory_bytes).fold(0, u64::saturating_add);
        let cpus = amounts().map(|amount| amount.nano_cpus).fold(0, u64::saturating_add);

        let to = &node.hostname;
        let tasks_max = views.inputs.tasks_per_node_max as usize;
        if memory > node.capacity.memory_bytes {
            let capacity = size(node.capacity.memory_bytes);
            Some(format!("the tasks on {to} would reserve {} of memory, but it has {capacity}", size(memory)))
        } else if cpus > node.capacity.nano_cpus {
            Some(format!("the tasks on {to} would reserve more CPUs than it has"))
        } else {
            (tasks_max > 0 && slots.len() > tasks_max).then(|| format!("{to} would have more than {tasks_max} tasks"))
        }
    }

    /// Returns a volume's directory on its current node, if that node has described it.
    pub(super) fn source_copy<'a>(&self, name: &VolumeName, inventories: &'a Inventories) -> Option<&'a StoredCopy> {
        inventories.get(self.volumes.get(name)?)?.as_ref().ok()?.volumes.get(name)
    }

    /// Returns the total size of the volumes, if all sizes are known.
    pub(super) fn bytes(&self, inventories: &Inventories) -> Option<u64> {
        let mut sizes = self.volumes.keys().map(|name| self.source_copy(name, inventories)?.bytes);
        sizes.try_fold(0_u64, |total, bytes| Some(total.saturating_add(bytes?)))
    }

    /// Returns the problems on the disks of the nodes.
    pub(super) fn disk_problems(&self, views: &Views, inventories: &Inventories, force: bool) -> Vec<String> {
        let mut problems = Vec::new();
        for (id, answer) in inventories {
            let node = node_name(views, id);
            let inventory = match answer {
                Ok(inventory) => inventory,
                Err(why) => {
                    problems.push(format!("node {node} cannot be checked: {why}"));
                    continue;
                }
            };

            for (name, from) in &self.volumes {
                let copy = inventory.volumes.get(name);
                if copy.is_some_and(|copy| copy.containers > 0) {
                    problems.push(format!(
                        "standalone containers on {node} use volume {name}: list them there with \
                         `docker ps --all --filter volume={name}`, and remove them"
                    ));
                } else if *id == self.to && copy.is_some_and(|copy| copy.is_local) {
                    problems.push(format!(
                        "{node} has a local volume {name}, which is not a copy: choose another node, or remove it with \
                         `shoal volume rm --node {node} {name}`"
                    ));
                } else if from == id && copy.is_none() {
                    problems.push(format!("{node} has no data for volume {name}: assign it with `shoal volume place`"));
                } else if *id == self.to && !force && inventory.data_of(name).is_some() {
                    problems.push(format!(
                        "{node} has another copy of volume {name}: remove it with `shoal volume rm --node {node} \
                         {name}`, or replace it with `shoal volume move --force {name} {node}`"
                    ));
                }
            }
            if *id != self.to {
                continue;
            }

            let missing = inventory.missing_paths.iter();
            problems.extend(missing.map(|path| format!("a service mounts {path}, which does not exist on {node}")));

            let known = self.volumes.keys().filter_map(|name| self.source_copy(name, inventories)?.bytes);
            let needed = known.fold(0, u64::saturating_add);
            if let Some(free) = inventory.free_bytes.filter(|free| *free < needed) {
                problems.push(format!("the data needs {}, but {node} has {} of free space", size(needed), size(free)));
            }
        }
        problems
    }
}

/// Returns a volume and all volumes that a chain of services ties to it.
fn together_with(views: &Views, name: &VolumeName) -> BTreeSet<VolumeName> {
    let mut group = BTreeSet::from([name.clone()]);
    let mut pending = vec![name.clone()];
    while let Some(next) = pending.pop() {
        for spec in views.specs_in_use().filter(|spec| !spec.mode.is_global() && spec.mounts_volume(&next)) {
            pending.extend(spec.volumes_with(&next).into_iter().filter(|other| group.insert(other.clone())));
        }

        let volumes = needed_with(views, &next).into_iter().filter(|other| views.volumes.contains_key(other));
        pending.extend(volumes.filter(|other| group.insert(other.clone())));
    }
    group
}

/// Returns the claimed volumes and the homes of all slots that mount a volume.
fn needed_with(views: &Views, name: &VolumeName) -> BTreeSet<VolumeName> {
    let mut names = BTreeSet::new();
    for service in views.services.iter() {
        let is_owner = service.anonymous_slot(name).is_some();
        for spec in views.in_use(service).filter(|spec| is_owner || spec.may_mount_volume(name)) {
            for slot in slots_with_data(spec) {
                let claims = views.claims().of_slot(service, &spec.task, slot);
                if claims.iter().any(|(claimed, _)| claimed == name) {
                    names.extend(claims.into_iter().map(|(claimed, _)| claimed));
                }
            }
        }
    }
    names
}

/// The data of a stopped service must stay together too, or the service could not start again.
fn slots_with_data(spec: &ServiceSpec) -> Range<u32> {
    if spec.mode == Mode::Replicated && spec.replicas == 0 { 1..2 } else { spec.slot_numbers() }
}

/// Returns a move to each node that accepts tasks, with the best destination first: the node with the fewest tasks of
/// the same services, and then with the fewest tasks.
pub(super) fn candidates(views: &Views, name: &VolumeName) -> Vec<MovePlan> {
    let others = views.inputs.nodes.iter().filter(|node| node.active && views.volumes.get(name) != Some(&node.id));
    let mut plans: Vec<MovePlan> = others.map(|node| MovePlan::new(views, name, node.id)).collect();
    plans.sort_by_cached_key(|plan| {
        let is_sibling = |(service, _): &(ServiceId, u32)| plan.slots.iter().any(|(moving, _)| moving == service);
        let siblings = views.assignments.of(&plan.to).filter(is_sibling).count();
        (!plan.problems(views).is_empty(), siblings, views.assignments.of(&plan.to).count())
    });
    plans
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_cluster::intent::model::constraint::Constraint;
    use shoal_cluster::intent::model::service::container::Mount;
    use shoal_cluster::plan::placement::{Amounts, Inputs, NodeInput};
    use shoal_engine::testing::cluster::{node, node_input, views};
    use shoal_engine::volumes::inventory::Inventory;

    use super::*;
    use crate::volumes::anonymous::tests::volume_of;
    use crate::volumes::homes::tests::add_home;
    use crate::volumes::inventories::InventoryError;

    fn name(text: &str) -> VolumeName {
        VolumeName::new(text).unwrap()
    }

    /// Returns views in which `db` mounts `data` and `conf`, and `web` mounts `conf` and `logs`, all on node 1.
    fn cluster() -> Views {
        let mut views = views();
        views.services[0].spec.task.container.mounts = ["data", "conf"].map(name).map(Mount::volume).into();
        views.services[1].spec.task.container.mounts = ["conf", "logs"].map(name).map(Mount::volume).into();
        views.volumes = ["data", "conf", "logs", "unrelated"].map(|text| (name(text), node(1))).into();
        set_destination(&mut views, node_input(2, "node-b"));
        views
    }

    fn set_destination(views: &mut Views, destination: NodeInput) {
        views.inputs = Arc::new(Inputs::new(Vec::new(), vec![node_input(1, "node-a"), destination]));
    }

    #[test]
    fn volumes_of_connected_services_move_together() {
        let views = cluster();
        let plan = MovePlan::new(&views, &name("data"), node(2));
        assert_eq!(plan.volumes.keys().map(VolumeName::as_str).collect::<Vec<_>>(), ["conf", "data", "logs"]);
        assert_eq!(plan.slots.len(), 4);
        assert_eq!(plan.problems(&views), [""; 0]);
        assert_eq!(candidates(&views, &name("data")), [plan]);
    }

    #[test]
    fn anonymous_volume_moves_with_the_named_volumes_of_its_slot() {
        for replicas in [1, 0] {
            let mut views = cluster();
            views.services[0].spec.replicas = replicas;
            views.services[0].spec.task.container.mounts[0].target = "/named".to_owned();
            let anonymous = volume_of(&views.services[0], 1);
            views.volumes.insert(anonymous.clone(), node(1));

            let plan = MovePlan::new(&views, &name("logs"), node(2));
            assert!(plan.volumes.contains_key(&anonymous), "{replicas}");
            assert_eq!(MovePlan::new(&views, &anonymous, node(2)), plan, "{replicas}");
        }
    }

    #[test]
    fn volume_moves_only_to_the_home_of_its_slot() {
        let problems = |node_of_home| {
            let mut views = cluster();
            add_home(&mut views, 0, "/srv/db", node_of_home);
            MovePlan::new(&views, &name("logs"), node(2)).problems(&views).join("; ")
        };
        assert!(problems(1).contains("`shoal volume place --force db.1.host.srv.db node-b`"), "{}", problems(1));
        assert_eq!(problems(2), "");
    }

    #[test]
    fn destination_must_be_able_to_run_every_service() {
        let check = |part: &str, change: &dyn Fn(&mut Views)| {
            let mut views = cluster();
            change(&mut views);
            let problems = MovePlan::new(&views, &name("data"), node(2)).problems(&views);
            assert!(problems.len() == 1 && problems[0].contains(part), "{part}: {problems:?}");
        };

        check("constraint node.hostname", &|views| {
            views.services[1].spec.placement.constraints = vec![Constraint::parse("node.hostname==node-a").unwrap()];
        });
        check("does not support linux/amd64", &|views| {
            views.services[0].spec.placement.platforms = vec![("linux".to_owned(), "arm64".to_owned())];
        });
        check("accepts no tasks", &|views| {
            set_destination(views, NodeInput { active: false, ..node_input(2, "node-b") });
        });
        check("of memory", &|views| {
            let capacity = Amounts { nano_cpus: 1, memory_bytes: 2 << 30 };
            set_destination(views, NodeInput { capacity, ..node_input(2, "node-b") });
            views.services[1].spec.reserved.memory_bytes = 1 << 30;
        });
        check("node-c is down", &|views| views.volumes.extend([(name("logs"), node(3))]));
        check("volume logs belongs to the volume plugin", &|views| {
            views.plugin_volumes.insert(name("logs"), Default::default());
        });
        check("global service web", &|views| views.services[1].spec.mode = Mode::Global);
        check("job web is running", &|views| views.services[1].spec.mode = Mode::ReplicatedJob { concurrent: 1 });
    }

    #[test]
    fn destination_needs_space_paths_and_no_other_copy() {
        let views = cluster();
        let plan = MovePlan::new(&views, &name("unrelated"), node(2));
        let copy = StoredCopy { has_contents: true, bytes: Some(2_000), ..StoredCopy::default() };
        let source = Inventory { volumes: [(name("unrelated"), copy)].into(), ..Inventory::default() };
        let problems = |destination, force| {
            let inventories = [(node(1), Ok(source.clone())), (node(2), destination)].into();
            plan.disk_problems(&views, &inventories, force).join("; ")
        };

        assert_eq!(problems(Ok(Inventory::default()), false), "");
        assert_eq!(problems(Ok(source.clone()), true), "");
        assert!(problems(Ok(source.clone()), false).contains("`shoal volume move --force unrelated node-b`"));
        assert!(problems(Err(InventoryError::Timeout), true).contains("it did not respond in time"));

        let unfit = Inventory { free_bytes: Some(1_000), missing_paths: vec!["/srv".to_owned()], ..Default::default() };
        let found = problems(Ok(unfit), true);
        assert!(found.contains("needs 2kB, but node-b has 1kB") && found.contains("mounts /srv"), "{found}");
    }
}

//! Tests the groups of a stack in which `nginx` mounts the volumes of `assets` and `app`.

use std::sync::Arc;

use shoal_cluster::ServiceId;
use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::intent::model::service::container::{Mount, VolumeOptions};
use shoal_cluster::intent::model::service::{ImageRef, Mode, TaskSpec};
use shoal_cluster::name::Name;
use shoal_engine::testing::cluster::{new_service, node, node_input, views};
use shoal_engine::volumes::inventory::{Inventory, StoredCopy};

use super::*;

fn volume(name: &str) -> VolumeName {
    VolumeName::new(name).unwrap()
}

fn mounting(name: &str, volumes: &[&str]) -> ServiceSpec {
    let mut task = TaskSpec::new(ImageRef { reference: "app:1".to_owned(), digest: None });
    task.container.mounts = volumes.iter().map(|name| Mount::volume(volume(name))).collect();
    ServiceSpec::new(Name::new(name).unwrap(), 1, task)
}

fn place(names: &[&str], number: u8) -> Decision {
    Decision::Place { volumes: names.iter().copied().map(volume).collect(), node: node(number) }
}

/// The stack, on two nodes without any volume.
struct Example {
    specs: Vec<ServiceSpec>,
    views: Views,
    inventories: Inventories,
}

impl Example {
    fn new() -> Self {
        let mut views = views();
        views.tasks = Vec::new().into();
        Arc::make_mut(&mut views.inputs).nodes =
            [node_input(1, "node-a"), node_input(2, "node-b")].map(Arc::new).into();
        let specs =
            vec![mounting("assets", &["static"]), mounting("app", &["media"]), mounting("nginx", &["static", "media"])];
        Self { specs, views, inventories: [1, 2].map(|number| (node(number), Ok(Inventory::default()))).into() }
    }

    fn deploy_first(&mut self, count: usize) {
        let numbered = (1..).zip(&self.specs[..count]);
        let mut services: Vec<_> = numbered.map(|(id, spec)| new_service(ServiceId([id; 16]), spec.clone())).collect();
        services.sort_by_key(|service| service.spec.name.clone());
        self.views.services = services.into();
    }

    fn fill(&mut self, name: &str, number: u8) {
        let inventory = self.inventories.get_mut(&node(number)).unwrap().as_mut().unwrap();
        inventory.volumes.insert(volume(name), StoredCopy { has_contents: true, ..StoredCopy::default() });
    }

    fn store(&mut self, name: &str, number: u8) {
        self.fill(name, number);
        self.views.volumes.insert(volume(name), node(number));
    }

    fn constrain(&mut self, index: usize, constraint: &str) {
        self.specs[index].placement.constraints = vec![Constraint::parse(constraint).unwrap()];
    }

    fn decide(&self, index: usize, may_wait: bool) -> Decision {
        of(&self.specs)[0].decide(&self.views, &self.inventories, &self.specs[index], may_wait)
    }

    fn refusal(&self) -> Option<String> {
        of(&self.specs)[0].refusal(&self.views, &self.inventories)
    }
}

#[test]
fn only_local_volumes_of_placed_services_connect() {
    let mut agent = mounting("agent", &["va", "vd"]);
    agent.mode = Mode::Global;
    let mut specs = vec![
        mounting("one", &["va", "share"]),
        mounting("two", &["vb"]),
        mounting("apart", &["vd", "share"]),
        mounting("three", &["vb", "vc"]),
        mounting("bridge", &["vc", "va"]),
        mounting("stateless", &[]),
        agent,
    ];
    let nfs = VolumeOptions { kind: "nfs".into(), device: ":/files".into(), ..VolumeOptions::default() };
    for index in [0, 2] {
        specs[index].task.container.volume_options.insert(volume("share"), nfs.clone());
    }

    let described: Vec<String> = of(&specs).iter().map(Group::describe).collect();
    let expected = [
        "apart must run on one node with the volumes vd",
        "bridge, one, three, two must run on one node with the volumes va, vb, vc",
    ];
    assert_eq!(described, expected);
}

#[test]
fn first_service_chooses_and_later_services_follow() {
    let mut example = Example::new();
    assert_eq!(example.decide(0, true), Decision::Nothing);

    example.deploy_first(1);
    assert_eq!(example.decide(1, true), Decision::Wait);
    assert_eq!(example.decide(1, false), place(&["media", "static"], 1));
    assert_eq!(example.decide(2, true), Decision::Nothing, "the core connects services with a common volume");

    example.store("static", 2);
    assert_eq!(example.decide(1, true), place(&["media"], 2));
    assert_eq!(example.decide(2, true), Decision::Nothing);
}

#[test]
fn constraints_of_later_services_apply_to_the_first() {
    let mut example = Example::new();
    example.constrain(2, "node.hostname==node-b");
    assert_eq!(example.refusal(), None);
    assert_eq!(example.decide(0, true), place(&["static"], 2));

    example.constrain(1, "node.hostname==node-a");
    assert!(example.refusal().unwrap().contains("no node that is up meets the constraints"));
}

#[test]
fn volume_that_was_never_created_blocks_nothing() {
    let mut example = Example::new();
    example.views.volumes.insert(volume("static"), node(1));
    assert_eq!(example.decide(1, true), place(&["media"], 1));

    example.constrain(2, "node.hostname==node-b");
    assert_eq!(example.decide(0, true), place(&["static"], 2));

    example.store("media", 2);
    assert_eq!(example.refusal(), None);
}

#[test]
fn volume_with_data_is_never_placed() {
    let mut example = Example::new();
    example.fill("media", 2);
    assert_eq!(example.decide(0, true), place(&["static"], 2));

    example.store("static", 1);
    assert_eq!(example.decide(1, true), Decision::Nothing);
}

#[test]
fn split_group_is_refused_with_its_move() {
    let mut example = Example::new();
    example.deploy_first(2);
    example.store("static", 1);
    example.store("media", 2);
    example.constrain(2, "node.hostname==node-a");
    let refusal = example.refusal().unwrap();
    assert!(refusal.ends_with("run `shoal volume move media node-a`, and deploy again"), "{refusal}");

    example.deploy_first(3);
    assert_eq!(example.refusal(), None, "a stack that is already split can still be changed");
}

//! The TOML files that describe the services and nodes of a what-if simulation.

use std::collections::BTreeMap;

use serde::Deserialize;
use shoal_cluster::intent::model::constraint::{Constraint, Spread};
use shoal_cluster::intent::model::service::container::{Mount, VolumeName};
use shoal_cluster::intent::model::service::writers::{MANY_WRITERS, WRITERS_LABEL};
use shoal_cluster::intent::model::service::{ImageRef, Mode, PlacementSpec, Reserved, ServiceSpec, TaskSpec};
use shoal_cluster::name::Name;

use super::WhatIfError;

/// A file of `[[service]]` tables.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Services {
    pub service: Vec<ServiceLine>,
}

/// One service. The optional keys correspond to flags of `shoal service create`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceLine {
    pub name: String,
    /// How many tasks should run. Default 1.
    #[serde(default = "one")]
    pub replicas: u32,
    /// Whether to run one task on every eligible node instead. Default false.
    #[serde(default)]
    pub global: bool,
    /// The CPU that each task reserves, in thousandths of a CPU. Default 0.
    #[serde(default)]
    pub reserve_millicpus: u32,
    /// The memory that each task reserves, in MiB. Default 0.
    #[serde(default)]
    pub reserve_memory_mib: u64,
    /// Placement constraints, such as `node.labels.disk==ssd`. Default none.
    #[serde(default)]
    pub constraints: Vec<Constraint>,
    /// The labels to spread the tasks over, such as `node.labels.zone`. Default none.
    #[serde(default)]
    pub spread: Vec<Spread>,
    /// The maximum number of tasks on one node. Default 0, which means no limit.
    #[serde(default)]
    pub replicas_max_per_node: u32,
    /// The named volumes that the tasks mount. Tasks run on the node that holds their volumes. Default none.
    #[serde(default)]
    pub volumes: Vec<VolumeName>,
}

/// A file of `[[node]]` tables.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Nodes {
    pub node: Vec<NodeLine>,
}

/// One node.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeLine {
    pub name: String,
    /// The number of CPUs. Default 4.
    #[serde(default = "four")]
    pub cpus: u32,
    /// The memory in MiB. Default 8192.
    #[serde(default = "eight_gib")]
    pub memory_mib: u64,
    /// The labels that constraints and spread preferences refer to. Default none.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

fn one() -> u32 {
    1
}

fn four() -> u32 {
    4
}

fn eight_gib() -> u64 {
    8_192
}

impl Services {
    /// Converts the declarations to service specs.
    pub fn specs(&self) -> Result<Vec<ServiceSpec>, WhatIfError> {
        self.service.iter().map(ServiceLine::spec).collect()
    }
}

impl ServiceLine {
    fn spec(&self) -> Result<ServiceSpec, WhatIfError> {
        let name = Name::new(&self.name)
            .map_err(|error| WhatIfError::Declaration(format!("invalid service name {:?}: {error}", self.name)))?;
        let mut task = TaskSpec::new(ImageRef { reference: self.name.clone(), digest: None });
        task.container.mounts = self.volumes.iter().cloned().map(Mount::volume).collect();

        Ok(ServiceSpec {
            // A declaration has no labels, and does not say whether the replicas write to their volumes.
            labels: [(WRITERS_LABEL.to_owned(), MANY_WRITERS.to_owned())].into(),
            mode: if self.global { Mode::Global } else { Mode::Replicated },
            reserved: Reserved {
                nano_cpus: u64::from(self.reserve_millicpus) * 1_000_000,
                memory_bytes: self.reserve_memory_mib.saturating_mul(1 << 20),
            },
            placement: PlacementSpec {
                constraints: self.constraints.clone(),
                spread: self.spread.clone(),
                replicas_per_node_max: self.replicas_max_per_node,
                platforms: Vec::new(),
            },
            ..ServiceSpec::new(name, self.replicas, task)
        })
    }
}

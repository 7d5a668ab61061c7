//! Docker's Swarm endpoints: the cluster, nodes, services, tasks, secrets and configs.

mod architecture;
pub(crate) mod changes;
pub(crate) mod conflicts;
pub(crate) mod data;
pub(crate) mod data_versions;
mod fit;
mod local_volumes;
pub(crate) mod lock;
pub(crate) mod membership;
pub(crate) mod nodes;
pub(crate) mod ports;
mod protection;
mod reloads;
pub mod rollouts;
pub(crate) mod schedules;
pub(crate) mod services;
pub(crate) mod settings;
pub(crate) mod spec;
pub(crate) mod stacks;
pub(crate) mod tasks;
pub(crate) mod trust;
mod volume_owners;
pub(crate) mod writers;

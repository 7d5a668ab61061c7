//! Docker's Swarm endpoints: the cluster, nodes, services, tasks, secrets and configs.

pub(crate) mod attempts;
pub(crate) mod conditions;
pub(crate) mod data;
pub(crate) mod jobs;
pub(crate) mod lock;
pub(crate) mod membership;
pub(crate) mod nodes;
pub(crate) mod pending;
pub(crate) mod plugins;
pub(crate) mod ports;
pub mod rollouts;
pub(crate) mod schedules;
pub(crate) mod services;
pub(crate) mod settings;
pub(crate) mod spec;
pub(crate) mod tasks;
pub(crate) mod virtual_addresses;
pub(crate) mod waits;
pub(crate) mod writers;

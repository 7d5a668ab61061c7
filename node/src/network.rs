//! Applies the views to the network: routes, firewall policy, load balancing and published ports.

mod backends;
pub(crate) mod containers;
pub(crate) mod host_addresses;
pub(crate) mod labels;
mod linger;
pub(crate) mod link;
mod load_balancer;
pub(crate) mod names;
pub(crate) mod nat;
mod pacing;
pub(crate) mod policy;
pub(crate) mod ports;
pub(crate) mod reconcile;
pub(crate) mod silence;

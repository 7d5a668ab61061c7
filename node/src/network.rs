//! Applies the views to the network: routes, firewall policy, load balancing and published ports.

pub(crate) mod host_addresses;
pub(crate) mod load_balancer;
pub(crate) mod names;
pub(crate) mod policy;
pub(crate) mod ports;
pub(crate) mod reconcile;

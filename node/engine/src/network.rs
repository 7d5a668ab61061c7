//! Applies the views to the network: routes, firewall policy, load balancing and published ports.

mod backends;
pub mod containers;
pub mod host_addresses;
pub mod labels;
mod linger;
pub mod link;
mod load_balancer;
pub mod names;
pub mod nat;
mod pacing;
pub mod policy;
pub mod ports;
pub mod reconcile;
pub mod silence;

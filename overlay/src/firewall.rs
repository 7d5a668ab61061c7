//! The nftables tables for outbound access, network isolation and load balancing.

pub(crate) mod admission;
mod batch;
pub(crate) mod changes;
mod cleanup;
mod conntrack;
mod contacted;
pub(crate) mod foreign;
mod forward_rules;
pub(crate) mod load_balancer;
pub(crate) mod local;
pub mod managed;
mod monitor;
mod netlink;
pub(crate) mod nft;
pub(crate) mod probe;
pub(crate) mod requirements;
pub(crate) mod rules;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod worker;

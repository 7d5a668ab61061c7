//! The nftables tables for outbound access, network isolation and load balancing.

mod batch;
mod changes;
mod cleanup;
mod conntrack;
pub(crate) mod foreign;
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
mod testing;
pub(crate) mod worker;

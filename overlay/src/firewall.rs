//! The nftables tables for outbound access, network isolation and load balancing.

pub(crate) mod foreign;
pub(crate) mod load_balancer;
pub(crate) mod netfilter;
pub(crate) mod nft;
pub(crate) mod rules;

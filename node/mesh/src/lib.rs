//! Connects the nodes of a cluster.
//!
//! [`identity`] has a node's keys and certificates, and admits new nodes. [`transport`] uses them to carry messages
//! and streams between members over libp2p.

#![allow(unreachable_pub, reason = "`pub` marks the items that a module offers to the other modules")]

#[cfg(test)]
mod corrupt;
pub mod identity;
pub mod transport;

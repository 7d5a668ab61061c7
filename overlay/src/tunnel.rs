//! Encrypted tunnels between nodes: QUIC connections, and their optional data channels.

mod black_hole;
pub(crate) mod budget;
pub(crate) mod channel;
pub(crate) mod data;
pub(crate) mod datagrams;
pub(crate) mod endpoint;
pub(crate) mod fragments;
pub(crate) mod hello;
pub(crate) mod kernel_probes;
pub(crate) mod lookup;
pub(crate) mod peers;
pub mod ping;
pub(crate) mod relay;
pub(crate) mod socket;
pub(crate) mod stats;

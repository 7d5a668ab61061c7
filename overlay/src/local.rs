//! Bridges, links and rules for standalone containers. None of this needs a running [`crate::Overlay`].
//!
//! All functions apply to the caller's network namespace. See `docs/internals/network.md#local-networks`.

mod bridge;
mod link;

pub use self::bridge::Bridge;
pub use self::link::{Address, Link, Uplink, repair_links, update_links};
pub use crate::firewall::local::{BridgePolicy, LocalFirewall, LocalPolicy, PortForward, RulesError};
pub use crate::link::notifications::{Changed, HostWatcher};
pub use crate::link::routing::{host_subnets, uplinks};
pub use crate::link::veth::RESOLVER;

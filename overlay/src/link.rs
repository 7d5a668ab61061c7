//! Network interfaces, addresses, routes and kernel settings of this host and its tasks.

pub(crate) mod mtu;
pub(crate) mod netlink;
pub(crate) mod netns;
pub(crate) mod notifications;
pub(crate) mod routing;
pub(crate) mod sysctl;
mod tasks;
pub(crate) mod tun;
pub(crate) mod veth;
pub(crate) mod worker;

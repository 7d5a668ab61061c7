//! Docker's engine endpoints: containers, images, volumes, networks and events.

pub(crate) mod archive;
pub(crate) mod attach;
pub(crate) mod attachments;
pub(crate) mod containers;
pub(crate) mod disk;
pub(crate) mod distribution;
pub(crate) mod events;
pub(crate) mod exec;
pub(crate) mod host_network;
pub(crate) mod images;
pub mod logs;
pub(crate) mod networks;
pub(crate) mod standalone;
pub(crate) mod system;
pub mod volumes;

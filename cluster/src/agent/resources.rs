//! What does this node have left for a task: addresses, CPU and memory, host ports and generic resources?

pub(super) mod addresses;
pub(super) mod block;
pub(super) mod containers;
pub(super) mod exclusive;
pub(super) mod room;

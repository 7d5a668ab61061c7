//! Lets libcontainer share the types of netlink with rtnetlink, so that this large crate is built once.
//!
//! libcontainer uses them only to move a host's devices into a container, which shoal never asks for.

pub use of_rtnetlink::*;

//! Lets libcontainer share the types of netlink with rtnetlink, so that this large crate is built once.
//!
//! Input: rtnetlink's version of the crate. Output: the same, as the version that libcontainer asks for. It uses them
//! only to move a host's devices into a container, which shoal never asks for.

pub use of_rtnetlink::*;

//! Types and text formats of the API, shared by the daemon and its clients.

pub mod ca;
pub mod extra_hosts;
pub mod lenient;
pub mod services;
pub mod status;
pub mod text;
pub mod timestamp;
pub mod units;
pub mod volumes;

/// Where a node's API is unless told otherwise.
pub const SOCKET: &str = "/run/shoal/shoal.sock";

/// The newest version of the Docker Engine API that is spoken.
pub const API_VERSION: (u32, u32) = (1, 44);

/// The oldest one that is accepted, which is what Docker's own engine accepts.
pub const API_VERSION_MIN: (u32, u32) = (1, 24);

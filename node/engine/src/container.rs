//! The container model that tasks and standalone containers share.

pub mod docker_paths;
pub mod health;
pub mod logs;
pub mod oom;
pub(crate) mod resolver;
pub mod signal;
pub(crate) mod template;

//! The HTTP layer: the socket, connections, request bodies, parameters and errors.

pub(crate) mod audit;
pub(crate) mod body;
pub(crate) mod connections;
pub(crate) mod credential;
pub(crate) mod current;
pub(crate) mod discovery;
pub(crate) mod error;
pub(crate) mod filters;
pub(crate) mod json;
pub(crate) mod params;
pub(crate) mod peer;
pub(crate) mod reading;
pub(crate) mod socket;
pub(crate) mod spec_error;
pub(crate) mod tcp;
pub(crate) mod trace;
pub(crate) mod unsupported;
pub(crate) mod version;

//! Tests how the daemon starts, stops, restarts and supervises itself.

pub(crate) mod bad_input;
pub(crate) mod boot;
pub(crate) mod restarts;
pub(crate) mod supervision;

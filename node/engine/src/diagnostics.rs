//! Finds problems on this host: the checks of `shoal doctor`, and the conditions that a node reports.

pub mod clock;
pub mod conditions;
pub mod doctor;
pub mod firewall;
pub mod host;

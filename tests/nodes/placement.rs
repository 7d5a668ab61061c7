//! Tests on which nodes tasks run, and when they move.

pub(crate) mod broken_nodes;
pub(crate) mod forecasts;
pub(crate) mod rebalancing;

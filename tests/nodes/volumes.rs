//! Tests local volumes, their moves, shares and volume plugins.

pub(crate) mod local;
pub(crate) mod moves;
pub(crate) mod plugins;
pub(crate) mod shares;
pub(crate) mod slots;
pub(crate) mod unnamed;

//! Controllers: the steps that the core runs after each input, and the commands of operators.

pub(crate) mod commands;
pub(crate) mod planning;
pub(crate) mod removal;
pub(crate) mod rollouts;
pub(crate) mod trust;
pub(crate) mod turn;
pub(crate) mod upgrade;
pub(crate) mod volumes;

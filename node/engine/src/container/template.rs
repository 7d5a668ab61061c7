//! Runs the Go templates in log tags, task specs, secrets and configs with limited resources.

pub(crate) mod bounded;
mod meter;

pub(crate) use self::meter::Budget;

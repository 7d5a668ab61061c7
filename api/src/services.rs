//! Service history and log labels, which Docker's models do not have.

use serde::{Deserialize, Serialize};

/// The label of lines that are ours and not a task's.
pub const NOTE_LABEL: &str = "shoal.note";

/// One version of a service.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceVersion {
    /// Its number, to roll back to.
    pub version: u64,
    /// When it was written last.
    pub written_at: String,
    /// The node on which, by name, or by id if it is gone.
    pub author: String,
    /// The image.
    pub image: String,
    /// How many replicas; absent if global.
    pub replicas: Option<u32>,
    /// How far it has come, or had when it was replaced.
    pub state: String,
}

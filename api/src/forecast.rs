//! What the loss of nodes means for each service, as `shoal plan` and the dashboard show it.

use serde::{Deserialize, Serialize};

/// The effect of a forecast on one service. Only tasks that work are counted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Impact {
    pub service: String,
    pub outcome: Outcome,
    /// The number of tasks that work now.
    pub working: usize,
    /// How many of these tasks keep running or get a successor on another node.
    pub remaining: usize,
    /// How many of the remaining tasks change their node.
    pub moved: usize,
}

/// Starts with the worst outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// No working task is left, and no node can take one over.
    Stops,
    /// All working tasks are lost before their successors start.
    Outage,
    /// A job loses a running task.
    Interrupted,
    Shrinks,
    Available,
}

impl Outcome {
    /// Completes a sentence whose subject is one or more services.
    pub fn predicate(self) -> &'static str {
        match self {
            Self::Stops => "would stop",
            Self::Outage => "would be down until a new task works",
            Self::Interrupted => "would be interrupted",
            Self::Shrinks => "would run with fewer tasks",
            Self::Available => "would keep running",
        }
    }
}

//! The response to `POST /shoal/doctor/firewall`, which adds the missing rules to ufw or firewalld.

use serde::{Deserialize, Serialize};

/// The result for one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FirewallFix {
    /// The commands that succeeded. The list is empty if no rule was missing.
    pub commands: Vec<String>,
    /// The rules that were left out because they could widen a rule of the operator, each with the command to add it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The reason why the remaining rules were not added.
    pub error: Option<String>,
}

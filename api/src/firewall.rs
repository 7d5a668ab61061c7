//! The messages of `/shoal/doctor/firewall`, which adds the missing rules to ufw or firewalld.

use serde::{Deserialize, Serialize};
use shoal_cluster::opening::Opening;

/// The published ports of one node, in the response to `GET`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FirewallPorts {
    /// The ports that other machines can use if the firewall admits them.
    pub published: Vec<Opening>,
    /// The ports that the firewall closes by default, and that can be opened without widening a rule of the operator.
    pub closed: Vec<Opening>,
    /// The reason why the ports are unknown.
    pub error: Option<String>,
}

/// The body of `POST`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FirewallChange {
    /// The closed ports that the operator has agreed to open. All other published ports are left alone.
    pub open: Vec<Opening>,
}

/// The result for one node, in the response to `POST`.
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

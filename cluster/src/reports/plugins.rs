//! The volume plugins that a node has found on its host.

use alloc::collections::BTreeMap;
use alloc::string::String;

use serde::{Deserialize, Serialize};

use super::item::{Item, ItemKey};
use super::{Reports, truncate};
use crate::limits::{DRIVER_NAME_BYTES_MAX, PLUGIN_ERROR_BYTES_MAX, PLUGINS_MAX};
use crate::wire;

/// Maps the name of each volume plugin on a node to the plugin's state.
pub type PluginStates = BTreeMap<String, PluginState>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PluginState {
    Ready(Scope),
    /// The plugin has a socket or a spec file, but it cannot be used for this reason.
    Failing(String),
}

/// The nodes on which a plugin's volumes have the same contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    /// A volume exists only on the node that created it.
    Local,
    /// Every node that has the plugin can mount every volume.
    Global,
}

impl PluginState {
    /// Returns the plugin's scope if the plugin answers.
    pub fn scope(&self) -> Option<Scope> {
        match self {
            Self::Ready(scope) => Some(*scope),
            Self::Failing(_) => None,
        }
    }
}

impl Reports {
    /// Replaces this node's volume plugins. Only the first [`PLUGINS_MAX`] are reported.
    pub fn report_plugins(&mut self, plugins: PluginStates) {
        let valid = plugins.into_iter().filter(|(name, _)| name.len() <= DRIVER_NAME_BYTES_MAX);
        let mut plugins: PluginStates = valid.take(PLUGINS_MAX).collect();
        for state in plugins.values_mut() {
            if let PluginState::Failing(reason) = state {
                truncate(reason, PLUGIN_ERROR_BYTES_MAX);
            }
        }

        let own = self.own();
        let effect = if own.plugins == plugins {
            None
        } else if plugins.is_empty() {
            own.withdraw(&ItemKey::Plugins)
        } else {
            Some(own.put(&Item::make(0, &ItemKey::Plugins, Some(wire::encode(&plugins)))))
        };
        if let Some(effect) = effect {
            self.count_change(self.own, effect);
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use super::*;
    use crate::id::NodeId;

    #[test]
    fn longest_list_fits_in_an_item() {
        let own = NodeId([1; 32]);
        let failing = |number| (format!("{number:0DRIVER_NAME_BYTES_MAX$}"), PluginState::Failing("é".repeat(999)));
        let mut reports = Reports::new(own, 1);

        reports.report_plugins((0..99).map(failing).collect());
        assert_eq!(reports.of(&own).unwrap().plugins.len(), PLUGINS_MAX);
    }
}

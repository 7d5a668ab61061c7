//! Watches which plugins answer, for this node's report. Each plugin is asked separately, so none delays another.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::limits::PLUGINS_MAX;
use shoal_cluster::reports::plugins::{PluginState, PluginStates};
use shoal_sys::supervisor;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::{Failure, Plugins, discovery};

/// The time between two scans of the directories, and between two attempts to reach a failing plugin.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two checks of a plugin that answers.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The time between two checks of a plugin of another kind, such as a network driver.
const OTHER_KIND_INTERVAL: Duration = Duration::from_mins(1);
/// How long a plugin keeps its reported state while it fails. A restart of the plugin then moves no task, and changing
/// error messages do not flood the cluster.
pub(super) const GRACE: Duration = Duration::from_secs(20);

impl Plugins {
    /// Starts watching in the background. Watching stops when the receiver is dropped.
    pub fn watch(self: &Arc<Self>) -> watch::Receiver<PluginStates> {
        let known = self.scopes.all().into_iter().map(|(name, scope)| (name, PluginState::Ready(scope)));
        self.states.send_replace(known.collect());

        let receiver = self.states.subscribe();
        supervisor::spawn("plugins", Arc::clone(self).scan());
        receiver
    }

    /// Returns the plugins that this node has found.
    pub fn states(&self) -> PluginStates {
        self.states.borrow().clone()
    }

    async fn scan(self: Arc<Self>) {
        let mut watchers: HashMap<String, JoinHandle<()>> = HashMap::new();
        while !self.states.is_closed() {
            let directories = self.config.directories.clone();
            let found = tokio::task::spawn_blocking(move || discovery::scan(&directories)).await.unwrap_or_default();

            watchers.retain(|_, watcher| !watcher.is_finished());
            for name in self.states().into_keys().chain(found) {
                if watchers.len() < PLUGINS_MAX && !watchers.contains_key(&name) {
                    watchers.insert(name.clone(), supervisor::spawn("plugin", Arc::clone(&self).follow(name)));
                }
            }
            sleep(SCAN_INTERVAL).await;
        }
    }

    /// Checks one plugin repeatedly, until its socket or spec file is gone.
    async fn follow(self: Arc<Self>, name: String) {
        let mut confirmed = Instant::now();
        while !self.states.is_closed() {
            let (state, interval) = match self.activate(&name).await {
                Ok((_, scope)) => (Some(PluginState::Ready(scope)), CHECK_INTERVAL),
                Err(_) if confirmed.elapsed() < GRACE && self.states.borrow().contains_key(&name) => {
                    sleep(SCAN_INTERVAL).await;
                    continue;
                }
                Err(Failure::NotFound(_)) => return self.set_state(&name, None).await,
                Err(Failure::NotImplemented) => (None, OTHER_KIND_INTERVAL),
                Err(failure) => (Some(PluginState::Failing(failure.to_string())), SCAN_INTERVAL),
            };

            confirmed = Instant::now();
            self.set_state(&name, state).await;
            sleep(interval).await;
        }
    }

    async fn set_state(&self, name: &str, state: Option<PluginState>) {
        if self.states.borrow().get(name) == state.as_ref() {
            return;
        }

        match &state {
            Some(PluginState::Ready(scope)) => tracing::info!(plugin = name, ?scope, "found a volume plugin"),
            Some(PluginState::Failing(reason)) => tracing::warn!("volume plugin {name} {reason}"),
            None => tracing::info!(plugin = name, "a volume plugin is gone"),
        }

        if let Some(scope) = state.as_ref().and_then(PluginState::scope) {
            if let Err(error) = self.scopes.put(name, scope).await {
                tracing::warn!(plugin = name, %error, "cannot record a volume plugin");
            }
        } else {
            self.scopes.remove(name).await;
        }

        self.states.send_modify(|states| {
            states.remove(name);
            states.extend(state.map(|state| (name.to_owned(), state)));
        });
    }
}
